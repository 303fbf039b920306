//! Tests each rule separately, and all rules together in a model of a group whose members change.

mod halted;
mod impaired;
mod lost;

use proptest::prelude::*;

use super::*;
use crate::meta::testing::{member, new_cluster};
use crate::meta::{Command, Join, State};

fn r(node: u32) -> ReplicaId {
    ReplicaId::new(NodeId(node), 1)
}

fn rs(nodes: &[u32]) -> Vec<ReplicaId> {
    nodes.iter().copied().map(r).collect()
}

fn desired(voters: &[u32], learners: &[u32]) -> Desired {
    let preferred_leader = voters.first().copied().map(r);
    let (voters, learners) = (rs(voters), rs(learners));
    let leaders = voters.clone();
    Desired { leaders, voters, learners, preferred_leader, replaces_excluded: true, lost: Vec::new() }
}

/// Returns the state of a group that is led by the first voter. Its membership is committed and reported, and its
/// replicas are complete.
fn observed(voters: &[u32], learners: &[u32]) -> Observed {
    let mut holders: Vec<ReplicaId> = rs(voters).into_iter().chain(rs(learners)).collect();
    holders.sort();
    Observed {
        here: r(voters[0]),
        voters: rs(voters),
        learners: rs(learners),
        joint: false,
        membership_committed: true,
        membership_index: 7,
        matched: holders.iter().map(|replica| (*replica, 100)).collect(),
        commit_index: 100,
        reported_holders: holders,
        impairments: BTreeMap::new(),
    }
}

#[test]
fn the_leader_follows_each_rule() {
    let cases: &[(&str, Desired, Observed, MoveStep)] = &[
        ("nothing to do", desired(&[1, 2, 3], &[]), observed(&[1, 2, 3], &[]), MoveStep::Nothing),
        (
            "a new replica is added first",
            desired(&[1, 2, 4], &[]),
            observed(&[1, 2, 3], &[]),
            MoveStep::AddLearner(r(4)),
        ),
        (
            "it becomes a voter once it is complete",
            desired(&[1, 2, 4], &[]),
            observed(&[1, 2, 3], &[4]),
            MoveStep::ChangeVoters(rs(&[1, 2, 4])),
        ),
        (
            "a leader without a vote transfers the leadership to a voter",
            desired(&[1, 2, 4], &[]),
            Observed { here: r(3), ..observed(&[1, 2, 4], &[3]) },
            MoveStep::TransferLeader(r(1)),
        ),
        (
            "the old replica is removed last",
            desired(&[1, 2, 4], &[]),
            observed(&[1, 2, 4], &[3]),
            MoveStep::RemoveLearner(r(3)),
        ),
        (
            "a leader that is being removed transfers the leadership first",
            desired(&[2, 3, 4], &[]),
            observed(&[1, 2, 3], &[4]),
            MoveStep::TransferLeader(r(2)),
        ),
        (
            "the preferred leader is skipped if it has no vote",
            desired(&[4, 2, 3], &[]),
            observed(&[1, 2, 3], &[4]),
            MoveStep::TransferLeader(r(2)),
        ),
        (
            "without a successor, the new voter is added beside the leader",
            desired(&[2], &[1]),
            observed(&[1], &[2]),
            MoveStep::ChangeVoters(rs(&[2, 1])),
        ),
        (
            "then the leader transfers the leadership",
            desired(&[2], &[1]),
            observed(&[1, 2], &[]),
            MoveStep::TransferLeader(r(2)),
        ),
        (
            "then it becomes a learner",
            desired(&[2], &[1]),
            observed(&[2, 1], &[]),
            MoveStep::ChangeVoters(rs(&[2])),
        ),
        (
            "the preferred leader becomes the leader",
            desired(&[2, 1, 3], &[]),
            observed(&[1, 2, 3], &[]),
            MoveStep::TransferLeader(r(2)),
        ),
        (
            "a second copy starts as a learner",
            desired(&[1, 2], &[]),
            observed(&[1], &[]),
            MoveStep::AddLearner(r(2)),
        ),
        (
            "it does not vote while it catches up",
            desired(&[1, 2], &[]),
            Observed { matched: [(r(2), 0)].into(), ..observed(&[1], &[2]) },
            MoveStep::Nothing,
        ),
        (
            "then it votes, even if a third copy is incomplete",
            desired(&[1, 2, 3], &[]),
            Observed { matched: observed(&[1], &[2]).matched, ..observed(&[1], &[2, 3]) },
            MoveStep::ChangeVoters(rs(&[1, 2])),
        ),
    ];
    for (what, desired, observed, expected) in cases {
        assert_eq!(decide(desired, observed), *expected, "{what}");
    }
}

