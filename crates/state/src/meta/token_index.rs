//! Finds the user that a token belongs to. Every call needs such a lookup, so it allocates no memory.

use std::sync::Arc;

use rushkv_protocol::token::TokenHash;

use super::users::{ANONYMOUS, Token, User, Users};

/// The tokens of all users at one revision.
#[derive(Debug, Default)]
pub struct TokenIndex {
    users: Users,
    /// Sorted by `start`.
    entries: Vec<Entry>,
    /// Why the node must not rely on these users, if that is so. It then serves no users.
    pub outdated: Option<String>,
    /// Why the node can't know whether these users are current, if that is so. It then serves them only stale reads.
    pub cut_off: Option<String>,
}

#[derive(Debug)]
struct Entry {
    /// The first bytes of the token's hash. The lookup does not have to run in constant time, because these bytes don't
    /// reveal the rest of the hash.
    start: u64,
    token: Token,
    user: Arc<User>,
}

/// The user that a token belongs to, or the user that stands for clients without a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub user: Arc<User>,
    /// `None` for the user `anonymous`.
    pub token: Option<TokenHash>,
    /// When the token expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_at: Option<u64>,
}

/// The reason why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenError {
    /// No user has this token. It may have been revoked.
    Unknown,
    Expired,
}

impl TokenIndex {
    pub fn new(users: Users) -> TokenIndex {
        let tokens =
            users.by_name.values().flat_map(|user| user.tokens.iter().map(move |token| (user, token)));
        let mut entries: Vec<Entry> = tokens
            .map(|(user, token)| Entry { start: token.hash.start(), token: *token, user: user.clone() })
            .collect();
        entries.sort_unstable_by_key(|entry| entry.start);
        TokenIndex { users, entries, outdated: None, cut_off: None }
    }

    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Finds the user who owns the token with this hash. `now` is the time in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Returns the reason why the token is not accepted.
    pub fn find(&self, hash: &TokenHash, now: u64) -> Result<Login, TokenError> {
        let start = hash.start();
        let first = self.entries.partition_point(|entry| entry.start < start);
        let mut candidates = self.entries[first..].iter().take_while(|entry| entry.start == start);
        let Some(entry) = candidates.find(|entry| entry.token.hash == *hash) else {
            return Err(TokenError::Unknown);
        };
        match entry.token.is_expired(now) {
            true => Err(TokenError::Expired),
            false => {
                Ok(Login { user: entry.user.clone(), token: Some(*hash), expires_at: entry.token.expires_at })
            }
        }
    }

    /// Like [`TokenIndex::find`]. Without a token, finds the user that stands for clients without one.
    ///
    /// # Errors
    /// Returns the reason why the token is not accepted.
    pub fn log_in(&self, token: Option<&TokenHash>, now: u64) -> Result<Login, TokenError> {
        let Some(token) = token else {
            let user = self.users.by_name.get(ANONYMOUS).ok_or(TokenError::Unknown)?;
            return Ok(Login { user: user.clone(), token: None, expires_at: None });
        };
        self.find(token, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Rules;

    fn hash(start: u8, end: u8) -> TokenHash {
        let mut bytes = [start; 32];
        bytes[31] = end;
        TokenHash::from_bytes(bytes)
    }

    fn user(name: &str, tokens: &[(TokenHash, Option<u64>)]) -> (String, Arc<User>) {
        let token = |(hash, expires_at): &(TokenHash, Option<u64>)| Token {
            hash: *hash,
            created_at: 1,
            expires_at: *expires_at,
            is_declared: false,
        };
        let tokens = tokens.iter().map(token).collect();
        (name.into(), Arc::new(User { name: name.into(), rules: Rules::default(), tokens }))
    }

    #[test]
    fn tokens_are_found_by_their_whole_hash() {
        // Several hashes start with the same bytes.
        let users = [
            user("a", &[(hash(7, 1), None), (hash(0, 0), None)]),
            user("b", &[(hash(7, 2), None), (hash(255, 255), None)]),
            user("c", &[]),
        ];
        let index = TokenIndex::new(Users { revision: 3, by_name: users.clone().into(), ..Users::default() });
        for (name, user) in &users {
            for token in &user.tokens {
                let found = index.find(&token.hash, 9).unwrap();
                assert_eq!((&found.user.name, found.expires_at), (name, None));
            }
        }
        for unknown in [hash(7, 3), hash(0, 1), hash(8, 1), hash(255, 0)] {
            assert_eq!(index.find(&unknown, 9), Err(TokenError::Unknown), "{unknown:?}");
        }
        assert_eq!(TokenIndex::default().find(&hash(7, 1), 9), Err(TokenError::Unknown));
    }

    #[test]
    fn tokens_are_accepted_until_they_expire() {
        let users = [user("a", &[(hash(1, 1), Some(100))])];
        let index = TokenIndex::new(Users { revision: 1, by_name: users.into(), ..Users::default() });
        assert_eq!(index.find(&hash(1, 1), 99).unwrap().expires_at, Some(100));
        assert_eq!(index.find(&hash(1, 1), 100), Err(TokenError::Expired));
    }
}
