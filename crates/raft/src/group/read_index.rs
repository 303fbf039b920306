//! Confirms this replica's leadership for linearizable reads, without involving the consensus core. This is a
//! simplified version of ReadIndex (Ongaro 2014, section 6.4): a read does not have to wait for any entry to be
//! applied, because the leader has already applied all acknowledged writes.
//!
//! After this confirmation, a read of the applied state is linearizable for two reasons:
//! - The leader has applied every write that it has acknowledged. All writes that earlier leaders acknowledge, now or
//!   later, precede the first entry of the current leader's term in the log. So they have been applied as well once
//!   that entry has been applied.
//! - No later leader can have acknowledged a write before the read started. To be elected, a later leader needs the
//!   votes of a majority. But every majority contains at least one replica that has confirmed, after the read arrived,
//!   that it had not granted a newer vote. This also holds during membership changes, for the same reason as in Raft
//!   itself: a majority of each set of voters has to confirm, and the majorities of two consecutive sets always have a
//!   voter in common.
//!
//! Votes are read from the in-memory state of the log. This state is never behind: it contains a vote even before the
//! vote is durable, and other replicas learn of a vote only once it is durable.
//!
//! The state that the consensus core publishes can lag behind. So it is used only for facts that remain true (that this
//! replica was elected, and what it has applied), and for a membership from an earlier term.
//!
//! A membership from the leader's own term comes from its log, because the core can append several of them before it
//! publishes its state again. The log's last membership is sufficient. It is appended only once the one before it is
//! committed, so the next leader is elected under one of these two, and their majorities have a voter in common.
//!
//! If the leadership can't be confirmed, the read fails. There is no fallback to openraft's own ReadIndex, because it
//! may accept responses from before the read (`docs/decisions/raft.md`).

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use rushkv_base::types::{LogKey, ReplicaId};
use rushkv_storage::wal;
use tokio::time::timeout;

use super::status::is_alone;
use crate::codec::decode_vote;
use crate::log::storage::LogStore;
use crate::network::carrier::{Carrier, Class, Route};
use crate::network::message::{decode_confirm_answer, encode_confirm};
use crate::types::{TypeConfig, Vote};

/// Timeout for a round of confirmations. It is about as long as an election timeout (`group/election.rs`). Voters
/// respond without waiting for their disk or their consensus core. So if a majority takes longer than this, it is down,
/// or the network is too slow for the group's election timeouts as well.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a request to one peer. The peer is not asked again until it has responded or the request has timed out,
/// so an unresponsive peer receives only one request per interval. The timeout is shorter than the time after which the
/// transport closes a silent connection.
const PENDING_MAX: Duration = Duration::from_secs(2);

/// The result of asking one voter, or all of them, whether a leader's vote is still the newest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No newer vote was granted.
    Confirmed,
    /// A newer vote was granted, so the leader has already been replaced, or may be soon.
    Superseded,
    /// There is no clear result: a voter does not know the leader's vote yet or did not respond, or too few voters have
    /// confirmed the vote.
    Unknown,
}

/// Compares `vote` with the latest vote that this replica has granted.
pub(crate) fn verdict(log: &wal::Log, vote: &Vote) -> Verdict {
    let saved = log.vote().and_then(|saved| decode_vote(saved).ok());
    saved.map_or(Verdict::Unknown, |saved| compare(&saved, vote))
}

fn compare(saved: &Vote, claimed: &Vote) -> Verdict {
    match saved.partial_cmp(claimed) {
        Some(Ordering::Equal) => Verdict::Confirmed,
        Some(Ordering::Greater) => Verdict::Superseded,
        // Votes are incomparable only if they have the same term. In that case, neither of them is newer.
        Some(Ordering::Less) | None => Verdict::Unknown,
    }
}

/// A replica's claim to be the leader: its vote, which has to be confirmed, and the voters to ask.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) vote: Vote,
    /// Sets of voters. A majority of each set has to confirm the vote. There are two sets during a membership change.
    voters: Vec<BTreeSet<u64>>,
}