#[test]
fn steps_wait_for_their_preconditions() {
    let goal = desired(&[1, 2, 4], &[]);
    let next_step = |voters: &[u32], learners: &[u32], change: &dyn Fn(&mut Observed)| {
        let mut observed = observed(voters, learners);
        change(&mut observed);
        decide(&goal, &observed)
    };
    let behind = |node: u32| move |o: &mut Observed| o.matched.extend([(r(node), 99)]);
    let silent = |node: u32| move |o: &mut Observed| o.matched.retain(|id, _| *id != r(node));
    assert_eq!(next_step(&[1, 2, 3], &[], &|o| o.membership_committed = false), MoveStep::Nothing);
    assert_eq!(next_step(&[1, 2, 3], &[], &|o| o.joint = true), MoveStep::Flatten);
    let outside = |node: u32| move |o: &mut Observed| (o.joint, o.here) = (true, r(node));
    assert_eq!(next_step(&[2, 3], &[], &outside(1)), MoveStep::TransferLeader(r(2)));
    let no_successor = |o: &mut Observed| (o.joint, o.here, o.commit_index) = (true, r(1), 101);
    assert_eq!(next_step(&[2, 3], &[], &no_successor), MoveStep::Nothing);
    let report = MoveStep::Report { holders: rs(&[1, 2, 3, 4]), index: 7 };
    assert_eq!(next_step(&[1, 2, 3], &[4], &|o| o.reported_holders.truncate(2)), report);
    assert_eq!(next_step(&[1, 2, 3], &[4], &behind(4)), MoveStep::Nothing);
    assert_eq!(next_step(&[1, 2, 3], &[4], &silent(4)), MoveStep::Nothing);
    assert_eq!(next_step(&[1, 2, 4], &[3], &behind(2)), MoveStep::Nothing);
    assert_eq!(next_step(&[1, 2, 4], &[3], &silent(4)), MoveStep::Nothing);
    assert_eq!(next_step(&[1, 2, 4], &[3], &behind(3)), MoveStep::RemoveLearner(r(3)));
    assert_eq!(next_step(&[2, 1, 4], &[], &behind(1)), MoveStep::Nothing);
    assert_eq!(decide(&Desired::default(), &observed(&[1], &[])), MoveStep::Nothing);
}

fn state(names: &[&str]) -> State {
    new_cluster(4, names.iter().copied().map(member))
}

#[test]
fn a_node_opens_its_replicas_and_never_reopens_destroyed_ones() {
    let mut state = state(&["a", "b", "c"]);
    let none = BTreeSet::new();
    let open = replicas_to_open(&state, NodeId(2), &none, &none);
    assert_eq!(open.len(), 4);
    for it in &open {
        let partition = &state.partitions[&it.partition];
        assert_eq!(it.initialize, Some(partition.initial_voters()));
    }
    let have = [(open[0].partition, open[0].replica)].into();
    let left = replicas_to_open(&state, NodeId(2), &have, &none);
    assert_eq!(left, open[1..]);
    assert_eq!(replicas_to_open(&state, NodeId(2), &none, &have), open[1..]);
    assert_eq!(replicas_to_replace(&state, NodeId(2), &have), [(open[0].partition, open[0].replica)]);
    assert_eq!(replicas_to_replace(&state, NodeId(1), &have), []);
    assert_eq!(replicas_to_open(&state, NodeId(9), &none, &none), []);
    for id in 0..4 {
        state.apply(Command::PartitionCreated(PartitionId(id))).unwrap();
    }
    // Node 2 still opens its replicas after this command, because their groups need them until they have been replaced.
    state.apply(Command::Leave(NodeId(2))).unwrap();
    let open = replicas_to_open(&state, NodeId(2), &none, &none);
    assert_eq!(open.len(), 4);
    assert!(open.iter().all(|it| it.initialize.is_none()));
}

