//! Tokens that clients use to authenticate.
//!
//! A token is 256 random bits as text. The cluster stores only its hash. Guessing a token is impossible, so a fast hash
//! is sufficient.

#[cfg(feature = "secret")]
mod hash;

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::str::FromStr;

#[cfg(feature = "secret")]
pub use hash::{TokenHash, bind_request_id, is_same_header};

use crate::hex::{decode, encode, is_placeholder, random};

/// Start of each token. It lets people and programs recognize tokens in places where they don't belong.
pub const PREFIX: &str = "rushkv-token-";

/// A token. To keep the value out of logs, the debug output omits it and the type has no `Display`.
#[derive(Clone)]
pub struct Token(String);

/// The error for a string that is not a token. It does not contain the string, which may be a mistyped token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invalid;

impl Token {
    /// Generates a token.
    ///
    /// # Errors
    ///
    /// Fails if no random numbers are available.
    pub fn generate() -> io::Result<Token> {
        Ok(Token(encode(PREFIX, &random()?)))
    }

    /// Returns whether the digits are obviously not random, such as all zeros.
    pub fn is_placeholder(&self) -> bool {
        decode(PREFIX, &self.0).is_some_and(|bytes| is_placeholder(&bytes))
    }

    /// Returns the text of the token, to send it in a call or to show it to its owner.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

/// Hides the tokens and cluster secrets in a text, even incomplete ones. Programs apply it to their errors and logs,
/// because people paste tokens into any argument by mistake.
pub fn mask(text: &str) -> Cow<'_, str> {
    let mut text = Cow::from(text);
    for prefix in [PREFIX, "rushkv-secret-1-"] {
        let Some((before, rest)) = text.split_once(prefix) else { continue };
        let hide = |part: &str| match part.trim_start_matches(|it: char| it.is_ascii_hexdigit()) {
            after if after.len() < part.len() => format!("{prefix}***{after}"),
            after => format!("{prefix}{after}"),
        };
        text = (before.to_string() + &rest.split(prefix).map(hide).collect::<String>()).into();
    }
    text
}

impl FromStr for Token {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Token, Invalid> {
        decode(PREFIX, text).map(|_| Token(text.to_string())).ok_or(Invalid)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not a token; a token consists of {PREFIX:?} and 64 hexadecimal digits")
    }
}

impl std::error::Error for Invalid {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_tokens_are_accepted() {
        let token = Token::generate().unwrap();
        let text = token.expose();
        assert_eq!(text.parse::<Token>().unwrap().expose(), text);
        for bad in ["", &text[1..], &text[..text.len() - 1], &format!("{text} ")[..], &text[PREFIX.len()..]] {
            assert_eq!(bad.parse::<Token>().unwrap_err(), Invalid, "{bad:?}");
        }
    }

    #[test]
    fn tokens_and_secrets_are_masked() {
        let token = Token::generate().unwrap();
        let (whole, part) = (token.expose(), &token.expose()[..40]);
        let text = format!("rushkv://{whole}@db1 \"{part}...\" rushkv-secret-1-00ff, \"{PREFIX}\"");
        let masked =
            "rushkv://rushkv-token-***@db1 \"rushkv-token-***...\" rushkv-secret-1-***, \"rushkv-token-\"";
        assert_eq!(mask(&text), masked);
    }

    #[test]
    fn debug_output_does_not_contain_the_token() {
        let token = Token::generate().unwrap();
        assert_eq!(format!("{token:?}"), "Token { .. }");
    }
}
