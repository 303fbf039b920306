//! Finds the prefixes that a key starts with.

/// Returns their positions in a sorted list, starting with the longest prefix.
pub(super) fn matches<'a>(mut sorted: &'a [String], mut key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    std::iter::from_fn(move || {
        loop {
            let at = sorted.partition_point(|prefix| prefix.as_bytes() <= key).checked_sub(1)?;
            let candidate = sorted[at].as_bytes();
            // Each earlier prefix of the key is one of the candidate, too.
            key = &key[..candidate.iter().zip(key).take_while(|(one, other)| one == other).count()];
            sorted = &sorted[..at];
            if key.len() == candidate.len() {
                return Some(at);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn all_prefixes_are_found(prefixes in prop::collection::btree_set("[ab]{0,3}", 0..9), key in "[abc]{0,4}") {
            let sorted = Vec::from_iter(prefixes);
            let expected = (0..sorted.len()).rev().filter(|at| key.starts_with(&sorted[*at]));
            prop_assert!(super::matches(&sorted, key.as_bytes()).eq(expected));
        }
    }
}
