//! Tests of the metadata group: single commands, random sequences of commands, and their encoding.

mod format;
mod moves;
mod presence;
mod replacement;
mod settings;
mod splits;
mod users;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use rushkv_base::types::{Epoch, GroupId, NodeId, PartitionId, ReplicaId};
use rushkv_raft::testing::StoredReplica;

use super::codec::{decode_command, decode_state, encode_state};
use super::*;
use crate::placement::{RoutingTable, check};

fn member(name: &str) -> Member {
    Member {
        name: name.into(),
        address: format!("{name}:8080"),
        zone: String::new(),
        weight: 1,
        disk_id: format!("disk of {name}"),
        update_number: 0,
        state: MemberState::Active,
    }
}

fn form(cluster_id: &str, names: &[&str]) -> CreateCluster {
    CreateCluster {
        cluster_id: cluster_id.into(),
        cluster_name: "rushkv".into(),
        version: FIRST_VERSION,
        replicas: 3,
        partitions: 16,
        awaits_restore: false,
        members: number_members(names.iter().map(|name| member(name))),
    }
}

fn new_cluster(names: &[&str]) -> State {
    let mut state = State::default();
    assert_eq!(state.apply(Command::CreateCluster(form("a", names))), Ok(Response::Done));
    state
}

fn join(name: &str) -> Join {
    let Member { name, address, zone, weight, disk_id, .. } = member(name);
    Join { name, address, zone, weight, disk_id, version_max: FIRST_VERSION }
}

/// Applies a command twice, and checks that the second time returns the same response and changes nothing.
fn apply(state: &mut State, command: Command) -> Result<Response, String> {
    let answer = state.apply(command.clone());
    let once = state.clone();
    assert_eq!(state.apply(command), answer);
    assert_eq!(*state, once);
    answer
}

fn assert_rejected(state: &mut State, command: Command, why: &str) {
    let before = state.clone();
    let refusal = state.apply(command).unwrap_err();
    assert!(refusal.contains(why), "{refusal}");
    assert_eq!(*state, before, "a rejected command changes nothing");
}

fn replica(node: u32, incarnation: u32) -> ReplicaId {
    ReplicaId::new(NodeId(node), incarnation)
}

/// Starts all moves, and reports for every group that it has reached its desired membership.
fn reconcile_all(state: &mut State) {
    if !state.waiting.is_empty() {
        let waiting = state.waiting.keys().copied().collect();
        apply(state, Command::StartMoves(waiting)).unwrap();
    }
    let groups: Vec<GroupId> =
        [GroupId::META].into_iter().chain(state.partitions.keys().map(|id| id.group())).collect();
    // Report the metadata group again at the end, because its desired membership depends on the partitions' reports.
    for group in groups.iter().chain([&GroupId::META]) {
        let Desired { mut voters, learners, .. } = state.desired(*group).unwrap();
        voters.extend(learners);
        let index = state.holders(*group).unwrap().index + 1;
        apply(state, Command::ReportHolders { group: *group, holders: voters, index }).unwrap();
    }
}