#[test]
fn voters_get_the_current_range_of_their_partition() {
    let mut state = state(&["a", "b", "c"]);
    let (id, routing) = (PartitionId(1), state.routing().unwrap());
    let missing = |state: &State, known, is_voter| missing_range(state, &routing, id, known, is_voter);
    let range = missing(&state, None, true).unwrap();
    let route = routing.routes()[1];
    assert_eq!((range.first, range.last, range.generation), (route.first, route.last, 1));
    assert_eq!(missing(&state, None, false), None, "a learner receives the range with its first snapshot");
    assert_eq!(missing(&state, Some(range), true), None, "the replica knows its range");
    let without_partition = RoutingTable::equal(1);
    assert_eq!(missing_range(&state, &without_partition, id, None, true), None, "it is not serving");
    state.partitions.get_mut(&id).unwrap().generation = 2;
    assert_eq!(missing(&state, Some(range), true), Some(kv::Assignment { generation: 2, ..range }));
    state.version = 0;
    assert_eq!(missing(&state, Some(range), true), None, "the cluster version does not allow the command");
}

#[test]
fn a_node_closes_only_replicas_that_their_group_excludes() {
    let mut state = state(&["a", "b", "c"]);
    let it = |committed: Option<&[u32]>, was_member, confirmed: Option<&[u32]>| Present {
        partition: PartitionId(0),
        replica: r(3),
        committed: committed.map(rs),
        was_member,
        named_by: None,
        confirmed: confirmed.map(|members| Confirmed { members: rs(members), term: 5, index: 9 }),
    };
    let closes = |state: &State, it: Present| !replicas_to_close(state, &[it]).is_empty();
    let excluded = it(Some(&[1, 2]), true, Some(&[1, 2]));
    assert!(!closes(&state, excluded.clone()), "group 0 wants the replica");
    state.apply(Command::Leave(NodeId(3))).unwrap();
    assert!(closes(&state, excluded));
    assert!(closes(&state, it(None, false, Some(&[1, 2]))));
    assert!(closes(&state, it(Some(&[1, 2]), true, None)));
    assert!(
        !closes(&state, it(Some(&[1, 2]), false, None)),
        "a new replica applies entries from before it was added"
    );
    assert!(!closes(&state, it(None, true, None)), "the state of group 0 is not sufficient");
    assert!(!closes(&state, it(Some(&[1, 2, 3]), true, Some(&[1, 2, 3]))));
    assert!(!closes(&state, it(Some(&[]), true, Some(&[]))), "the membership is unknown");
    let [name, address, disk_id] = ["d", "d:1", "d"].map(String::from);
    let join = Join {
        name,
        address,
        zone: String::new(),
        weight: 1,
        disk_id,
        version_max: crate::meta::FIRST_VERSION,
    };
    state.apply(Command::Join(join)).unwrap();
    let named =
        |term, index| Present { named_by: Some(LogId { term, index }), ..it(None, true, Some(&[1, 2])) };
    assert!(closes(&state, named(4, 8)) && closes(&state, named(5, 8)));
    assert!(!closes(&state, named(5, 10)), "the replica was added again");
    assert!(closes(&state, named(4, 10)), "a committed membership would be in the leader's log");
    let new_replica = Present { replica: r(4), ..it(None, false, Some(&[1, 2, 3])) };
    assert!(!closes(&state, new_replica), "the replica was not added yet");
    // This replica was opened because of a newer state of group 0.
    let returned = ReplicaId::new(NodeId(3), 2);
    let newer = Present { replica: returned, ..it(None, false, Some(&[1, 2])) };
    assert!(!closes(&state, newer), "the state is older than the replica");
}

