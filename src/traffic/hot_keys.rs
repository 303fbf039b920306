//! Finds the most frequent keys in bounded memory (Misra and Gries, 1982).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::access::Effect;
use crate::placement;

/// The count of a key is too low by at most one in this many samples.
const KEYS_MAX: usize = 256;

const KEY_BYTES_MAX: usize = 256;

/// The start of a key, and the hash that finds its partition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShortKey {
    pub hash: u64,
    pub start: Bytes,
    /// Whether it stands for the keys of a range, which can be in all partitions.
    pub is_prefix: bool,
}

impl ShortKey {
    /// Copies the key, because a slice would keep the buffer of its request allocated.
    pub(super) fn of(key: &[u8]) -> ShortKey {
        ShortKey {
            hash: placement::hash(key),
            start: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
            is_prefix: false,
        }
    }
}

/// The samples of a key since it has entered the table.
#[derive(Debug, Clone, Default)]
pub struct Samples {
    pub reads: u32,
    pub writes: u32,
    /// The user with the majority of them, if there is one (Boyer and Moore, 1981).
    pub user: Arc<str>,
    user_lead: u32,
    /// The key leaves the table when this falls to 0.
    credit: u32,
}

#[derive(Debug, Clone, Default)]
pub struct HotKeys(pub BTreeMap<ShortKey, Samples>);

impl HotKeys {
    pub(super) fn add(&mut self, key: ShortKey, effect: Effect, count: u32, user: &Arc<str>) {
        let samples = self.0.entry(key).or_default();
        samples.credit += count;
        match effect {
            Effect::Read => samples.reads += count,
            Effect::Write => samples.writes += count,
        }
        if samples.user == *user {
            samples.user_lead += count;
        } else {
            if samples.user_lead < count {
                samples.user = user.clone();
            }
            samples.user_lead = samples.user_lead.abs_diff(count);
        }
        if self.0.len() > KEYS_MAX {
            let least = self.0.values().map(|samples| samples.credit).min().unwrap_or(0);
            self.0.retain(|_, samples| {
                samples.credit -= least;
                samples.credit > 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_key_and_its_main_user_stand_out_among_many() {
        let mut keys = HotKeys::default();
        let hot = ShortKey::of(&[b'h'; 4096]);
        for number in 0..10_000_u32 {
            keys.add(ShortKey::of(&number.to_le_bytes()), Effect::Read, 1, &"quiet".into());
            if number % 100 == 0 {
                keys.add(
                    hot.clone(),
                    Effect::Write,
                    1,
                    &if number % 300 == 0 { "quiet" } else { "noisy" }.into(),
                );
            }
            assert!(keys.0.len() <= KEYS_MAX);
        }
        assert_eq!(
            (keys.0[&hot].writes, &*keys.0[&hot].user, hot.start.len()),
            (100, "noisy", KEY_BYTES_MAX)
        );
    }
}
