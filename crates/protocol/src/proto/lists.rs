//! The limits on the repeated fields of requests. They are checked before a request is decoded, because an item of two
//! bytes can need a hundred times as much memory afterwards.
//!
//! A test of the server sends each repeated field in the descriptors with too many items.

use std::any::TypeId;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::v1;
use crate::error::Result;
use crate::limits::{
    ANCESTORS_MAX, BATCH_OPERATIONS_MAX, MEMBERS_MAX, PARTITIONS_MAX, PEER_FRAME_MESSAGES_MAX, QUOTAS_MAX,
    REVOCATIONS_MAX, RULES_PER_USER_MAX, SNAPSHOT_RANGES_MAX, TOKENS_PER_USER_MAX, TXN_ITEMS_MAX, USERS_MAX,
    check_size,
};

/// What a list contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Items {
    /// Messages, strings or bytes: each occurrence of the field is an item.
    Records,
    /// Integers, which may be packed into one occurrence.
    Numbers,
}

/// Checks the lists in an encoded message of type `M`.
pub(super) fn check<M: 'static>(message: &[u8]) -> Result<()> {
    use Items::{Numbers, Records};
    let partitions_max = PARTITIONS_MAX as usize;
    let batch = of::<M, v1::BatchWriteRequest>(message);
    list(batch, &[1], Records, "the batch has", BATCH_OPERATIONS_MAX, "operations")?;
    list(batch, &[3], Numbers, "the batch has", BATCH_OPERATIONS_MAX, "known revisions")?;
    list(
        of::<M, v1::BatchGetRequest>(message),
        &[1],
        Records,
        "the batch has",
        BATCH_OPERATIONS_MAX,
        "keys",
    )?;
    let scan = |scan, path: &[u32]| list(scan, path, Numbers, "the scan skips", partitions_max, "partitions");
    scan(of::<M, v1::ScanRequest>(message), &[9])?;
    scan(of::<M, v1::PipelineRequest>(message), &[10, 9])?;
    let snapshot = of::<M, v1::OpenSnapshotRequest>(message);
    list(snapshot, &[1], Records, "the snapshot has", SNAPSHOT_RANGES_MAX, "ranges")?;
    for (field, unit) in [(1, "conditions"), (2, "operations"), (3, "operations")] {
        let txn = |txn, path: &[u32]| list(txn, path, Records, "the transaction has", TXN_ITEMS_MAX, unit);
        txn(of::<M, v1::TxnRequest>(message), &[field])?;
        txn(of::<M, v1::PipelineRequest>(message), &[9, field])?;
    }
    let check = of::<M, v1::CheckConsistencyRequest>(message);
    list(check, &[1], Numbers, "the check has", partitions_max, "partitions")?;
    list(of::<M, v1::AddUserRequest>(message), &[2], Records, "the user has", RULES_PER_USER_MAX, "rules")?;
    list(of::<M, v1::SetRulesRequest>(message), &[2], Records, "the user has", RULES_PER_USER_MAX, "rules")?;
    let apply = of::<M, v1::ApplyUsersRequest>(message);
    list(apply, &[1], Records, "the declaration has", USERS_MAX, "users")?;
    list(apply, &[1, 2], Records, "the declaration has", USERS_MAX * RULES_PER_USER_MAX, "rules")?;
    list(apply, &[1, 3], Records, "the declaration has", USERS_MAX * TOKENS_PER_USER_MAX, "tokens")?;
    list(apply, &[4, 1], Records, "the declaration has", QUOTAS_MAX, "quotas")?;
    let (import, restore) =
        (of::<M, v1::ImportRecordsRequest>(message), of::<M, v1::FinishRestoreRequest>(message));
    list(import, &[6], Records, "the import has", BATCH_OPERATIONS_MAX, "changes")?;
    list(restore, &[2], Records, "the restore has", ANCESTORS_MAX, "ancestors")?;
    list(restore, &[3], Records, "the restore has", USERS_MAX, "users")?;
    list(restore, &[3, 2], Records, "the restore has", USERS_MAX * RULES_PER_USER_MAX, "rules")?;
    list(restore, &[3, 3], Records, "the restore has", USERS_MAX * TOKENS_PER_USER_MAX, "tokens")?;
    list(restore, &[4], Records, "the restore has", 64, "settings")?;
    list(restore, &[5, 1], Numbers, "the restore has", REVOCATIONS_MAX, "revoked tokens")?;
    list(restore, &[5, 2], Numbers, "the restore has", REVOCATIONS_MAX, "revoked tokens")?;
    list(restore, &[6], Records, "the restore has", QUOTAS_MAX, "quotas")?;
    list(of::<M, v1::AcceptLossRequest>(message), &[1], Records, "the loss has", MEMBERS_MAX, "nodes")?;
    list(of::<M, v1::AcceptLossHereRequest>(message), &[2], Records, "the loss has", MEMBERS_MAX, "nodes")?;
    // Several entries of `peers` may lead to the same node.
    list(of::<M, v1::HelloRequest>(message), &[1, 3], Records, "the node has", 2 * MEMBERS_MAX, "peers")?;
    list(of::<M, v1::HelloRequest>(message), &[1, 7], Records, "the cluster has", MEMBERS_MAX, "members")?;
    list(of::<M, v1::PrepareRequest>(message), &[1, 3], Records, "the cluster has", MEMBERS_MAX, "members")?;
    list(of::<M, v1::DissolveRequest>(message), &[3], Records, "the cluster has", MEMBERS_MAX, "addresses")?;
    list(of::<M, v1::Frame>(message), &[5, 2], Records, "the node has", MEMBERS_MAX, "links")?;
    list(of::<M, v1::Frame>(message), &[5, 5], Numbers, "the node has", MEMBERS_MAX, "bad links")?;
    list(of::<M, v1::Frame>(message), &[2], Records, "the frame has", PEER_FRAME_MESSAGES_MAX, "messages")
}