/// A membership in a log.
#[derive(Debug, Clone)]
struct Membership {
    /// One set of voters, or two in a joint configuration.
    voters: Vec<BTreeSet<ReplicaId>>,
    members: BTreeSet<ReplicaId>,
    index: u64,
}

/// A model of a group in which the network, nodes and leaders can fail. It stores only the length of each log, because
/// all logs eventually become equal to the leader's.
#[derive(Debug)]
struct Model {
    history: Vec<Membership>,
    logs: BTreeMap<ReplicaId, u64>,
    commit: u64,
    leader: Option<ReplicaId>,
    down: BTreeSet<NodeId>,
    /// The nodes that group 0 considers lost. They may have returned in the meantime.
    lost: BTreeSet<NodeId>,
    /// The partition in the state of group 0.
    partition: meta::Partition,
    /// Steps that were decided but not carried out yet. Each has the leader that decided on it, and the index of the
    /// membership that it applies to.
    pending: Vec<(MoveStep, ReplicaId, u64)>,
    /// The replicas that exist, at most one per node.
    open: BTreeSet<ReplicaId>,
    destroyed: BTreeSet<ReplicaId>,
}

impl Model {
    fn new(nodes: &[u32]) -> Model {
        let partition = meta::Partition::new(0, &nodes.iter().copied().map(NodeId).collect::<Vec<_>>());
        let voters: BTreeSet<ReplicaId> = partition.initial_voters().into_iter().collect();
        let members = voters.clone();
        let mut model = Model {
            history: vec![Membership { voters: vec![voters], members: members.clone(), index: 1 }],
            logs: members.iter().map(|replica| (*replica, 1)).collect(),
            commit: 1,
            leader: members.first().copied(),
            down: BTreeSet::new(),
            lost: BTreeSet::new(),
            partition,
            pending: Vec::new(),
            open: BTreeSet::new(),
            destroyed: BTreeSet::new(),
        };
        model.sync_nodes();
        model
    }

    fn set_desired(&mut self, nodes: &[u32]) {
        self.partition.place(&nodes.iter().copied().map(NodeId).collect::<Vec<_>>());
    }

    /// On every running node, destroys replicas that are neither members nor wanted, and opens replicas that are wanted
    /// or may be members. A node that still has an older replica does not open a newer one.
    fn sync_nodes(&mut self) {
        let membership = self.membership().clone();
        let wanted: BTreeSet<ReplicaId> = self.partition.replicas.iter().copied().collect();
        if self.commit >= membership.index {
            let gone = |it: &ReplicaId| !membership.members.contains(it) && !wanted.contains(it);
            let gone: Vec<ReplicaId> =
                self.open.iter().copied().filter(|it| gone(it) && self.up(*it)).collect();
            for replica in gone {
                self.open.remove(&replica);
                self.logs.remove(&replica);
                self.destroyed.insert(replica);
            }
        }
        for replica in wanted.intersection(&self.destroyed) {
            self.partition.replace_destroyed(*replica);
        }
        let wanted = self.partition.replicas.clone();
        for replica in wanted.iter().chain(&self.partition.holders.replicas) {
            let has_place = self.open.iter().all(|other| other.node() != replica.node());
            if has_place && self.up(*replica) && !self.destroyed.contains(replica) {
                self.open.insert(*replica);
            }
        }
    }

    fn membership(&self) -> &Membership {
        self.history.last().unwrap()
    }

    fn up(&self, replica: ReplicaId) -> bool {
        !self.down.contains(&replica.node())
    }

    fn quorum(membership: &Membership, agrees: impl Fn(ReplicaId) -> bool) -> bool {
        let majority = |set: &BTreeSet<ReplicaId>| set.iter().filter(|r| agrees(**r)).count() * 2 > set.len();
        membership.voters.iter().all(majority)
    }

    fn append(&mut self) -> u64 {
        let log = self.logs.get_mut(&self.leader.unwrap()).unwrap();
        *log += 1;
        *log
    }

