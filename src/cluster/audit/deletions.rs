//! Words the entries for large deletions, and keeps routine ones from filling the audit log. This module has no side effects.

use std::sync::Arc;

use chrono::{DateTime, SecondsFormat};
use rushkv_protocol::shell;

use crate::meta::AuditEntry;
use crate::traffic::Deletion;

/// From this many entries on, the deletions of a user below one prefix, or below any, are routine.
const PER_PREFIX_MAX: usize = 10;
const PER_USER_MAX: usize = 100;

/// Many users delete a few hundred keys now and then. Together, they get only this many entries.
const SMALL_KEYS: u64 = 1000;
const SMALL_MAX: usize = 200;

/// The times are rounded outwards, so that they include each delete.
pub(super) fn describe(Deletion { prefix, keys, from, to, .. }: &Deletion) -> String {
    let time = |seconds: u64| {
        let time = DateTime::from_timestamp_secs(seconds.cast_signed()).unwrap_or_default();
        time.to_rfc3339_opts(SecondsFormat::Secs, true)
    };
    let (from, to) = (time(from / 1000), time(to / 1000 + 1));
    let prefix = shell::word(prefix).unwrap_or_else(|| prefix.escape_ascii().to_string());
    format!("delete {keys} keys below {prefix} in {from}..{to}")
}

/// Returns the number and the prefix in an entry that [`describe`] has worded.
fn parse(entry: &AuditEntry) -> Option<(u64, &str)> {
    let (keys, rest) = entry.action.strip_prefix("delete ")?.split_once(" keys below ")?;
    Some((keys.parse().ok()?, rest.rsplit_once(" in ")?.0))
}

/// Returns whether the log has enough entries like this one. A deletion that is twice as large as the largest of them still gets in,
/// so a queue that deletes all day has a bounded number of entries, and a mistake among its deletes shows.
pub(super) fn is_routine<'a>(
    new: &AuditEntry,
    log: impl Iterator<Item = &'a Arc<AuditEntry>> + Clone,
) -> bool {
    let Some((keys, prefix)) = parse(new) else { return false };
    let small = log.clone().filter_map(|old| parse(old)).filter(|(old, _)| *old < SMALL_KEYS);
    if keys < SMALL_KEYS && small.count() >= SMALL_MAX {
        return true;
    }
    let of_user: Vec<(u64, &str)> =
        log.filter(|old| old.actor.name == new.actor.name).filter_map(|old| parse(old)).collect();
    let of_prefix: Vec<_> = of_user.iter().copied().filter(|(_, old)| *old == prefix).collect();
    [(of_prefix, PER_PREFIX_MAX), (of_user, PER_USER_MAX)]
        .iter()
        .any(|(alike, max)| alike.len() >= *max && alike.iter().any(|(old, _)| *old > keys / 2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Actor;
    use crate::traffic::Deletions;

    fn entry(user: &str, prefix: &str, keys: u64) -> AuditEntry {
        let mut deletions = Deletions::default();
        deletions.add(&Actor::named(user), prefix.as_bytes(), keys, (1999, 3000));
        AuditEntry::new(0, Actor::named(user), &describe(&deletions.take(u64::MAX)[0]))
    }

    #[test]
    fn an_entry_names_the_number_the_prefix_and_the_time() {
        let action = "delete 3217 keys below shop/ in 1970-01-01T00:00:01Z..1970-01-01T00:00:04Z";
        assert_eq!(entry("job", "shop/", 3217).action, action);
        assert_eq!(parse(&entry("job", " in ", 1000)), Some((1000, "' in '")));
    }

    #[test]
    fn a_busy_queue_leaves_room_for_other_entries() {
        let mut log = Vec::new();
        let mut offer = |entry: AuditEntry| {
            let is_new = !is_routine(&entry, log.iter());
            log.extend(is_new.then(|| Arc::new(entry)));
            is_new
        };
        let accepted = (0..500).filter(|minute| offer(entry("worker", "jobs/", 5000 + minute))).count();
        assert_eq!(accepted, PER_PREFIX_MAX);
        assert!(offer(entry("worker", "jobs/", 11_000)), "it is twice as large");
        assert!(offer(entry("worker", "orders/", 1000)) && offer(entry("other", "jobs/", 1000)));
        let accepted = (0..500).filter(|team| offer(entry("sweeper", &format!("{team}/"), 1000))).count();
        assert_eq!(accepted, PER_USER_MAX);
        let accepted = (0..500).filter(|user| offer(entry(&user.to_string(), "cache/", 300))).count();
        assert_eq!(accepted, SMALL_MAX);
    }
}