/// Returns a message of type `M` if that is `Expected`, and otherwise an empty one.
#[inline]
fn of<M: 'static, Expected: 'static>(message: &[u8]) -> &[u8] {
    if TypeId::of::<M>() == TypeId::of::<Expected>() { message } else { &[] }
}

/// Checks one list. `path` contains the numbers of the fields that lead to it.
// Only inlining removes the lists of all other types, which would take a twentieth of the instructions of a get.
#[inline(always)]
fn list(message: &[u8], path: &[u32], items: Items, subject: &str, max: usize, unit: &str) -> Result<()> {
    // Each item takes at least one byte.
    match message.len() > max {
        true => check_size(subject, count(message, path, items).unwrap_or_else(|so_far| so_far), max, unit),
        false => Ok(()),
    }
}

/// Counts the items of the list at `path`. If the message is malformed, the error contains the number of items before
/// the fault, which prost would decode, too.
fn count(mut rest: &[u8], path: &[u32], items: Items) -> Result<usize, usize> {
    let mut total = 0;
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest).map_err(|_| total)?;
        let mut content = rest;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).map_err(|_| total)?;
        content = &content[..content.len() - rest.len()];
        let has_length = wire_type == WireType::LengthDelimited && decode_varint(&mut content).is_ok();
        total += match path {
            [list] if *list == number && has_length && items == Items::Numbers => {
                // Only the last byte of a number is below 0x80.
                content.iter().filter(|byte| **byte < 0x80).count()
            }
            [list] if *list == number => 1,
            [outer, inner @ ..] if *outer == number && has_length => {
                count(content, inner, items).map_err(|so_far| total + so_far)?
            }
            _ => 0,
        };
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn items_are_counted_however_they_are_encoded() {
        let packed = v1::BatchWriteRequest { known_revisions: vec![1, 300, u64::MAX], ..Default::default() };
        let both = [&packed.encode_to_vec()[..], b"\x18\x07"].concat();
        assert_eq!(count(&both, &[3], Items::Numbers), Ok(4));
        // Protobuf merges the occurrences of a message, and concatenates their lists.
        let from = v1::PeerState { seen: vec![v1::SeenPeer::default(); 2], ..Default::default() };
        let hello = v1::HelloRequest { from: Some(from) }.encode_to_vec();
        assert_eq!(count(&hello.repeat(3), &[1, 3], Items::Records), Ok(6));
    }

    #[test]
    fn a_malformed_end_does_not_hide_the_items_before_it() {
        let batch = |count| [&b"\x0a\x00".repeat(count)[..], b"\x0a\x7f"].concat();
        assert_eq!(check::<v1::BatchWriteRequest>(&batch(BATCH_OPERATIONS_MAX)), Ok(()));
        let error = check::<v1::BatchWriteRequest>(&batch(BATCH_OPERATIONS_MAX + 1)).unwrap_err();
        assert_eq!(error.message, "the batch has 4097 operations; the limit is 4096");
    }
}
