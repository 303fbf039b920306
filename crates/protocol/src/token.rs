//! Tokens that clients use to authenticate.
//!
//! A token is 256 random bits as text. The cluster stores only its hash. Guessing a token is impossible, so a fast hash
//! is sufficient. Clients don't rely on this form: they send any text that fits into the header.

#[cfg(feature = "secret")]
mod hash;

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::str::FromStr;

#[cfg(feature = "secret")]
pub use hash::{TokenHash, bind_request_id, is_same_header, request_id_of};

use crate::hex::{decode, encode, is_placeholder, random};

/// Start of each token. It lets people and programs recognize tokens in places where they don't belong.
pub const PREFIX: &str = "rushkv-token-";

const SECRET_PREFIX: &str = "rushkv-secret-1-";

/// Maximum length of a token that a client sends.
pub const BYTES_MAX: usize = 4096;

/// The header with which a client says whose token it expects to have. The node rejects that of any other user.
pub const USER_HEADER: &str = "rushkv-user";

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

    /// Returns whether this is [`PREFIX`] and 64 hexadecimal digits, like the tokens that the tools create.
    pub fn has_standard_form(&self) -> bool {
        decode(PREFIX, &self.0).is_some()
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
    for prefix in [PREFIX, SECRET_PREFIX] {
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
        // These are the characters of RFC 6750, section 2.1.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte);
        let is_token = (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed);
        // A cluster secret in the place of a token must not leave the machine.
        (is_token && !text.starts_with(SECRET_PREFIX)).then(|| Token(text.to_string())).ok_or(Invalid)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not a token; use only the word that rushkvctl user add prints as the token")
    }
}

impl std::error::Error for Invalid {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_word_but_a_secret_is_a_token() {
        let token = Token::generate().unwrap();
        let text = token.expose();
        assert_eq!(text.parse::<Token>().unwrap().expose(), text);
        assert!(token.has_standard_form() && !"a.B-c_1/+=".parse::<Token>().unwrap().has_standard_form());
        for bad in ["", "two words", "a\nb", "rushkv-secret-1-00", &"a".repeat(BYTES_MAX + 1)] {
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