#[test]
fn corrupted_replicas_are_replaced_hourly_and_only_if_a_majority_remains() {
    let mut three = Partition::new(0, &[NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(three.replace_corrupted(replica(2, 1), 10_000), Ok(true));
    assert_eq!(three.replicas, [replica(1, 1), replica(2, 2), replica(3, 1)]);
    assert!(
        three.holders.replicas.contains(&replica(2, 1)),
        "it may be in the group until a report says otherwise"
    );
    // Repeating the command replaces nothing, because the replica is no longer desired.
    assert_eq!(three.replace_corrupted(replica(2, 1), 10_001), Ok(false));
    let early = three.replace_corrupted(replica(3, 1), 10_000 + 3599).unwrap_err();
    assert!(early.contains("has to wait"), "{early}");
    assert_eq!(three.replace_corrupted(replica(3, 1), 10_000 + 3600), Ok(true));
    // A node with a wrong clock does not block later replacements.
    assert_eq!(three.replace_corrupted(replica(1, 1), 1 << 40), Ok(true));
    assert_eq!(three.replace_corrupted(replica(2, 2), 30_000), Ok(true));
    let mut two = Partition::new(0, &[NodeId(1), NodeId(2)]);
    let alone = two.replace_corrupted(replica(2, 1), 10_000).unwrap_err();
    assert!(alone.contains("no majority"), "{alone}");
    assert_eq!(two.replicas, [replica(1, 1), replica(2, 1)]);
}

#[test]
fn a_cluster_is_created_once() {
    let mut state = State::default();
    assert_rejected(&mut state, Command::Leave(NodeId(1)), "not been created");
    apply(&mut state, Command::CreateCluster(form("a", &["node1"]))).unwrap();
    assert_eq!(state.routing().unwrap(), RoutingTable::equal(16));
    assert_eq!(state.epoch, Epoch(1));
    for partition in state.partitions.values() {
        assert_eq!(partition.initial_voters(), [replica(1, 1)]);
    }
    assert_rejected(&mut state, Command::CreateCluster(form("b", &["node1"])), "already exists");
}

#[test]
fn invalid_parameters_of_a_new_cluster_are_rejected() {
    let broken = |why: &str, change: &dyn Fn(&mut CreateCluster)| {
        let mut form = form("a", &["x", "y"]);
        change(&mut form);
        assert_rejected(&mut State::default(), Command::CreateCluster(form), why);
    };
    broken("id", &|form| form.cluster_id.clear());
    broken("power of two", &|form| form.partitions = 12);
    broken("power of two", &|form| form.partitions = 8192);
    broken("replicas", &|form| form.replicas = 0);
    broken("members", &|form| form.members.clear());
    broken("same name", &|form| form.members.get_mut(&NodeId(2)).unwrap().name = "x".into());
    broken("same disk", &|form| form.members.get_mut(&NodeId(2)).unwrap().disk_id = "disk of x".into());
    broken("numbered", &|form| form.members.get_mut(&NodeId(1)).unwrap().name = "z".into());
    broken("numbered", &|form| {
        let member = form.members.remove(&NodeId(2)).unwrap();
        form.members.insert(NodeId(3), member);
    });
    broken("weight", &|form| form.members.get_mut(&NodeId(1)).unwrap().weight = 0);
    broken("initial member", &|form| form.members.get_mut(&NodeId(1)).unwrap().state = MemberState::Leaving);
}

#[test]
fn initial_members_are_numbered_by_name() {
    let state = new_cluster(&["c", "a", "b", "d"]);
    let names: Vec<&str> = state.members.values().map(|member| &*member.name).collect();
    assert_eq!(names, ["a", "b", "c", "d"]);
    assert_eq!(group0_voters(&state), [1, 2, 3].map(NodeId));
    let group0 = state.desired(GroupId::META).unwrap();
    assert_eq!((group0.voters.len(), &group0.learners[..]), (3, &[replica(4, 1)][..]));
    check(&state.placement(), &state.routing().unwrap(), &state.candidates(), 3).unwrap();
    for partition in state.partitions.values() {
        assert_eq!(partition.initial_voters().len(), 3);
        assert_eq!(partition.desired().preferred_leader, Some(partition.replicas[0]));
        assert!(partition.holders.replicas.is_sorted());
    }
}

#[test]
fn an_even_number_of_replicas_includes_a_learner_unless_there_are_two() {
    for (count, voters, learners) in [(2, 2, 0), (4, 3, 1), (6, 5, 1)] {
        let partition = Partition::new(0, &(1..=count).map(NodeId).collect::<Vec<_>>());
        let desired = partition.desired();
        assert_eq!((desired.voters.len(), desired.learners.len()), (voters, learners));
        assert_eq!(partition.initial_voters(), desired.voters);
    }
    let counts = [1, 2, 3, 4, 5, 6, 9].map(|count| {
        let names: Vec<String> = (0..count).map(|i| format!("n{i}")).collect();
        group0_voters(&new_cluster(&names.iter().map(|name| &**name).collect::<Vec<_>>())).len()
    });
    assert_eq!(counts, [1, 2, 3, 3, 5, 5, 5]);
}

#[test]
fn partitions_are_created_and_members_updated() {
    let mut state = new_cluster(&["a"]);
    apply(&mut state, Command::PartitionCreated(PartitionId(3))).unwrap();
    assert_eq!(state.partitions[&PartitionId(3)].creation, CreationState::Created);
    assert_rejected(&mut state, Command::PartitionCreated(PartitionId(99)), "no partition");
    let update = |number, weight| Command::UpdateMember {
        number: NodeId(number),
        update_number: 1,
        address: "h:1".into(),
        zone: "z".into(),
        weight,
    };
    apply(&mut state, update(1, 2)).unwrap();
    assert_eq!(state.members[&NodeId(1)].address, "h:1");
    assert_eq!(state.epoch, Epoch(2));
    assert_rejected(&mut state, update(2, 2), "no member");
    assert_rejected(&mut state, update(1, 0), "weight");
    assert_rejected(&mut state, update(1, 1001), "weight");
}

#[test]
fn a_leave_can_be_cancelled() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    let before = state.placement();
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    assert_ne!(state.placement(), before);
    apply(&mut state, Command::CancelLeave(NodeId(2))).unwrap();
    assert_eq!(state.members[&NodeId(2)].state, MemberState::Active);
    let held = |state: &State| state.placement().values().filter(|nodes| nodes.contains(&NodeId(2))).count();
    assert!(held(&state) >= 12, "the member has its share again");
    let epoch = state.epoch;
    apply(&mut state, Command::CancelLeave(NodeId(2))).unwrap();
    assert_eq!(state.epoch, epoch, "the leave is already cancelled");
    assert_rejected(&mut state, Command::CancelLeave(NodeId(9)), "no member");
}

#[test]
fn a_recovered_cluster_continues_with_the_survivors() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    // Partition 5 is lost. Every other partition has a surviving replica on b or d.
    let survivors: BTreeMap<PartitionId, ReplicaId> = (state.partitions.iter())
        .filter(|(id, _)| id.0 != 5)
        .filter_map(|(id, partition)| {
            let replicas = partition.replicas.iter().chain(&partition.holders.replicas);
            Some((*id, *replicas.clone().find(|replica| [2, 4].contains(&replica.node().0))?))
        })
        .collect();
    let recovery = Recovery {
        revision_base: 0,
        cluster_id: "b".into(),
        members: [NodeId(2), NodeId(4)].into(),
        group0: NodeId(4),
        partitions: survivors.clone(),
    };
    let unknown = Recovery { revision_base: 0, members: [NodeId(4), NodeId(9)].into(), ..recovery.clone() };
    assert_rejected(&mut state, Command::Recover(unknown), "not members");
    apply(&mut state, Command::Recover(recovery)).unwrap();
    assert_eq!(state.cluster_id, "b");
    let names: Vec<&str> = state.members.values().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["b", "d"]);
    assert!(state.members.values().all(|member| member.state == MemberState::Active));
    assert_eq!(state.removed.len(), 2);
    assert_eq!(state.group0.replicas, [group0_replica(NodeId(4))]);
    check(&state.placement(), &state.routing().unwrap(), &state.candidates(), state.replicas).unwrap();
    for (id, partition) in &state.partitions {
        match survivors.get(id) {
            Some(survivor) => {
                assert_eq!(
                    (partition.creation, &partition.holders.replicas),
                    (CreationState::Created, &vec![*survivor])
                );
            }
            None => assert_eq!(
                (partition.creation, partition.initial_replicas.len()),
                (CreationState::Creating, 2)
            ),
        }
    }
}

