//! Lets directories, and copies of them, connect to each other.

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::disk::Disk;
use crate::types::{GroupId, LogKey, ReplicaId};
use crate::wal;

impl Lineage {
    /// Returns whether this node has witnessed a batch after `batch` in the current run of `other`.
    pub(crate) fn has_witnessed(&self, member: NodeId, other: &Lineage, batch: u64) -> bool {
        let id = other.state.lock().own.runs.current.id;
        self.state.lock().sighting(member).is_some_and(|seen| seen.run.id == id && seen.run.batch > batch)
    }

    /// Returns a lineage that always has the same state, for the tests of other modules.
    pub(crate) fn unchanging() -> Arc<Lineage> {
        Arc::new(Lineage {
            files: Arc::new(Disk),
            dir: PathBuf::new(),
            address: 0,
            last_batch: LastBatch::default(),
            doubts: Arc::default(),
            state: Mutex::default(),
            saved: Mutex::new(Some(Stored::default())),
            saved_sightings: Mutex::default(),
        })
    }
}

struct Node {
    number: NodeId,
    wal: Wal,
    lineage: Arc<Lineage>,
    dir: TempDir,
}

fn start(number: u32, address: &str, dir: TempDir) -> Node {
    let options =
        wal::Options { segment_bytes: wal::Options::SEGMENT_BYTES_MIN, ..wal::Options::new(dir.path()) };
    let wal = Wal::open(options, wal::Metrics::register(&prometheus::Registry::new()).unwrap()).unwrap();
    let lineage = Lineage::open(Arc::new(Disk), dir.path(), address, &wal).unwrap();
    Node { number: NodeId(number), wal, lineage, dir }
}

fn pair() -> (Node, Node) {
    (start(1, "a:1", TempDir::new().unwrap()), start(2, "b:1", TempDir::new().unwrap()))
}

impl Node {
    fn snapshot(&self) -> TempDir {
        self.lineage.save_all().unwrap();
        let copy = TempDir::new().unwrap();
        for file in fs::read_dir(self.dir.path()).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        copy
    }

    fn restart(self, address: &str) -> Node {
        self.lineage.save_all().unwrap();
        self.wal.close().unwrap();
        start(self.number.0, address, self.dir)
    }

    async fn write(&self) {
        let (done, durable) = tokio::sync::oneshot::channel();
        let log = self.wal.log(LogKey { group: GroupId(1), replica: ReplicaId(1) });
        log.save_vote("vote".into(), Box::new(|result| drop(done.send(result)))).await.unwrap();
        durable.await.unwrap().unwrap();
    }

    /// Returns whether both accept the connection.
    fn calls(&self, other: &Node) -> bool {
        let accepted = other.lineage.accept(self.number, &self.lineage.greeting(Some(other.number)));
        let connected = self.lineage.connected(other.number, &other.lineage.greeting(Some(self.number)));
        accepted.and(connected).is_ok()
    }

    fn is_doubtful(&self) -> bool {
        self.lineage.doubts().is_raised()
    }
}

#[tokio::test]
async fn the_latest_state_can_move() {
    let (a, b) = pair();
    b.write().await;
    assert!(a.calls(&b) && b.calls(&a));
    let a = a.restart("c:1");
    let b = b.restart("d:1").restart("d:1");
    assert!(a.calls(&b) && b.calls(&a));
    assert!(!a.is_doubtful() && !b.is_doubtful());
}

#[tokio::test]
async fn a_rollback_by_one_batch_raises_a_lasting_doubt() {
    let (a, b) = pair();
    let peer = a.lineage.connected(b.number, &b.lineage.greeting(None)).unwrap();
    let old = b.snapshot();
    b.write().await;
    a.lineage.witness(peer, b.lineage.last_batch());
    let a = a.restart("a:1");
    let b = start(2, "b:1", old);
    assert!(!b.calls(&a) && !b.calls(&a), "any copy can claim the address");
    assert!(b.is_doubtful() && !b.lineage.may_forward());
    assert!(a.calls(&b) && b.calls(&a));
    assert!(a.lineage.has_witnessed_loss() && !a.is_doubtful());
    assert!(b.restart("b:1").is_doubtful());
}

#[tokio::test]
async fn a_copy_at_another_address_never_overtakes_its_original() {
    let (a, b) = pair();
    let mut copy = start(2, "staging:1", b.snapshot());
    b.write().await;
    assert!(a.calls(&b));
    for _ in 0..3 {
        copy.write().await;
        copy = copy.restart("staging:1");
    }
    assert!(!a.calls(&copy) && !copy.calls(&a));
    let copy = copy.restart("staging:1");
    assert!(copy.lineage.is_isolated());
    assert!(a.calls(&b) && b.calls(&a));

    copy.lineage.allow_move();
    assert!(copy.calls(&a) && copy.is_doubtful());
}

#[tokio::test]
async fn no_copy_stops_an_original() {
    let (a, b) = pair();
    let copy_a = start(1, "staging:1", a.snapshot());
    let copy_b = start(2, "staging:2", b.snapshot());
    assert!(copy_b.calls(&copy_a));
    b.write().await;
    assert!(a.calls(&b));
    assert!(!copy_b.calls(&a) && !a.calls(&copy_b));
    assert!(!a.is_doubtful() && !a.lineage.is_isolated());
}

#[tokio::test]
async fn two_members_that_have_each_lost_a_witnessed_state_both_become_doubtful() {
    let (a, b) = pair();
    let old = [a.snapshot(), b.snapshot()];
    a.write().await;
    b.write().await;
    assert!(a.calls(&b) && b.calls(&a));
    for (node, old) in [&a, &b].into_iter().zip(&old) {
        fs::copy(node.snapshot().path().join(WITNESSED), old.path().join(WITNESSED)).unwrap();
    }
    let [old_a, old_b] = old;
    let a = start(1, "a:1", old_a);
    let b = start(2, "b:1", old_b);
    assert!(!a.calls(&b));
    assert!(a.calls(&b) && b.calls(&a));
    assert!(a.is_doubtful() && b.is_doubtful());
}

#[test]
fn a_corrupted_lineage_raises_a_doubt() {
    let copy = pair().0.snapshot();
    let mut content = fs::read(copy.path().join(LINEAGE)).unwrap();
    content[9] ^= 1;
    fs::write(copy.path().join(LINEAGE), content).unwrap();
    assert!(start(1, "a:1", copy).is_doubtful());
}