impl Claim {
    /// Returns this replica's claim. Returns `None` if the replica is not the leader, or has not applied an entry of
    /// its term yet.
    pub fn of(metrics: &RaftMetrics<TypeConfig>, store: &LogStore) -> Option<Claim> {
        let vote = metrics.vote;
        let leads = metrics.state == ServerState::Leader
            && vote.committed
            && vote.leader_id.voted_for == store.log().key().replica.0
            && metrics.last_applied.is_some_and(|applied| applied.leader_id.term == vote.leader_id.term);
        if !leads || verdict(store.log(), &vote) != Verdict::Confirmed {
            return None;
        }
        let published = || metrics.membership_config.membership().get_joint_config().clone();
        let voters = store.voters_appended_in(vote.leader_id.term).unwrap_or_else(published);
        Some(Claim { vote, voters })
    }

    /// Returns whether `this` is the only voter.
    pub fn is_alone(&self, this: ReplicaId) -> bool {
        is_alone(this, &self.voters)
    }

    fn others(&self, this: ReplicaId) -> BTreeSet<u64> {
        self.voters.iter().flatten().copied().filter(|id| *id != this.0).collect()
    }

    pub fn is_confirmed_by(&self, replicas: &BTreeSet<u64>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|set| set.intersection(replicas).count() > set.len() / 2)
    }
}

/// Confirms leadership claims, one after the other. A round ends as soon as a majority has confirmed the claim, and the
/// next round can then start immediately. A slow peer is asked again only after it has responded or its request has
/// timed out, so there is at most one pending request per peer.
pub(super) struct Confirmer {
    key: LogKey,
    carrier: Arc<dyn Carrier>,
    round: u64,
    /// Pending responses to requests from this round and earlier ones.
    pending: FuturesUnordered<BoxFuture<'static, PeerVerdict>>,
    /// Peers that have not responded yet.
    pending_peers: BTreeSet<u64>,
}

struct PeerVerdict {
    from: u64,
    /// The round in which the request was sent.
    round: u64,
    verdict: Verdict,
}

impl Confirmer {
    pub fn new(key: LogKey, carrier: Arc<dyn Carrier>) -> Confirmer {
        Confirmer { key, carrier, round: 0, pending: FuturesUnordered::new(), pending_peers: BTreeSet::new() }
    }

    /// Asks the other voters whether they have granted a newer vote. Returns `Confirmed` if a majority in each set of
    /// voters has not. A response counts only if its request was sent during this call.
    pub async fn confirm(&mut self, claim: &Claim) -> Verdict {
        self.round += 1;
        timeout(ROUND_TIMEOUT, self.confirm_in_round(claim)).await.unwrap_or(Verdict::Unknown)
    }

    async fn confirm_in_round(&mut self, claim: &Claim) -> Verdict {
        let message = encode_confirm(&claim.vote);
        let others = claim.others(self.key.replica);
        let mut unasked = others.clone();
        let mut confirmed = BTreeSet::from([self.key.replica.0]);
        while !claim.is_confirmed_by(&confirmed) {
            unasked.retain(|peer| !self.ask(*peer, &message));
            if self.pending_peers.is_disjoint(&others) {
                return Verdict::Unknown;
            }
            let Some(answer) = self.answer().await else { return Verdict::Unknown };
            // Ignore a response to an earlier round, because it may have been sent before the current reads arrived. It
            // only means that the peer can be asked again. Responses that arrived between two rounds are handled here
            // as well.
            if answer.round != self.round {
                continue;
            }
            match answer.verdict {
                Verdict::Confirmed => {
                    confirmed.insert(answer.from);
                }
                Verdict::Superseded => return Verdict::Superseded,
                Verdict::Unknown => {}
            }
        }
        Verdict::Confirmed
    }