#[test]
fn a_member_with_a_higher_weight_gets_more_replicas() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    let held = |state: &State| state.placement().values().filter(|nodes| nodes.contains(&NodeId(4))).count();
    assert_eq!(held(&state), 12);
    let (address, zone) = ("d:8080".to_string(), String::new());
    apply(
        &mut state,
        Command::UpdateMember { number: NodeId(4), update_number: 1, address, zone, weight: 9 },
    )
    .unwrap();
    assert_eq!(held(&state), 16);
}

#[test]
fn a_joining_node_gets_a_new_number() {
    let mut state = new_cluster(&["a", "b", "c"]);
    assert_eq!(apply(&mut state, Command::Join(join("d"))), Ok(Response::Number(NodeId(4))));
    assert_eq!(
        apply(&mut state, Command::Join(join("b"))),
        Ok(Response::Number(NodeId(2))),
        "the node is already a member"
    );
    assert_rejected(
        &mut state,
        Command::Join(Join { disk_id: "new".into(), ..join("d") }),
        "another data directory",
    );
    assert_rejected(&mut state, Command::Join(Join { name: "e".into(), ..join("d") }), "belongs to d");
    assert_rejected(&mut state, Command::Join(Join { weight: 0, ..join("e") }), "weight");
    check(&state.placement(), &state.routing().unwrap(), &state.candidates(), 3).unwrap();
    assert!(state.group0.replicas.contains(&replica(4, 1)));
    // When a partition moves to the new node, its old replicas remain holders until the leader reports that they have
    // left.
    for partition in state.partitions.values() {
        assert!(
            partition.initial_replicas.iter().all(|replica| partition.holders.replicas.contains(replica))
        );
    }
}

