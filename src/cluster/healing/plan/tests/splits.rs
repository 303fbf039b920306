//! Tests when splits start, and how many replicas a node gets.

use super::*;
use crate::meta::{MoveControl, Setting};

#[test]
fn a_split_waits_for_nodes_space_and_the_operator_and_says_why() {
    let mut model = Model::with_partitions(2, &["", "", ""]);
    let set = |from, to| Command::ChangeSetting { setting: Setting::Partitions, from: Some(from), to };
    assert!(model.state.apply(set(2, 1)).unwrap_err().contains("can't fall below 2"));
    model.state.apply(set(2, 4)).unwrap();
    let reason = |model: &Model| {
        let Decision { commands, stuck, .. } = model.decide();
        assert_eq!(commands, []);
        stuck[&PartitionId(1)].clone()
    };
    model.down.insert(n(3), Duration::from_secs(1));
    assert_eq!(reason(&model), "c does not respond; start it");
    model.down.clear();
    model.free.insert(n(2), 207 * MIB);
    let [begin] = &model.decide().commands[..] else { panic!("there is room for one split") };
    model.state.apply(begin.clone()).unwrap();
    assert!(reason(&model).starts_with("b has too little disk space"));
    assert!(model.state.apply(set(4, 2)).unwrap_err().contains("can't fall below 4"));
    model.state.apply(Command::ControlMoves(MoveControl::Pause)).unwrap();
    assert_eq!(reason(&model), PAUSED);
}

fn decide_with_memory(model: &Model, replicas_max: u32) -> Decision {
    let mut reports = model.reports();
    reports.values_mut().for_each(|report| report.replicas_max = replicas_max);
    model.decide_with(&reports, Some(LIMIT))
}

#[test]
fn splits_stop_at_the_replicas_that_a_node_has_memory_for() {
    let mut model = Model::with_partitions(2, &["", "", ""]);
    model.state.apply(Command::ChangeSetting { setting: Setting::Partitions, from: Some(2), to: 4 }).unwrap();
    assert_eq!([2, 3, 4].map(|max| decide_with_memory(&model, max).commands.len()), [0, 1, 2]);
    assert!(
        decide_with_memory(&model, 2).stuck[&PartitionId(0)].contains("has memory for 2 replicas, not for 3")
    );
}

#[test]
fn lost_replicas_move_until_a_node_has_twice_its_number() {
    // Each node has 12 replicas.
    let mut model = Model::new(&["", "", "", ""]);
    model.fail(&[4]);
    model.state.apply(Command::SetPresence { number: n(4), from: None, to: Presence::Lost }).unwrap();
    model.voters = Some(model.state.desired(GroupId::META).unwrap().voters);
    assert_ne!(decide_with_memory(&model, 7).commands, []);
    let Decision { commands, obstacles, .. } = decide_with_memory(&model, 6);
    assert_eq!(commands, []);
    assert!(obstacles[&n(4)].contains("too little memory"));
}
