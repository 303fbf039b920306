//! Encoding of records, commands and responses. `docs/internals/formats/engine.md` describes the layout.

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use rushkv_client::Etag;

use super::read::ReadError;
use super::{Answer, Assignment, Command, Expired, Mark, Op, Outcome, Precondition, Record, Verdict};
use crate::codec::{Malformed, Reader, Writer as _};

/// The value that the engine stores for a key: its record or, after a delete, a tombstone until the next checkpoint.
/// Revisions are stored without the partition's [base](Assignment::revision_base). The expiry is a partition time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stored {
    Live(Record),
    /// Only used with engines that, in a crash, may lose one write but keep a later one: see
    /// [`recovers_prefix`](crate::storage::Engine::recovers_prefix). When the log is replayed, the tombstone shows that
    /// the delete at `mod_revision` has already taken effect.
    Tombstone {
        mod_revision: u64,
    },
}

impl Stored {
    pub(super) fn mod_revision(&self) -> u64 {
        match self {
            Stored::Live(record) => record.mod_revision,
            Stored::Tombstone { mod_revision } => *mod_revision,
        }
    }

    /// Returns the log index of the last write, or 0 if the record was moved from another partition.
    pub(super) fn changed_at(&self) -> u64 {
        // A revision from another partition is lower than this partition's base, so the stored difference is negative.
        i64::try_from(self.mod_revision()).map_or(0, i64::unsigned_abs)
    }
}

/// Record kinds. A new kind needs a newer cluster version.
pub(super) const VALUE: u8 = 1;
const TOMBSTONE: u8 = 2;

/// Size of the fields before the checksum: kind, flags, version, create revision, mod revision and expiry (0 if none).
pub(super) const FIELDS_BYTES: usize = 1 + 1 + 8 + 8 + 8 + 8;

/// Size of the header, which consists of the fields and their checksum. The value follows.
pub(super) const HEADER_BYTES: usize = FIELDS_BYTES + 4;

/// Encodes a record for storage.
///
/// The result must depend only on the command, never on the program version, because all replicas of a partition must
/// store the same bytes during a rolling upgrade. A new format therefore needs a new kind of command.
///
/// The checksum also covers the key, so that a record stored under the wrong key is detected.
pub(super) fn encode_stored(key: &[u8], stored: &Stored) -> Bytes {
    let (kind, version, create, expiry, value) = match stored {
        Stored::Live(record) => {
            (VALUE, record.version, record.create_revision, record.expiry, &record.value[..])
        }
        Stored::Tombstone { .. } => (TOMBSTONE, 0, 0, 0, &[][..]),
    };
    let mut out = BytesMut::with_capacity(HEADER_BYTES + value.len());
    out.put_u8(kind);
    out.put_u8(0);
    out.put_u64_le(version);
    out.put_u64_le(create);
    out.put_u64_le(stored.mod_revision());
    out.put_u64_le(expiry);
    let sum = checksum(key, &out, value);
    out.put_u32_le(sum);
    out.put_slice(value);
    out.freeze()
}

/// Decodes a stored record.
///
/// # Errors
/// [`ReadError::Malformed`] if the record is corrupted, [`ReadError::Unsupported`] if a newer version wrote it.
pub(super) fn decode_stored(key: &[u8], bytes: &Bytes) -> Result<Stored, ReadError> {
    let short = || Malformed::new("record", format!("{} bytes are too few for its header", bytes.len()));
    let (header, value) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(short)?;
    let (header, mut sum) = header.split_at(FIELDS_BYTES);
    let (mut fields, sum) = (header, sum.get_u32_le());
    let (kind, flags) = (fields.get_u8(), fields.get_u8());
    let (version, create_revision) = (fields.get_u64_le(), fields.get_u64_le());
    let (mod_revision, expiry) = (fields.get_u64_le(), fields.get_u64_le());
    let value = bytes.slice_ref(value);
    // The error reaches logs and users that may not read the key.
    let problem = |problem: String| Malformed::new("record", problem);
    if sum != checksum(key, header, &value) {
        return Err(problem("checksum mismatch".into()).into());
    }
    match kind {
        VALUE if flags == 0 => {
            Ok(Stored::Live(Record { value, version, create_revision, mod_revision, expiry }))
        }
        TOMBSTONE if (flags, expiry) == (0, 0) => Ok(Stored::Tombstone { mod_revision }),
        _ => Err(ReadError::Unsupported(problem(format!(
            "unknown format: kind {kind}, flags {flags}, expiry {expiry}"
        )))),
    }
}