#[test]
fn members_never_share_an_address_in_different_spellings() {
    let at = |name: &str, address: &str| Member { address: address.into(), ..member(name) };
    let mut form = form("a", &[]);
    form.members = number_members([at("x", "localhost:1"), at("y", "[::1]:1")]);
    assert_rejected(&mut State::default(), Command::CreateCluster(form.clone()), "same address");
    form.members = number_members([at("x", "localhost:1"), at("y", "localhost:2")]);
    let mut state = State::default();
    apply(&mut state, Command::CreateCluster(form)).unwrap();

    let newcomer = Command::Join(Join { address: "127.0.0.1:1".into(), ..join("z") });
    assert_rejected(&mut state, newcomer, "is the address of x");

    // If a member takes over an address, the other member has none until it announces a new one.
    let address = "127.0.0.1:1".to_string();
    let (number, zone) = (NodeId(2), String::new());
    let update = Command::UpdateMember { number, update_number: 1, address, zone, weight: 1 };
    apply(&mut state, update).unwrap();
    let addresses: Vec<&str> = state.members.values().map(|member| member.address.as_str()).collect();
    assert_eq!(addresses, ["", "127.0.0.1:1"]);
}

#[test]
fn a_replica_that_may_still_be_in_its_group_keeps_its_id() {
    let mut partition = Partition::new(0, &[1, 2, 3].map(NodeId));
    let moved_away = |partition: &mut Partition| partition.place(&[1, 2, 4].map(NodeId));
    moved_away(&mut partition);
    partition.place(&[3, 1, 2].map(NodeId));
    assert_eq!(partition.replicas, [replica(3, 1), replica(1, 1), replica(2, 1)]);
    assert_eq!(partition.holders.replicas, [1, 2, 3, 4].map(|node| replica(node, 1)));
    // The leader removed the replica before learning that it is desired again, so the replica's node may already have
    // destroyed it.
    assert!(partition.report([1, 2, 4].map(|node| replica(node, 1)).into(), 9));
    assert_eq!(partition.replicas, [replica(3, 2), replica(1, 1), replica(2, 1)]);
    assert!(!partition.report(vec![replica(1, 1)], 8), "an older report");
    assert!(!partition.report(partition.holders.replicas.clone(), 9));
    assert_eq!(partition.replicas[0], replica(3, 2));
    // A report confirms that the replica has left the group.
    moved_away(&mut partition);
    assert!(partition.report([1, 2, 4].map(|node| replica(node, 1)).into(), 10));
    partition.place(&[1, 2, 3].map(NodeId));
    assert_eq!(partition.replicas[2], replica(3, 3));
    // The node has destroyed its replica in the meantime.
    assert!(partition.replace_destroyed(replica(3, 3)) && !partition.replace_destroyed(replica(3, 3)));
    assert_eq!(partition.replicas[2], replica(3, 4));
    assert!(partition.holders.replicas.contains(&replica(3, 3)), "the group may still include it");
}