    /// Sends a request to a peer, unless an earlier request to this peer is still pending. Returns whether the request
    /// was sent.
    fn ask(&mut self, peer: u64, message: &Bytes) -> bool {
        if !self.pending_peers.insert(peer) {
            return false;
        }
        let route = Route { group: self.key.group, from: self.key.replica, to: ReplicaId(peer) };
        let answer = timeout(PENDING_MAX, self.carrier.send(route, Class::Control, message.clone()));
        let round = self.round;
        self.pending.push(Box::pin(async move {
            let answered = match answer.await {
                Ok(Ok(answer)) => decode_confirm_answer(answer).ok(),
                Ok(Err(_)) | Err(_) => None,
            };
            PeerVerdict { from: peer, round, verdict: answered.unwrap_or(Verdict::Unknown) }
        }));
        true
    }

    /// Waits for the next response, which may belong to any round. The peer that sent it can then be asked again.
    async fn answer(&mut self) -> Option<PeerVerdict> {
        let answer = self.pending.next().await?;
        self.pending_peers.remove(&answer.from);
        Some(answer)
    }
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt as _;
    use parking_lot::Mutex;
    use rushkv_base::types::GroupId;
    use tokio::sync::oneshot;
    use tokio::time::{Instant, advance};

    use super::*;
    use crate::network::carrier::CarrierError;
    use crate::network::message::{Request, encode_confirm_answer};

    type Carried = Result<Bytes, CarrierError>;

    /// A carrier that holds each request until the test responds to it.
    #[derive(Debug, Default)]
    struct HeldRequests(Mutex<Vec<(u64, oneshot::Sender<Carried>)>>);

