//! Tests a node that takes the place of the member with its name.

use super::*;

fn with_new_disk(name: &str) -> Join {
    Join { disk_id: "new".into(), ..join(name) }
}

#[test]
fn the_new_member_gets_the_replicas_of_the_old_one_but_no_vote_of_it() {
    for names in [&["a", "b", "c"][..], &["a", "b", "c", "d", "e"]] {
        let mut state = new_cluster(names);
        let (before, old, new) = (state.placement(), NodeId(2), NodeId(names.len() as u32 + 1));
        assert_eq!(
            apply(&mut state, Command::ReplaceMember(old, with_new_disk("b"))),
            Ok(Response::Number(new))
        );
        assert_eq!(state.members.len(), names.len());
        assert_eq!(group0_voters(&state).len(), names.len(), "the cluster does not shrink");
        for (id, nodes) in state.placement() {
            let expected = before[&id].iter().map(|node| if *node == old { new } else { *node });
            assert_eq!(BTreeSet::from_iter(nodes), expected.collect(), "partition {id}");
            let has_moved = before[&id].contains(&old);
            assert_eq!(state.waiting.contains_key(&id), has_moved, "copies start a few at a time");
            assert_eq!(state.desired(id.group()).unwrap().lost.len(), usize::from(has_moved));
            assert!(!state.partitions[&id].holders.contains_node(new));
        }
        assert_eq!(state.last_change(), None, "a cancel would restore a placement with the old member");
        assert_eq!(state.name_of(old).unwrap(), "b (removed)");
        assert_rejected(&mut state, Command::Join(join("b")), "rushkvctl node rejoin");
    }
}

#[test]
fn the_new_member_keeps_the_weight_that_an_operator_has_set() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    apply(&mut state, Command::SetWeight { number: NodeId(2), weight: 3 }).unwrap();
    apply(&mut state, Command::ReplaceMember(NodeId(2), with_new_disk("b"))).unwrap();
    assert_eq!(state.weights, BTreeMap::from([(NodeId(5), 3)]));
}

#[test]
fn only_a_new_disk_with_the_same_name_replaces_a_member_once() {
    let mut state = new_cluster(&["a", "b", "c"]);
    let replace = |join| Command::ReplaceMember(NodeId(2), join);
    assert_rejected(&mut state, replace(with_new_disk("x")), "it has another name");
    assert_rejected(&mut state, replace(join("b")), "was removed");
    assert_rejected(
        &mut state,
        replace(Join { address: "a:8080".into(), ..with_new_disk("b") }),
        "address of a",
    );
    apply(&mut state, replace(with_new_disk("b"))).unwrap();
    assert_eq!([&join("b").disk_id, "new", ""].map(|disk| state.has_removed(disk)), [true, false, false]);
    assert_rejected(&mut state, replace(Join { disk_id: "third".into(), ..join("b") }), "there is no member");
    let only = Command::ReplaceMember(NodeId(1), with_new_disk("a"));
    assert_rejected(&mut new_cluster(&["a"]), only, "the only member");
}
