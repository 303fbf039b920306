//! Tests which changes a subscriber gets from the buffer, when it is woken, and when it has to ask the leader.

use futures_util::FutureExt as _;

use super::*;
use crate::kv::feed::Effect;

const PLENTY: usize = 1 << 20;

struct Reader {
    id: u64,
    wake: Arc<Notify>,
    generation: u64,
    revision: u64,
}

impl Reader {
    fn new(fanout: &mut Fanout, keys: Keys, revision: u64) -> Reader {
        let wake = Arc::new(Notify::new());
        Reader { id: fanout.subscribe(keys, wake.clone()), wake, generation: 1, revision }
    }

    /// Returns a subscriber that has read everything up to the head.
    fn parked(fanout: &mut Fanout, keys: Keys) -> Reader {
        let revision = fanout.head().unwrap().revision;
        let mut reader = Reader::new(fanout, keys, revision);
        fanout.extend_cover();
        assert_eq!(reader.read(fanout), Some(vec![]));
        reader.was_woken();
        reader
    }

    /// Returns the revisions of the changes.
    fn read(&mut self, fanout: &mut Fanout) -> Option<Vec<u64>> {
        let changes = fanout.read(self.id, self.generation, &mut self.revision)?;
        Some(changes.iter().map(|change| change.revision).collect())
    }

    fn was_woken(&self) -> bool {
        self.wake.notified().now_or_never().is_some()
    }
}

fn head(revision: u64) -> Head {
    Head { generation: 1, revision }
}

fn started_at(revision: u64) -> Fanout {
    let mut fanout = Fanout::default();
    fanout.skip_to(head(revision));
    fanout
}

fn change(key: &'static str, revision: u64) -> Change {
    Change { key: key.into(), revision, mod_revision: revision, effect: Effect::Delete, replaced: None }
}

#[test]
fn a_change_reaches_only_its_subscribers_and_only_once() {
    let mut fanout = started_at(10);
    let mut prefix = Reader::parked(&mut fanout, Keys::prefix("a/"));
    let mut one = Reader::parked(&mut fanout, Keys::one("a/1"));
    let mut all = Reader::parked(&mut fanout, Keys::default());
    fanout.add(head(13), vec![change("a/10", 11), change("b", 12)], PLENTY);
    for (reader, expected) in [(&mut prefix, vec![11]), (&mut one, vec![]), (&mut all, vec![11, 12])] {
        assert_eq!(reader.was_woken(), !expected.is_empty());
        assert_eq!(reader.read(&mut fanout), Some(expected));
        assert_eq!(reader.revision, 13);
        assert_eq!(reader.read(&mut fanout), Some(vec![]));
    }
    fanout.add(head(14), vec![change("a/1", 14)], PLENTY);
    assert!(prefix.was_woken() && one.was_woken() && all.was_woken());
}

#[test]
fn a_new_subscriber_makes_no_progress_until_its_keys_are_requested() {
    let mut fanout = started_at(10);
    let mut reader = Reader::new(&mut fanout, Keys::one("a"), 10);
    assert!(fanout.has_uncovered());
    // This is the response to a request without its keys.
    fanout.add(head(12), vec![], PLENTY);
    assert_eq!(reader.read(&mut fanout), Some(vec![]));
    assert_eq!(reader.revision, 10);

    fanout.extend_cover();
    assert!(reader.was_woken() && !fanout.has_uncovered());
    assert_eq!(reader.read(&mut fanout), None, "only the leader knows the revisions 11 and 12");
    reader.revision = 12;
    fanout.add(head(13), vec![change("a", 13)], PLENTY);
    assert_eq!(reader.read(&mut fanout), Some(vec![13]));
}

#[test]
fn eviction_sends_only_those_to_the_leader_who_miss_a_change() {
    let mut fanout = started_at(10);
    let mut slow = Reader::parked(&mut fanout, Keys::one("busy"));
    let mut quiet = Reader::parked(&mut fanout, Keys::one("quiet"));
    for revision in 11..20 {
        fanout.add(head(revision), vec![change("busy", revision)], 0);
    }
    fanout.add(head(20), vec![change("quiet", 20)], 0);
    assert_eq!(slow.read(&mut fanout), None);
    assert_eq!(slow.revision, 10);
    assert_eq!(quiet.read(&mut fanout), Some(vec![20]));
    fanout.add(head(21), vec![], PLENTY);
    assert!(fanout.recent_bytes > 0, "the slow watcher may still need the changes");
    slow.revision = 21;
    assert_eq!(slow.read(&mut fanout), Some(vec![]));
    fanout.add(head(22), vec![], PLENTY);
    assert_eq!(fanout.recent_bytes, 0, "an idle tail keeps no changes");
}

#[test]
fn a_skip_sends_everyone_to_the_leader() {
    let mut fanout = started_at(10);
    let mut reader = Reader::parked(&mut fanout, Keys::one("a"));
    fanout.skip_to(head(20));
    assert!(reader.was_woken());
    assert_eq!(reader.read(&mut fanout), None);
    assert_eq!(reader.revision, 10);
}

#[test]
fn a_subscriber_ahead_of_the_tail_gets_no_change_again() {
    let mut fanout = started_at(10);
    let mut reader = Reader::parked(&mut fanout, Keys::one("a"));
    reader.revision = 12;
    fanout.add(head(11), vec![change("a", 11)], PLENTY);
    assert_eq!(reader.read(&mut fanout), Some(vec![]));
    assert_eq!(reader.revision, 12);
    fanout.add(head(13), vec![change("a", 12), change("a", 13)], PLENTY);
    assert_eq!(reader.read(&mut fanout), Some(vec![13]));
}

#[test]
fn generations_are_never_mixed() {
    let mut fanout = started_at(10);
    let mut old = Reader::parked(&mut fanout, Keys::one("a"));
    let mut new = Reader { generation: 2, revision: 15, ..Reader::parked(&mut fanout, Keys::one("a")) };
    fanout.add(head(11), vec![change("a", 11)], PLENTY);
    assert_eq!(new.read(&mut fanout), Some(vec![]));
    fanout.skip_to(Head { generation: 2, revision: 15 });
    fanout.add(Head { generation: 2, revision: 16 }, vec![change("a", 16)], PLENTY);
    assert_eq!(old.read(&mut fanout), None);
    assert_eq!(new.read(&mut fanout), Some(vec![16]));
}

#[test]
fn former_subscribers_leave_nothing_behind() {
    let mut fanout = started_at(10);
    let staying = Reader::parked(&mut fanout, Keys::one("a"));
    let leaving = Reader::parked(&mut fanout, Keys::prefix("long/"));
    let uncovered = Reader::new(&mut fanout, Keys::one("z"), 10);
    fanout.unsubscribe(leaving.id);
    fanout.unsubscribe(uncovered.id);
    fanout.extend_cover();
    fanout.tighten_cover();
    assert_eq!(fanout.ranges(), [Keys::one("a")]);
    assert_eq!(fanout.prefix_lengths.len(), 1);
    fanout.unsubscribe(staying.id);
    assert!(fanout.is_empty() && fanout.parked.is_empty());
}
