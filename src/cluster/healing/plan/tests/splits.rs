//! Tests when splits start.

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
