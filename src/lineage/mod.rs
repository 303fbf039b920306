//! Finds out whether a data directory has lost a state that it once had (invariant 39, `docs/decisions/lost-state.md`).
//!
//! Each start begins a *run* with a random id. A directory's *lineage* lists its runs, each with the last batch of the
//! write-ahead log. Members *witness* each other's runs and batches, and exchange a greeting before any Raft message. A
//! directory that lacks a witnessed state is *outdated*. At the member's address, its replicas become
//! [doubtful](crate::raft::Doubts), as after a damaged tail. At another address, the node is *isolated*.
//!
//! [`greeting`] decides, and this file keeps the state. It calls no other node.

mod files;
mod greeting;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_protocol::address::canonical;
use tokio::time::Instant;

use crate::disk::Files;
use crate::raft::Doubts;
use crate::types::NodeId;
use crate::wal::{LastBatch, Wal};
use crate::{codec, runtime};
pub use files::forget;
use files::{LINEAGE, Own, Sightings, Stored, WITNESSED};
use greeting::{Caller, Greeting, Run, Sighting, Verdict};

/// For this long, an operator's decision also holds for the witnesses that the node had not reached yet.
const MOVE_ALLOWED_FOR: Duration = Duration::from_secs(60);

/// The lineage of this node's data directory, and what the node has witnessed of the other members.
#[derive(Debug)]
pub struct Lineage {
    files: Arc<dyn Files>,
    dir: PathBuf,
    /// A hash of this node's address.
    address: u32,
    last_batch: LastBatch,
    doubts: Arc<Doubts>,
    state: Mutex<State>,
    /// What the two files contain. Each is locked while its file is written.
    saved: Mutex<Option<Stored>>,
    saved_sightings: Mutex<Sightings>,
}

#[derive(Debug, Default)]
struct State {
    own: Own,
    sightings: Sightings,
    /// A hash of the cluster id. Another bootstrap or a recovery gives the members' numbers another meaning.
    cluster: u32,
    /// The lost runs that have raised a doubt since the start.
    doubted: BTreeSet<u64>,
    /// Whether this node has a new address or an outdated directory.
    may_be_copy: bool,
    /// Whether a member has accepted a connection from this process.
    is_confirmed: bool,
    may_move_until: Option<Instant>,
    has_witnessed_loss: bool,
}

impl State {
    fn key(&self, member: NodeId) -> u32 {
        crc32c::crc32c_append(self.cluster, &member.0.to_le_bytes())
    }

    fn sighting(&self, member: NodeId) -> Option<Sighting> {
        self.sightings.get(&self.key(member)).copied()
    }
}

/// The process at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRun {
    key: u32,
    id: u64,
}

/// Two nodes may not exchange Raft messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("one of the two nodes runs on an outdated copy of its data directory")]
pub struct Refused;

impl Lineage {
    /// Durably begins a run. Call this before anything is written to `wal`. Blocks on disk I/O.
    pub fn open(files: Arc<dyn Files>, dir: &Path, address: &str, wal: &Wal) -> io::Result<Arc<Lineage>> {
        let read = |name| match files.read(&dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            content => content.map(Some).map_err(|error| with_path(&dir.join(name), &error)),
        };
        let id = runtime::random_id().ok_or_else(|| io::Error::other("can't generate a random number"))?;
        let run = Run { id, batch: wal.last_batch().get() };
        let address = crc32c::crc32c(canonical(address).as_bytes());
        let content = read(LINEAGE)?;
        let stored = content.as_deref().and_then(files::decode_lineage);
        let is_corrupted = content.is_some() && stored.is_none();

        let (mut own, doubts) = stored.unwrap_or_default();

        let doubts = Arc::new(Doubts::new(doubts));
        // An isolated copy that now has the member's address is only doubtful.
        let returned = own.refusal.take_if(|(_, lost)| lost.is_at(address));
        let causes = [
            (is_corrupted, "the file LINEAGE is corrupted"),
            (
                own.doubtful_tails != wal.doubtful_tails(),
                "the end of the write-ahead log is torn or corrupted",
            ),
            (own.runs.current.batch > run.batch, "the write-ahead log is shorter than at the last start"),
            (returned.is_some(), "the data directory is outdated"),
        ];
        if let Some((_, why)) = causes.into_iter().find(|(applies, _)| *applies) {
            raise(&doubts, returned.map(|(witness, _)| witness), why);
        }
        own.doubtful_tails = wal.doubtful_tails();
        own.runs.start(run);

        let sightings = files::decode_sightings(&read(WITNESSED)?.unwrap_or_default());
        let lineage = Lineage {
            files,
            dir: dir.to_path_buf(),
            address,
            last_batch: wal.last_batch(),
            doubts,
            saved: Mutex::new(None),
            saved_sightings: Mutex::new(sightings.clone()),
            state: Mutex::new(State { own, sightings, ..State::default() }),
        };
        lineage.save()?;
        Ok(Arc::new(lineage))
    }

