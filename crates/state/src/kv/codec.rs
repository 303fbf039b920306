//! Encoding of records, commands and responses. `docs/internals/formats/engine.md` describes the layout.

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, decode, encode, verified};
use rushkv_protocol::Etag;

use super::{Command, Deletion, Record, Response, StateError};

/// The value that the engine stores for a key: its record or, after a delete, a tombstone until the next checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stored {
    /// The log index of the last change, which shows a replay what has already taken effect. Revisions can't, because
    /// imported records keep theirs.
    pub index: u64,
    /// `None` for a tombstone. Tombstones are only used with engines that, in a crash, may lose one write but keep a later
    /// one: see [`recovers_prefix`](rushkv_storage::Engine::recovers_prefix).
    pub record: Option<Record>,
}

/// Record kinds. A new kind needs a newer cluster version.
const VALUE: u8 = 1;
const TOMBSTONE: u8 = 2;

/// Size of the fields before the checksum: kind, flags, version, create revision, mod revision, ETag, expiry and log index.
pub(super) const FIELDS_BYTES: usize = 1 + 1 + 6 * 8;

/// Size of the header, which consists of the fields and their checksum. The value follows.
pub(super) const HEADER_BYTES: usize = FIELDS_BYTES + 4;

/// Encodes a record for storage.
///
/// The result must depend only on the command, never on the program version, because all replicas of a partition must
/// store the same bytes during a rolling upgrade. A new format therefore needs a new kind of command.
///
/// The checksum also covers the key, so that a record stored under the wrong key is detected.
pub(super) fn encode_stored(key: &[u8], index: u64, record: Option<&Record>) -> Bytes {
    let (kind, numbers, value) = match record {
        Some(it) => {
            let etag = it.etag.to_bits();
            (VALUE, [it.version, it.create_revision, it.mod_revision, etag, it.expiry, index], &it.value[..])
        }
        None => (TOMBSTONE, [0, 0, 0, 0, 0, index], &[][..]),
    };
    let mut out = BytesMut::with_capacity(HEADER_BYTES + value.len());
    out.put_slice(&[kind, 0]);
    numbers.into_iter().for_each(|number| out.put_u64_le(number));
    let sum = checksum(key, &out, value);
    out.put_u32_le(sum);
    out.put_slice(value);
    out.freeze()
}

/// Decodes a stored record.
///
/// # Errors
/// [`StateError::Malformed`] if the record is corrupted, [`StateError::Unsupported`] if a newer version wrote it.
pub(super) fn decode_stored(key: &[u8], bytes: &Bytes) -> Result<Stored, StateError> {
    let short = || Malformed::new("record", format!("{} bytes are too few for its header", bytes.len()));
    let (header, value) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(short)?;
    let (header, mut sum) = header.split_at(FIELDS_BYTES);
    let (mut fields, sum) = (header, sum.get_u32_le());
    let (kind, flags) = (fields.get_u8(), fields.get_u8());
    let [version, create_revision, mod_revision, etag, expiry, index] = [(); 6].map(|()| fields.get_u64_le());
    let etag = Etag::from_bits(etag);
    let value = bytes.slice_ref(value);
    // The error reaches logs and users that may not read the key.
    let problem = |problem: String| Malformed::new("record", problem);
    if sum != checksum(key, header, &value) {
        return Err(problem("checksum mismatch".into()).into());
    }
    match kind {
        VALUE if flags == 0 => Ok(Stored {
            index,
            record: Some(Record { value, version, create_revision, mod_revision, etag, expiry }),
        }),
        TOMBSTONE if (flags, expiry) == (0, 0) => Ok(Stored { index, record: None }),
        _ => Err(StateError::Unsupported(problem(format!(
            "unknown format: kind {kind}, flags {flags}, expiry {expiry}"
        )))),
    }
}

fn checksum(key: &[u8], header: &[u8], value: &[u8]) -> u32 {
    let sum = crc32c::crc32c(key);
    let sum = crc32c::crc32c_append(sum, header);
    crc32c::crc32c_append(sum, value)
}

/// Version of the layout of the partition's other values: totals, clock, assignments, seals, halts and recent hashes.
///
/// The version is stored in the highest byte of the value's first number, which is a count or a log index and never
/// gets that large.
const LAYOUT_VERSION: u8 = 0;

/// Offset of the version in a value.
const LAYOUT_VERSION_AT: usize = 7;

