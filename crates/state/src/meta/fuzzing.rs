//! Fuzz targets for the metadata group. Decoders must reject invalid input without panicking, and the state must remain
//! valid after any sequence of commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use rushkv_base::types::{Epoch, GroupId, NodeId, PartitionId, ReplicaId};
use rushkv_protocol::token::TokenHash;

use super::codec::{decode_command, decode_response, decode_state, encode_command, encode_state};
use super::{
    Actor, AuditEntry, Command, CreateCluster, FIRST_VERSION, Join, JoinTarget, Member, MemberState,
    MoveControl, Presence, Setting, State, Token, UserChange, number_members,
};
use crate::access::{Rule, Rules};
use crate::placement::check;

/// Maximum number of partitions. More of them would slow down the fuzz target without finding more bugs.
const PARTITIONS_MAX: u32 = 64;

/// Decodes the input as commands, each preceded by its length as a u16, and applies them to a cluster of three members.
pub fn history(input: &[u8]) -> bool {
    let mut state = State::default();
    apply(&mut state, Command::CreateCluster(form(&["a", "b", "c"])));
    let mut rest = input;
    let mut any = false;
    while let [low, high, tail @ ..] = rest {
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(tail.len());
        let bytes = Bytes::copy_from_slice(&tail[..length]);
        rest = &tail[length..];
        let _ = decode_response(&bytes);
        let Ok(command) = decode_command(&bytes) else { continue };
        let written = encode_command(&command);
        assert_eq!(decode_command(&written).expect("encoded values can be decoded"), command);
        if matches!(&command, Command::CreateCluster(form) if form.partitions > PARTITIONS_MAX) {
            continue;
        }
        any = true;
        apply(&mut state, command);
    }
    any
}

/// Returns whether the placement follows all rules. Exceptions are allowed while members are absent, after a single
/// replica has moved, and after a cancelled change.
fn follows_rules(state: &State) -> bool {
    let Ok(routing) = state.routing() else { return !state.has_cluster() };
    let is_valid = check(&state.placement(), &routing, &state.candidates(), state.replicas).is_ok();
    is_valid && state.absent.is_empty()
}

fn is_exception(command: &Command) -> bool {
    match command {
        // An actor can take its own rights away.
        Command::Audited { entry, command } => entry.actor.token.is_some() || is_exception(command),
        Command::Approve
        | Command::Record
        | Command::SetPresence { .. }
        | Command::MoveReplica { .. }
        | Command::CancelLeave(_)
        | Command::ControlMoves(MoveControl::Cancel(_)) => true,
        _ => false,
    }
}

/// Applies a command twice, and checks that the second time changes nothing.
fn apply(state: &mut State, command: Command) {
    let before = state.clone();
    let is_exception = is_exception(&command);
    let answer = state.apply(command.clone());
    assert!(answer.is_ok() || *state == before, "a rejected command has changed the state");
    let once = state.clone();
    let again = state.apply(command);
    assert_eq!((&again, &*state), (&answer, &once), "a repeated command has changed something");
    assert!(state.routing().is_ok(), "an existing cluster has a valid routing table");
    assert!(is_exception || !follows_rules(&before) || follows_rules(state), "the placement is invalid");
    for nodes in state.placement().values() {
        let distinct: BTreeSet<&NodeId> = nodes.iter().collect();
        assert!(distinct.len() == nodes.len() && !nodes.is_empty(), "{nodes:?} are not different nodes");
    }
    let written = encode_state(state, 9);
    assert_eq!(decode_state(written).expect("encoded values can be decoded"), (once, 9));
}

/// Decodes the input as a state, after appending the correct checksum.
pub fn state(input: &[u8]) -> bool {
    let mut fixed = input.to_vec();
    fixed.extend(crc32c::crc32c(input).to_le_bytes());
    let _ = decode_state(Bytes::copy_from_slice(input));
    let Ok((state, revision)) = decode_state(fixed.into()) else { return false };
    let written = encode_state(&state, revision);
    assert_eq!(decode_state(written).expect("encoded values can be decoded"), (state, revision));
    true
}

fn member(name: &str) -> Member {
    Member {
        name: name.into(),
        address: format!("{name}:1"),
        zone: String::new(),
        weight: 1,
        disk_id: name.repeat(2),
        update_number: 0,
        state: MemberState::Active,
    }
}

