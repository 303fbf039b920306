//! The file `FEED`, which carries the rings over a clean restart. Without it, a restart of all replicas would reset each
//! watcher whose position is older than the last write to any key of its partition.
//!
//! The file is a convenience, and is not fsynced. Whatever is missing from it or fails its checksum is a gap, and resets
//! the watchers that need it. `docs/internals/formats/data-dir.md` describes the layout.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use borsh::{BorshDeserialize, BorshSerialize};

use super::Replicas;
use crate::codec::{decode, encode};
use crate::kv::Keys;
use crate::kv::feed::{Backfill, Change, Detail, FeedMemory, Read, Ring};
use crate::types::PartitionId;

const FILE: &str = "FEED";

#[derive(Debug, BorshSerialize, BorshDeserialize)]
enum Frame {
    /// The changes of a partition after `floor` follow.
    Start { cluster_id: String, partition: PartitionId, floor: u64 },
    /// Whole revisions.
    Changes(Vec<Change>),
    /// The changes are complete up to this revision.
    End { newest: u64 },
    /// The [doubtful elections](Ring::doubtful_elections) of a partition. These come last, because earlier releases stop at them.
    Elections { cluster_id: String, partition: PartitionId, revisions: Vec<u64> },
}

type Rings = Vec<(PartitionId, Arc<Ring>)>;

impl Replicas {
    /// Writes the file, as far as there is time. The groups must have stopped. This blocks.
    pub(crate) fn save_feed(&self, dir: &Path, deadline: Instant) {
        let Ok(cluster_id) = self.view.cluster_id() else { return };
        if let Err(error) =
            save(&dir.join(FILE), &cluster_id, &self.intact_rings(), self.may_be_copy(), deadline)
        {
            tracing::warn!(%error, "failed to save the recent changes; watchers may be reset");
            // The space may be needed to start again.
            let _ = std::fs::remove_file(dir.join(FILE));
        }
    }

    /// Refills the rings of the open replicas from the file, and deletes it. This blocks.
    pub(crate) fn load_feed(&self, dir: &Path) {
        let cluster_id = self.view.cluster_id().unwrap_or_default();
        match load(&dir.join(FILE), &cluster_id, &self.intact_rings(), &self.feed_memory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => tracing::warn!(%error, "failed to load the recent changes; watchers may be reset"),
            Ok(()) => {}
        }
        // A file that remains is harmless, because its changes were committed.
        let _ = std::fs::remove_file(dir.join(FILE));
    }

    fn intact_rings(&self) -> Rings {
        let intact = self.all().into_iter().filter(|(_, replica)| replica.is_intact());
        intact.map(|(partition, replica)| (partition, replica.feed.clone())).collect()
    }
}

fn save(
    path: &Path,
    cluster_id: &str,
    rings: &Rings,
    may_be_copy: bool,
    deadline: Instant,
) -> io::Result<()> {
    let elections = Vec::from_iter(rings.iter().filter_map(|(partition, ring)| {
        let revisions = Some(ring.doubtful_elections(may_be_copy)).filter(|all| !all.is_empty())?;
        Some(Frame::Elections { cluster_id: cluster_id.into(), partition: *partition, revisions })
    }));
    if elections.is_empty() && rings.iter().all(|(_, ring)| ring.is_empty()) {
        return Ok(());
    }
    let mut file = BufWriter::new(File::create(path)?);
    'rings: for (partition, ring) in rings.iter().filter(|(_, ring)| !ring.is_empty()) {
        let mut after = ring.floor();
        write_frame(
            &mut file,
            &Frame::Start { cluster_id: cluster_id.into(), partition: *partition, floor: after },
        )?;
        while after < ring.newest() {
            let Read::Batch(batch) = ring.read(&[Keys::default()], after, u64::MAX, Detail::Stored) else {
                return Err(io::Error::other("a ring has changed although its group has stopped"));
            };
            if Instant::now() >= deadline {
                break 'rings;
            }
            write_frame(&mut file, &Frame::Changes(batch.changes))?;
            after = batch.revision;
        }
        write_frame(&mut file, &Frame::End { newest: after })?;
    }
    elections.iter().try_for_each(|frame| write_frame(&mut file, frame))?;
    file.flush()
}

fn load(path: &Path, own_cluster_id: &str, rings: &Rings, memory: &FeedMemory) -> io::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    // The ring that the next frames are for, its floor, and the changes so far.
    let mut target: Option<(&Ring, u64, Backfill)> = None;
    while let Some(frame) = read_frame(&mut file)? {
        match frame {
            Frame::Start { cluster_id, partition, floor } => {
                let ring = rings.iter().find(|(id, _)| *id == partition && cluster_id == own_cluster_id);
                target = ring.map(|(_, ring)| (&**ring, ring.floor(), Backfill::after(floor)));
            }
            Frame::Changes(mut changes) => {
                if let Some((_, floor, older)) = &mut target {
                    // The replica records later ones itself.
                    changes.retain(|change| change.revision <= *floor);
                    older.push(&changes, memory);
                }
            }
            Frame::Elections { cluster_id, partition, revisions } => {
                if let Some((_, ring)) =
                    rings.iter().find(|(id, _)| *id == partition && cluster_id == own_cluster_id)
                {
                    ring.set_saved_elections(revisions);
                }
            }
            Frame::End { newest } => {
                if let Some((ring, floor, older)) = target.take().filter(|(_, floor, _)| *floor <= newest) {
                    ring.prepend(older, floor);
                }
            }
        }
    }
    Ok(())
}

fn write_frame(file: &mut impl io::Write, frame: &Frame) -> io::Result<()> {
    let content = encode(frame);
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    file.write_all([length, crc32c::crc32c(&content)].map(u32::to_le_bytes).as_flattened())?;
    file.write_all(&content)
}

/// Returns `None` at the end of the file.
fn read_frame(file: &mut impl io::BufRead) -> io::Result<Option<Frame>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut header = [[0; 4]; 2];
    file.read_exact(header.as_flattened_mut())?;
    let [length, checksum] = header.map(u32::from_le_bytes);
    // The length may be corrupted, so it must not be allocated in advance.
    let mut content = Vec::new();
    file.by_ref().take(length.into()).read_to_end(&mut content)?;
    if crc32c::crc32c(&content) != checksum {
        return Err(io::Error::other("checksum mismatch"));
    }
    decode("saved feed", &content).map(Some).map_err(io::Error::other)
}