/// Maximum of the first number in a value. Larger numbers would overwrite the version.
pub(super) const FIRST_NUMBER_MAX: u64 = u64::MAX >> 8;

/// Decodes a value whose layout has a [version](LAYOUT_VERSION). `decode` only has to support the current version.
///
/// # Errors
/// [`StateError::Malformed`] if the value is corrupted, [`StateError::Unsupported`] if a newer version wrote it.
pub(super) fn decode_value<T>(
    bytes: Option<Bytes>,
    decode: impl FnOnce(Bytes) -> Result<T, Malformed>,
) -> Result<Option<T>, StateError> {
    let Some(bytes) = bytes else { return Ok(None) };
    // The stored seals are empty if a partition was unsealed without ever having been sealed.
    let version = bytes.get(LAYOUT_VERSION_AT).copied().unwrap_or(LAYOUT_VERSION);
    if version != LAYOUT_VERSION {
        let malformed = Malformed::new("partition", format!("unsupported layout version {version}"));
        // Later layouts end with a checksum of all preceding bytes. If the checksum does not match, the value is
        // corrupted.
        return Err(match verified(&bytes).is_some() {
            true => StateError::Unsupported(malformed),
            false => StateError::Malformed(malformed),
        });
    }
    Ok(Some(decode(bytes)?))
}

/// Maximum key length in bytes that any version may ever allow. Engines must be able to store such a key together with
/// its prefixes.
///
/// The limit for clients, [`rushkv_base::limits::KEY_BYTES_MAX`], is lower and may change between versions. It is therefore
/// checked before a command enters the log, not when the command is decoded.
const KEY_BYTES_HARD_MAX: usize = 32 * 1024;

/// Encodes a command. Its first byte tells the leader whether to stamp it with the partition time.
pub fn encode_command(command: &Command) -> Bytes {
    encode(&(command.needs_time(), command))
}

/// Returns whether an encoded command needs a stamp with the partition time.
pub(super) fn needs_time(command: &[u8]) -> bool {
    command.first() == Some(&u8::from(true))
}

/// Returns the checksum of the request that an encoded command stands for.
pub(super) fn request_checksum(command: &[u8]) -> u32 {
    /// The positions of [`Command::Decided`] and [`Command::Delete`] among the variants.
    const DECIDED: u8 = 7;
    const DELETE: u8 = 14;
    match *command {
        [_, DECIDED, a, b, c, d, ..] => u32::from_le_bytes([a, b, c, d]),
        [_, DELETE, ..] => rushkv_raft::checksum(Deletion::REQUEST),
        _ => rushkv_raft::checksum(command),
    }
}

/// Decodes a command.
///
/// # Errors
/// Returns an error if the bytes are not a command that this version knows.
pub fn decode_command(bytes: &[u8]) -> Result<Command, Malformed> {
    let malformed = |problem: String| Err(Malformed::new("command", problem));
    let (needs_time, command): (bool, Command) = decode("command", bytes)?;
    if needs_time != command.needs_time() {
        return malformed("the flag for the stamp does not match the operations".into());
    }
    let longest_key = match &command {
        Command::Writes(ops) if ops.iter().any(|op| op.action.properties().ttl_ms == Some(0)) => {
            return malformed("the time to live is 0".into());
        }
        Command::Writes(ops) => ops.iter().map(|op| op.key.len()).max(),
        Command::Decided(decided) => decided.records.keys().map(Bytes::len).max(),
        Command::Prepared(prepared) => {
            prepared.intent.then.keys().chain(prepared.intent.otherwise.keys()).map(Bytes::len).max()
        }
        Command::Finished(finished) => {
            finished.intents.iter().flat_map(|intent| intent.records.keys()).map(Bytes::len).max()
        }
        Command::Import(import) => import.records.keys().map(Bytes::len).max(),
        Command::Delete(deletion) => deletion.keys.iter().map(Bytes::len).max(),
        Command::RemoveExpired(expired) => expired.iter().map(|one| one.key.len()).max(),
        Command::Seal
        | Command::Unseal
        | Command::ComputeHash
        | Command::Verdict(_)
        | Command::Assign(_)
        | Command::Forget(_)
        | Command::RaiseRevisions(_)
        | Command::Lift(_) => None,
    };
    match longest_key.unwrap_or(0) {
        0..=KEY_BYTES_HARD_MAX => Ok(command),
        bytes => malformed(format!("a key is {bytes} bytes; the limit is {KEY_BYTES_HARD_MAX}")),
    }
}