#[test]
fn a_leaving_node_is_removed_after_its_replicas() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    reconcile_all(&mut state);
    assert_rejected(&mut state, Command::RemoveMember(NodeId(1)), "is not leaving");
    apply(&mut state, Command::Leave(NodeId(1))).unwrap();
    assert_eq!(group0_voters(&state), [2, 3, 4].map(NodeId));
    assert!(state.desired(GroupId::META).unwrap().learners.contains(&replica(1, 1)), "it still has replicas");
    assert!(state.placement().values().all(|nodes| !nodes.contains(&NodeId(1))));
    assert_rejected(&mut state, Command::RemoveMember(NodeId(1)), "still in partition");
    assert_rejected(&mut state, Command::Join(join("a")), "leaving");
    assert_eq!(state.removable(), []);
    reconcile_all(&mut state);
    assert!(!state.desired(GroupId::META).unwrap().contains(replica(1, 1)));
    assert_eq!(state.removable(), [NodeId(1)]);
    apply(&mut state, Command::RemoveMember(NodeId(1))).unwrap();
    apply(&mut state, Command::Leave(NodeId(1))).unwrap();
    assert_rejected(&mut state, Command::Leave(NodeId(9)), "no member");
    assert_rejected(&mut state, Command::Join(join("a")), "was removed");
    assert_eq!(state.number_of_disk("disk of a"), Some(NodeId(1)));
    let again = Join { disk_id: "new".into(), ..join("a") };
    assert_eq!(apply(&mut state, Command::Join(again)), Ok(Response::Number(NodeId(5))));
}

/// Adds a partition for the upper half of partition 0. It is not serving yet.
fn add_partition(state: &mut State) -> PartitionId {
    let id = state.next_partition;
    state.next_partition.0 += 1;
    let last = state.routing().unwrap().routes()[0].last;
    let nodes = state.placement()[&PartitionId(0)].clone();
    let partition = Partition { is_serving: false, ..Partition::new(last / 2 + 1, &nodes) };
    assert_eq!(state.partitions.insert(id, partition), None);
    id
}

#[test]
fn a_partition_is_routed_to_once_it_serves() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    let generations = state.generations();
    let id = add_partition(&mut state);
    assert_eq!(state.routing().unwrap(), RoutingTable::equal(16));
    assert_eq!(state.generations(), generations);
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    let partition = state.partitions.get_mut(&id).unwrap();
    partition.is_serving = true;
    let first = partition.first;
    let routing = state.routing().unwrap();
    assert_eq!([first - 1, first].map(|hash| routing.partition_of(hash)), [PartitionId(0), id]);
    assert_eq!(state.generations().len(), 17);
}

