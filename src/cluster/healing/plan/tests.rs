//! Tests each rule of self-healing, and all rules together while nodes fail one after another.

mod absence;
mod splits;
mod waiting;

use proptest::prelude::*;

use super::load::MOVES_PER_NODE_MAX;
use super::*;
use crate::cluster::status::absence::describe;
use crate::meta::testing::{join, member, new_cluster};
use crate::meta::{Desired, Member, group0_replica};

const LIMIT: Duration = Duration::from_secs(600);

const MIB: u64 = 1024 * 1024;

/// A cluster as the leader of group 0 sees it. Each partition has three replicas.
struct Model {
    state: State,
    /// The nodes that are down, and for how long.
    down: BTreeMap<NodeId, Duration>,
    elected: Duration,
    /// The voters of group 0, or `None` if they are the desired ones.
    voters: Option<Vec<ReplicaId>>,
    /// The free disk space of each node. The reserve is 100 MiB, and each replica has 10 MiB.
    free: BTreeMap<NodeId, u64>,
}

fn n(number: u32) -> NodeId {
    NodeId(number)
}

impl Model {
    /// Creates a cluster with a node in each of these zones. The nodes are called `a`, `b` and so on.
    fn new(zones: &[&str]) -> Model {
        Model::with_partitions(16, zones)
    }

    fn with_partitions(partitions: u32, zones: &[&str]) -> Model {
        let members = (b'a'..)
            .zip(zones)
            .map(|(name, zone)| Member { zone: zone.to_string(), ..member(&char::from(name).to_string()) });
        let state = new_cluster(partitions, members);
        let (down, free) = (BTreeMap::new(), BTreeMap::new());
        let mut model = Model { state, down, elected: LIMIT, voters: None, free };
        model.settle();
        model
    }

    /// Lets every group reach its desired members.
    fn settle(&mut self) {
        let groups = self.state.partitions.keys().map(|id| id.group()).chain([GroupId::META]);
        for group in groups.collect::<Vec<_>>() {
            let Desired { voters, learners, .. } = self.state.desired(group).unwrap();
            let index = self.state.holders(group).unwrap().index + 1;
            let holders = [voters, learners].concat();
            self.state.apply(Command::ReportHolders { group, holders, index }).unwrap();
        }
    }

    fn fail(&mut self, numbers: &[u32]) {
        self.down.extend(numbers.iter().map(|number| (n(*number), LIMIT)));
    }

    fn reports(&self) -> BTreeMap<NodeId, Report> {
        let up: Vec<NodeId> =
            self.state.members.keys().copied().filter(|number| !self.down.contains_key(number)).collect();
        let report = |number: NodeId| Report {
            unreachable: self.down.clone(),
            disk_free_bytes: self.free.get(&number).copied().unwrap_or(1024 * MIB),
            disk_reserve_bytes: 100 * MIB,
            ..Report::default()
        };
        let mut reports: BTreeMap<NodeId, Report> =
            up.iter().map(|number| (*number, report(*number))).collect();
        for id in self.state.partitions.keys() {
            let nodes = self.state.current_replicas(*id).iter().map(|replica| replica.node());
            // The target of a move has no complete copy yet, unless the partition is waiting and still has its old
            // replicas.
            let is_waiting = self.state.waiting.contains_key(id);
            let is_target =
                |node: &NodeId| !is_waiting && self.state.moves.get(id).is_some_and(|it| it.to == *node);
            let is_complete = |node: &NodeId| up.contains(node) && !is_target(node);
            let complete: Vec<NodeId> = nodes.filter(is_complete).collect();
            if complete.len() >= 2 {
                let complete_nodes = complete.iter().copied().collect();
                let copies = Copies { complete: complete_nodes, bytes: 10 * MIB, ..Copies::default() };
                reports.get_mut(&complete[id.0 as usize % complete.len()]).unwrap().led.insert(*id, copies);
            }
        }
        reports
    }

    fn decide_with(&self, reports: &BTreeMap<NodeId, Report>, replace_after: Option<Duration>) -> Decision {
        let desired = self.state.desired(GroupId::META).unwrap().voters;
        decide(&View {
            state: &self.state,
            leader: *reports.keys().next().unwrap(),
            elected: self.elected,
            replace_after,
            voters: self.voters.as_ref().unwrap_or(&desired),
            reports,
        })
    }

    fn decide(&self) -> Decision {
        self.decide_with(&self.reports(), Some(LIMIT))
    }

    /// Applies the next decision, and returns it.
    fn step(&mut self) -> Decision {
        let decision = self.decide();
        for command in &decision.commands {
            self.state.apply(command.clone()).unwrap();
        }
        decision
    }