    pub fn doubts(&self) -> &Arc<Doubts> {
        &self.doubts
    }

    /// Returns the number of this node's last durable batch, which other members witness.
    pub fn last_batch(&self) -> u64 {
        self.last_batch.get()
    }

    pub fn set_cluster(&self, cluster_id: &str) {
        self.state.lock().cluster = crc32c::crc32c(cluster_id.as_bytes());
    }

    /// Returns the greeting for a member, or for an unknown node. [Save](Lineage::save) it before you respond to a
    /// connection with it.
    pub fn greeting(&self, to: Option<NodeId>) -> Bytes {
        codec::encode(&self.own_greeting(&self.state.lock(), to))
    }

    fn own_greeting(&self, state: &State, to: Option<NodeId>) -> Greeting {
        let mut runs = state.own.runs.clone();
        runs.current.batch = self.last_batch();
        Greeting {
            runs,
            address: self.address,
            is_isolated: state.own.refusal.is_some(),
            sighting: to.and_then(|member| state.sighting(member)),
        }
    }

    /// Handles the greeting of a member that has connected to this node.
    pub fn accept(&self, from: NodeId, greeting: &[u8]) -> Result<PeerRun, Refused> {
        self.judge(&mut self.state.lock(), from, &decode(greeting)?, Caller::Peer)
    }

    /// Handles the response to a connection that this node has opened to a member's address. Only such a process is
    /// witnessed, because any copy can call.
    pub fn connected(&self, to: NodeId, greeting: &[u8]) -> Result<PeerRun, Refused> {
        let theirs = decode(greeting)?;
        let mut state = self.state.lock();
        let peer = self.judge(&mut state, to, &theirs, Caller::ThisNode)?;
        let mut run = theirs.runs.current;
        match state.sighting(to) {
            Some(seen) if seen.run.id == run.id => run.batch = run.batch.max(seen.run.batch),
            Some(seen) => state.has_witnessed_loss |= theirs.runs.has_covered(seen.run.id),
            None => {}
        }
        state.sightings.insert(peer.key, Sighting { run, address: Some(theirs.address) });
        state.is_confirmed = true;
        Ok(peer)
    }

    /// Handles the greeting in the response to any other call of this node. It may show that this node is outdated.
    pub fn responded(&self, from: NodeId, greeting: &[u8]) {
        // There is no connection that could be refused.
        let _ = decode(greeting)
            .and_then(|theirs| self.judge(&mut self.state.lock(), from, &theirs, Caller::ThisNode));
    }

    /// Returns whether the sender of a greeting speaks for this member, as far as this node knows.
    pub fn is_current(&self, member: NodeId, greeting: &[u8]) -> bool {
        decode(greeting).is_ok_and(|theirs| theirs.is_current(self.state.lock().sighting(member)))
    }

    fn judge(
        &self,
        state: &mut State,
        member: NodeId,
        theirs: &Greeting,
        caller: Caller,
    ) -> Result<PeerRun, Refused> {
        let may_move = state.may_move_until.is_some_and(|until| Instant::now() < until);
        let verdict = greeting::judge(&self.own_greeting(state, Some(member)), theirs, caller, may_move);
        match verdict {
            Verdict::Connect | Verdict::Disconnect => {}
            Verdict::Doubt(lost) => self.doubt(state, member, lost),
            Verdict::Cover(lost) => self.cover(state, member, lost),
            Verdict::Isolate(lost) => state.own.refusal = Some((member, lost)),
        }
        match (verdict, caller) {
            // A caller has already sent the greeting that the witness refuses.
            (Verdict::Connect, _) | (Verdict::Cover(_), Caller::Peer) => {
                Ok(PeerRun { key: state.key(member), id: theirs.runs.current.id })
            }
            _ => Err(Refused),
        }
    }

    fn doubt(&self, state: &mut State, witness: NodeId, lost: Sighting) {
        if state.doubted.insert(lost.run.id) {
            raise(
                &self.doubts,
                Some(witness),
                "another member has witnessed a later state of the data directory",
            );
            state.may_be_copy = true;
        }
    }

