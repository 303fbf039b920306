//! Adds up the keys that each user deletes, so that a loop of single deletes shows like the deletion of a prefix. This module
//! has no side effects. All times are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use crate::meta::Actor;

/// A deletion is reported from this many keys on. A loop over a thousand keys then shows even if five nodes share its calls.
const KEYS_MIN: u64 = 200;

/// A deletion has ended after this pause.
const PAUSE_MS: u64 = 5000;

/// A large deletion that goes on is reported in parts of this length.
const PART_MS: u64 = 60_000;

/// Further prefixes of a user are merged with the most similar one.
const PREFIXES_MAX: usize = 16;
const PREFIX_BYTES_MAX: usize = 100;

/// The keys that a user has deleted below a prefix, without a pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deletion {
    pub by: Actor,
    pub prefix: Vec<u8>,
    pub keys: u64,
    pub from: u64,
    pub to: u64,
    /// Whether it also takes the deletes below longer prefixes.
    is_merged: bool,
    /// Whether an earlier part was reported. The rest then is, too, however small it is.
    is_continued: bool,
}

impl Deletion {
    fn takes(&self, prefix: &[u8]) -> bool {
        if self.is_merged { prefix.starts_with(&self.prefix) } else { prefix == self.prefix }
    }

    fn merge(mut self, other: Deletion) -> Deletion {
        self.prefix.truncate(shared(&self.prefix, &other.prefix).len());
        let (from, to) = (self.from.min(other.from), self.to.max(other.to));
        Deletion {
            keys: self.keys + other.keys,
            from,
            to,
            is_merged: true,
            is_continued: self.is_continued || other.is_continued,
            ..self
        }
    }
}

/// Returns a key up to its last separator. The rest is left out, because it can be a secret, such as the id of a session.
pub fn directory(key: &[u8]) -> &[u8] {
    let start = &key[..key.len().min(PREFIX_BYTES_MAX)];
    &start[..start.iter().rposition(|byte| b"/:".contains(byte)).map_or(0, |at| at + 1)]
}

fn shared<'a>(one: &'a [u8], other: &[u8]) -> &'a [u8] {
    directory(&one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()])
}

/// The deletions that go on, by their users. Each list is sorted by prefix.
#[derive(Debug, Default)]
pub struct Deletions(BTreeMap<String, Vec<Deletion>>);

impl Deletions {
    /// Counts keys that a call has deleted between two times.
    pub fn add(&mut self, by: &Actor, prefix: &[u8], keys: u64, (from, to): (u64, u64)) {
        let prefix = &prefix[..prefix.len().min(PREFIX_BYTES_MAX)];
        let mut running = self.0.get_mut(&by.name).into_iter().flatten();
        if let Some(deletion) = running.rfind(|deletion| deletion.takes(prefix)) {
            deletion.from = if deletion.keys == 0 { from } else { deletion.from.min(from) };
            deletion.to = deletion.to.max(to);
            deletion.keys += keys;
            return;
        }
        let running = self.0.entry(by.name.clone()).or_default();
        running.push(Deletion {
            by: by.clone(),
            prefix: prefix.into(),
            keys,
            from,
            to,
            is_merged: false,
            is_continued: false,
        });
        running.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        if running.len() > PREFIXES_MAX {
            let pairs = running.windows(2).map(|pair| shared(&pair[0].prefix, &pair[1].prefix));
            let prefix = pairs.max_by_key(|prefix| prefix.len()).unwrap_or_default().to_vec();
            let merged = running
                .extract_if(.., |deletion| deletion.prefix.starts_with(&prefix))
                .reduce(Deletion::merge);
            let at = running.partition_point(|deletion| deletion.prefix < prefix);
            running.splice(at..at, merged);
        }
    }

