//! Converts the commands and states that the tests of format 15 had pinned.

use bytes::Bytes;

use super::metadata::{self, History};
use super::partition;
use crate::kv::{self, Verdict};
use crate::meta::{
    self, Command, CreateCluster, Member, MemberState, Presence, SplitCommand, State, UserChange,
};
use crate::types::{NodeId, PartitionId};

macro_rules! fixture {
    ($name:literal) => {
        from_hex(include_str!(concat!("../../../tests/fixtures/formats/15/", $name)))
    };
}

fn from_hex(lines: &str) -> Vec<Bytes> {
    let byte = |line: &str, at: usize| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
    lines.lines().map(|line| (0..line.len()).step_by(2).map(|at| byte(line, at)).collect()).collect()
}

fn with_checksum(body: &[u8]) -> Bytes {
    [body, &crc32c::crc32c(body).to_le_bytes()].concat().into()
}

#[test]
fn old_locks_become_exclusive_and_old_verdicts_quarantine_nobody() {
    let mut changed = 0;
    for old in fixture!("partition-commands.hex") {
        let new = partition::convert_command(old.clone()).unwrap();
        match kv::decode_command(&new).unwrap() {
            kv::Command::Prepared(prepared) => {
                let range = kv::Keys { start: "key".into(), end: "key\0".into() };
                assert_eq!(prepared.intent.lock.tags, [(7, Some(range))].into());
                assert_eq!((prepared.intent.lock.stamp, prepared.intent.then.len()), (6, 2));
            }
            kv::Command::Verdict(Verdict::Majority { check_index, .. }) => assert_eq!(check_index, 0),
            _ => assert_eq!(new, old),
        }
        changed += usize::from(new != old);
    }
    assert_eq!(changed, 2);
}

/// The state with users is what the first commands for users make of the one before it.
#[test]
fn converted_commands_lead_to_the_converted_state() {
    let decode = |body: &Bytes| meta::decode_state(metadata::convert_state(&with_checksum(body)).unwrap());
    let states: Vec<State> =
        fixture!("metadata-states.hex").iter().map(|body| decode(body).unwrap().0).collect();
    let convert = |old: &Bytes| meta::decode_command(&metadata::convert_command(old).unwrap()).unwrap();
    let commands: Vec<Command> = fixture!("metadata-commands.hex").iter().map(convert).collect();

    let is_for_users = |command: &&Command| matches!(command, Command::Audited { command, .. } if matches!(**command, Command::ChangeUser { .. }));
    let mut state = states[1].clone();
    for command in commands.iter().filter(is_for_users).take(3) {
        state.apply(command.clone()).unwrap();
    }
    assert_eq!(state, states[2]);
    assert_eq!(states[0], State::default());
    assert_eq!(state.members[&NodeId(2)].disk_id, "bb");
    assert_eq!(state.users.tokens().count(), 2);
}

#[test]
fn a_corrupted_state_is_refused() {
    let mut stored = with_checksum(&fixture!("metadata-states.hex")[2]).to_vec();
    stored[40] ^= 1;
    assert!(metadata::convert_state(&stored).is_err());
}

fn history_of(state: &State) -> History {
    History::new(with_checksum(&crate::codec::encode(&(2u8, 3u64, state)))).unwrap()
}

/// Encodes a command without tokens.
fn in_old_format(command: &Command) -> Bytes {
    let Command::CreateCluster(it) = command else { return meta::encode_command(command) };
    let member = |(number, it): (&NodeId, &Member)| {
        let Member { name, address, update_number, zone, weight, disk_id, state } = it.clone();
        let impairment = 0u32;
        (*number, name, address, update_number, zone, weight, impairment, disk_id, state)
    };
    let members = Vec::from_iter(it.members.iter().map(member));
    let fields =
        (&it.cluster_id, &it.cluster_name, it.version, it.replicas, it.partitions, it.awaits_restore);
    crate::codec::encode(&([2u8, 2], fields, members))
}

/// Returns what a replica has after the converted command.
fn after(state: &State, command: &Command) -> std::io::Result<State> {
    let converted = history_of(state).convert(4, in_old_format(command))?;
    let mut state = state.clone();
    state.apply(meta::decode_command(&converted).unwrap()).unwrap();
    Ok(state)
}

/// Otherwise, this replica would refuse a later declaration of the token, and one that had applied the removal would not.
#[test]
fn a_removal_that_is_applied_only_now_leaves_no_revocation() {
    let stored = metadata::convert_state(&with_checksum(&fixture!("metadata-states.hex")[2])).unwrap();
    let (state, _) = meta::decode_state(stored).unwrap();
    let removal = Command::ChangeUser { name: "app".into(), change: UserChange::Remove };
    let users = after(&state, &removal).unwrap().users;
    assert_eq!(users, meta::Users { revision: state.users.revision + 1, ..meta::Users::default() });
    assert!(meta::check_bounds(&Command::SetState(Box::new(state))).is_err(), "only a migration may do that");
}

#[test]
fn only_a_placement_that_may_have_changed_is_refused() {
    let is_refused = |zones: &[&str]| {
        let state = after(&State::default(), &create(zones, 3)).unwrap();
        after(&state, &Command::SetPresence { number: NodeId(1), from: None, to: Presence::Away }).is_err()
    };
    assert!(is_refused(&["a", "a", "b", "c"]));
    assert!(!is_refused(&["a", "b", "c"]) && !is_refused(&[""; 5]));
}

/// Otherwise, the report of the second replica would raise the epoch only on the nodes that had applied the command.
#[test]
fn a_partition_of_two_replicas_is_created_with_one() {
    let holders =
        |state: &State| Vec::from_iter(state.partitions.values().map(|it| it.holders.replicas.len()));
    assert_eq!(holders(&after(&State::default(), &create(&[""; 3], 3)).unwrap()), [3; 4]);
    let mut state = after(&State::default(), &create(&[""; 3], 2)).unwrap();
    assert_eq!(holders(&state), [1; 4]);

    let parent = PartitionId(0);
    for id in Vec::from_iter(state.partitions.keys().copied()) {
        let holders = state.partitions[&id].replicas.clone();
        state = after(&state, &Command::PartitionCreated(id)).unwrap();
        state = after(&state, &Command::ReportHolders { group: id.group(), holders, index: 1 }).unwrap();
    }
    state =
        after(&state, &Command::ChangeSetting { setting: meta::Setting::Partitions, from: Some(4), to: 8 })
            .unwrap();
    state = after(&state, &Command::Split(SplitCommand::Begin { parent, generation: 1, bytes: 0 })).unwrap();
    assert_eq!(holders(&state), [2, 2, 2, 2, 1]);
}

fn create(zones: &[&str], replicas: u32) -> Command {
    let member = |(number, zone): (usize, &&str)| Member {
        name: format!("node{number}"),
        address: format!("node{number}:8080"),
        update_number: 0,
        zone: zone.to_string(),
        weight: 1,
        disk_id: format!("disk{number}"),
        state: MemberState::Active,
    };
    Command::CreateCluster(CreateCluster {
        cluster_id: "id".into(),
        cluster_name: "rushkv".into(),
        version: meta::FIRST_VERSION,
        replicas,
        partitions: 4,
        awaits_restore: false,
        members: meta::number_members(zones.iter().enumerate().map(member)),
    })
}
