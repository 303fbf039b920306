//! Tests how drained members and members without replicas affect the replacement of failed ones.

use super::*;

/// Nodes 1 and 2 form a zone. With ten nodes, the limit of one node in five does not apply to them.
const ZONES: [&str; 10] = ["a", "a", "b", "b", "b", "b", "c", "c", "c", "c"];

fn drain(model: &mut Model, number: NodeId) {
    model.state.apply(Command::SetPresence { number, from: None, to: Presence::Drained }).unwrap();
}

fn assert_waits_for_zone(mut model: Model) {
    let placement = model.state.placement();
    model.fail(&[1, 2]);
    model.heal();
    assert_eq!(model.state.placement(), placement);
    let obstacles = model.decide().obstacles;
    assert!(obstacles.values().any(|why| why.starts_with("the whole zone \"a\"")), "{obstacles:?}");
}

#[test]
fn a_zone_of_two_is_away_even_if_one_node_is_drained() {
    let mut model = Model::new(&ZONES);
    drain(&mut model, n(1));
    assert_waits_for_zone(model);
}

#[test]
fn a_zone_of_two_is_away_even_if_one_node_has_no_replicas() {
    let model = Model::with_partitions(1, &ZONES);
    assert_ne!(model.state.has_replicas(n(1)), model.state.has_replicas(n(2)));
    assert_waits_for_zone(model);
}

#[test]
fn the_last_node_of_a_zone_is_replaced_like_the_one_before() {
    let mut model = Model::new(&ZONES);
    for number in [1, 2] {
        model.fail(&[number]);
        model.heal();
        assert!(model.is_whole(), "{:?}", model.decide());
    }
}

#[test]
fn a_drained_node_that_is_leaving_becomes_away() {
    let mut model = Model::new(&[""; 6]);
    drain(&mut model, n(5));
    model.state.apply(Command::Leave(n(5))).unwrap();
    model.fail(&[5]);
    assert_eq!(model.step().commands, [set(5, Presence::Drained, Presence::Away)]);
    // Its replicas now count as lost, so they do not wait for a node that is full.
    model.free.insert(n(4), 0);
    model.heal();
    assert!(model.state.waiting.is_empty() && !model.state.has_replicas(n(5)), "{:?}", model.decide());
}