    /// Returns the large deletions that are due, and forgets the small ones that have ended.
    pub fn take(&mut self, now: u64) -> Vec<Deletion> {
        let is_large = |deletion: &Deletion| deletion.keys >= KEYS_MIN;
        let has_ended = |deletion: &Deletion| now.abs_diff(deletion.to) >= PAUSE_MS;
        let mut due = Vec::new();
        for running in self.0.values_mut() {
            let is_complete =
                |deletion: &Deletion| has_ended(deletion) && (is_large(deletion) || deletion.is_continued);
            due.extend(
                running.extract_if(.., |deletion| is_complete(deletion)).filter(|deletion| deletion.keys > 0),
            );
            for long in running
                .iter_mut()
                .filter(|deletion| is_large(deletion) && now.abs_diff(deletion.from) >= PART_MS)
            {
                due.push(long.clone());
                (long.keys, long.from, long.is_continued) = (0, long.to, true);
            }
            // A job may empty several small prefixes, one after the other.
            let ended: Vec<Deletion> = running.extract_if(.., |deletion| has_ended(deletion)).collect();
            let Some(small) = ended.iter().cloned().reduce(Deletion::merge) else { continue };
            if is_large(&small) {
                due.push(small);
            } else if running.iter().any(|deletion| deletion.from.abs_diff(small.to) < PAUSE_MS) {
                running.extend(ended);
                running.sort_by(|one, other| one.prefix.cmp(&other.prefix));
            }
        }
        self.0.retain(|_, running| !running.is_empty());
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(deletions: &mut Deletions, user: &str, key: &str, at: u64) {
        deletions.add(&Actor::named(user), directory(key.as_bytes()), 1, (at, at));
    }

    fn take(deletions: &mut Deletions, now: u64) -> Vec<String> {
        let describe = |Deletion { by, prefix, keys, from, to, .. }| {
            format!("{} {} {keys} {from}..{to}", by.name, String::from_utf8(prefix).unwrap())
        };
        deletions.take(now).into_iter().map(describe).collect()
    }

    #[test]
    fn a_loop_is_told_apart_from_other_deletes_of_its_user_and_of_others() {
        let mut deletions = Deletions::default();
        for at in 0..3000 {
            delete(&mut deletions, "shop", &format!("shop/orders/{at}/items"), at);
            delete(&mut deletions, "shop", &format!("shop/jobs/{at}"), 3 * at);
            if at % 20 == 0 {
                delete(&mut deletions, "web", &format!("shop/orders/{at}"), at);
            }
            assert!(deletions.0["shop"].len() <= PREFIXES_MAX);
        }
        assert_eq!(take(&mut deletions, 7000), [""; 0]);
        assert_eq!(take(&mut deletions, 9000), ["shop shop/orders/ 3000 0..2999"]);
        assert_eq!(take(&mut deletions, 14_000), ["shop shop/jobs/ 3000 0..8997"]);
        assert!(deletions.0.is_empty());
    }

    #[test]
    fn small_prefixes_that_are_emptied_in_turn_add_up() {
        let mut deletions = Deletions::default();
        let mut due = Vec::new();
        for at in 0..20_000 {
            if at < 4000 && at % 10 == 0 {
                delete(&mut deletions, "job", &format!("shop:{}:{at}", at / 1000), at);
            }
            due.extend(take(&mut deletions, at));
        }
        assert_eq!(due, ["job shop: 200 0..1990", "job shop: 200 2000..3990"]);
    }

    #[test]
    fn a_long_deletion_is_reported_in_parts_that_add_up() {
        let mut deletions = Deletions::default();
        let mut due = Vec::new();
        for at in (0..=121_000).step_by(50) {
            delete(&mut deletions, "worker", "jobs/1", at);
            due.extend(take(&mut deletions, at));
        }
        assert_eq!(due, ["worker jobs/ 1201 0..60000", "worker jobs/ 1201 60050..120050"]);
        assert_eq!(take(&mut deletions, 130_000), ["worker jobs/ 19 120100..121000"]);
    }
}