    /// Sends the leader's entries to the replicas that `reaches` selects, and commits all entries that a quorum has.
    fn replicate(&mut self, reaches: impl Fn(ReplicaId) -> bool) {
        let Some(leader) = self.leader else { return };
        let last = self.logs[&leader];
        for replica in self.membership().members.clone() {
            if self.up(replica) && self.open.contains(&replica) && reaches(replica) {
                self.logs.insert(replica, last);
            }
        }
        let has = |replica: ReplicaId, index: u64| self.logs.get(&replica).is_some_and(|log| *log >= index);
        let committed = |index: &u64| Self::quorum(self.membership(), |replica| has(replica, *index));
        self.commit = (self.commit..=last).rev().find(committed).unwrap_or(self.commit);
        let votes = self.membership().voters.iter().any(|set| set.contains(&leader));
        if self.commit >= self.membership().index && !votes {
            // The leader steps down, because it has committed the change that removed its vote.
            self.leader = None;
        }
    }

    /// Elects `candidate` if Raft allows it: a majority of the voters is up, and none of them has a longer log. Entries
    /// that the new leader lacks are lost, including membership changes.
    fn elect(&mut self, candidate: ReplicaId) {
        let Some(&log) = self.logs.get(&candidate) else { return };
        let known = self.history.iter().filter(|membership| membership.index <= log).count();
        let Some(membership) = known.checked_sub(1).map(|at| self.history[at].clone()) else { return };
        let has_no_more = |replica| self.logs.get(&replica).copied().unwrap_or(0) <= log;
        // A destroyed replica does not vote.
        let votes =
            |replica: ReplicaId| self.up(replica) && self.open.contains(&replica) && has_no_more(replica);
        let may = membership.voters.iter().any(|set| set.contains(&candidate)) && self.up(candidate);
        if !may || !Self::quorum(&membership, votes) {
            return;
        }
        assert!(log >= self.commit, "the new leader lacks committed entries");
        self.history.truncate(known);
        self.logs.values_mut().for_each(|other| *other = (*other).min(log));
        self.leader = Some(candidate);
        self.append();
    }

    fn observe(&self) -> Option<Observed> {
        let here = self.leader?;
        let membership = self.membership();
        let voters = membership.voters.last().unwrap();
        Some(Observed {
            here,
            voters: voters.iter().copied().collect(),
            learners: membership.members.difference(voters).copied().collect(),
            joint: membership.voters.len() > 1,
            membership_committed: self.commit >= membership.index,
            membership_index: membership.index,
            matched: (self.logs.iter())
                .filter(|(replica, _)| membership.members.contains(replica) && self.up(**replica))
                .map(|(replica, log)| (*replica, *log))
                .collect(),
            commit_index: self.commit,
            impairments: BTreeMap::new(),
            reported_holders: self.partition.holders.replicas.clone(),
        })
    }

    fn desired(&self) -> Desired {
        self.partition.desired_without(|node| self.lost.contains(&node))
    }

    fn decide_step(&mut self) {
        let Some(observed) = self.observe() else { return };
        let step = decide(&self.desired(), &observed);
        self.check_step(&step);
        if step != MoveStep::Nothing {
            self.pending.push((step, observed.here, observed.membership_index));
        }
    }