    fn cover(&self, state: &mut State, witness: NodeId, lost: Sighting) {
        self.doubt(state, witness, lost);
        let runs = &mut state.own.runs;
        runs.cover(lost.run.id);
        if lost.run.id == runs.current.id {
            // The machine was put back together with its memory. The next rollback has to be noticed, too.
            let id = runtime::random_id().unwrap_or(lost.run.id.wrapping_add(lost.run.batch));
            runs.start(Run { id, batch: self.last_batch() });
        }
        // What a copy has witnessed may raise a doubt, but must never isolate an original (invariant 32).
        state.sightings.values_mut().for_each(|seen| seen.address = None);
    }

    /// Records the last durable batch that a frame from a member has named.
    pub fn witness(&self, peer: PeerRun, batch: u64) {
        if let Some(seen) =
            self.state.lock().sightings.get_mut(&peer.key).filter(|seen| seen.run.id == peer.id)
        {
            seen.run.batch = seen.run.batch.max(batch);
        }
    }

    /// Returns whether, since this node's start, another member has turned out to be outdated.
    pub fn has_witnessed_loss(&self) -> bool {
        self.state.lock().has_witnessed_loss
    }

    /// Returns whether this node is an outdated copy at another address. It exchanges no Raft messages, and serves no clients.
    pub fn is_isolated(&self) -> bool {
        self.state.lock().own.refusal.is_some()
    }

    /// Holds back this node's calls until a member has accepted a connection from it.
    pub fn require_confirmation(&self) {
        self.state.lock().may_be_copy = true;
    }

    /// Returns whether this node may forward calls. Those of a copy must not reach the cluster of its original.
    pub fn may_forward(&self) -> bool {
        let state = self.state.lock();
        (state.is_confirmed || !state.may_be_copy) && state.own.refusal.is_none()
    }

    /// Lets this node continue as the member at its present address, even if it is outdated.
    pub fn allow_move(&self) {
        let mut state = self.state.lock();
        state.may_move_until = Some(Instant::now() + MOVE_ALLOWED_FOR);
        if let Some((witness, lost)) = state.own.refusal.take() {
            self.cover(&mut state, witness, lost);
        }
    }

    fn stored(&self) -> Stored {
        let state = self.state.lock();
        (state.own.clone(), self.doubts.stored())
    }

    /// Returns whether [`Lineage::save`] has nothing to do.
    pub fn is_saved(&self) -> bool {
        self.saved.try_lock().is_some_and(|saved| *saved == Some(self.stored()))
    }

    /// Makes the lineage and the doubts durable. Blocks on disk I/O.
    pub fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let stored = self.stored();
        if saved.as_ref() != Some(&stored) {
            let path = self.dir.join(LINEAGE);
            self.files
                .write_atomic(&path, &files::encode_lineage(&stored))
                .map_err(|error| with_path(&path, &error))?;
            *saved = Some(stored);
        }
        Ok(())
    }

    /// Returns whether [`Lineage::save_all`] has nothing to do.
    pub fn is_all_saved(&self) -> bool {
        self.is_saved()
            && self.saved_sightings.try_lock().is_some_and(|saved| *saved == self.state.lock().sightings)
    }

    /// Also writes the sightings. Only a new run is worth an fsync, because each write leads to a new batch. Blocks on disk I/O.
    pub fn save_all(&self) -> io::Result<()> {
        self.save()?;
        let mut saved = self.saved_sightings.lock();
        let sightings = self.state.lock().sightings.clone();
        let path = self.dir.join(WITNESSED);
        let content = files::encode_sightings(&sightings);
        let place = |seen: &Sighting| (seen.run.id, seen.address);
        // An old sighting is still true, so a node with a full disk can go on serving.
        if saved.values().map(place).eq(sightings.values().map(place)) {
            if let Err(error) = self.files.overwrite(&path, &content) {
                tracing::debug!(%error, path = %path.display(), "can't record the progress of other members");
            }
        } else if let Err(error) = self.files.write_atomic(&path, &content) {
            tracing::warn!(%error, path = %path.display(), "can't record a member's start; an old copy of it may go unnoticed");
        }
        *saved = sightings;
        Ok(())
    }
}

fn decode(greeting: &[u8]) -> Result<Greeting, Refused> {
    codec::decode("greeting", greeting).map_err(|_| Refused)
}

fn raise(doubts: &Doubts, witness: Option<NodeId>, why: &str) {
    tracing::warn!(
        why,
        "this node may have forgotten votes or entries; its replicas ask the other voters before they vote"
    );
    doubts.raise(witness);
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
