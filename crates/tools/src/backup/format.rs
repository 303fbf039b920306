//! The contents of the files. `docs/internals/formats/backup.md` describes them.

use bytes::Bytes;
use prost::Message;
use rushkv_protocol::hex;
use rushkv_protocol::limits::FEED_RESPONSE_BYTES_MAX;
use rushkv_protocol::proto::v1::{Change, Cut};

use super::Result;
use super::key::{Key, KeyId, Salt};
use crate::terminal::Fault;

/// The start of each file. The last byte is the version of the format.
const MAGIC: [u8; 4] = *b"RKB3";

/// The magic number, the id of the key, and their checksum.
const HEADER_BYTES: usize = 16;

/// A segment ends with the response that fills it.
pub const SEGMENT_BYTES: usize = 4 << 20;

/// No file is larger, before or after compression.
pub const FILE_BYTES_MAX: usize = SEGMENT_BYTES + FEED_RESPONSE_BYTES_MAX + (1 << 20);

/// No message has more fields. Two bytes are enough for one, which then takes over a hundred in memory.
const FIELDS_MAX: usize = 1 << 18;

/// A message that a file contains.
pub trait Content: Message + Default + 'static {
    const LISTS: Lists;
}

/// The fields of a message that contain lists, by their numbers, and the same for each of them.
pub struct Lists(&'static [(usize, Lists)]);

/// The content of the marker.
impl Content for () {
    const LISTS: Lists = Lists(&[]);
}

impl Content for Claim {
    const LISTS: Lists = Lists(&[]);
}

impl Content for Segment {
    const LISTS: Lists = Lists(&[(1, Lists(&[]))]);
}

impl Content for Point {
    /// The cut, and its users.
    const LISTS: Lists = Lists(&[(1, Lists(&[(5, Lists(&[]))]))]);
}

/// The content of [`TARGET_FILE`](super::names::TARGET_FILE).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    #[prost(uint32, tag = "1")]
    pub target: u32,
    /// Counts how often the target was taken over.
    #[prost(uint32, tag = "2")]
    pub term: u32,
    /// The cluster that may write to the target.
    #[prost(string, tag = "3")]
    pub owner: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Segment {
    #[prost(message, repeated, tag = "1")]
    pub frames: Vec<Frame>,
}

/// One response of a partition.
#[derive(Clone, PartialEq, Message)]
pub struct Frame {
    /// After lost changes, the partition is copied again under a new number.
    #[prost(uint32, tag = "1")]
    pub copy: u32,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<Change>,
    /// Records whose keys have not occurred in this copy before.
    #[prost(message, repeated, tag = "4")]
    pub page: Vec<Change>,
}

impl Frame {
    pub fn all(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().chain(&self.page)
    }

    pub fn memory(&self) -> usize {
        self.all().map(|change| size_of::<Change>() + change.key.len() + change.value.len()).sum()
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Point {
    #[prost(message, required, tag = "1")]
    pub cut: Cut,
    /// For each partition of the cut, the copy that has its records. The frames of other copies don't count.
    #[prost(uint32, repeated, tag = "2")]
    pub copies: Vec<u32>,
}

impl Point {
    /// Returns whether each key hash is in exactly one partition, and each partition has a copy.
    pub fn covers_all_keys(&self) -> bool {
        let mut next = Some(0);
        for partition in &self.cut.partitions {
            if next != Some(partition.first_hash) || partition.last_hash < partition.first_hash {
                return false;
            }
            next = partition.last_hash.checked_add(1);
        }
        next.is_none() && self.copies.len() == self.cut.partitions.len()
    }
}

fn header(key: KeyId) -> Vec<u8> {
    let mut header = [&MAGIC[..], &key].concat();
    header.extend(crc32c::crc32c(&header).to_le_bytes());
    header
}

/// Returns the key that a file claims to have, unless its header is corrupted. This tells a wrong key from damage.
pub fn key_of(file: &[u8]) -> Option<KeyId> {
    let key = *file.get(MAGIC.len()..)?.first_chunk()?;
    file.starts_with(&header(key)).then_some(key)
}

/// Compresses and encrypts a message. The result is valid only under this name.
///
/// # Errors
/// `Local` if the system has no random numbers.
pub fn pack(key: &Key, name: &str, content: &[u8]) -> Result<Bytes> {
    let salt: Salt = hex::random().map_err(|error| Fault::local("encrypting", error))?;
    let mut file = header(key.id());
    file.extend(salt);
    file.extend((content.len() as u32).to_le_bytes());
    let start = file.len();
    file.resize(start + lz4_flex::block::get_maximum_output_size(content.len()), 0);
    let length =
        lz4_flex::block::compress_into(content, &mut file[start..]).expect("the buffer has the maximum size");
    file.truncate(start + length);
    let proof = key.seal(&salt, name, &mut file[HEADER_BYTES + salt.len()..]);
    file.extend(proof.as_ref());
    Ok(file.into())
}

/// The reverse of [`pack`]. Returns what is wrong with the file otherwise.
pub fn unpack<M: Content>(key: &Key, name: &str, mut file: Vec<u8>) -> std::result::Result<M, &'static str> {
    const FORGED: &str = "is corrupted, or was not written under this name with this key";
    const MALFORMED: &str = "is malformed";
    if key_of(&file) != Some(key.id()) {
        return Err(FORGED);
    }
    let (salt, sealed) = file[HEADER_BYTES..].split_first_chunk_mut().ok_or(FORGED)?;
    let compressed = key.open(salt, name, sealed).ok_or(FORGED)?;
    // Anyone can get this far with the public key.
    let (size, block) = lz4_flex::block::uncompressed_size(compressed).map_err(|_| MALFORMED)?;
    if size > FILE_BYTES_MAX {
        return Err(MALFORMED);
    }
    let content = lz4_flex::block::decompress(block, size).map_err(|_| MALFORMED)?;
    drop(file);
    if count_fields(&content, &M::LISTS).is_none_or(|count| count > FIELDS_MAX) {
        return Err(MALFORMED);
    }
    M::decode(Bytes::from(content)).map_err(|_| MALFORMED)
}

/// Counts the fields of an encoded message and of its lists, without decoding them. Returns `None` if it is malformed.
fn count_fields(mut message: &[u8], lists: &Lists) -> Option<usize> {
    let mut count = 0;
    while !message.is_empty() {
        let mut varint = || prost::decode_length_delimiter(&mut message).ok();
        let tag = varint()?;
        let length = match tag & 7 {
            0 => varint().map(|_| 0)?,
            1 => 8,
            2 => varint()?,
            _ => return None,
        };
        let field = message.split_off(..length)?;
        count += 1;
        if let Some((_, inner)) = lists.0.iter().find(|(number, _)| *number == tag >> 3) {
            count += count_fields(field, inner)?;
        }
    }
    Some(count)
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::proto::v1::{PartitionState, SavedUser};

    use super::*;

    fn read<M: Content>(content: &M) -> std::result::Result<M, &'static str> {
        let key = Key::public();
        unpack(&key, "name", pack(&key, "name", &content.encode_to_vec()).unwrap().into())
    }

    #[test]
    fn a_file_is_valid_only_with_its_key_and_its_name() {
        let key = Key::new([1; 32], None);
        let change = Change { key: "the key".into(), value: "the value".into(), ..Change::default() };
        let segment = Segment { frames: vec![Frame { page: vec![change], ..Frame::default() }] };
        let file = pack(&key, "a", &segment.encode_to_vec()).unwrap().to_vec();
        assert!(!file.windows(5).any(|window| window == b"value"));
        assert_eq!(unpack(&key, "a", file.clone()), Ok(segment));
        unpack::<Segment>(&key, "b", file.clone()).unwrap_err();
        unpack::<Segment>(&Key::public(), "a", file.clone()).unwrap_err();
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert!(key_of(&flipped).is_none_or(|id| id == key.id()), "damage is taken for a wrong key");
            unpack::<Segment>(&key, "a", flipped).unwrap_err();
            unpack::<Segment>(&key, "a", file[..at].to_vec()).unwrap_err();
        }
    }

    #[test]
    fn a_small_file_can_not_fill_the_memory() {
        let frame = Frame { page: vec![Change::default(); FIELDS_MAX], ..Frame::default() };
        assert_eq!(read(&Segment { frames: vec![frame] }).err(), Some("is malformed"));
        let users = vec![SavedUser { rules: vec![Bytes::new(); FIELDS_MAX], ..SavedUser::default() }];
        assert_eq!(
            read(&Point { cut: Cut { users, ..Cut::default() }, copies: vec![] }).err(),
            Some("is malformed")
        );
        let key = Key::public();
        let zeros = pack(&key, "name", &vec![0; FILE_BYTES_MAX + 1]).unwrap();
        assert_eq!(unpack::<()>(&key, "name", zeros.into()), Err("is malformed"));
    }

    #[test]
    fn a_point_covers_all_keys_without_gaps_or_overlaps() {
        let covers = |ranges: &[(u64, u64)]| {
            let partition =
                |&(first_hash, last_hash)| PartitionState { first_hash, last_hash, ..Default::default() };
            let cut = Cut { partitions: ranges.iter().map(partition).collect(), ..Cut::default() };
            Point { cut, copies: vec![1; ranges.len()] }.covers_all_keys()
        };
        const MAX: u64 = u64::MAX;
        assert!(covers(&[(0, MAX)]) && covers(&[(0, 4), (5, MAX)]));
        for ranges in [&[][..], &[(0, 4)], &[(1, MAX)], &[(0, 4), (6, MAX)], &[(0, MAX), (0, MAX)]] {
            assert!(!covers(ranges), "{ranges:?}");
        }
    }
}