    /// Lets the cluster heal itself until nothing changes any more.
    fn heal(&mut self) {
        while !self.step().commands.is_empty() {
            self.settle();
        }
    }

    /// Returns whether all replicas are on nodes that are up.
    fn is_whole(&self) -> bool {
        let is_up = |node: NodeId| !self.down.contains_key(&node);
        self.state.placement().values().all(|nodes| nodes.len() == 3 && nodes.iter().all(|node| is_up(*node)))
    }
}

fn set(number: u32, from: Presence, to: Presence) -> Command {
    Command::SetPresence { number: n(number), from: Some(from), to }
}

fn moves(decision: &Decision) -> Vec<(PartitionId, NodeId, NodeId)> {
    let moved = |command: &Command| match command {
        Command::MoveReplica { partition, from, to } => Some((*partition, *from, *to)),
        _ => None,
    };
    decision.commands.iter().filter_map(moved).collect()
}

#[test]
fn a_node_is_away_if_the_leader_and_a_majority_miss_it_for_long_enough() {
    let (all, short) = (&[1, 2, 4, 5][..], LIMIT - Duration::from_secs(1));
    for (case, missed_by, silence, elected, replace_after, is_away) in [
        ("all miss it", all, LIMIT, LIMIT, Some(LIMIT), true),
        ("the leader and a majority miss it", &[1, 2, 4], LIMIT, LIMIT, Some(LIMIT), true),
        ("only half miss it", &[1, 2], LIMIT, LIMIT, Some(LIMIT), false),
        ("only the leader misses it", &[1], LIMIT, LIMIT, Some(LIMIT), false),
        ("the leader reaches it", &[2, 4, 5], LIMIT, LIMIT, Some(LIMIT), false),
        ("it has failed recently", all, short, LIMIT, Some(LIMIT), false),
        ("the leader counts from its election", all, LIMIT, short, Some(LIMIT), false),
        ("replace_after is off", all, LIMIT, LIMIT, None, false),
    ] {
        let model = Model { elected, down: [(n(3), silence)].into(), ..Model::new(&[""; 5]) };
        let mut reports = model.reports();
        for (number, report) in &mut reports {
            report.unreachable.retain(|_, _| missed_by.contains(&number.0));
        }
        let expected = Vec::from_iter(is_away.then(|| set(3, Presence::Present, Presence::Away)));
        assert_eq!(model.decide_with(&reports, replace_after).commands, expected, "{case}");
    }
}

#[test]
fn nothing_is_replaced_after_an_operator_has_turned_this_off() {
    let mut model = Model::new(&[""; 5]);
    model.fail(&[3]);
    assert_eq!(model.step().commands, [set(3, Presence::Present, Presence::Away)]);
    let Decision { commands, obstacles, stuck } = model.decide_with(&model.reports(), None);
    assert!(commands.is_empty() && obstacles[&n(3)].starts_with("replace_after is off"), "{obstacles:?}");
    for (id, partition) in &model.state.partitions {
        assert_eq!(stuck.get(id), partition.wants(n(3)).then_some(&obstacles[&n(3)]));
    }
}

#[test]
fn a_node_that_returns_is_present_immediately() {
    let mut model = Model::new(&[""; 5]);
    model.fail(&[3]);
    assert_eq!(model.step().commands, [set(3, Presence::Present, Presence::Away)]);
    assert_eq!(model.step().commands, [set(3, Presence::Away, Presence::Lost)]);
    assert!(!moves(&model.step()).is_empty());
    model.down.clear();
    assert_eq!(model.step().commands, [set(3, Presence::Lost, Presence::Present)]);
    assert!(model.step().commands.is_empty() && model.state.moves.is_empty());
    // A lost node that returns while it is leaving becomes present, too. Otherwise, the leader of group 0 would ask for
    // reports every second until the node has left.
    model.state.apply(Command::SetPresence { number: n(3), from: None, to: Presence::Lost }).unwrap();
    model.state.apply(Command::Leave(n(3))).unwrap();
    assert_eq!(model.step().commands, [set(3, Presence::Lost, Presence::Present)]);
}

#[test]
fn a_node_that_fails_while_it_is_leaving_is_not_expected_to_return() {
    let mut model = Model::new(&[""; 5]);
    model.state.apply(Command::Leave(n(3))).unwrap();
    model.fail(&[3]);
    assert_eq!(model.step().commands, [set(3, Presence::Present, Presence::Away)]);
    // Its groups can now remove its replicas without waiting for other lost ones.
    let (id, _) = model
        .state
        .partitions
        .iter()
        .find(|(_, it)| it.holders.replicas.iter().any(|one| one.node() == n(3)))
        .unwrap();
    let lost = model.state.desired(id.group()).unwrap().lost;
    assert!(lost.iter().any(|replica| replica.node() == n(3)), "{lost:?}");
}

