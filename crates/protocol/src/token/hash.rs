//! The hashes that the cluster stores instead of the tokens and request ids of its users.

use std::fmt;

use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::Token;
use crate::hex::encode;

/// The scheme in the `authorization` header of a call (RFC 6750). Its case does not matter.
const SCHEME: &[u8] = b"bearer ";

/// The SHA-256 hash of a token. Hashes are compared in constant time.
#[derive(Clone, Copy)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct TokenHash([u8; 32]);

impl Token {
    pub fn hash(&self) -> TokenHash {
        TokenHash::of(self.0.as_bytes())
    }
}

impl TokenHash {
    fn of(token: &[u8]) -> TokenHash {
        TokenHash(Sha256::digest(token).into())
    }

    /// Returns the hash of the token in an `authorization` header, or `None` if the header has another scheme. If the
    /// header does not contain a token, the hash matches no token.
    pub fn from_header(value: &[u8]) -> Option<TokenHash> {
        let (scheme, token) = value.split_at_checked(SCHEME.len())?;
        scheme.eq_ignore_ascii_case(SCHEME).then(|| TokenHash::of(token.trim_ascii()))
    }

    pub fn from_bytes(bytes: [u8; 32]) -> TokenHash {
        TokenHash(bytes)
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the first bytes of the hash. They don't reveal the rest, so comparing them need not take constant time.
    pub fn start(&self) -> u64 {
        u64::from_be_bytes(std::array::from_fn(|at| self.0[at]))
    }

    /// Returns the first digits of the hash. They identify a token in lists and commands, and don't help to guess it.
    pub fn id(&self) -> String {
        encode("", &self.0)[..8].to_string()
    }
}

impl PartialEq for TokenHash {
    fn eq(&self, other: &TokenHash) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for TokenHash {}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenHash({})", self.id())
    }
}

/// Returns whether two `authorization` headers are the same. The comparison runs in constant time.
pub fn is_same_header(one: &[u8], other: &[u8]) -> bool {
    one.ct_eq(other).into()
}

/// Returns the id under which the cluster remembers a user's request. No user can choose an id that leads to the same
/// result as another user's.
pub fn bind_request_id(id: &[u8; 16], user: &str) -> [u8; 16] {
    let hash = Sha256::new().chain_update(id).chain_update(user).finalize();
    std::array::from_fn(|at| hash[at])
}

/// Returns the request id for the text that an HTTP client has chosen.
pub fn request_id_of(idempotency_key: &[u8]) -> [u8; 16] {
    let hash = Sha256::digest(idempotency_key);
    std::array::from_fn(|at| hash[at])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::PREFIX;

    #[test]
    fn the_hash_identifies_the_token_in_a_header() {
        let (token, other) = (Token::generate().unwrap(), Token::generate().unwrap());
        assert_ne!(token.hash(), other.hash());
        for scheme in ["Bearer ", "bearer ", "BEARER  "] {
            let header = format!("{scheme}{}", token.expose());
            assert_eq!(TokenHash::from_header(header.as_bytes()), Some(token.hash()), "{scheme}");
        }
        for header in ["", "Bearer", "Basic abc", token.expose()] {
            assert_eq!(TokenHash::from_header(header.as_bytes()), None, "{header}");
        }
        assert_eq!(TokenHash::from_bytes(*token.hash().as_bytes()), token.hash());
    }

    #[test]
    fn hashes_never_change() {
        let token: Token = encode(PREFIX, &[0xab; 32]).parse().unwrap();
        let expected = "32ed2a8b7ebdc256cd8638de623f6a448614ca9c7dcf820a7a5a82ab138d685d";
        assert_eq!(encode("", token.hash().as_bytes()), expected);
        assert_eq!(token.hash().id(), expected[..8]);
    }

    #[test]
    fn debug_output_contains_only_the_id() {
        let token = Token::generate().unwrap();
        assert_eq!(format!("{:?}", token.hash()), format!("TokenHash({})", token.hash().id()));
    }
}
