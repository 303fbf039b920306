//! Tests plans for each kind of change, and the reasons why a change may be impossible.

use super::*;
use crate::meta::testing::{join, member, new_cluster};

const GIB: u64 = 1024 * MIB;

/// Returns a cluster with 16 partitions of three replicas each.
fn cluster(names: &[&str]) -> State {
    let mut state = new_cluster(16, names.iter().copied().map(member));
    settle(&mut state);
    state
}

/// Completes all moves that have started.
fn settle(state: &mut State) {
    let all = state.partitions.keys().copied().collect();
    finish(state, all).unwrap();
    let Desired { voters, learners, .. } = state.desired(GroupId::META).unwrap();
    let (group, holders, index) = (GroupId::META, [voters, learners].concat(), state.epoch.0);
    state.apply(Command::ReportHolders { group, holders, index }).unwrap();
}

/// Returns the reports while some nodes are down. Each replica has 1 GiB, and each node has 100 GiB of free space.
fn reports(state: &State, down: &[u32]) -> BTreeMap<NodeId, Report> {
    let is_up = |node: &NodeId| !down.contains(&node.0);
    let report = Report { disk_free_bytes: 100 * GIB, disk_reserve_bytes: GIB, ..Report::default() };
    let up = state.members.keys().copied().filter(is_up);
    let mut reports: BTreeMap<NodeId, Report> = up.map(|number| (number, report.clone())).collect();
    for id in state.partitions.keys() {
        let nodes = state.current_replicas(*id).iter().map(|replica| replica.node());
        let complete: BTreeSet<NodeId> = nodes.filter(is_up).collect();
        if complete.len() * 2 > state.current_replicas(*id).len() {
            let leader = *complete.first().unwrap();
            let voters = state.desired(id.group()).unwrap().voters.iter().map(|it| it.node()).collect();
            let copies = Copies { voters, complete, bytes: GIB, ..Copies::default() };
            reports.get_mut(&leader).unwrap().led.insert(*id, copies);
        }
    }
    reports
}

fn inputs<'a>(
    state: &'a State,
    planner: NodeId,
    reports: &'a BTreeMap<NodeId, Report>,
    joining: Option<(Join, Report)>,
) -> Inputs<'a> {
    Inputs { state, voters: group0_voters(state), planner, reports, joining, bytes_per_second: GIB }
}

fn plan_with(state: &State, reports: &BTreeMap<NodeId, Report>, change: &str) -> v1::Plan {
    let planner = *reports.keys().next().unwrap();
    let inputs = Inputs { bytes_per_second: 100 * MIB, ..inputs(state, planner, reports, None) };
    plan(&change.parse().unwrap(), &inputs)
}

fn is_applied(change: &Change, inputs: &Inputs<'_>) -> bool {
    remaining_commands(change, inputs).unwrap().is_empty()
}

fn tolerated_failures(plan: &v1::Plan) -> [u32; 3] {
    [plan.tolerated_before, plan.tolerated_during, plan.tolerated_after]
}

#[test]
fn a_plan_lists_the_moves_that_follow() {
    let state = cluster(&["a", "b", "c", "d"]);
    let plan = plan_with(&state, &reports(&state, &[]), "leave d");
    assert_eq!(plan.obstacles, [""; 0]);
    assert_eq!((plan.moves.len(), plan.total_bytes), (12, 12 * GIB));
    // Node a receives 4 replicas, and sends 8 as the leader of their partitions.
    assert_eq!(plan.duration_ms, 123_000);
    assert_eq!(tolerated_failures(&plan), [1, 1, 1]);
    let mut after = state.clone();
    after.apply(Command::Leave(NodeId(4))).unwrap();
    for it in &plan.moves {
        assert_eq!((it.from.as_slice(), it.total_bytes), (&["d".to_string()][..], GIB));
        let to = state.members.iter().find(|(_, member)| member.name == it.to[0]).unwrap().0;
        let id = PartitionId(it.partition);
        assert!(!state.placement()[&id].contains(to) && after.placement()[&id].contains(to));
    }
}

