//! The contents of the files. `docs/internals/formats/backup.md` describes them.

use bytes::Bytes;
use prost::Message;
use rushkv_protocol::proto::v1::{Change, Cut};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::target::Target;
use super::{Result, blocking};
use crate::terminal::Fault;

const VERSION: u8 = 2;

/// No file is larger before compression.
const CONTENT_BYTES_MAX: usize = 64 << 20;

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

/// The checksum covers the name, so that a file is valid only in its own place.
fn checksum(name: &str, body: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(body, xxh3_64(name.as_bytes())).to_le_bytes()
}

pub fn pack(name: &str, content: &[u8]) -> Bytes {
    let mut file = lz4_flex::compress_prepend_size(content);
    file.push(VERSION);
    file.extend(checksum(name, &file));
    file.into()
}

fn unpack<M: Message + Default>(name: &str, file: &[u8]) -> std::result::Result<M, String> {
    let body = file.split_last_chunk().filter(|(body, sum)| checksum(name, body) == **sum);
    let Some((&VERSION, compressed)) =
        body.ok_or("is corrupted: its checksum does not match")?.0.split_last()
    else {
        return Err("has an unknown format; use the version of rushkvctl that wrote it".into());
    };
    let sized =
        lz4_flex::block::uncompressed_size(compressed).ok().filter(|(size, _)| *size <= CONTENT_BYTES_MAX);
    let content = sized
        .and_then(|(size, block)| lz4_flex::decompress(block, size).ok())
        .ok_or("can't be decompressed")?;
    M::decode(Bytes::from(content)).map_err(|error| format!("is malformed: {error}"))
}

pub async fn read<M: Message + Default + 'static>(target: &Target, name: String) -> Result<M> {
    let (file, path) = (target.get(&name).await?, format!("{target}/{name}"));
    let content = blocking(move || unpack(&name, &file.ok_or("is missing")?)).await?;
    content.map_err(|problem| Fault::Local(format!("{path} {problem}")))
}