    /// Checks that no step removes a copy while a wanted one is incomplete, or gives a vote or the leadership to an
    /// incomplete replica. The only exceptions are incomplete copies, which don't have to wait for lost replicas.
    fn check_step(&self, step: &MoveStep) {
        let desired = self.desired();
        let complete =
            |replica: &ReplicaId| self.up(*replica) && self.logs.get(replica) >= Some(&self.commit);
        match step {
            MoveStep::RemoveLearner(gone) => {
                let rest = self.membership().members.iter().filter(|replica| *replica != gone);
                let nodes: BTreeSet<NodeId> =
                    rest.filter(|r| complete(r)).map(|replica| replica.node()).collect();
                let lost = desired.lost.iter().filter(|replica| desired.contains(**replica)).count();
                let exempt = if complete(gone) || !desired.lost.contains(gone) { 0 } else { lost };
                let bound = desired.voters.len() + desired.learners.len() - exempt;
                // A replica that makes room for a newer one on the same node may be removed earlier. This does not
                // affect the voters, because it is not one of them.
                let is_in_the_way = self.partition.replicas.iter().any(|wanted| wanted.node() == gone.node());
                let count = nodes.len();
                assert!(
                    is_in_the_way || count >= bound,
                    "{gone} is removed, but only {count} of {bound} complete copies stay"
                );
                assert!(self.membership().voters.iter().all(|set| !set.contains(gone)));
                assert!(!desired.contains(*gone) && Some(*gone) != self.leader);
            }
            MoveStep::ChangeVoters(voters) => {
                let present = self.membership().voters.last().unwrap();
                let is_exempt = |voter: &ReplicaId| present.contains(voter) || desired.lost.contains(voter);
                assert!(voters.iter().all(|voter| complete(voter) || is_exempt(voter)));
                assert!(voters.iter().filter(|voter| complete(voter)).count() * 2 > voters.len());
                assert!(voters.contains(&self.leader.unwrap()), "the leader removes its own vote");
            }
            MoveStep::TransferLeader(to) => {
                let sets = &self.membership().voters;
                assert!(complete(to) && sets.last().unwrap().contains(to));
                assert!(sets.len() > 1 || desired.voters.contains(to));
            }
            MoveStep::Flatten => {
                let newer = self.membership().voters.last().unwrap();
                assert!(newer.contains(&self.leader.unwrap()), "the leader removes its own vote");
            }
            _ => {}
        }
    }

    fn carry_out(&mut self, (step, by, for_index): (MoveStep, ReplicaId, u64)) {
        if let MoveStep::Report { holders, index } = step {
            self.partition.report(holders, index);
            return;
        }
        let now = self.membership().clone();
        let Some(leader) = self.leader else { return };
        if leader != by || now.index != for_index || self.commit < now.index || !self.up(leader) {
            return;
        }
        let (mut voters, mut members) = (vec![now.voters.last().unwrap().clone()], now.members.clone());
        match step {
            MoveStep::Nothing | MoveStep::Report { .. } => return,
            MoveStep::Flatten => {}
            MoveStep::AddLearner(replica) => {
                assert!(
                    !self.history.iter().any(|was| was.members.contains(&replica)),
                    "a replica id is used again"
                );
                members.insert(replica);
                self.logs.entry(replica).or_insert(0);
            }
            MoveStep::ChangeVoters(new) => {
                let new: BTreeSet<ReplicaId> = new.into_iter().collect();
                assert!(new.is_subset(&members));
                voters.push(new);
            }
            MoveStep::RemoveLearner(replica) => {
                members.remove(&replica);
            }
            MoveStep::TransferLeader(to) => {
                if self.logs[&to] == self.logs[&leader] {
                    self.elect(to);
                }
                return;
            }
        }
        let index = self.append();
        self.history.push(Membership { voters, members, index });
    }
}

#[derive(Debug, Clone)]
enum Event {
    SetDesired(Vec<u32>),
    Write,
    /// Bit n is set if the entries reach node n.
    Replicate(u8),
    Decide,
    CarryOut(prop::sample::Index),
    /// The step or its response is lost.
    Lose(prop::sample::Index),
    Elect(prop::sample::Index),
    Crash(u32),
    Restart(u32),
    /// Group 0 marks every node that is down as lost.
    Miss,
}

/// Generates a list of one to five different nodes, out of seven.
fn nodes() -> impl Strategy<Value = Vec<u32>> {
    (Just((1..=7).collect::<Vec<u32>>()).prop_shuffle(), 1usize..=5).prop_map(|(mut nodes, count)| {
        nodes.truncate(count);
        nodes
    })
}