#[test]
fn more_replicas_tolerate_more_failures() {
    let state = cluster(&["a", "b", "c", "d", "e"]);
    let plan = plan_with(&state, &reports(&state, &[]), "set replicas=5");
    assert_eq!((plan.moves.len(), plan.total_bytes), (16, 32 * GIB));
    assert_eq!(tolerated_failures(&plan), [1, 1, 2]);
    let plan = plan_with(&state, &reports(&state, &[]), "set replicas=1");
    assert_eq!(tolerated_failures(&plan), [1, 0, 0]);
    assert_eq!(plan_with(&state, &reports(&state, &[]), "rebalance").moves, []);
}

#[test]
fn copies_in_progress_do_not_reduce_the_tolerated_failures() {
    let mut state = cluster(&["a", "b", "c", "d", "e"]);
    // The old replicas vote until the new ones are complete.
    let mut reports = reports(&state, &[]);
    state.apply(Command::Leave(NodeId(5))).unwrap();
    let waiting = state.waiting.keys().copied().collect();
    state.apply(Command::StartMoves(waiting)).unwrap();
    assert_eq!(tolerated_failures(&plan_with(&state, &reports, "leave d")), [1, 1, 1]);
    // A leader lists new replicas as followers until it has added them as learners.
    for (id, copies) in reports.values_mut().flat_map(|report| &mut report.led) {
        copies.voters.extend(state.current_replicas(*id).iter().map(|replica| replica.node()));
    }
    assert_eq!(tolerated_failures(&plan_with(&state, &reports, "leave d")), [1, 1, 1]);
}

#[test]
fn a_plan_stays_valid_while_other_replicas_move() {
    let mut state = cluster(&["a", "b", "c", "d", "e"]);
    state.apply(Command::Leave(NodeId(5))).unwrap();
    let plan_id = |state: &State| plan_with(state, &reports(state, &[]), "leave d").id;
    let (id, epoch) = (plan_id(&state), state.epoch);
    assert!(id.starts_with("leave/d/"), "{id}");
    let waiting = state.waiting.keys().copied().collect();
    state.apply(Command::StartMoves(waiting)).unwrap();
    settle(&mut state);
    assert!(state.epoch > epoch);
    assert_eq!(plan_id(&state), id);
    state.apply(Command::SetWeight { number: NodeId(1), weight: 2 }).unwrap();
    assert_ne!(plan_id(&state), id);
}

#[test]
fn a_plan_contains_every_reason_why_it_is_impossible() {
    let state = cluster(&["a", "b", "c", "d"]);
    let healthy = reports(&state, &[]);
    assert_eq!(plan_with(&state, &healthy, "leave x").obstacles, ["the cluster has no node \"x\""]);
    let too_few = "5 copies need 5 nodes, but the cluster has 4; add nodes first";
    assert_eq!(plan_with(&state, &healthy, "set replicas=5").obstacles, [too_few]);
    let mut full = healthy.clone();
    full.values_mut().for_each(|report| report.disk_free_bytes = 5 * GIB);
    full.remove(&NodeId(3));
    let expected = [
        &does_not_respond("c"),
        "a has too little disk space: it needs 1024 MiB more",
        "b has too little disk space: it needs 1024 MiB more",
    ];
    assert_eq!(plan_with(&state, &full, "leave d").obstacles, expected);
    let without_majority = plan_with(&state, &reports(&state, &[1, 2]), "leave d").obstacles;
    assert!(without_majority[0].starts_with("most replicas of partition"), "{without_majority:?}");
    assert!(
        without_majority.last().unwrap().contains("voters of the metadata group"),
        "{without_majority:?}"
    );
    let mut paused = state.clone();
    paused.apply(Command::ControlMoves(MoveControl::Pause)).unwrap();
    assert_eq!(plan_with(&paused, &healthy, "leave d").obstacles, [PAUSED]);
    assert_eq!(plan_with(&paused, &healthy, "set replicas=1").obstacles, [""; 0], "no data is copied");
    let alone = cluster(&["a"]);
    assert!(plan_with(&alone, &reports(&alone, &[]), "leave a").obstacles[0].contains("last member"));
}