#[test]
fn a_partition_that_is_not_serving_yet_moves_with_the_one_that_holds_its_keys() {
    let mut state = new_cluster(&["a", "b", "c", "d"]);
    let id = add_partition(&mut state);
    let left = state.partitions[&id].replicas[0].node();
    apply(&mut state, Command::Leave(left)).unwrap();
    reconcile_all(&mut state);
    assert_eq!(state.removable(), [left]);
    assert_eq!(state.placement()[&id], state.placement()[&PartitionId(0)]);
    // No replica of any partition survives, so all groups are created again.
    let members: BTreeSet<NodeId> = state.active().map(|(number, _)| number).collect();
    let group0 = *members.first().unwrap();
    let recovery =
        Recovery { revision_base: 0, cluster_id: "b".into(), members, group0, partitions: BTreeMap::new() };
    apply(&mut state, Command::Recover(recovery)).unwrap();
    assert_eq!(state.partitions[&id].initial_replicas.len(), 3);
}

#[test]
fn the_last_member_cannot_leave() {
    let mut state = new_cluster(&["a", "b"]);
    apply(&mut state, Command::Leave(NodeId(1))).unwrap();
    assert_rejected(&mut state, Command::Leave(NodeId(2)), "last member");
}

#[test]
fn a_dissolving_cluster_admits_no_members() {
    let target = |id: &str| JoinTarget { cluster_id: id.into(), addresses: vec!["t:1".into(), "t:2".into()] };
    let mut state = new_cluster(&["a"]);
    assert_rejected(&mut state, Command::Seal(target("a")), "join itself");
    apply(&mut state, Command::Seal(target("t"))).unwrap();
    apply(&mut state, Command::Seal(target("t"))).unwrap();
    assert_rejected(&mut state, Command::Seal(target("u")), "already being dissolved to join t");
    assert_rejected(&mut state, Command::Join(join("d")), "at t:1 or t:2");
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    apply(&mut state, Command::Unseal).unwrap();
    apply(&mut state, Command::Unseal).unwrap();
    apply(&mut state, Command::Join(join("d"))).unwrap();
    assert_rejected(&mut state, Command::Seal(target("t")), "2 members");
}

#[test]
fn a_removal_needs_a_report_of_the_metadata_group() {
    let mut state = new_cluster(&["a", "b"]);
    reconcile_all(&mut state);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    for id in state.partitions.keys().copied().collect::<Vec<_>>() {
        let moved = Command::ReportHolders { group: id.group(), holders: vec![replica(1, 1)], index: 9 };
        apply(&mut state, moved).unwrap();
    }
    assert_rejected(&mut state, Command::RemoveMember(NodeId(2)), "still in group 0");
}

#[test]
fn outdated_reports_are_ignored() {
    let mut state = new_cluster(&["a", "b", "c"]);
    let group = PartitionId(3).group();
    let report = |nodes: &[u32], index| Command::ReportHolders {
        group,
        holders: nodes.iter().map(|node| replica(*node, 1)).collect(),
        index,
    };
    let epoch = state.epoch;
    apply(&mut state, report(&[3, 2, 1], 5)).unwrap();
    assert_eq!(state.epoch, epoch, "nothing moved");
    apply(&mut state, report(&[2, 1], 7)).unwrap();
    assert_eq!(state.epoch.0, epoch.0 + 1);
    apply(&mut state, report(&[1, 2, 3], 6)).unwrap();
    assert_eq!(state.holders(group).unwrap().replicas, [replica(1, 1), replica(2, 1)]);
    assert_rejected(&mut state, report(&[], 8), "no replicas");
    let unknown = Command::ReportHolders { group: GroupId(99), holders: vec![replica(1, 1)], index: 1 };
    assert_rejected(&mut state, unknown, "no group");
}