#[test]
fn a_node_that_returns_only_briefly_causes_no_copies() {
    let mut model = Model::new(&[""; 7]);
    model.fail(&[3]);
    model.heal();
    assert!(model.is_whole());
    model.down.clear();
    model.step();
    assert!(model.state.has_replicas(n(3)), "it gets its share again");
    model.fail(&[3]);
    let moved = loop {
        let decision = model.decide();
        if !moves(&decision).is_empty() {
            break moves(&decision);
        }
        model.step();
    };
    for (id, _, to) in moved {
        let holders = &model.state.partitions[&id].holders.replicas;
        assert!(holders.iter().any(|replica| replica.node() == to), "{to} has to copy partition {id}");
    }
}

#[test]
fn several_nodes_that_fail_together_are_replaced_only_by_an_operator() {
    let blocked = |zones: &[&str], failed: &[u32]| {
        let mut model = Model::new(zones);
        model.fail(failed);
        assert_eq!(model.step().commands.len(), failed.len(), "all of them are away");
        let Decision { commands, obstacles, .. } = model.step();
        assert!(commands.is_empty() != obstacles.is_empty(), "{commands:?} {obstacles:?}");
        (model, obstacles.into_values().next().unwrap_or_default())
    };
    let (mut model, obstacle) = blocked(&[""; 7], &[2, 3]);
    assert!(obstacle.starts_with("2 nodes can't be reached, so the replicas do not move"), "{obstacle}");
    assert!(obstacle.ends_with("rushkvctl node replace b"), "{obstacle}");
    model.state.apply(Command::SetPresence { number: n(2), from: None, to: Presence::Lost }).unwrap();
    let moved = moves(&model.step());
    assert!(!moved.is_empty() && moved.iter().all(|(_, from, _)| *from == n(2)), "{moved:?}");
    // Some partitions have no majority until the other node returns.
    model.down.remove(&n(3));
    model.settle();
    model.heal();
    assert!(model.is_whole());

    assert_eq!(blocked(&[""; 10], &[2, 3]).1, "", "one node in five");
    assert_eq!(blocked(&["a", "b", "b", "c", "c"], &[1]).1, "", "a single node is never too many");
    let zones = ["a", "a", "b", "b", "b", "b", "c", "c", "c", "c"];
    assert!(blocked(&zones, &[1, 2]).1.starts_with("the whole zone \"a\" can't be reached"));
    assert_eq!(blocked(&zones, &[1, 3]).1, "");

    // A node counts as missing as soon as it can't be reached, because others may fail within seconds.
    let mut model = Model::new(&[""; 7]);
    model.fail(&[2]);
    model.down.insert(n(3), Duration::ZERO);
    model.step();
    assert!(model.step().commands.is_empty());
}

#[test]
fn a_zone_is_away_even_if_one_of_its_nodes_was_replaced_earlier() {
    let mut model = Model::new(&["a", "a", "a", "b", "b", "b", "b", "c", "c", "c"]);
    model.fail(&[1]);
    model.heal();
    assert!(model.is_whole());
    let placement = model.state.placement();
    model.fail(&[2, 3]);
    model.heal();
    assert_eq!(model.state.placement(), placement);
}

#[test]
fn a_node_counts_as_missing_until_its_last_replica_has_moved() {
    let mut model = Model::with_partitions(1, &[""; 7]);
    let [first, second, _] = model.state.placement()[&PartitionId(0)][..] else { panic!("three replicas") };
    model.state.apply(Command::SetPresence { number: first, from: None, to: Presence::Lost }).unwrap();
    model.fail(&[first.0]);
    assert_eq!(moves(&model.step()).len(), 1);
    model.fail(&[second.0]);
    assert_eq!(model.step().commands, [set(second.0, Presence::Present, Presence::Away)]);
    let Decision { commands, obstacles, .. } = model.step();
    assert!(commands.is_empty() && obstacles[&second].starts_with("2 nodes"), "{commands:?} {obstacles:?}");
}