#[test]
fn the_replicas_of_a_node_that_is_down_move_to_others() {
    let state = cluster(&["a", "b", "c", "d", "e"]);
    let its = state.partitions.values().filter(|partition| partition.wants(NodeId(1))).count();
    let plan = plan_with(&state, &reports(&state, &[1]), "replace a");
    assert_eq!((plan.obstacles.len(), plan.moves.len()), (0, its), "{:?}", plan.obstacles);
    assert!(plan.moves.iter().all(|it| it.from == ["a"] && it.to.len() == 1));
    assert_eq!(tolerated_failures(&plan), [0, 0, 1]);
    let mut busy = reports(&state, &[1]);
    for copies in busy.values_mut().flat_map(|report| report.led.values_mut()) {
        copies.copying.extend([2, 3, 4, 5].map(NodeId));
    }
    let later = plan_with(&state, &busy, "replace a");
    assert_eq!(later.moves.len(), its, "other copies in progress only delay the moves");
    let running = plan_with(&state, &reports(&state, &[]), "replace a");
    assert!(running.obstacles[0].starts_with("a is running"), "{:?}", running.obstacles);
    let three = cluster(&["a", "b", "c"]);
    let impossible = plan_with(&three, &reports(&three, &[1]), "replace a");
    assert!(impossible.obstacles[0].contains("add a node"), "{:?}", impossible.obstacles);
}

#[test]
fn a_new_node_takes_the_place_of_one_that_is_down() {
    let state = cluster(&["a", "b", "c"]);
    let reports = reports(&state, &[3]);
    let joining = Some((join("d"), Report { disk_free_bytes: 100 * GIB, ..Report::default() }));
    let planner = NodeId(1);
    let inputs = inputs(&state, planner, &reports, joining);
    let plan = plan(&"replace c d:1".parse().unwrap(), &inputs);
    assert_eq!((plan.obstacles.len(), plan.moves.len()), (0, 16), "{:?}", plan.obstacles);
    assert!(plan.moves.iter().all(|it| it.from == ["c"] && it.to == ["d"]), "{:?}", plan.moves);
    assert_eq!(tolerated_failures(&plan), [0, 0, 1]);
}

#[test]
fn a_joining_node_receives_the_replicas_of_a_lost_one() {
    let mut state = cluster(&["a", "b", "c"]);
    state.apply(Command::SetPresence { number: NodeId(3), from: None, to: Presence::Lost }).unwrap();
    let reports = reports(&state, &[3]);
    let joining = Some((join("d"), Report { disk_free_bytes: 100 * GIB, ..Report::default() }));
    let planner = NodeId(1);
    let inputs = inputs(&state, planner, &reports, joining);
    let plan = plan(&Change::Join("d:1".into()), &inputs);
    assert_eq!(plan.obstacles, [""; 0]);
    assert_eq!((plan.moves.len(), plan.total_bytes), (16, 16 * GIB));
    assert_eq!(tolerated_failures(&plan), [0, 0, 1]);
    assert_eq!(plan_with(&state, &reports, "rebalance").obstacles, [""; 0], "lost replicas can wait");
}

#[test]
fn a_node_can_join_even_if_only_some_lost_replicas_fit_on_it() {
    let mut state = cluster(&["a", "b", "c"]);
    state.apply(Command::SetPresence { number: NodeId(3), from: None, to: Presence::Lost }).unwrap();
    let reports = reports(&state, &[3]);
    let joining = Some((join("d"), Report { disk_free_bytes: 8 * GIB, ..Report::default() }));
    let inputs = inputs(&state, NodeId(1), &reports, joining);
    assert_eq!(plan(&Change::Join("d:1".into()), &inputs).obstacles, [""; 0]);
}

#[test]
fn a_plan_can_be_applied_again_while_the_replicas_move() {
    let mut state = cluster(&["a", "b", "c", "d", "e"]);
    for (text, command) in [
        ("replace a", Command::SetPresence { number: NodeId(1), from: None, to: Presence::Lost }),
        ("leave b", Command::Leave(NodeId(2))),
    ] {
        let is_repeated = |state: &State| {
            let reports = reports(state, &[1]);
            let inputs = inputs(state, NodeId(3), &reports, None);
            is_applied(&text.parse::<Change>().unwrap(), &inputs)
        };
        assert!(!is_repeated(&state), "{text}");
        state.apply(command).unwrap();
        assert!(is_repeated(&state), "{text}");
    }
}

#[test]
fn a_plan_is_not_applied_until_its_node_has_joined() {
    let mut state = cluster(&["a", "b", "c"]);
    state.apply(Command::SetPresence { number: NodeId(3), from: None, to: Presence::Lost }).unwrap();
    let reports = reports(&state, &[3]);
    for text in ["replace c d:1", "join d:1"] {
        let change = text.parse::<Change>().unwrap();
        let joining = Some((join("d"), Report::default()));
        let planner = NodeId(1);
        let inputs = inputs(&state, planner, &reports, joining);
        assert!(!is_applied(&change, &inputs), "{text}");
        assert!(is_applied(&change, &Inputs { joining: None, ..inputs }), "{text}");
    }
}