/// Decodes the response to a command.
pub fn decode_response(bytes: &[u8]) -> Result<Response, Malformed> {
    decode("response of a partition", bytes)
}

/// Returns whether a write command's response means that none of the writes took effect.
pub(super) fn is_refusal(response: &[u8]) -> bool {
    response.len() == 1
        && matches!(
            decode_response(response),
            Ok(Response::Sealed | Response::Halted | Response::Moved | Response::Misplaced)
        )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kv::{Action, Assignment, Expired, Precondition, Verdict, Write};

    fn any_bytes() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn any_op() -> impl Strategy<Value = Write> {
        let precondition = prop_oneof![
            Just(Precondition::None),
            any::<u64>().prop_map(Precondition::Version),
            Just(Precondition::Absent),
            any::<u64>().prop_map(Precondition::CreateRevision),
            any::<u64>().prop_map(|bits| Precondition::Etag(Etag::from_bits(bits))),
            Just(Precondition::Exists),
        ];
        (any_bytes(), proptest::option::of(any_bytes()), precondition, 0u64..4).prop_map(
            |(key, value, precondition, ttl_ms)| match (value, ttl_ms) {
                (Some(value), _) => {
                    Write::new(key, Action::Put { value, ttl_ms: (ttl_ms > 0).then_some(ttl_ms) })
                        .only_if(precondition)
                }
                (None, 0) => Write::delete(key).only_if(precondition),
                (None, 1) => {
                    Write::new(key, Action::Add { delta: i64::MIN, ttl_ms: None }).only_if(precondition)
                }
                (None, _) => Write::new(key, Action::Touch { ttl_ms }).only_if(precondition),
            },
        )
    }

    fn any_expired() -> impl Strategy<Value = Expired> {
        (any_bytes(), any::<u64>(), any::<u64>()).prop_map(|(key, expiry, revision)| Expired {
            key,
            expiry,
            revision,
        })
    }

    /// A faulty leader may replicate a command with an oversized key. Decoding must reject it, because the engine may
    /// panic on such a key.
    #[test]
    fn commands_with_oversized_keys_are_rejected() {
        let delete = |key: usize| Write::delete(vec![b'k'; key]);
        let ops = vec![delete(KEY_BYTES_HARD_MAX)];
        assert_eq!(decode_command(&encode_command(&Command::Writes(ops.clone()))), Ok(Command::Writes(ops)));
        let error = decode_command(&encode_command(&Command::Writes(vec![
            delete(1),
            delete(KEY_BYTES_HARD_MAX + 1),
        ])))
        .unwrap_err();
        assert!(error.to_string().contains("a key is 32769 bytes"), "{error}");
    }

    /// The leader recognizes commands that need a stamp by their first byte. Without a stamp, the records would expire
    /// immediately.
    #[test]
    fn writes_that_set_an_expiry_are_flagged() {
        let touch = Write::new("k", Action::Touch { ttl_ms: 1 });
        let plain = Write::delete("k");
        for op in [touch, plain] {
            let mut command = encode_command(&Command::Writes(vec![op])).to_vec();
            command[0] ^= 1;
            let error = decode_command(&command).unwrap_err();
            assert!(error.to_string().contains("does not match the operations"), "{error}");
        }
    }

    /// The encoding is derived, so reordering fields or variants would change it unnoticed. Only add lines to the snapshot.
    #[test]
    fn the_format_of_commands_never_changes() {
        insta::assert_snapshot!(rushkv_base::codec::hex_lines(&crate::kv::fuzzing::command_seeds()));
    }

    #[test]
    fn each_command_is_pinned() {
        let seeds = crate::kv::fuzzing::command_seeds();
        // The seeds also contain responses.
        let commands: Vec<Command> = seeds.iter().filter_map(|seed| decode_command(seed).ok()).collect();
        rushkv_base::codec::assert_each_variant(&commands);
        let writes = commands.iter().flat_map(|command| match command {
            Command::Writes(writes) => &writes[..],
            _ => &[],
        });
        rushkv_base::codec::assert_each_variant(writes.clone().map(|write| &write.action));
        rushkv_base::codec::assert_each_variant(writes.map(|write| &write.precondition));
    }

    #[test]
    fn commands_with_an_unknown_field_or_variant_are_rejected() {
        let known = encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 1 }));
        decode_command(&[&known[..], &[0]].concat()).unwrap_err();
        decode_command(&[0, 99]).unwrap_err();
    }

    /// Every release must store exactly these bytes, as explained at [`encode_stored`].
    #[test]
    fn the_format_of_stored_records_never_changes() {
        let record = Record {
            value: "v".into(),
            version: 3,
            create_revision: 258,
            mod_revision: 772,
            etag: Etag::from_bits(7),
            expiry: 0,
        };
        let expiring = Record { expiry: 1286, ..record.clone() };
        let hex = |record| {
            encode_stored(b"k", 9, record).iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        assert_eq!(
            hex(Some(&record)),
            "01000300000000000000020100000000000004030000000000000700000000000000000000000000000009000000000000005f95aede76"
        );
        assert_eq!(
            hex(Some(&expiring)),
            "0100030000000000000002010000000000000403000000000000070000000000000006050000000000000900000000000000798b102f76"
        );
        assert_eq!(
            hex(None),
            "0200000000000000000000000000000000000000000000000000000000000000000000000000000000000900000000000000a5d55edd"
        );
    }

    #[test]
    fn records_of_a_newer_version_are_not_reported_as_corrupted() {
        let record = crate::kv::testing::first_record("v".into());
        let good = encode_stored(b"k", 9, Some(&record));
        // Offsets of the kind and the flags.
        for at in [0, 1] {
            let mut newer = good.to_vec();
            newer[at] = 9;
            assert!(matches!(decode_stored(b"k", &newer.clone().into()), Err(StateError::Malformed(_))));
            let sum = checksum(b"k", &newer[..FIELDS_BYTES], b"v");
            newer[FIELDS_BYTES..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
            let error = decode_stored(b"k", &newer.into()).unwrap_err();
            assert!(matches!(error, StateError::Unsupported(_)), "{error}");
            assert!(error.to_string().contains("start the newer version"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn commands_round_trip(ops in proptest::collection::vec(any_op(), 0..20)) {
            let command = encode_command(&Command::Writes(ops.clone()));
            prop_assert_eq!(needs_time(&command), ops.iter().any(|op| op.action.properties().ttl_ms.is_some()));
            prop_assert_eq!(decode_command(&command).unwrap(), Command::Writes(ops));
        }

        #[test]
        fn removals_round_trip(expired in proptest::collection::vec(any_expired(), 0..20)) {
            let command = encode_command(&Command::RemoveExpired(expired.clone()));
            prop_assert!(needs_time(&command));
            prop_assert_eq!(decode_command(&command).unwrap(), Command::RemoveExpired(expired));
        }

        #[test]
        fn verdicts_round_trip(check_index: u64, hash: u128, majority: bool) {
            let verdict =
                if majority { Verdict::Majority { check_index, hash } } else { Verdict::NoMajority { check_index } };
            prop_assert_eq!(decode_command(&encode_command(&Command::Verdict(verdict))).unwrap(), Command::Verdict(verdict));
        }

        #[test]
        fn assignments_round_trip(first: u64, last: u64, generation: u64, revision_base: u64) {
            let assignment = Assignment { first, last, generation, revision_base, etag_seed: 7, is_open: true, child: None };
            prop_assert_eq!(decode_command(&encode_command(&Command::Assign(assignment))).unwrap(), Command::Assign(assignment));
        }

        #[test]
        fn records_round_trip_and_flipped_bits_are_detected(
            key in any_bytes(), value in any_bytes(), version: u64, create: u64, modified: u64, expiry: u64,
            bit: usize,
        ) {
            let record = Record { value, version, create_revision: create, mod_revision: modified, etag: Etag::from_bits(!version), expiry };
            let bytes = encode_stored(&key, 9, Some(&record));
            prop_assert_eq!(decode_stored(&key, &bytes).unwrap(), Stored { index: 9, record: Some(record) });
            let mut changed = bytes.to_vec();
            let bit = bit % (changed.len() * 8);
            changed[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode_stored(&key, &changed.into()).is_err());
            let mut other = key.to_vec();
            other.push(0);
            prop_assert!(decode_stored(&other, &bytes).is_err());
        }

        #[test]
        fn invalid_input_is_an_error_not_a_panic(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            let _ = decode_command(&bytes);
            let _ = decode_response(&bytes);
            let _ = decode_stored(b"key", &bytes);
        }
    }
}
