//! Tests the moves that wait after a change to the cluster.

use super::*;
use crate::meta::MoveControl;

/// Returns a cluster of five nodes that a sixth one, `f`, has joined.
fn joined() -> Model {
    let mut model = Model::new(&[""; 5]);
    let join = join("f");
    model.state.apply(Command::Join(join)).unwrap();
    assert_eq!(model.state.waiting.len(), 8, "the share of the new node");
    model
}

/// Returns the partitions whose moves start.
fn started(decision: &Decision) -> Vec<PartitionId> {
    let ids = |command: &Command| match command {
        Command::StartMoves(ids) => ids.clone(),
        _ => Vec::new(),
    };
    decision.commands.iter().flat_map(ids).collect()
}

#[test]
fn waiting_partitions_move_in_turn() {
    let mut model = joined();
    let first = started(&model.step());
    assert_eq!(first.len(), 2, "the new node takes part in every move");
    let mut reports = model.reports();
    for (id, copies) in reports.values_mut().flat_map(|report| &mut report.led) {
        if first.contains(id) {
            copies.complete.remove(&n(6));
            copies.copying.insert(n(6));
        }
    }
    assert_eq!(started(&model.decide_with(&reports, None)), [], "both are copying their data");
    assert_eq!(started(&model.decide()).len(), 2, "both are complete");
    model.heal();
    assert!(model.state.waiting.is_empty() && model.is_whole());
}

#[test]
fn a_halted_partition_does_not_delay_the_others() {
    let mut model = joined();
    let first = started(&model.step());
    let next = |is_halted: bool| {
        let mut reports = model.reports();
        for (id, copies) in reports.values_mut().flat_map(|report| &mut report.led) {
            if first.contains(id) {
                copies.complete.remove(&n(6));
                copies.is_halted = is_halted;
            }
        }
        started(&model.decide_with(&reports, None)).len()
    };
    assert_eq!((next(false), next(true)), (0, 2), "a halted group does not add its new replica");
}

#[test]
fn small_partitions_move_together() {
    let model = joined();
    let mut reports = model.reports();
    reports.values_mut().flat_map(|report| report.led.values_mut()).for_each(|copies| copies.bytes = MIB);
    assert_eq!(started(&model.decide_with(&reports, None)).len(), 8);
}

#[test]
fn a_partition_that_can_not_move_has_a_reason() {
    let mut model = joined();
    let reason = |model: &Model, change: &dyn Fn(&mut BTreeMap<NodeId, Report>)| {
        let mut reports = model.reports();
        change(&mut reports);
        let Decision { commands, stuck, .. } = model.decide_with(&reports, None);
        assert!(commands.is_empty() && stuck.keys().eq(model.state.waiting.keys()), "{commands:?} {stuck:?}");
        stuck.into_values().next().unwrap()
    };
    let without_majority = reason(&model, &|reports| reports.values_mut().for_each(|it| it.led.clear()));
    assert!(without_majority.starts_with("most replicas of partition"), "{without_majority}");
    assert_eq!(reason(&model, &|reports| drop(reports.remove(&n(6)))), "f does not respond; start it");
    let full = |reports: &mut BTreeMap<NodeId, Report>| {
        reports.get_mut(&n(6)).unwrap().disk_free_bytes = 209 * MIB;
    };
    assert!(reason(&model, &full).starts_with("f has too little disk space"));
    model.state.apply(Command::ControlMoves(MoveControl::Pause)).unwrap();
    assert!(reason(&model, &|_| {}).ends_with("rushkvctl moves resume"));
}

#[test]
fn a_target_that_fails_before_its_moves_start_is_replaced() {
    let mut model = joined();
    model.fail(&[6]);
    model.heal();
    assert!(model.state.waiting.is_empty() && model.is_whole());
}

#[test]
fn partitions_with_the_fewest_copies_start_first() {
    let model = joined();
    let last = *model.state.waiting.keys().next_back().unwrap();
    let mut reports = model.reports();
    let copies = reports.values_mut().find_map(|report| report.led.get_mut(&last)).unwrap();
    copies.complete.pop_first();
    let ids = started(&model.decide_with(&reports, None));
    assert!(ids.len() < model.state.waiting.len() && ids.contains(&last), "{ids:?}");
}

/// Picks a node that is about to hand over a replica to the new node, and marks it as lost.
fn lose_replaced_node(model: &mut Model) -> NodeId {
    let replaced = |id: &PartitionId| {
        let mut old = model.state.current_replicas(*id).iter().map(|replica| replica.node());
        old.find(|node| !model.state.partitions[id].wants(*node))
    };
    let lost = model.state.waiting.keys().find_map(replaced).unwrap();
    model.state.apply(Command::SetPresence { number: lost, from: None, to: Presence::Lost }).unwrap();
    model.down.insert(lost, LIMIT);
    lost
}

#[test]
fn a_lost_replica_does_not_wait_for_a_node_that_is_full() {
    let mut model = joined();
    let lost = lose_replaced_node(&mut model);
    model.free.insert(n(6), 0);
    model.heal();
    assert!(model.is_whole() && !model.state.has_replicas(lost), "{:?}", model.decide());
    let mut held = model.state.partitions.values().flat_map(|partition| &partition.holders.replicas);
    assert!(held.all(|replica| replica.node() != n(6)));
}

#[test]
fn a_lost_member_whose_replicas_wait_has_a_reason() {
    let mut model = joined();
    let lost = lose_replaced_node(&mut model);
    model.free = (1..=6).map(|number| (n(number), 0)).collect();
    let Decision { obstacles, .. } = model.decide();
    let problem = describe(&model.state, lost, obstacles.get(&lost)).unwrap().message;
    assert!(problem.contains("f has too little disk space"), "{problem}");
}

#[test]
fn lost_replicas_do_not_move_while_all_moves_are_paused() {
    let mut model = Model::new(&[""; 5]);
    model.state.apply(Command::SetPresence { number: n(1), from: None, to: Presence::Lost }).unwrap();
    model.state.apply(Command::ControlMoves(MoveControl::Pause)).unwrap();
    model.fail(&[1]);
    let Decision { commands, obstacles, .. } = model.decide();
    assert_eq!(commands, []);
    let problem = describe(&model.state, n(1), obstacles.get(&n(1))).unwrap().message;
    assert!(problem.starts_with("a is away: all moves are paused"), "{problem}");
}

#[test]
fn the_replicas_of_a_leaving_node_that_fails_do_not_wait_for_a_node_that_is_full() {
    let mut model = Model::new(&[""; 6]);
    model.state.apply(Command::Leave(n(5))).unwrap();
    model.fail(&[5]);
    model.free.insert(n(4), 0);
    model.heal();
    assert!(model.state.waiting.is_empty() && !model.state.has_replicas(n(5)), "{:?}", model.decide());
}

#[test]
fn a_leaving_node_counts_for_the_limit_on_missing_nodes() {
    let mut model = Model::new(&[""; 5]);
    model.state.apply(Command::Leave(n(5))).unwrap();
    model.fail(&[4, 5]);
    model.step();
    let Decision { obstacles, .. } = model.step();
    assert_eq!(model.state.presence(n(4)), Presence::Away);
    assert!(obstacles[&n(4)].starts_with("2 nodes can't be reached"), "{obstacles:?}");
}
