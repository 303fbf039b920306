//! The files `BOOTSTRAP`, `JOINING` and `FENCE`. They record what a node has decided, so that it continues after a crash.
//!
//! `BOOTSTRAP` contains the bootstrap that the node takes part in. It exists from the first node's `Prepare` until the
//! cluster is created. `JOINING` names the cluster to join, and its addresses. It exists from the moment a node dissolves
//! its own single-node cluster, rejoins, is admitted or is recovered, until its replica of group 0 lists it as a member. A node
//! that has one of these two files does not take part in any other cluster. For `FENCE`, see `lost_state/standing.rs`.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use crate::codec::{verified, with_checksum};
use crate::disk;
use crate::hint::{START_NEWER, START_OVER};
use crate::proto::v1;

pub(crate) const BOOTSTRAP: IntentFile<v1::Bootstrap> = IntentFile::new("BOOTSTRAP", b"RKVBOOT1");
pub(crate) const JOINING: IntentFile<v1::JoinIntent> = IntentFile::new("JOINING", b"RKVJOIN1");
pub(crate) const FENCE: IntentFile<v1::Fence> = IntentFile::new("FENCE", b"RKVFENC1");

/// One of these files. It contains a magic number with the format version, a protobuf message and a checksum.
#[derive(Debug)]
pub(crate) struct IntentFile<M> {
    file: &'static str,
    magic: &'static [u8; 8],
    message: PhantomData<M>,
}

impl<M: prost::Message + Default> IntentFile<M> {
    const fn new(file: &'static str, magic: &'static [u8; 8]) -> IntentFile<M> {
        IntentFile { file, magic, message: PhantomData }
    }

    /// Reads the file from this directory. Returns `None` if it does not exist.
    pub fn read(&self, dir: &Path) -> Result<Option<M>, String> {
        let path = self.path(dir);
        let content = match std::fs::read(&path) {
            Ok(content) => content,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        self.parse(&content).map(Some).map_err(|problem| format!("{}: {problem}", path.display()))
    }

    /// Writes the file. It is durable when this returns.
    pub fn write(&self, dir: &Path, message: &M) -> Result<(), String> {
        let content = with_checksum([&self.magic[..], &message.encode_to_vec()].concat());
        let path = self.path(dir);
        disk::write_atomic(&path, &content).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Deletes the file durably, if it exists.
    pub fn remove(&self, dir: &Path) -> Result<(), String> {
        let path = self.path(dir);
        disk::remove_file(&path).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(self.file)
    }

    fn parse(&self, content: &[u8]) -> Result<M, String> {
        let Some(body) = verified(content) else {
            let problem = "checksum mismatch: the file was changed or the disk is failing";
            return Err(format!(
                "{problem}; restore this file from a copy of the data directory, or {START_OVER}"
            ));
        };
        let body = body.strip_prefix(self.magic.as_slice());
        let body = body.ok_or_else(|| format!("unknown format version; {START_NEWER}"))?;
        M::decode(body).map_err(|error| format!("{error}; {START_NEWER}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intents_survive_a_restart_and_any_flipped_bit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(BOOTSTRAP.read(dir).unwrap(), None);
        let bootstrap =
            v1::Bootstrap { cluster_id: "c0ffee".into(), settings: None, initial_members: Vec::new() };
        let join_intent =
            v1::JoinIntent { cluster_id: "c0ffee".into(), left_disk_id: "d".into(), ..Default::default() };
        BOOTSTRAP.write(dir, &bootstrap).unwrap();
        JOINING.write(dir, &join_intent).unwrap();
        assert_eq!(BOOTSTRAP.read(dir).unwrap(), Some(bootstrap));
        assert_eq!(JOINING.read(dir).unwrap(), Some(join_intent));
        let content = std::fs::read(BOOTSTRAP.path(dir)).unwrap();
        for bit in 0..content.len() * 8 {
            let mut changed = content.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            BOOTSTRAP.parse(&changed).unwrap_err();
        }
        let unknown = JOINING.parse(&content).unwrap_err();
        assert!(unknown.contains("start the newer version"), "{unknown}");
        BOOTSTRAP.remove(dir).unwrap();
        BOOTSTRAP.remove(dir).unwrap();
        assert_eq!(BOOTSTRAP.read(dir).unwrap(), None);
    }
}