#[test]
fn the_cluster_version_is_never_lowered() {
    let mut state = new_cluster(&["a"]);
    assert_eq!(state.version, FIRST_VERSION);
    let raise = |state: &State, version| Command::SetVersion { version, epoch: state.epoch };
    let next = supported_version() + 1;
    let asked_before = raise(&state, next + 1);
    let command = raise(&state, next);
    apply(&mut state, command).unwrap();
    assert_rejected(&mut state, asked_before, "check the versions of its members again");
    let command = raise(&state, 2);
    apply(&mut state, command).unwrap();
    assert_eq!(state.version, next);
    assert_rejected(&mut state, Command::Join(join("b")), "install a newer release");
    let newer = decode_command(&encode_command(&raise(&state, next))).unwrap_err();
    assert!(newer.to_string().contains("newer than this program"), "{newer}");
    let newer = decode_state(encode_state(&state, 1)).unwrap_err();
    assert!(newer.to_string().contains("newer than this program"), "{newer}");
}

#[test]
fn commands_and_responses_round_trip() {
    let update = Command::UpdateMember {
        number: NodeId(1),
        update_number: 9,
        address: "h:1".into(),
        zone: "z".into(),
        weight: 3,
    };
    let recovery = Recovery {
        revision_base: 0,
        cluster_id: "b".into(),
        members: [NodeId(1), NodeId(3)].into(),
        group0: NodeId(3),
        partitions: [(PartitionId(7), replica(3, 1))].into(),
    };
    let holders = vec![replica(1, 1), replica(2, 7)];
    for command in [
        Command::CreateCluster(form("a", &["x", "y"])),
        Command::PartitionCreated(PartitionId(2)),
        update,
        Command::Join(join("d")),
        Command::Leave(NodeId(4)),
        Command::ReportHolders { group: GroupId(3), holders, index: 77 },
        Command::ReplaceDestroyed { partition: PartitionId(3), replica: replica(4, 2) },
        Command::ReplaceCorrupted { partition: PartitionId(3), replica: replica(4, 2), at: 1 << 40 },
        Command::RemoveMember(NodeId(4)),
        Command::SetVersion { version: FIRST_VERSION, epoch: Epoch(7) },
        Command::Seal(JoinTarget { cluster_id: "t".into(), addresses: vec!["t:1".into(), String::new()] }),
        Command::Unseal,
        Command::CancelLeave(NodeId(4)),
        Command::Recover(recovery),
    ] {
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
    }
    for answer in
        [Ok(Response::Done), Ok(Response::Number(NodeId(7))), Err("no".to_string()), Err(String::new())]
    {
        assert_eq!(decode_response(&rushkv_base::codec::encode(&answer)), answer);
    }
    decode_response(&Bytes::new()).unwrap_err();
}