fn checksum(key: &[u8], header: &[u8], value: &[u8]) -> u32 {
    let sum = crc32c::crc32c(key);
    let sum = crc32c::crc32c_append(sum, header);
    crc32c::crc32c_append(sum, value)
}

/// Version of the layout of the partition's other values: totals, clock, assignments, seals, halts and marks.
///
/// The version is stored in the highest byte of the value's first number, which is a count or a log index and never
/// gets that large. Values from development versions, which did not store a version, therefore have version 0.
const LAYOUT_VERSION: u8 = 0;

/// Offset of the version in a value.
const LAYOUT_VERSION_AT: usize = 7;

/// Maximum of the first number in a value. Larger numbers would overwrite the version.
pub(super) const FIRST_NUMBER_MAX: u64 = u64::MAX >> 8;

/// Decodes a value whose layout has a [version](LAYOUT_VERSION). `decode` only has to support the current version.
///
/// # Errors
/// [`ReadError::Malformed`] if the value is corrupted, [`ReadError::Unsupported`] if a newer version wrote it.
pub(super) fn decode_value<T>(
    bytes: Option<Bytes>,
    decode: impl FnOnce(Bytes) -> Result<T, Malformed>,
) -> Result<Option<T>, ReadError> {
    let Some(bytes) = bytes else { return Ok(None) };
    // The stored seals are empty if a partition was unsealed without ever having been sealed.
    let version = bytes.get(LAYOUT_VERSION_AT).copied().unwrap_or(LAYOUT_VERSION);
    if version != LAYOUT_VERSION {
        let malformed = Malformed::new("partition", format!("unsupported layout version {version}"));
        // Later layouts end with a checksum of all preceding bytes. If the checksum does not match, the value is
        // corrupted.
        let is_intact = bytes
            .split_last_chunk()
            .is_some_and(|(value, sum)| crc32c::crc32c(value) == u32::from_le_bytes(*sum));
        return Err(match is_intact {
            true => ReadError::Unsupported(malformed),
            false => ReadError::Malformed(malformed),
        });
    }
    Ok(Some(decode(bytes)?))
}

/// Command kinds, stored in the first byte of each command.
const WRITES: u8 = 1;
const SEAL: u8 = 2;
const UNSEAL: u8 = 3;
const MARK: u8 = 4;
const MAJORITY: u8 = 5;
const NO_MAJORITY: u8 = 6;
const ASSIGN: u8 = 7;
/// A write command in which at least one write sets an expiry. The separate kind tells the leader to stamp the command.
const EXPIRING_WRITES: u8 = 8;
const REMOVE_EXPIRED: u8 = 9;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const EXPIRING_PUT: u8 = 3;
const TOUCH: u8 = 4;
const ADD: u8 = 5;

/// Returns whether an encoded command needs a stamp with the partition time.
pub(super) fn needs_time(command: &[u8]) -> bool {
    matches!(command.first(), Some(&(EXPIRING_WRITES | REMOVE_EXPIRED)))
}

/// Encodes the command that applies `ops` in order at one log index.
pub fn encode_command(ops: &[Op]) -> Bytes {
    let bytes: usize = ops.iter().map(op_bytes).sum();
    let mut out = BytesMut::with_capacity(5 + bytes);
    out.put_u8(if ops.iter().any(Op::sets_expiry) { EXPIRING_WRITES } else { WRITES });
    out.put_u32_le(u32::try_from(ops.len()).expect("the size of a batch is limited"));
    for op in ops {
        out.put_u8(match op {
            Op::Put { ttl_ms: 0, .. } => PUT,
            Op::Put { .. } => EXPIRING_PUT,
            Op::Delete { .. } => DELETE,
            Op::Touch { .. } => TOUCH,
            Op::Add { .. } => ADD,
        });
        match op.precondition() {
            Precondition::None => out.put_u8(0),
            Precondition::Version(version) => {
                out.put_u8(1);
                out.put_u64_le(version);
            }
            Precondition::Absent => out.put_u8(2),
            Precondition::CreateRevision(revision) => {
                out.put_u8(3);
                out.put_u64_le(revision);
            }
            Precondition::Etag(Etag { create_revision, version }) => {
                out.put_u8(4);
                out.put_u64_le(create_revision);
                out.put_u64_le(version);
            }
        }
        out.write_bytes(op.key());
        if let Op::Put { value, .. } = op {
            out.write_bytes(value);
        }
        if let Op::Put { ttl_ms: ttl_ms @ 1.., .. } | Op::Touch { ttl_ms, .. } = op {
            out.put_u64_le(*ttl_ms);
        }
        if let Op::Add { delta, .. } = op {
            out.put_i64_le(*delta);
        }
    }
    out.freeze()
}