#[test]
fn a_joining_node_is_part_of_the_plan() {
    let state = cluster(&["a", "b", "c"]);
    let reports = reports(&state, &[]);
    let plan_for = |disk_free_bytes| {
        let report = Report { disk_free_bytes, ..Report::default() };
        let joining = Some((join("d"), report));
        let planner = NodeId(1);
        let inputs = inputs(&state, planner, &reports, joining);
        plan(&Change::Join("d:1".into()), &inputs)
    };
    let plan = plan_for(100 * GIB);
    assert_eq!((plan.obstacles.len(), plan.moves.len()), (0, 12));
    assert!(plan.moves.iter().all(|it| it.to == ["d"]));
    assert_eq!(plan_for(11 * GIB).obstacles, ["d has too little disk space: it needs 1024 MiB more"]);
    assert_eq!(plan_with(&state, &reports, "join d:1").moves, [], "it is a member already");
}

#[test]
fn copies_are_removed_only_if_the_remaining_ones_respond() {
    let mut state = cluster(&["a", "b", "c", "d", "e"]);
    state.apply(Command::ChangeSetting { setting: Setting::Replicas, from: Some(3), to: 5 }).unwrap();
    let waiting = state.waiting.keys().copied().collect();
    state.apply(Command::StartMoves(waiting)).unwrap();
    settle(&mut state);
    let obstacles = |state: &State| plan_with(state, &reports(state, &[5]), "set replicas=3").obstacles;
    assert_eq!(obstacles(&state), [does_not_respond("e")]);
    state.apply(Command::SetPresence { number: NodeId(5), from: None, to: Presence::Lost }).unwrap();
    assert_eq!(obstacles(&state), [""; 0], "its replicas are removed first");
}

#[test]
fn only_a_change_that_tolerates_fewer_failures_is_a_risk() {
    let risk = |names: &[&str], down: &[u32], change: &str| {
        let state = cluster(names);
        plan_with(&state, &reports(&state, down), change).risk
    };
    let (three, four) = (["a", "b", "c"], ["a", "b", "c", "d"]);
    assert_eq!(
        [risk(&four, &[], "leave d"), risk(&four, &[4], "leave d"), risk(&three, &[3], "rebalance")],
        [""; 3]
    );
    for (down, change) in [(&[][..], "leave c"), (&[3], "leave c"), (&[3], "set replicas=1")] {
        assert!(risk(&three, down, change).contains("of 0 instead of 1"), "{down:?} {change}");
    }
}

#[test]
fn a_node_can_join_while_another_is_down_and_a_leaving_one_stays() {
    let mut state = cluster(&["a", "b", "c", "d"]);
    let reports = reports(&state, &[3]);
    let plan_join = |state: &State, name: &str| {
        let joining = Some((join(name), Report { disk_free_bytes: 100 * GIB, ..Report::default() }));
        let inputs = inputs(state, NodeId(1), &reports, joining);
        let change = Change::Join(format!("{name}:1"));
        (plan(&change, &inputs), remaining_commands(&change, &inputs).unwrap())
    };
    let (plan, _) = plan_join(&state, "e");
    assert_eq!(
        (plan.obstacles, plan.warnings),
        (vec![], vec![format!("some replicas will wait: {}", does_not_respond("c"))])
    );
    assert_eq!(plan_join(&state, "d").1, []);
    state.apply(Command::Leave(NodeId(4))).unwrap();
    assert_eq!(plan_join(&state, "d").1, [Command::CancelLeave(NodeId(4))]);
}

#[test]
fn a_repeated_leave_names_what_keeps_it_from_finishing() {
    let mut state = cluster(&["a", "b", "c", "d"]);
    state.apply(Command::Leave(NodeId(4))).unwrap();
    for (down, obstacles) in [(&[][..], vec![]), (&[4], vec![]), (&[2], vec![does_not_respond("b")])] {
        assert_eq!(plan_with(&state, &reports(&state, down), "leave d").obstacles, obstacles, "{down:?}");
    }
}

