//! Pins the bytes of each command and of the state. The encoding is derived, so reordering fields or variants would
//! change it unnoticed.

use rushkv_base::codec::{assert_each_variant, hex_lines};
use rushkv_base::types::{NodeId, PartitionId, ReplicaId};

use crate::access::{Rule, Rules};
use crate::meta::*;
use crate::placement::Tally;

/// Returns the commands that are not among the seeds of the fuzz target.
fn other_commands() -> Vec<Command> {
    let partition = PartitionId(1);
    let replica = ReplicaId::new(NodeId(2), 3);
    let rules = Rules(vec![Rule::parse(b"read app/*").unwrap()]);
    let recovery = Recovery {
        cluster_id: "new".into(),
        members: [NodeId(2)].into(),
        group0: NodeId(2),
        partitions: [(partition, replica)].into(),
        revision_base: 4,
    };
    let report = |finding| Command::Backup(BackupCommand::Report { target: 1, url_hash: 2, finding, now: 3 });
    vec![
        Command::Planned { basis: 1, command: Box::new(Command::CancelLeave(NodeId(2))) },
        Command::CancelLeave(NodeId(2)),
        Command::ReplaceCorrupted { partition, replica, at: 4 },
        Command::Recover(recovery),
        Command::ChangeUser { name: "app".into(), change: UserChange::AddRules(rules.clone()) },
        Command::SetPresence { number: NodeId(2), from: Some(Presence::Drained), to: Presence::Away },
        Command::ChangeSetting { setting: Setting::ScrubInterval, from: None, to: 1 },
        Command::ChangeSetting { setting: Setting::MoveRate, from: None, to: 1 },
        Command::ChangeSetting { setting: Setting::Partitions, from: None, to: 1 },
        Command::ControlMoves(MoveControl::Resume),
        Command::ControlMoves(MoveControl::FinishSplit(partition)),
        Command::Approve,
        Command::Record,
        report(Finding::Verified(VerifiedPoint { point: "p".into(), at: 4, interval_ms: 5 })),
        report(Finding::Problem("gone".into())),
        Command::Backup(BackupCommand::AbortRestore(1)),
        Command::Backup(BackupCommand::FinishRestore {
            id: 1,
            ancestors: vec!["old".into()],
            users: vec![User { name: "app".into(), rules, tokens: Vec::new() }],
            revocations: Revocations { declared: [2].into(), others: [3].into() },
            quotas: [("app/".into(), 4)].into(),
            settings: Settings::default(),
        }),
        Command::Split(SplitCommand::Grow(2)),
        Command::Split(SplitCommand::Begin { parent: partition, generation: 2, bytes: 3 }),
        Command::Split(SplitCommand::Switch(partition)),
        Command::Split(SplitCommand::Opened(partition, Tally { keys: 2, bytes: 3, hash: 4 })),
        Command::Split(SplitCommand::Compared(partition, Tally { keys: 2, bytes: 3, hash: 4 })),
        Command::Split(SplitCommand::Done(partition)),
        Command::RecordOnce,
        Command::ReplaceMember(NodeId(2), super::join("b")),
        Command::ChangeSetting { setting: Setting::ReplaceEmptyDisks, from: None, to: 1 },
        Command::UpdateUsers {
            revision: 1,
            updates: vec![UserUpdate { name: "app".into(), user: None, action: "remove".into() }],
            quotas: vec![QuotaUpdate { prefix: "app/".into(), limit: Some(2) }],
        },
        Command::SetState(Box::default()),
        Command::DeclareUsers {
            revision: 1,
            updates: Vec::new(),
            quotas: vec![QuotaUpdate { prefix: "app/".into(), limit: Some(2) }],
            declared: last_declared(),
        },
        Command::Backup(BackupCommand::Forget(1)),
        Command::Backup(BackupCommand::Divide { id: 1, partitions: 2 }),
    ]
}

fn last_declared() -> LastDeclared {
    let rules = Rules(vec![Rule::parse(b"read app/*").unwrap(), Rule::parse(b"monitor").unwrap()]);
    LastDeclared {
        rules: [("app".into(), LastDeclared::fingerprints(&rules))].into(),
        quotas: [("app/".into(), 3)].into(),
    }
}

#[test]
fn what_was_declared_follows_the_older_encoding_of_the_state() {
    let mut state = State::default();
    let without_checksum = |state: &State| {
        let bytes = codec::encode_state(state, 9);
        assert_eq!(decode_state(bytes.clone()).unwrap(), (state.clone(), 9));
        bytes[..bytes.len() - 4].to_vec()
    };
    let older = without_checksum(&state);
    state.users.last_declared = last_declared().into();
    assert_eq!(
        without_checksum(&state),
        [older, rushkv_base::codec::encode(&last_declared()).into()].concat()
    );
}

/// Returns the encoding of each command. The seeds have their length in front, and the last one repeats the others.
fn encoded_commands() -> Vec<Vec<u8>> {
    let mut seeds = fuzzing::history_seeds();
    seeds.pop();
    let seeds = seeds.into_iter().map(|seed| seed[2..].to_vec());
    seeds.chain(other_commands().iter().map(encode_command).map(Vec::from)).collect()
}

#[test]
fn the_format_of_commands_and_states_never_changes() {
    let values = [encoded_commands(), fuzzing::state_seeds()].concat();
    insta::assert_snapshot!(hex_lines(&values));
}

#[test]
fn each_command_is_pinned() {
    let commands: Vec<Command> =
        encoded_commands().iter().map(|bytes| decode_command(bytes).unwrap()).collect();
    assert_each_variant(&commands);
    assert_each_variant(commands.iter().filter_map(|command| match command {
        Command::Backup(backup) => Some(backup),
        _ => None,
    }));
    assert_each_variant(commands.iter().filter_map(|command| match command {
        Command::Split(split) => Some(split),
        _ => None,
    }));
    assert_each_variant(commands.iter().filter_map(|command| match command {
        Command::ControlMoves(control) => Some(control),
        _ => None,
    }));
}