/// Maximum key length in bytes that any version may ever allow. Engines must be able to store such a key together with
/// its prefixes.
///
/// The limit for clients, [`crate::limits::KEY_BYTES_MAX`], is lower and may change between versions. It is therefore
/// checked before a command enters the log, not when the command is decoded.
const KEY_BYTES_HARD_MAX: usize = 32 * 1024;

/// Minimum size of an encoded operation: its kind, its precondition and the length of its key.
const OP_BYTES_MIN: usize = 6;

/// Minimum size of an expired record in a command: its expiry, its revision and the length of its key.
const EXPIRED_BYTES_MIN: usize = 20;

/// Returns the approximate size of the encoded operation in bytes.
fn op_bytes(op: &Op) -> usize {
    let value = match op {
        Op::Put { value, .. } => value.len(),
        Op::Delete { .. } | Op::Touch { .. } => 0,
        Op::Add { .. } => 8,
    };
    let ttl = if op.sets_expiry() { 8 } else { 0 };
    let etag = if matches!(op.precondition(), Precondition::Etag(_)) { 8 } else { 0 };
    18 + etag + ttl + op.key().len() + value
}

/// Encodes the command that seals the partition, so that it rejects later writes.
pub fn encode_seal() -> Bytes {
    Bytes::from_static(&[SEAL])
}

/// Encodes the command that unseals the partition.
pub fn encode_unseal() -> Bytes {
    Bytes::from_static(&[UNSEAL])
}

/// Encodes a mark, which makes every replica record the hash of its records.
pub fn encode_mark_command() -> Bytes {
    Bytes::from_static(&[MARK])
}

/// Encodes the result of a consistency check.
pub fn encode_verdict(verdict: &Verdict) -> Bytes {
    let mut out = BytesMut::with_capacity(25);
    match verdict {
        Verdict::Majority { mark, hash } => {
            out.put_u8(MAJORITY);
            out.put_u64_le(*mark);
            out.put_u128_le(*hash);
        }
        Verdict::NoMajority { mark } => {
            out.put_u8(NO_MAJORITY);
            out.put_u64_le(*mark);
        }
    }
    out.freeze()
}

/// Encodes the command that assigns a range of the hash space to the partition.
pub fn encode_assign(assignment: &Assignment) -> Bytes {
    let mut out = BytesMut::with_capacity(33);
    out.put_u8(ASSIGN);
    assignment.write(&mut out);
    out.freeze()
}

/// Encodes the command that removes `expired` and advances the partition time.
pub(super) fn encode_removal(expired: &[Expired]) -> Bytes {
    let bytes: usize = expired.iter().map(|one| 20 + one.key.len()).sum();
    let mut out = BytesMut::with_capacity(5 + bytes);
    out.put_u8(REMOVE_EXPIRED);
    out.put_u32_le(u32::try_from(expired.len()).expect("the number of removals in a command is limited"));
    for Expired { key, expiry, revision } in expired {
        out.put_u64_le(*expiry);
        out.put_u64_le(*revision);
        out.write_bytes(key);
    }
    out.freeze()
}

/// Decodes a command.
///
/// # Errors
/// Returns an error if the bytes are not a command that this version knows.
pub fn decode_command(bytes: Bytes) -> Result<Command, Malformed> {
    let mut input = Reader::new("command", bytes);
    let command = match input.u8()? {
        kind @ (WRITES | EXPIRING_WRITES) => {
            let ops = take_ops(&mut input)?;
            if ops.iter().any(Op::sets_expiry) != (kind == EXPIRING_WRITES) {
                return Err(input.error(format!("kind {kind} does not match the operations")));
            }
            Command::Writes(ops)
        }
        REMOVE_EXPIRED => Command::RemoveExpired(take_expired(&mut input)?),
        SEAL => Command::Seal,
        UNSEAL => Command::Unseal,
        ASSIGN => Command::Assign(Assignment::read(&mut input)?),
        MARK => Command::Mark,
        MAJORITY => Command::Verdict(Verdict::Majority { mark: input.u64()?, hash: input.u128()? }),
        NO_MAJORITY => Command::Verdict(Verdict::NoMajority { mark: input.u64()? }),
        other => return Err(input.error(format!("unknown kind {other}"))),
    };
    input.end()?;
    Ok(command)
}