#[test]
fn a_drained_node_keeps_its_replicas_while_it_is_down() {
    let mut model = Model::new(&[""; 7]);
    model.state.apply(Command::SetPresence { number: n(2), from: None, to: Presence::Drained }).unwrap();
    model.fail(&[2]);
    assert!(model.step().commands.is_empty() && model.state.presence(n(2)) == Presence::Drained);
    assert_eq!(describe(&model.state, n(2), None).unwrap().kind.reason, "NODE_DRAINED");
    // The drained node does not count as missing, so another node that fails is still replaced.
    model.fail(&[3]);
    model.step();
    model.step();
    assert_eq!(model.state.presence(n(3)), Presence::Lost);
}

#[test]
fn a_drained_node_gets_no_replicas_of_lost_ones() {
    let mut model = Model::new(&[""; 4]);
    for (number, to) in [(1, Presence::Lost), (4, Presence::Drained)] {
        model.state.apply(Command::SetPresence { number: n(number), from: None, to }).unwrap();
    }
    model.fail(&[1]);
    let moved = moves(&model.decide());
    assert!(moved.iter().all(|(.., to)| *to != n(4)), "{moved:?}");
}

#[test]
fn group_0_comes_first_and_then_the_partitions_with_the_fewest_copies() {
    let mut model = Model::new(&[""; 7]);
    model.state.apply(Command::SetPresence { number: n(1), from: None, to: Presence::Lost }).unwrap();
    model.fail(&[1]);
    model.voters = Some([1, 2, 3, 4, 5].map(|number| group0_replica(n(number))).into());
    assert!(model.decide().commands.is_empty(), "node 6 is about to get the vote");
    model.down.insert(n(6), Duration::ZERO);
    assert!(!model.decide().commands.is_empty(), "it may never get it");
    model.voters = Some([1, 2, 3, 4].map(|number| group0_replica(n(number))).into());
    assert!(!model.decide().commands.is_empty(), "node 5 gets its vote together with node 6");
    model.down.remove(&n(6));
    model.voters = None;
    let mut reports = model.reports();
    let needed = model.state.partitions.iter().filter(|(_, partition)| partition.wants(n(1)));
    let last = *needed.map(|(id, _)| id).next_back().unwrap();
    let copies = reports.values_mut().find_map(|report| report.led.get_mut(&last)).unwrap();
    copies.complete.clear();
    assert_eq!(moves(&model.decide_with(&reports, None))[0].0, last);
}

#[test]
fn partitions_without_a_majority_wait() {
    let mut model = Model::new(&[""; 5]);
    model.state.apply(Command::SetPresence { number: n(1), from: None, to: Presence::Lost }).unwrap();
    model.fail(&[1]);
    let mut reports = model.reports();
    reports.values_mut().for_each(|report| report.led.clear());
    let Decision { commands, obstacles, .. } = model.decide_with(&reports, None);
    assert!(commands.is_empty() && obstacles[&n(1)].contains("most replicas of partition"), "{obstacles:?}");
}

#[test]
fn a_node_keeps_twice_its_disk_reserve() {
    let mut model = Model::new(&[""; 5]);
    model.state.apply(Command::SetPresence { number: n(1), from: None, to: Presence::Lost }).unwrap();
    model.fail(&[1]);
    model.free = (2..=5).map(|number| (n(number), 209 * MIB)).collect();
    let Decision { commands, obstacles, .. } = model.decide();
    assert!(commands.is_empty() && obstacles[&n(1)].contains("too little disk space"), "{obstacles:?}");
    // There is room for a single replica.
    model.free.insert(n(4), 219 * MIB);
    let moved = moves(&model.decide());
    assert!(moved.len() == 1 && moved[0].2 == n(4), "{moved:?}");
}

#[test]
fn a_replica_waits_for_a_busy_node_in_the_best_zone() {
    let mut model = Model::with_partitions(64, &["x", "x", "y", "y", "z", "z"]);
    model.fail(&[1]);
    model.heal();
    assert!(model.is_whole());
    for (id, nodes) in model.state.placement() {
        let zones: BTreeSet<&String> = nodes.iter().map(|node| &model.state.members[node].zone).collect();
        assert_eq!(zones.len(), 3, "partition {id} is on {nodes:?}");
    }
}

#[test]
fn complete_copies_do_not_delay_other_moves() {
    let mut model = Model::with_partitions(64, &[""; 7]);
    model.state.apply(Command::SetPresence { number: n(1), from: None, to: Presence::Lost }).unwrap();
    model.fail(&[1]);
    while !model.step().commands.is_empty() {}
    assert!(model.state.partitions.values().any(|partition| partition.wants(n(1))), "some replicas wait");
    // The old replicas may stay for hours, for example until a drained node returns.
    let mut reports = model.reports();
    for (id, copies) in reports.values_mut().flat_map(|report| &mut report.led) {
        copies.complete.extend(model.state.moves.get(id).map(|it| it.to));
    }
    assert!(!model.decide_with(&reports, Some(LIMIT)).commands.is_empty());
}