fn event() -> impl Strategy<Value = Event> {
    let index = any::<prop::sample::Index>;
    prop_oneof![
        1 => nodes().prop_map(Event::SetDesired),
        3 => Just(Event::Write),
        8 => any::<u8>().prop_map(Event::Replicate),
        8 => Just(Event::Decide),
        8 => index().prop_map(Event::CarryOut),
        1 => index().prop_map(Event::Lose),
        2 => index().prop_map(Event::Elect),
        1 => (1u32..=7).prop_map(Event::Crash),
        3 => (1u32..=7).prop_map(Event::Restart),
        1 => Just(Event::Miss),
    ]
}

impl Model {
    fn handle(&mut self, event: Event) {
        match event {
            Event::SetDesired(nodes) => self.set_desired(&nodes),
            Event::Write if self.leader.is_some() => drop(self.append()),
            Event::Write => {}
            Event::Replicate(reach) => self.replicate(|replica| reach >> replica.node().0 & 1 == 1),
            Event::Decide => self.decide_step(),
            Event::CarryOut(_) | Event::Lose(_) if self.pending.is_empty() => {}
            Event::CarryOut(which) => {
                let step = self.pending.remove(which.index(self.pending.len()));
                self.carry_out(step);
            }
            Event::Lose(which) => drop(self.pending.remove(which.index(self.pending.len()))),
            Event::Elect(which) => {
                let replicas: Vec<ReplicaId> = self.logs.keys().copied().collect();
                self.elect(replicas[which.index(replicas.len())]);
            }
            Event::Crash(node) => {
                self.down.insert(NodeId(node));
                self.leader = self.leader.filter(|leader| leader.node() != NodeId(node));
            }
            Event::Restart(node) => drop(self.down.remove(&NodeId(node))),
            Event::Miss => self.lost.clone_from(&self.down),
        }
        self.sync_nodes();
    }

    /// Starts all nodes and lets every step succeed. Returns the number of rounds until nothing is left to do, or
    /// `None` if this takes more than 100 rounds.
    fn settle(&mut self) -> Option<usize> {
        self.down.clear();
        self.lost.clear();
        // The number of rounds in a row without a new step. One is not enough, because a node may still have to open a
        // replica afterwards.
        let mut quiet = 0;
        for round in 0..100 {
            self.sync_nodes();
            if self.leader.is_none() {
                let longest = self.logs.keys().copied().max_by_key(|replica| self.logs[replica]);
                let candidates: Vec<ReplicaId> =
                    longest.into_iter().chain(self.logs.keys().copied()).collect();
                for candidate in candidates {
                    if self.leader.is_none() {
                        self.elect(candidate);
                    }
                }
            }
            self.replicate(|_| true);
            for step in std::mem::take(&mut self.pending) {
                self.carry_out(step);
            }
            self.sync_nodes();
            self.replicate(|_| true);
            self.decide_step();
            let observed = self.observe();
            let committed = observed.is_some_and(|observed| observed.membership_committed);
            quiet = if self.pending.is_empty() && committed { quiet + 1 } else { 0 };
            if quiet == 2 {
                return Some(round);
            }
        }
        None
    }
}

mod slow {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1024, ..ProptestConfig::default() })]

        #[test]
        fn every_group_reaches_its_desired_members(
            start in nodes(),
            events in prop::collection::vec(event(), 0..200),
            end in nodes(),
        ) {
            let mut model = Model::new(&start);
            for event in events {
                model.handle(event);
            }
            model.set_desired(&end);
            let rounds = model.settle();
            let wanted = model.partition.desired();
            prop_assert!(rounds.is_some(), "{model:?}");
            let voters: BTreeSet<ReplicaId> = wanted.voters.iter().copied().collect();
            let members: BTreeSet<ReplicaId> = voters.iter().chain(&wanted.learners).copied().collect();
            prop_assert_eq!(&model.membership().voters, &vec![voters]);
            prop_assert_eq!(&model.membership().members, &members);
            prop_assert_eq!(model.leader, wanted.preferred_leader);
            prop_assert_eq!(model.partition.holders.replicas.iter().copied().collect::<BTreeSet<_>>(), members);
        }
    }
}