fn take_ops(input: &mut Reader) -> Result<Vec<Op>, Malformed> {
    let count = input.u32()?;
    let mut ops = Vec::with_capacity((count as usize).min(input.remaining() / OP_BYTES_MIN));
    for _ in 0..count {
        let kind = input.u8()?;
        let precondition = match input.u8()? {
            0 => Precondition::None,
            1 => Precondition::Version(input.u64()?),
            2 => Precondition::Absent,
            3 => Precondition::CreateRevision(input.u64()?),
            4 => Precondition::Etag(Etag { create_revision: input.u64()?, version: input.u64()? }),
            other => return Err(input.error(format!("unknown precondition {other}"))),
        };
        let key = take_key(input)?;
        ops.push(match kind {
            PUT => Op::Put { key, value: input.bytes()?, precondition, ttl_ms: 0 },
            EXPIRING_PUT => Op::Put { key, value: input.bytes()?, precondition, ttl_ms: take_ttl(input)? },
            DELETE => Op::Delete { key, precondition },
            TOUCH => Op::Touch { key, precondition, ttl_ms: take_ttl(input)? },
            ADD => Op::Add { key, precondition, delta: input.u64()?.cast_signed() },
            other => return Err(input.error(format!("unknown operation {other}"))),
        });
    }
    Ok(ops)
}

fn take_key(input: &mut Reader) -> Result<Bytes, Malformed> {
    let key = input.bytes()?;
    match key.len() {
        0..=KEY_BYTES_HARD_MAX => Ok(key),
        bytes => Err(input.error(format!("a key is {bytes} bytes; the limit is {KEY_BYTES_HARD_MAX}"))),
    }
}

fn take_ttl(input: &mut Reader) -> Result<u64, Malformed> {
    match input.u64()? {
        0 => Err(input.error("the time to live is 0")),
        ttl_ms => Ok(ttl_ms),
    }
}

fn take_expired(input: &mut Reader) -> Result<Vec<Expired>, Malformed> {
    let count = input.u32()?;
    let mut expired = Vec::with_capacity((count as usize).min(input.remaining() / EXPIRED_BYTES_MIN));
    for _ in 0..count {
        let (expiry, revision) = (input.u64()?, input.u64()?);
        expired.push(Expired { key: take_key(input)?, expiry, revision });
    }
    Ok(expired)
}

pub(super) fn encode_outcomes(outcomes: &[Outcome]) -> Bytes {
    let mut out = BytesMut::with_capacity(outcomes.len() * 17);
    for outcome in outcomes {
        match outcome {
            Outcome::Put { version, revision } => {
                out.put_u8(1);
                out.put_u64_le(*version);
                out.put_u64_le(*revision);
            }
            Outcome::Deleted { existed, revision } => {
                out.put_u8(2);
                out.put_u8(u8::from(*existed));
                out.put_u64_le(*revision);
            }
            Outcome::PreconditionFailed { current_version } => {
                out.put_u8(3);
                out.put_u64_le(*current_version);
            }
            Outcome::Touched { existed, revision } => {
                out.put_u8(TOUCHED);
                out.put_u8(u8::from(*existed));
                out.put_u64_le(*revision);
            }
            Outcome::Added { value, version, revision } => {
                out.put_u8(ADDED);
                out.put_i64_le(*value);
                out.put_u64_le(*version);
                out.put_u64_le(*revision);
            }
            Outcome::NotANumber { current_version } => {
                out.put_u8(NOT_A_NUMBER);
                out.put_u64_le(*current_version);
            }
            Outcome::Overflow { current_version } => {
                out.put_u8(OVERFLOW);
                out.put_u64_le(*current_version);
            }
        }
    }
    out.freeze()
}

/// Kinds of outcomes. 1 to 3 are puts, deletes and failed preconditions. 4 to 6 are responses without outcomes.
const TOUCHED: u8 = 7;
const ADDED: u8 = 8;
const NOT_A_NUMBER: u8 = 9;
const OVERFLOW: u8 = 10;

/// Response to a write command if the partition is sealed.
const SEALED: u8 = 4;

pub(super) fn encode_sealed() -> Bytes {
    Bytes::from_static(&[SEALED])
}

/// Response to a write command if the partition is halted.
const HALTED: u8 = 5;

