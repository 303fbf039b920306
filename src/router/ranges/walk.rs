//! How far a count or a deletion has got. Clients hold this as a token, so nothing in it is trusted beyond the range that they may
//! use anyway.
//!
//! A walk consists of *legs*, each a range of hashes with the keys that are left in it. Legs name no partitions, so a split only divides one.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_protocol::token::bind_request_id;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::codec::{decode, encode, verified, with_checksum};
use crate::error::{Result, invalid};
use crate::kv::Keys;
use crate::limits::{PARTITIONS_MAX, bounded_list};
use crate::placement::{self, RoutingTable};
use crate::raft::RequestId;
use crate::request::{Amount, Grouping, Stride};

/// The first byte of a token.
const TOKEN_VERSION: u8 = 1;

#[derive(Debug, BorshSerialize)]
pub(super) enum Purpose {
    Count(Option<Grouping>),
    Delete,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Walk {
    keys: Keys,
    progress: Progress,
}

/// The contents of a token.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Progress {
    /// A hash of the cluster, the range and the purpose.
    scope: u64,
    /// Makes the request ids of a deletion differ from those of any other.
    nonce: u64,
    amount: Amount,
    /// Only those that are not complete, in the order of their hashes.
    #[borsh(deserialize_with = "bounded_list::<{ PARTITIONS_MAX as usize }, _>")]
    legs: Vec<Leg>,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Leg {
    pub first_hash: u64,
    last_hash: u64,
    /// In a deletion, the revision after which records are kept.
    pub mark: u64,
    /// The number of its steps that are in the log.
    logged: u32,
    /// The key at which the next step starts, or empty for the start of the range.
    next: Bytes,
    /// The key at which it ends, unless that is the end of the range.
    end: Option<Bytes>,
}

impl Walk {
    pub fn new(cluster_id: &str, keys: &Keys, purpose: Purpose) -> Walk {
        let only_hash = keys.tag().map(|_| placement::hash(&keys.start));
        let (first_hash, last_hash) = only_hash.map_or((0, u64::MAX), |hash| (hash, hash));
        let legs = vec![Leg { first_hash, last_hash, mark: 0, logged: 0, next: Bytes::new(), end: None }];
        let scope = xxh3_64(&encode(&(cluster_id, keys, purpose)));
        Walk { keys: keys.clone(), progress: Progress { scope, nonce: 0, amount: Amount::default(), legs } }
    }

    /// Continues where the walk with this [token](Walk::token) has stopped.
    pub fn resume(&mut self, token: &[u8]) -> Result<()> {
        let refuse = |why: &str| {
            invalid(format!(
                "page_token {why}; pass the token unchanged, with the other fields of its first call"
            ))
        };
        let decoded = verified(token).and_then(|body| decode::<(u8, Progress)>("token", body).ok());
        let Some((TOKEN_VERSION, progress)) = decoded else {
            return refuse("is damaged, or from another kind of call");
        };
        if progress.scope != self.progress.scope {
            return refuse("belongs to another range, call or cluster");
        }
        let is_valid = |leg: &Leg| {
            let rest = self.rest_of(leg);
            leg.first_hash <= leg.last_hash
                && rest.check().is_ok()
                && (leg.next.is_empty() || self.keys.contains(&leg.next))
                && leg.end.as_ref().is_none_or(|end| !end.is_empty() && self.keys.contains(end))
        };
        if !progress.legs.iter().all(is_valid)
            || !progress.legs.is_sorted_by(|a, b| a.last_hash < b.first_hash)
        {
            return refuse("contains a position outside the range");
        }
        self.progress = progress;
        Ok(())
    }

    /// Returns nothing if the walk is done.
    pub fn token(&self) -> Bytes {
        if self.is_done() {
            Bytes::new()
        } else {
            with_checksum(encode(&(TOKEN_VERSION, &self.progress))).into()
        }
    }

    pub fn is_done(&self) -> bool {
        self.progress.legs.is_empty()
    }

    pub fn amount(&self) -> Amount {
        self.progress.amount
    }

    pub fn legs(&self) -> &[Leg] {
        &self.progress.legs
    }

    pub fn rest_of(&self, leg: &Leg) -> Keys {
        let end = leg.end.as_ref().unwrap_or(&self.keys.end).clone();
        Keys { start: leg.next.clone().max(self.keys.start.clone()), end }
    }

    /// Returns the id of the next step of a deletion. Each attempt at that step gets the same one, on any node.
    pub fn request_id(&self, leg: &Leg) -> RequestId {
        let step = xxh3_128(&encode(&(self.progress.nonce, leg.first_hash, leg.logged)));
        // No user has such a name, so no token leads to the id of somebody's write.
        bind_request_id(&step.to_le_bytes(), "deletion of a range")
    }