#[test]
fn nothing_moves_if_every_other_node_has_a_replica() {
    let mut model = Model::new(&[""; 3]);
    let placement = model.state.placement();
    model.fail(&[2]);
    model.heal();
    let Decision { commands, obstacles, .. } = model.decide();
    assert_eq!((commands.len(), model.state.placement()), (0, placement));
    let problem = describe(&model.state, n(2), obstacles.get(&n(2))).unwrap().message;
    assert!(
        problem.starts_with("b is away: every other node already has a replica")
            && problem.contains("add a node")
    );
    let join = join("d");
    model.state.apply(Command::Join(join)).unwrap();
    model.settle();
    model.heal();
    assert!(model.is_whole());
    let problem = describe(&model.state, n(2), None).unwrap().message;
    assert!(problem.contains("its replicas have moved to other nodes"), "{problem}");
    assert_eq!(describe(&model.state, n(1), None), None);
}

#[test]
fn another_node_takes_the_place_of_a_target_that_fails() {
    for count in [6, 4] {
        let mut model = Model::with_partitions(1, &vec![""; count]);
        let id = PartitionId(0);
        let lost = model.state.partitions[&id].replicas[1].node();
        model.state.apply(Command::SetPresence { number: lost, from: None, to: Presence::Lost }).unwrap();
        model.fail(&[lost.0]);
        let (_, _, target) = moves(&model.step())[0];
        assert!(moves(&model.decide()).is_empty(), "the move is in progress");
        model.down.insert(target, TARGET_SILENCE_MAX);
        let decision = model.step();
        let in_progress = model.state.moves[&id];
        if count == 6 {
            let (_, from, to) = moves(&decision)[0];
            assert!(from == target && ![lost, target].contains(&to));
            assert_eq!(in_progress, Move { from: lost, to });
        } else {
            // No other node is left. The old replica stays in the group until one of the two nodes returns.
            assert!(decision.commands.is_empty() && decision.obstacles[&lost].contains("add a node"));
            assert_eq!(in_progress, Move { from: lost, to: target });
        }
    }
}

#[test]
fn another_node_takes_the_place_of_a_target_whose_disk_is_full() {
    let mut model = Model::with_partitions(1, &[""; 6]);
    let lost = model.state.partitions[&PartitionId(0)].replicas[1].node();
    model.state.apply(Command::SetPresence { number: lost, from: None, to: Presence::Lost }).unwrap();
    model.fail(&[lost.0]);
    let (_, _, target) = moves(&model.step())[0];
    model.free.insert(target, 101 * MIB);
    assert!(moves(&model.step()).is_empty(), "the copy needs some of the space that was free");
    model.free.insert(target, 99 * MIB);
    let (_, from, to) = moves(&model.step())[0];
    assert!(from == target && ![lost, target].contains(&to), "{from} {to}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Nodes fail one after another, and the cluster heals itself in between.
    #[test]
    fn a_cluster_survives_down_to_three_nodes(
        count in 4usize..=9,
        zones in 1usize..=3,
        order in Just((1..=9).collect::<Vec<u32>>()).prop_shuffle(),
    ) {
        let zones: Vec<&str> = (0..count).map(|at| ["a", "b", "c"][at % zones]).collect();
        let mut model = Model::new(&zones);
        let order: Vec<u32> = order.into_iter().filter(|number| *number as usize <= count).collect();
        for failed in &order[..count - 3] {
            model.fail(&[*failed]);
            loop {
                let reports = model.reports();
                let decision = model.step();
                prop_assert!(model.state.partitions.values().all(|partition| partition.replicas.len() == 3));
                let moves = moves(&decision);
                for (number, report) in &reports {
                    let sent = moves.iter().filter(|(id, ..)| report.led.contains_key(id)).count();
                    let received = moves.iter().filter(|(.., to)| to == number).count();
                    prop_assert!(sent + received <= MOVES_PER_NODE_MAX, "{number}: {moves:?}");
                }
                let voters = model.state.desired(GroupId::META).unwrap().voters;
                let are_up = voters.iter().filter(|voter| !model.down.contains_key(&voter.node())).count();
                prop_assert!(are_up * 2 > voters.len(), "group 0 has lost its majority: {voters:?}");
                if decision.commands.is_empty() {
                    break;
                }
                model.settle();
            }
            prop_assert!(model.is_whole(), "{failed} is not replaced: {:?}", model.decide());
        }
    }
}