fn form(names: &[&str]) -> CreateCluster {
    let members = number_members(names.iter().map(|name| member(name)));
    CreateCluster {
        cluster_id: "id".into(),
        cluster_name: "n".into(),
        version: FIRST_VERSION,
        replicas: 2,
        partitions: 4,
        awaits_restore: false,
        members,
    }
}

pub fn history_seeds() -> Vec<Vec<u8>> {
    let Member { name, address, zone, weight, disk_id, .. } = member("d");
    let join = Join { name, address: address.clone(), zone: zone.clone(), weight, disk_id, version_max: 9 };
    let holders = vec![ReplicaId::new(NodeId(1), 1), ReplicaId::new(NodeId(2), 1)];
    let commands = [
        Command::CreateCluster(form(&["a"])),
        Command::PartitionCreated(PartitionId(2)),
        Command::Join(join),
        Command::UpdateMember { number: NodeId(2), update_number: 1, address, zone, weight: 3 },
        Command::ReportHolders { group: GroupId(1), holders: holders.clone(), index: 7 },
        Command::ReplaceDestroyed { partition: PartitionId(1), replica: holders[0] },
        Command::Leave(NodeId(3)),
        Command::RemoveMember(NodeId(3)),
        Command::SetVersion { version: FIRST_VERSION, epoch: Epoch(3) },
        Command::Seal(JoinTarget { cluster_id: "t".into(), addresses: vec!["t:1".into()] }),
        Command::Unseal,
        Command::SetPresence { number: NodeId(2), from: None, to: Presence::Lost },
        Command::MoveReplica { partition: PartitionId(1), from: NodeId(2), to: NodeId(3) },
        Command::SetPresence { number: NodeId(2), from: Some(Presence::Lost), to: Presence::Present },
        Command::ChangeSetting { setting: Setting::Replicas, from: Some(2), to: 3 },
        Command::ChangeSetting { setting: Setting::ReplaceAfter, from: None, to: 600 },
        Command::SetWeight { number: NodeId(2), weight: 4 },
        Command::StartMoves(vec![PartitionId(0), PartitionId(3)]),
        Command::ControlMoves(MoveControl::Cancel(Epoch(3))),
        Command::ControlMoves(MoveControl::Rebalance),
        Command::ControlMoves(MoveControl::Pause),
        Command::Backup(super::BackupCommand::Lease {
            target: 1,
            url_hash: 3,
            runner: "r".into(),
            release: false,
            now: 2,
        }),
        Command::Backup(super::BackupCommand::BeginRestore {
            restore: super::Restore {
                id: 3,
                replaces: None,
                point: "p".into(),
                point_at: 4,
                expired_before: 1,
                losses_hash: 5,
            },
            revision_base: 2,
        }),
    ];
    let framed = |command: &Command| {
        let bytes = encode_command(command);
        [&(bytes.len() as u16).to_le_bytes()[..], &bytes].concat()
    };
    let mut seeds: Vec<Vec<u8>> = commands.iter().chain(&user_commands()).map(framed).collect();
    seeds.push(seeds.concat());
    seeds
}

fn user_commands() -> Vec<Command> {
    let rules = Rules(vec![Rule::parse(b"read,write app/*").expect("the rule is valid")]);
    let token = |id| Token {
        hash: TokenHash::from_bytes([id; 32]),
        created_at: 1,
        expires_at: Some(9),
        is_declared: false,
    };
    let changes = [
        UserChange::Add { rules: rules.clone(), token: Some(token(1)) },
        UserChange::SetRules(rules),
        UserChange::AddToken { token: token(2), others_expire_at: Some(5) },
        UserChange::RevokeToken(token(1).hash),
        UserChange::Remove,
    ];
    let audited = |change: UserChange| Command::Audited {
        entry: AuditEntry::new(1, Actor::named("alice"), &change.describe("app")),
        command: Box::new(Command::ChangeUser { name: "app".into(), change }),
    };
    changes.into_iter().map(audited).collect()
}

pub fn state_seeds() -> Vec<Vec<u8>> {
    let mut formed = State::default();
    apply(&mut formed, Command::CreateCluster(form(&["a", "b"])));
    let mut with_users = formed.clone();
    for command in user_commands().into_iter().take(3) {
        apply(&mut with_users, command);
    }
    let bodies = [State::default(), formed, with_users].map(|state| encode_state(&state, 3));
    bodies.iter().map(|bytes| bytes[..bytes.len() - 4].to_vec()).collect()
}