    /// Divides legs, so that each of the first `count` lies within one partition. Returns how many of them there are.
    pub fn divide(&mut self, routing: &RoutingTable, count: usize) -> usize {
        let (legs, routes) = (&mut self.progress.legs, routing.routes());
        let mut at = 0;
        while at < count.min(legs.len()) {
            let route = &routes[routes.partition_point(|route| route.last < legs[at].first_hash)];
            if route.last < legs[at].last_hash {
                let upper = Leg { first_hash: route.last + 1, ..legs[at].clone() };
                legs[at].last_hash = route.last;
                legs.insert(at + 1, upper);
            }
            at += 1;
        }
        at
    }

    pub fn set_marks(&mut self, marks: Vec<u64>, nonce: u64) {
        self.progress.nonce = nonce;
        self.progress.legs.iter_mut().zip(marks).for_each(|(leg, mark)| leg.mark = mark);
    }

    /// Moves each of the first legs past its stride.
    pub fn advance(&mut self, strides: &[Stride]) {
        let Progress { amount, legs, .. } = &mut self.progress;
        let mut strides = strides.iter();
        legs.retain_mut(|leg| {
            let Some(stride) = strides.next() else { return true };
            *amount += stride.amount;
            leg.logged = leg.logged.wrapping_add(stride.is_logged.into());
            leg.end = stride.end.clone().or(leg.end.take());
            stride.next.as_ref().inspect(|next| leg.next.clone_from(next)).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn deletion(prefix: &'static str) -> Walk {
        Walk::new("cluster", &Keys::prefix(prefix), Purpose::Delete)
    }

    fn stride(keys: u64, next: Option<&'static str>) -> Stride {
        Stride {
            amount: Amount { keys, bytes: 0 },
            next: next.map(Bytes::from),
            is_logged: true,
            ..Stride::default()
        }
    }

    #[test]
    fn both_halves_of_a_split_keep_the_mark_and_the_position() {
        let mut walk = deletion("a/");
        assert_eq!(walk.divide(&RoutingTable::equal(2), usize::MAX), 2);
        walk.set_marks(vec![10, 20], 7);
        walk.advance(&[stride(3, Some("a/m"))]);
        let before_split = walk.request_id(&walk.legs()[0]);

        assert_eq!(walk.divide(&RoutingTable::equal(4), 1), 1);
        let describe = |leg| (walk.rest_of(leg).start, leg.first_hash >> 62, leg.last_hash >> 62, leg.mark);
        let expected = [("a/m".into(), 0, 0, 10), ("a/m".into(), 1, 1, 10), ("a/".into(), 2, 3, 20)];
        assert_eq!(Vec::from_iter(walk.legs().iter().map(describe)), expected);
        let ids = Vec::from_iter(walk.legs().iter().map(|leg| walk.request_id(leg) == before_split));
        assert_eq!(ids, [true, false, false], "only the parent remembers the step that was in flight");

        walk.advance(&[stride(1, None), stride(2, None), stride(4, None)]);
        assert_eq!((walk.is_done(), walk.amount().keys, walk.token()), (true, 10, Bytes::new()));
    }

    #[test]
    fn a_prefix_with_a_tag_has_one_leg() {
        assert_eq!(deletion("app/{a}/").divide(&RoutingTable::equal(8), usize::MAX), 1);
    }

    #[test]
    fn a_token_only_continues_its_own_walk() {
        let mut walk = deletion("a/");
        walk.advance(&[stride(3, Some("a/m"))]);
        let token = walk.token();
        let mut resumed = deletion("a/");
        resumed.resume(&token).unwrap();
        assert_eq!(resumed, walk);

        let keys = Keys::prefix("a/");
        let others = [
            deletion("a"),
            Walk::new("other", &keys, Purpose::Delete),
            Walk::new("cluster", &keys, Purpose::Count(None)),
        ];
        for mut other in others {
            assert!(other.resume(&token).unwrap_err().message.contains("another range"));
        }
        assert!(resumed.resume(&token[1..]).unwrap_err().message.contains("damaged"));
        walk.advance(&[stride(0, Some("b"))]);
        assert!(resumed.resume(&walk.token()).unwrap_err().message.contains("outside"));
    }

    proptest! {
        #[test]
        fn legs_cover_each_hash_once_however_partitions_split(counts in prop::collection::vec((0u32..6, 1usize..9), 1..5)) {
            let mut walk = deletion("a/");
            for (splits, count) in counts {
                let routing = RoutingTable::equal(1 << splits);
                let divided = walk.divide(&routing, count);
                for leg in &walk.legs()[..divided] {
                    prop_assert_eq!(routing.partition_of(leg.first_hash), routing.partition_of(leg.last_hash));
                }
                let legs = walk.legs();
                prop_assert!(legs.is_sorted_by(|a, b| a.last_hash + 1 == b.first_hash));
                prop_assert_eq!((legs[0].first_hash, legs[legs.len() - 1].last_hash), (0, u64::MAX));
            }
        }
    }
}
