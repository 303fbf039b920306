//! Detects wrong system clocks, and limits their effect: tokens expire according to the clock of the node that checks
//! them.

use crate::meta::{BackupCommand, Command, UserChange};
use crate::problem::{Problem, kinds};
use crate::proto::v1;
use crate::runtime::unix_ms;

/// Clocks may differ by this many seconds. A time service keeps the difference well below one second.
const DIFFERENCE_MAX: u64 = 60;

/// Returns a problem if the clocks of two nodes differ too much. Each entry holds a node's name and its time in
/// milliseconds since the Unix epoch.
pub(crate) fn difference(mut clocks: [(&str, u64); 2]) -> Option<v1::Problem> {
    clocks.sort_unstable_by_key(|(_, time)| *time);
    let [(behind, earlier), (ahead, later)] = clocks;
    let seconds = (later - earlier) / 1000;
    (seconds > DIFFERENCE_MAX).then(|| {
        let message = format!(
            "the clock of {ahead} is {seconds} s ahead of the clock of {behind}, so tokens expire too early or too late"
        );
        Problem::new(kinds::CLOCKS_DIFFER, message).report(&[behind, ahead], 0)
    })
}

/// Sets the times in a command of group 0 to `now`, and shifts the expiry times of tokens accordingly. The leader of
/// group 0 does this, so that the times don't depend on the clock of the node that received the call.
pub(crate) fn set_time(command: &mut Command, now: u64) {
    let change = match command {
        Command::Audited { entry, command } => {
            entry.at = now;
            return set_time(command, now);
        }
        Command::Backup(BackupCommand::Lease { now: time, .. } | BackupCommand::Report { now: time, .. }) => {
            *time = now;
            return;
        }
        Command::ChangeUser { change, .. } => change,
        _ => return,
    };
    let mut none = None;
    let (token, others_expire_at) = match change {
        UserChange::Add { token: Some(token), .. } => (token, &mut none),
        UserChange::AddToken { token, others_expire_at } => (token, others_expire_at),
        _ => return,
    };
    let created_at = std::mem::replace(&mut token.created_at, now);
    for time in [&mut token.expires_at, others_expire_at].into_iter().flatten() {
        *time = now.saturating_add(time.saturating_sub(created_at));
    }
}

/// Returns a revision that no earlier cluster has reached if the clock is right, because no partition logs a million entries
/// per second.
pub(crate) fn revision_by_clock() -> u64 {
    unix_ms().saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::token::TokenHash;

    use super::*;
    use crate::access::Rules;
    use crate::meta::{Actor, AuditEntry, Token};

    #[test]
    fn clocks_may_differ_by_a_minute() {
        let hour = 3_600_000;
        assert_eq!(difference([("a", hour), ("b", hour + 60_999)]), None);
        for clocks in [[("a", hour), ("b", 2 * hour)], [("b", 2 * hour), ("a", hour)]] {
            let message = difference(clocks).unwrap().message;
            assert!(message.starts_with("the clock of b is 3600 s ahead of the clock of a"), "{message}");
        }
    }

    #[test]
    fn the_leader_sets_the_times_of_a_command() {
        let token = |created_at, expires_at| Token {
            hash: TokenHash::from_bytes([7; 32]),
            created_at,
            expires_at: Some(expires_at),
            is_declared: false,
        };
        let command = |at, change| Command::Audited {
            entry: AuditEntry::new(at, Actor::named("alice"), "a change"),
            command: Box::new(Command::ChangeUser { name: "app".into(), change }),
        };
        let add = |token| UserChange::Add { rules: Rules::default(), token: Some(token) };
        let replace = |token, at| UserChange::AddToken { token, others_expire_at: Some(at) };
        for (mut received, expected) in [
            (command(1000, add(token(1000, 1060))), command(5000, add(token(5000, 5060)))),
            (
                command(9000, replace(token(9000, 9060), 9000)),
                command(5000, replace(token(5000, 5060), 5000)),
            ),
            (command(1, UserChange::Remove), command(5000, UserChange::Remove)),
        ] {
            set_time(&mut received, 5000);
            assert_eq!(received, expected);
        }
    }
}
