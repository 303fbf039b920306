//! Warns before tokens expire. All times are in milliseconds since the Unix epoch.

use crate::meta::{Token, Users};
use crate::problem::{Problem, kinds};

const HOUR_MS: u64 = 3_600_000;

/// The alert `RushKVTokenExpiring` has the same time.
const NOTICE_MS: u64 = 7 * 24 * HOUR_MS;

const NAMED_MAX: usize = 5;

/// Returns the next expiry of each user that has one, with the name of the user and the token.
pub fn next(users: &Users, now: u64) -> impl Iterator<Item = (u64, &str, &Token)> {
    users.by_name.values().filter_map(move |user| {
        let live = user.tokens.iter().filter(|token| !token.is_expired(now));
        live.filter_map(|token| Some((token.expires_at?, user.name.as_str(), token)))
            .min_by_key(|(at, ..)| *at)
    })
}

pub fn notice(users: &Users, now: u64) -> Option<Problem> {
    let mut soon: Vec<_> = next(users, now).filter(|(at, ..)| at - now < NOTICE_MS).collect();
    soon.sort_by_key(|(at, ..)| *at);
    let describe = |(at, user, token): &(u64, &str, &Token)| {
        let outlasts = |other: &&Token| other.expires_at.is_none_or(|other| other > *at);
        let successor = users.by_name[*user].tokens.iter().rfind(outlasts);
        let successor =
            successor.map_or("has no successor".into(), |it| format!("{} outlasts it", it.hash.id()));
        let hours = (at - now).div_ceil(HOUR_MS);
        format!("the token {} of {user} expires within {hours}h, and {successor}", token.hash.id())
    };
    let mut parts: Vec<String> = soon.iter().take(NAMED_MAX).map(describe).collect();
    parts.extend((soon.len() > NAMED_MAX).then(|| "rushkvctl user list shows more".into()));
    (!parts.is_empty()).then(|| Problem::new(kinds::TOKEN_EXPIRING, parts.join("; ")))
}