    impl Carrier for HeldRequests {
        fn send(&self, route: Route, class: Class, message: Bytes) -> BoxFuture<'static, Carried> {
            let request = Request::decode(route.from, message).unwrap();
            assert!(matches!((request, class), (Request::Confirm(_), Class::Control)));
            let (answer, answered) = oneshot::channel();
            self.0.lock().push((route.to.0, answer));
            answered.map(|answer| answer.unwrap()).boxed()
        }
    }

    impl HeldRequests {
        /// Returns the peers that have not responded, in the order of the requests.
        fn asked(&self) -> Vec<u64> {
            self.0.lock().iter().map(|(peer, _)| *peer).collect()
        }

        fn answer(&self, peer: u64, answer: Carried) {
            let mut asked = self.0.lock();
            let at =
                asked.iter().position(|(asked, _)| *asked == peer).expect("the peer has a pending request");
            // Ignore a failed send: the request may have timed out.
            let _ = asked.remove(at).1.send(answer);
        }

        fn say(&self, peer: u64, verdict: Verdict) {
            self.answer(peer, Ok(encode_confirm_answer(verdict)));
        }
    }

    fn confirmer() -> (Confirmer, Arc<HeldRequests>) {
        let carrier = Arc::new(HeldRequests::default());
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        (Confirmer::new(key, carrier.clone()), carrier)
    }

    fn claim(voters: &[&[u64]]) -> Claim {
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        Claim { vote: Vote::new_committed(3, 1), voters }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_with_a_pending_request_is_not_asked_again() {
        let (mut confirmer, peers) = confirmer();
        let claim = claim(&[&[1, 2, 3]]);
        for _ in 0..5 {
            let mut round = Box::pin(confirmer.confirm(&claim));
            assert_eq!((&mut round).now_or_never(), None);
            peers.say(2, Verdict::Confirmed);
            assert_eq!(round.now_or_never(), Some(Verdict::Confirmed));
            assert_eq!(peers.asked(), [3]);
        }
        // Peer 3 responds between two rounds. It can be asked again, but its response does not count for the next
        // round.
        peers.say(3, Verdict::Confirmed);
        let mut round = Box::pin(confirmer.confirm(&claim));
        assert_eq!((&mut round).now_or_never(), None);
        assert_eq!(peers.asked(), [2, 3]);
        peers.say(2, Verdict::Confirmed);
        assert_eq!(round.now_or_never(), Some(Verdict::Confirmed));
        // This time, peer 3 does not respond, and the request times out.
        advance(PENDING_MAX).await;
        let mut round = Box::pin(confirmer.confirm(&claim));
        assert_eq!((&mut round).now_or_never(), None);
        assert_eq!(peers.asked(), [3, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_to_an_earlier_round_does_not_count() {
        let (mut confirmer, peers) = confirmer();
        let claim = claim(&[&[1, 2, 3]]);
        assert_eq!(confirmer.confirm(&claim).await, Verdict::Unknown, "no peer responds in time");
        assert_eq!(peers.asked(), [2, 3]);
        let mut round = Box::pin(confirmer.confirm(&claim));
        assert_eq!((&mut round).now_or_never(), None);
        assert_eq!(peers.asked(), [2, 3], "both have a pending request");
        for late in [Verdict::Confirmed, Verdict::Superseded] {
            let peer = peers.asked()[0];
            peers.say(peer, late);
            assert_eq!((&mut round).now_or_never(), None);
            assert_eq!(peers.asked().last(), Some(&peer), "the peer is asked again in this round");
        }
        assert_eq!(peers.asked(), [2, 3]);
        peers.say(3, Verdict::Confirmed);
        assert_eq!(round.now_or_never(), Some(Verdict::Confirmed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_newer_vote_ends_the_round() {
        let (mut confirmer, peers) = confirmer();
        let claim = claim(&[&[1, 2, 3, 4, 5]]);
        let mut round = Box::pin(confirmer.confirm(&claim));
        assert_eq!((&mut round).now_or_never(), None);
        peers.say(4, Verdict::Confirmed);
        assert_eq!((&mut round).now_or_never(), None);
        peers.say(2, Verdict::Superseded);
        assert_eq!(round.now_or_never(), Some(Verdict::Superseded));
    }

    #[tokio::test(start_paused = true)]
    async fn each_set_of_voters_needs_a_majority() {
        let (mut confirmer, peers) = confirmer();
        let joint = claim(&[&[1, 2, 3], &[4, 5, 6]]);
        let mut round = Box::pin(confirmer.confirm(&joint));
        assert_eq!((&mut round).now_or_never(), None);
        assert_eq!(peers.asked(), [2, 3, 4, 5, 6]);
        for peer in [2, 3, 4] {
            peers.say(peer, Verdict::Confirmed);
            assert_eq!((&mut round).now_or_never(), None, "the leader is not in the second set");
        }
        peers.say(6, Verdict::Confirmed);
        assert_eq!(round.now_or_never(), Some(Verdict::Confirmed));

        // A round does not wait for replicas that are no longer voters.
        assert_eq!(confirmer.confirm(&claim(&[&[1]])).await, Verdict::Confirmed);
        assert_eq!(confirmer.confirm(&claim(&[])).await, Verdict::Unknown);
        assert_eq!(peers.asked(), [5]);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_majority_the_result_is_unknown() {
        let (mut confirmer, peers) = confirmer();
        let claim = claim(&[&[1, 2, 3]]);
        let mut round = Box::pin(confirmer.confirm(&claim));
        assert_eq!((&mut round).now_or_never(), None);
        peers.say(2, Verdict::Unknown);
        peers.answer(3, Err(CarrierError::Refused("unknown kind 8".to_string())));
        assert_eq!(round.now_or_never(), Some(Verdict::Unknown), "all peers have responded");
        let began = Instant::now();
        assert_eq!(confirmer.confirm(&claim).await, Verdict::Unknown);
        assert_eq!(began.elapsed(), ROUND_TIMEOUT);
    }

    #[test]
    fn only_an_identical_vote_confirms_the_leader() {
        let claimed = Vote::new_committed(3, 1);
        for (saved, verdict) in [
            (claimed, Verdict::Confirmed),
            (Vote::new(3, 1), Verdict::Unknown),
            (Vote::new(3, 2), Verdict::Unknown),
            (Vote::new_committed(2, 2), Verdict::Unknown),
            (Vote::new_committed(3, 2), Verdict::Unknown),
            (Vote::new(4, 1), Verdict::Superseded),
            (Vote::new(4, 2), Verdict::Superseded),
            (Vote::new_committed(4, 2), Verdict::Superseded),
        ] {
            assert_eq!(compare(&saved, &claimed), verdict, "{saved}");
        }
    }
}
