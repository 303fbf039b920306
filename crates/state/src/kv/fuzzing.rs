//! Fuzz targets for commands, responses and stored values. Decoders must reject invalid input without panicking, and
//! encoding a decoded value must reproduce the input.

use bytes::Bytes;
use rushkv_base::codec::encode;
use rushkv_base::types::PartitionId;
use rushkv_protocol::txn::effect::Changed;

use super::assignment::{Assignment, Assignments};
use super::checksums::RecentHashes;
use super::codec::{
    FIELDS_BYTES, HEADER_BYTES, decode_command, decode_response, decode_stored, decode_value, encode_command,
    encode_stored,
};
use super::expiry::{Expired, Time};
use super::seals::Seals;
use super::totals::Summary;
use super::txn::{AttemptId, Decision, Finished, Intent, IntentId, Lock, Prepared, Released};
use super::{Action, Command, HashAt, Outcome, Precondition, Rejection, Response, Verdict, Write};

pub fn command(input: &[u8]) -> bool {
    let command = decode_command(input).inspect(|command| assert_eq!(encode_command(command), input));
    let answer = decode_response(input).inspect(|answer| assert_eq!(encode(answer), input));
    command.is_ok() || answer.is_ok()
}

/// Decodes the input as each kind of stored value. For a record, the first byte of the input is the key, and the
/// checksum is corrected.
pub fn record(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let seals = decode_value(Some(bytes.clone()), Seals::decode);
    if let Ok(Some(seals)) = &seals {
        assert_eq!(seals.encode(), bytes);
    }
    let recent_hashes = decode_value(Some(bytes.clone()), RecentHashes::decode);
    if let Ok(Some(recent_hashes)) = &recent_hashes {
        assert_eq!(recent_hashes.encode(), bytes);
    }
    let assignments = decode_value(Some(bytes.clone()), Assignments::decode);
    if let Ok(Some(assignments)) = &assignments {
        assert_eq!(assignments.encode(), bytes);
    }
    let summary = decode_value(Some(bytes.clone()), Summary::decode);
    if let Ok(Some((summary, bookkeeping))) = &summary {
        assert_eq!(summary.encode(*bookkeeping), bytes);
    }
    let time = decode_value(Some(bytes.clone()), Time::decode);
    if let Ok(Some(time)) = &time {
        assert_eq!(time.encode(), bytes);
    }
    let is_other =
        seals.is_ok() || recent_hashes.is_ok() || assignments.is_ok() || summary.is_ok() || time.is_ok();
    let Some((key, record)) = bytes.split_first() else { return false };
    let key = &[*key];
    let _ = decode_stored(key, &bytes.slice(1..));
    if record.len() < HEADER_BYTES {
        return is_other;
    }
    let mut fixed = record.to_vec();
    let sum = crc32c::crc32c_append(crc32c::crc32c(key), &record[..FIELDS_BYTES]);
    let sum = crc32c::crc32c_append(sum, &record[HEADER_BYTES..]);
    fixed[FIELDS_BYTES..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    let stored = decode_stored(key, &fixed.into());
    if let Ok(stored) = &stored {
        assert_eq!(
            &decode_stored(key, &encode_stored(key, stored.index, stored.record.as_ref()))
                .expect("encoded records can be decoded"),
            stored
        );
    }
    stored.is_ok() || is_other
}

pub fn command_seeds() -> Vec<Vec<u8>> {
    use super::Cause;
    let key = Bytes::from_static(b"key");
    let put = |precondition| Write::put(key.clone(), "value").only_if(precondition);
    let delete = Write::delete(key.clone()).only_if(Precondition::Version(3));
    let ops = [put(Precondition::None), put(Precondition::Absent), put(Precondition::Version(7)), delete];
    let expiring = Write::new(key.clone(), Action::Put { value: "value".into(), ttl_ms: Some(1000) });
    let touch = Write::new(key.clone(), Action::Touch { ttl_ms: 1000 });
    let add = Write::new(key.clone(), Action::Add { delta: -1, ttl_ms: None })
        .only_if(Precondition::CreateRevision(3));
    let tagged = put(Precondition::Etag(rushkv_protocol::Etag::from_bits(0x0203)));
    let mut added = Outcome::default();
    added.revision = 1;
    added.existed = true;
    added.version = 2;
    added.sum = Some(-3);
    let outcomes = [
        Ok(added),
        Err(Rejection { current_version: 4, cause: Cause::Version }),
        Err(Rejection { current_version: 5, cause: Cause::NotANumber }),
    ];
    let record = super::Record {
        value: "v".into(),
        version: 4,
        create_revision: 1,
        mod_revision: 2,
        etag: Default::default(),
        expiry: 5,
    };
    let records: Changed = [(key.clone(), Some(record)), ("gone".into(), None)].into();
    let attempt = AttemptId { cluster: 1, number: 2 };
    let decision = Decision {
        attempt,
        succeeded: true,
        intents: vec![IntentId { partition: PartitionId(3), index: 4 }],
    };
    let tags = [(7, Some(super::Keys::one(key.clone())))].into();
    let lock = Lock { attempt, home: PartitionId(3), user: 4, revision: 5, stamp: 6, tags };
    let intent = Intent { lock, then: records.clone(), otherwise: Changed::new() };
    let released = Released { intent: 2, revision: 3, stamp: 4, records: records.clone() };
    let commands = [
        Command::Writes(ops.to_vec()),
        Command::Writes(Vec::new()),
        Command::Writes(vec![expiring, touch]),
        Command::Writes(vec![add, tagged, put(Precondition::Exists)]),
        Command::RemoveExpired(vec![Expired { key: key.clone(), expiry: 6, revision: 7 }]),
        Command::Seal,
        Command::Unseal,
        Command::ComputeHash,
        Command::Assign(Assignment {
            first: 0,
            last: u64::MAX,
            generation: 1,
            revision_base: 0,
            etag_seed: 0,
            is_open: true,
            child: None,
        }),
        Command::Verdict(Verdict::Majority { check_index: 9, hash: 1 << 100 }),
        Command::Verdict(Verdict::NoMajority { check_index: 9 }),
        Command::Writes(vec![Write::put_keeping_ttl(key.clone(), "value"), Write::persist(key.clone())]),
        Command::Decided(super::Decided {
            checksum: 1,
            index: 2,
            records,
            reply: "reply".into(),
            decision: Some(decision),
        }),
        Command::Import(super::Import {
            index: 1,
            generation: 2,
            position: "p".into(),
            time: 3,
            ..Default::default()
        }),
        Command::RaiseRevisions(4),
        Command::Prepared(Box::new(Prepared { index: 1, intent })),
        Command::Finished(Finished { index: 1, intents: vec![released] }),
        Command::Forget(vec![attempt]),
        Command::Lift(super::Lift { revision: 5, etag_seed: 6 }),
        Command::Delete(super::Deletion { revision: 5, keys: vec![key.clone()] }),
    ];
    let answers = [
        Response::Outcomes(outcomes.to_vec()),
        Response::Hash(HashAt { index: 9, hash: 1 << 100 }),
        Response::Moved,
    ];
    commands.iter().map(encode_command).chain(answers.iter().map(encode)).map(Vec::from).collect()
}

pub fn record_seeds() -> Vec<Vec<u8>> {
    let live = |kind: u8| [&[b'k', kind, 0][..], &[1; 32], &[0; 16], &[0; 4], b"value"].concat();
    vec![live(1), live(2), vec![0; 32], vec![0; 24], vec![0; 64], vec![0; 100]]
}
