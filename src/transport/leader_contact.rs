//! When this node last had word from the leader of group 0. Without it, the node can't know whether a token was revoked.
//!
//! Heartbeats and probes carry the word. It starts at a leader that a majority has confirmed, because a leader that is cut off
//! keeps sending heartbeats. Nodes that receive it from the leader pass it on, so one cut link interrupts nothing. It travels no
//! further: the time on the way is not counted, so word that went around in a circle would never get old.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::proto::v1::LeaderWord;
use crate::raft::Class;

/// The time at which a majority confirmed the leader, by the number of links that the word has crossed: 0, 1 or 2.
#[derive(Debug, Default)]
pub struct LeaderContact(Mutex<[Option<Instant>; 3]>);

impl LeaderContact {
    /// Records that this node leads, and that a majority has confirmed this `age` ago.
    pub fn confirm(&self, age: Duration) {
        self.record(0, age);
    }

    /// Returns the time since the leader was confirmed, or `None` if there was no word since this node started.
    pub fn silence(&self) -> Option<Duration> {
        self.0.lock().iter().flatten().max().map(Instant::elapsed)
    }

    /// Returns the word for a frame.
    pub(super) fn to_send(&self, class: Class) -> Option<LeaderWord> {
        if !is_prompt(class) {
            return None;
        }
        let [own, direct, _] = *self.0.lock();
        let age_ms = own.max(direct).and_then(|at| u32::try_from(at.elapsed().as_millis()).ok());
        Some(LeaderWord { age_ms, is_passed_on: direct > own })
    }

    /// Records the word of a frame.
    pub(super) fn receive(&self, class: Class, word: Option<LeaderWord>) {
        match word {
            _ if !is_prompt(class) => {}
            Some(LeaderWord { age_ms: Some(age_ms), is_passed_on }) => {
                self.record(1 + usize::from(is_passed_on), Duration::from_millis(age_ms.into()));
            }
            Some(LeaderWord { age_ms: None, .. }) => {}
            // During an upgrade, the leader may run a release that sends no word. Such a node would accept a revoked token
            // itself, so trusting it lets nobody else in.
            None => self.record(1, Duration::ZERO),
        }
    }

    fn record(&self, links: usize, age: Duration) {
        let known = &mut self.0.lock()[links];
        *known = Instant::now().checked_sub(age).max(*known);
    }
}

/// Frames with bulk data can be old when they arrive.
fn is_prompt(class: Class) -> bool {
    matches!(class, Class::Control | Class::Probe)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn send(from: &LeaderContact, to: &LeaderContact) {
        to.receive(Class::Control, from.to_send(Class::Control));
    }

    #[tokio::test(start_paused = true)]
    async fn word_is_passed_on_once_and_keeps_its_age() {
        let nodes: [LeaderContact; 4] = Default::default();
        nodes[0].confirm(SECOND);
        for pair in nodes.windows(2) {
            send(&pair[0], &pair[1]);
            tokio::time::advance(SECOND).await;
        }
        let expected = Some(4 * SECOND);
        assert_eq!(nodes.each_ref().map(LeaderContact::silence), [expected, expected, expected, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_cut_off_do_not_keep_each_other_current() {
        let [former_leader, follower]: [LeaderContact; 2] = Default::default();
        former_leader.confirm(Duration::ZERO);
        for _ in 0..30 {
            for (from, to) in [(&former_leader, &follower), (&follower, &former_leader)] {
                let word = from.to_send(Class::Probe);
                tokio::time::advance(SECOND).await;
                to.receive(Class::Probe, word);
            }
        }
        assert!([former_leader, follower].iter().all(|node| node.silence() >= Some(58 * SECOND)));
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_of_the_previous_release_count_as_word() {
        let [near, far]: [LeaderContact; 2] = Default::default();
        near.receive(Class::Append, None);
        assert_eq!(near.silence(), None);
        near.receive(Class::Control, None);
        send(&near, &far);
        assert_eq!(far.silence(), Some(Duration::ZERO));
    }
}