pub(super) fn encode_halted() -> Bytes {
    Bytes::from_static(&[HALTED])
}

/// Response to a write command if the partition does not hold all of the keys.
const MOVED: u8 = 6;

pub(super) fn encode_moved() -> Bytes {
    Bytes::from_static(&[MOVED])
}

/// Encodes the response to a mark.
pub(super) fn encode_mark(index: u64, hash: u128) -> Bytes {
    let mut out = BytesMut::with_capacity(24);
    out.put_u64_le(index);
    out.put_u128_le(hash);
    out.freeze()
}

/// Decodes the response to a mark.
pub fn decode_mark(bytes: Bytes) -> Result<Mark, Malformed> {
    let mut input = Reader::new("response to a mark", bytes);
    let mark = Mark { index: input.u64()?, hash: input.u128()? };
    input.end()?;
    Ok(mark)
}

/// Encodes the response to a seal: whether any write has ever taken effect.
pub(super) fn encode_seal_response(written: bool) -> Bytes {
    Bytes::copy_from_slice(&[u8::from(written)])
}

/// Decodes the response to a seal: whether any write had taken effect before the partition was sealed.
pub fn decode_seal_response(bytes: &Bytes) -> Result<bool, Malformed> {
    match bytes[..] {
        [0] => Ok(false),
        [1] => Ok(true),
        _ => Err(Malformed::new("response to a seal", "expected one byte, 0 or 1")),
    }
}

/// Returns whether a write command's response means that none of the writes took effect.
pub(super) fn is_refusal(response: &[u8]) -> bool {
    matches!(response, [SEALED | HALTED | MOVED])
}