#[test]
fn commands_of_a_newer_version_are_rejected() {
    let unknown = decode_command(&Bytes::from(vec![encode_command(&Command::Unseal)[0], 99])).unwrap_err();
    assert!(unknown.to_string().contains("99"), "{unknown}");
    let with_another_field = [&encode_command(&Command::Leave(NodeId(1)))[..], &[0]].concat();
    decode_command(&with_another_field).unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_of_a_newer_version_stops_the_node_without_a_quarantine() {
    let state = new_cluster(&["a"]);
    let mut newer_encoding = encode_state(&state, 9).to_vec();
    newer_encoding.truncate(newer_encoding.len() - 4);
    newer_encoding[0] += 1;
    newer_encoding.extend(crc32c::crc32c(&newer_encoding).to_le_bytes());
    let newer_cluster = State { version: supported_version() + 1, ..state.clone() };
    for stored in [Bytes::from(newer_encoding), encode_state(&newer_cluster, 9)] {
        let replica = StoredReplica::new(&BTreeMap::from([("state".into(), stored)]));
        let error = replica.open(Machine::new().0).await.unwrap_err();
        assert!(error.is_unsupported, "{error}");
        assert!(error.to_string().contains("start the newer version"), "{error}");
        assert!(!replica.is_quarantined());
    }
    let mut corrupted = encode_state(&state, 9).to_vec();
    corrupted[0] += 1;
    let replica = StoredReplica::new(&BTreeMap::from([("state".into(), corrupted.into())]));
    assert!(replica.open(Machine::new().0).await.unwrap().condition().is_stopped());
    assert!(replica.is_quarantined());
}

#[derive(Debug, Clone)]
enum Event {
    Join,
    Leave(prop::sample::Index),
    Weigh(prop::sample::Index, u32),
    /// All groups reach their desired membership and report it.
    Settle,
    Removed,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        Just(Event::Join),
        any::<prop::sample::Index>().prop_map(Event::Leave),
        (any::<prop::sample::Index>(), 1u32..5).prop_map(|(at, weight)| Event::Weigh(at, weight)),
        Just(Event::Settle),
        Just(Event::Removed),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn ids_are_never_reused(initial_members in 1u32..6, events in prop::collection::vec(event(), 1..30)) {
        let names: Vec<String> = (0..initial_members).map(|at| format!("f{at}")).collect();
        let mut state = new_cluster(&names.iter().map(|name| &**name).collect::<Vec<_>>());
        // The replicas of each partition that were ever desired, and those that are desired now.
        let mut ever: BTreeMap<PartitionId, BTreeSet<ReplicaId>> = BTreeMap::new();
        let mut now: BTreeMap<PartitionId, BTreeSet<ReplicaId>> = BTreeMap::new();
        let mut numbers: BTreeSet<NodeId> = state.members.keys().copied().collect();
        for (at, event) in events.into_iter().enumerate() {
            let active: Vec<NodeId> = state.active().map(|(number, _)| number).collect();
            let epoch = state.epoch;
            let before = state.clone();
            match event {
                Event::Join => {
                    let answer = apply(&mut state, Command::Join(join(&format!("j{at}")))).unwrap();
                    let Response::Number(number) = answer else { panic!("{answer:?}") };
                    prop_assert!(numbers.insert(number), "member number {number} was assigned twice");
                }
                Event::Leave(which) => {
                    let left = state.apply(Command::Leave(active[which.index(active.len())]));
                    prop_assert_eq!(left.is_err(), active.len() == 1);
                }
                Event::Weigh(which, weight) => {
                    let number = active[which.index(active.len())];
                    let Member { address, update_number, zone, .. } = state.members[&number].clone();
                    let update_number = update_number + 1;
                    let update = Command::UpdateMember { number, update_number, address, zone, weight };
                    apply(&mut state, update).unwrap();
                }
                Event::Settle => reconcile_all(&mut state),
                Event::Removed => {
                    for number in state.removable() {
                        apply(&mut state, Command::RemoveMember(number)).unwrap();
                    }
                }
            }
            let topology = |state: &State| (state.members.clone(), state.placement());
            prop_assert!(state.epoch > epoch || topology(&state) == topology(&before));
            check(&state.placement(), &state.routing().unwrap(), &state.candidates(), state.replicas).unwrap();
            for (id, partition) in &state.partitions {
                let desired: BTreeSet<ReplicaId> = partition.replicas.iter().copied().collect();
                let (ever, now) = (ever.entry(*id).or_default(), now.entry(*id).or_default());
                for replica in desired.difference(now) {
                    // A replica that may still be in its group keeps its id.
                    let held = before.partitions[id].holders.replicas.contains(replica);
                    prop_assert!(ever.insert(*replica) || held, "{replica} of {id} was reused");
                }
                for gone in now.difference(&desired) {
                    let never_started = before.waiting.get(id).is_some_and(|old| !old.contains(gone));
                    prop_assert!(never_started || partition.holders.replicas.contains(gone), "{gone} may still be in {id}");
                }
                *now = desired;
            }
            prop_assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
        }
    }

    #[test]
    fn invalid_input_is_an_error_not_a_panic(bytes: Vec<u8>) {
        let mut sealed = bytes.clone();
        sealed.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let _ = decode_command(&Bytes::from(bytes.clone()));
        let _ = decode_response(&Bytes::from(bytes));
        let _ = decode_state(Bytes::from(sealed));
    }
}