#[test]
fn a_namesake_replaces_a_member_only_if_no_group_needs_the_old_disk() {
    let mut state = cluster(&["a", "b", "c", "d", "e"]);
    let change: Change = "replace e e:1".parse().unwrap();
    let new = Join { disk_id: "new".into(), ..join("e") };
    let plan_while = |state: &State, down: &[u32], node: &Join| {
        let joining = Some((node.clone(), Report { disk_free_bytes: 100 * GIB, ..Report::default() }));
        let reports = &reports(state, down);
        plan(&change, &Inputs { bytes_per_second: MIB, ..inputs(state, NodeId(1), reports, joining) })
    };
    let possible = plan_while(&state, &[5], &new);
    assert_eq!((&possible.obstacles[..], possible.risk.as_str()), (&[][..], ""));
    assert_eq!(tolerated_failures(&possible), [0, 0, 1]);
    assert!(possible.moves.iter().all(|it| it.from == ["e (removed)"] && it.to == ["e"]), "{possible:?}");
    for (down, node, why) in [
        (&[4, 5][..], &new, "has no majority without the old disk of e"),
        (&[], &new, "e is running"),
        (&[], &join("e"), "e is running"),
        (&[5], &join("e"), "no new node responds at e:1"),
    ] {
        let obstacles = plan_while(&state, down, node).obstacles.join("; ");
        assert!(obstacles.contains(why), "{obstacles}");
    }

    state.apply(Command::ReplaceMember(NodeId(5), new.clone())).unwrap();
    let repeated = plan_while(&state, &[5], &new);
    assert_eq!((repeated.obstacles.len(), repeated.moves.len()), (0, 0));
}

#[test]
fn fewer_copies_need_a_confirmation_even_if_no_failure_is_tolerated() {
    let risk = |state: &State| plan_with(state, &reports(state, &[]), "set replicas=1").risk;
    assert!(risk(&cluster(&["a", "b"])).ends_with("keep only 1"));
    assert_eq!(risk(&cluster(&["a"])), "");
}

#[test]
fn a_plan_warns_of_two_voters_and_of_critical_zones() {
    let warnings = |state: &State, change| plan_with(state, &reports(state, &[]), change).warnings;
    assert_eq!(warnings(&cluster(&["a", "b", "c"]), "leave c"), [TWO_VOTERS]);
    let mut state = cluster(&["a", "b", "c", "d"]);
    assert_eq!(warnings(&state, "set replicas=2"), [TWO_VOTERS]);
    for (member, zone) in state.members.values_mut().zip(["x", "x", "y", "z"]) {
        member.zone = zone.into();
    }
    assert_eq!(warnings(&state, "leave a"), [""; 0]);
    assert_eq!(
        warnings(&state, "leave d"),
        ["afterwards, the loss of zone \"x\" would stop the metadata group and 16 of 16 partitions"]
    );
}

#[test]
fn a_second_node_that_fails_before_it_votes_can_be_removed() {
    let mut state = cluster(&["a"]);
    state.apply(Command::Join(join("b"))).unwrap();
    let (planner, reports) = (NodeId(1), &reports(&state, &[2]));
    let inputs = Inputs {
        state: &state,
        planner,
        voters: vec![planner],
        reports,
        joining: None,
        bytes_per_second: MIB,
    };
    assert_eq!(plan(&Change::Leave("b".into()), &inputs).obstacles, [""; 0]);
}

#[test]
fn no_change_adds_replicas_that_a_node_has_no_memory_for() {
    let state = cluster(&["a", "b", "c", "d"]);
    let obstacles = |replicas_max, change| {
        let mut reports = reports(&state, &[]);
        reports.get_mut(&NodeId(2)).unwrap().replicas_max = replicas_max;
        plan_with(&state, &reports, change).obstacles
    };
    let hint = "b has memory for 767 replicas, not for 768; set its memory to at least 360MiB, or add nodes";
    assert_eq!(obstacles(767, "set partitions=1024"), [hint]);
    // Each node has 12 replicas. An earlier release reports no limit.
    for (change, needed) in [("set partitions=1024", 768), ("leave d", 16), ("set replicas=4", 16)] {
        let counts = [needed - 1, needed, 0].map(|replicas_max| obstacles(replicas_max, change).len());
        assert_eq!(counts, [1, 0, 0], "{change}");
    }
    for change in ["set replicas=1", "rebalance"] {
        assert_eq!(obstacles(1, change), [""; 0], "{change}");
    }
}