/// Decodes the response to a write command.
pub fn decode_answer(bytes: Bytes) -> Result<Answer, Malformed> {
    match bytes[..] {
        [SEALED] => return Ok(Answer::Sealed),
        [HALTED] => return Ok(Answer::Halted),
        [MOVED] => return Ok(Answer::Moved),
        _ => {}
    }
    let mut input = Reader::new("response to writes", bytes);
    let mut outcomes = Vec::new();
    while input.remaining() > 0 {
        outcomes.push(match input.u8()? {
            1 => Outcome::Put { version: input.u64()?, revision: input.u64()? },
            2 => Outcome::Deleted { existed: input.u8()? != 0, revision: input.u64()? },
            3 => Outcome::PreconditionFailed { current_version: input.u64()? },
            TOUCHED => Outcome::Touched { existed: input.u8()? != 0, revision: input.u64()? },
            ADDED => Outcome::Added {
                value: input.u64()?.cast_signed(),
                version: input.u64()?,
                revision: input.u64()?,
            },
            NOT_A_NUMBER => Outcome::NotANumber { current_version: input.u64()? },
            OVERFLOW => Outcome::Overflow { current_version: input.u64()? },
            other => return Err(input.error(format!("unknown outcome {other}"))),
        });
    }
    Ok(Answer::Outcomes(outcomes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_bytes() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn any_op() -> impl Strategy<Value = Op> {
        let precondition = prop_oneof![
            Just(Precondition::None),
            any::<u64>().prop_map(Precondition::Version),
            Just(Precondition::Absent),
            any::<u64>().prop_map(Precondition::CreateRevision),
            any::<(u64, u64)>()
                .prop_map(|(create_revision, version)| Precondition::Etag(Etag { create_revision, version })),
        ];
        (any_bytes(), proptest::option::of(any_bytes()), precondition, 0u64..4).prop_map(
            |(key, value, precondition, ttl_ms)| match (value, ttl_ms) {
                (Some(value), _) => Op::Put { key, value, precondition, ttl_ms },
                (None, 0) => Op::Delete { key, precondition },
                (None, 1) => Op::Add { key, precondition, delta: i64::MIN },
                (None, _) => Op::Touch { key, precondition, ttl_ms },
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
        let delete =
            |key: usize| Op::Delete { key: vec![b'k'; key].into(), precondition: Precondition::None };
        let ops = vec![delete(KEY_BYTES_HARD_MAX)];
        assert_eq!(decode_command(encode_command(&ops)), Ok(Command::Writes(ops)));
        let error = decode_command(encode_command(&[delete(1), delete(KEY_BYTES_HARD_MAX + 1)])).unwrap_err();
        assert!(error.to_string().contains("a key is 32769 bytes"), "{error}");
    }

    /// The leader recognizes commands that need a stamp by their kind. Without a stamp, the records would expire
    /// immediately.
    #[test]
    fn writes_that_set_an_expiry_need_their_own_kind() {
        let touch = Op::Touch { key: "k".into(), precondition: Precondition::None, ttl_ms: 1 };
        let plain = Op::Delete { key: "k".into(), precondition: Precondition::None };
        for (op, kind) in [(touch, WRITES), (plain, EXPIRING_WRITES)] {
            let mut command = encode_command(&[op]).to_vec();
            command[0] = kind;
            let error = decode_command(command.into()).unwrap_err();
            assert!(error.to_string().contains("does not match the operations"), "{error}");
        }
    }

    /// Every release must store exactly these bytes, as explained at [`encode_stored`].
    #[test]
    fn the_format_of_stored_records_never_changes() {
        let record =
            Record { value: "v".into(), version: 3, create_revision: 258, mod_revision: 772, expiry: 0 };
        let expiring = Record { expiry: 1286, ..record.clone() };
        let hex = |stored| {
            let bytes = encode_stored(b"k", &stored);
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        assert_eq!(
            hex(Stored::Live(record)),
            "0100030000000000000002010000000000000403000000000000000000000000000090e9ed8c76"
        );
        assert_eq!(
            hex(Stored::Live(expiring)),
            "01000300000000000000020100000000000004030000000000000605000000000000880e92d776"
        );
        assert_eq!(
            hex(Stored::Tombstone { mod_revision: 772 }),
            "02000000000000000000000000000000000004030000000000000000000000000000e09e33bf"
        );
    }

    #[test]
    fn records_of_a_newer_version_are_not_reported_as_corrupted() {
        let record = Record { value: "v".into(), version: 1, create_revision: 1, mod_revision: 1, expiry: 0 };
        let good = encode_stored(b"k", &Stored::Live(record));
        // Offsets of the kind and the flags.
        for at in [0, 1] {
            let mut newer = good.to_vec();
            newer[at] = 9;
            assert!(matches!(decode_stored(b"k", &newer.clone().into()), Err(ReadError::Malformed(_))));
            let sum = checksum(b"k", &newer[..FIELDS_BYTES], b"v");
            newer[FIELDS_BYTES..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
            let error = decode_stored(b"k", &newer.into()).unwrap_err();
            assert!(matches!(error, ReadError::Unsupported(_)), "{error}");
            assert!(error.to_string().contains("start the newer version"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn commands_round_trip(ops in proptest::collection::vec(any_op(), 0..20)) {
            let command = encode_command(&ops);
            prop_assert_eq!(needs_time(&command), ops.iter().any(Op::sets_expiry));
            prop_assert_eq!(decode_command(command).unwrap(), Command::Writes(ops));
        }

        #[test]
        fn removals_round_trip(expired in proptest::collection::vec(any_expired(), 0..20)) {
            let command = encode_removal(&expired);
            prop_assert!(needs_time(&command));
            prop_assert_eq!(decode_command(command).unwrap(), Command::RemoveExpired(expired));
        }

        #[test]
        fn verdicts_round_trip(mark: u64, hash: u128, majority: bool) {
            let verdict =
                if majority { Verdict::Majority { mark, hash } } else { Verdict::NoMajority { mark } };
            prop_assert_eq!(decode_command(encode_verdict(&verdict)).unwrap(), Command::Verdict(verdict));
            prop_assert_eq!(decode_mark(encode_mark(mark, hash)).unwrap(), Mark { index: mark, hash });
        }

        #[test]
        fn assignments_round_trip(first: u64, last: u64, generation: u64, revision_base: u64) {
            let assignment = Assignment { first, last, generation, revision_base };
            prop_assert_eq!(decode_command(encode_assign(&assignment)).unwrap(), Command::Assign(assignment));
        }

        #[test]
        fn records_round_trip_and_flipped_bits_are_detected(
            key in any_bytes(), value in any_bytes(), version: u64, create: u64, modified: u64, expiry: u64,
            bit: usize,
        ) {
            let record = Record { value, version, create_revision: create, mod_revision: modified, expiry };
            let bytes = encode_stored(&key, &Stored::Live(record.clone()));
            prop_assert_eq!(decode_stored(&key, &bytes).unwrap(), Stored::Live(record));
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
            let _ = decode_command(bytes.clone());
            let _ = decode_answer(bytes.clone());
            let _ = decode_mark(bytes.clone());
            let _ = decode_stored(b"key", &bytes);
        }
    }
}
