//! Encoding of the metadata group's state, commands and responses. `docs/internals/formats/engine.md` describes the
//! layout.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{Answer, Command, CreateCluster, Join};
use super::move_codec::{put_control, put_moves, put_partitions, take_control, take_moves, take_partitions};
use super::partition::{CreationState, Holders, Partition};
use super::presence::{Move, Presence};
use super::recovery::Recovery;
use super::settings::Setting;
use super::state::{CLUSTER_VERSION, JoinTarget, Member, MemberState, State, Tombstone};
use super::user_codec::{
    put_audit_entry, put_audit_log, put_user_change, put_users, take_audit_entry, take_audit_log,
    take_user_change, take_users,
};
use super::version::VERSION_2;
use crate::codec::{Malformed, Reader, Writer as _};
use crate::raft::ApplyError;
use crate::types::{Epoch, GroupId, NodeId, PartitionId, ReplicaId};

/// Version of the encoding, stored in the first byte of each encoded value.
const VERSION: u8 = 1;

const CREATE_CLUSTER: u8 = 1;
const CREATED: u8 = 2;
const UPDATE_MEMBER: u8 = 3;
const JOIN: u8 = 4;
const LEAVE: u8 = 5;
const REPORT_HOLDERS: u8 = 6;
const REMOVE_MEMBER: u8 = 7;
const SET_VERSION: u8 = 8;
const SEAL: u8 = 9;
const UNSEAL: u8 = 10;
const REPLACE_DESTROYED: u8 = 11;
const REPLACE_CORRUPTED: u8 = 12;
const CANCEL_LEAVE: u8 = 13;
const RECOVER: u8 = 14;
const CHANGE_USER: u8 = 15;
const AUDITED: u8 = 16;
const SET_PRESENCE: u8 = 17;
const MOVE_REPLICA: u8 = 18;
const CHANGE_SETTING: u8 = 19;
const SET_WEIGHT: u8 = 20;
const START_MOVES: u8 = 21;
const CONTROL_MOVES: u8 = 22;
const APPROVE: u8 = 23;
const RECORD: u8 = 24;
const PLANNED: u8 = 25;

/// Names of the formats in error messages.
const STATE: &str = "metadata state";
const COMMAND: &str = "metadata command";

const DONE: u8 = 0;
const NUMBER: u8 = 1;
const REJECTED: u8 = 2;
const USERS: u8 = 3;
const DENIED: u8 = 4;

fn start(what: &'static str, bytes: Bytes) -> Result<Reader, Malformed> {
    let mut input = Reader::new(what, bytes);
    match input.u8()? {
        VERSION => Ok(input),
        other => Err(input.error(format!("unsupported version {other}"))),
    }
}

/// Reads a cluster version. Fails if the version is newer than this program supports.
fn cluster_version(input: &mut Reader) -> Result<u32, Malformed> {
    match input.u32()? {
        version @ ..=CLUSTER_VERSION => Ok(version),
        version => Err(input.error(format!(
            "cluster version {version} is newer than this program, which supports up to {CLUSTER_VERSION}"
        ))),
    }
}

pub(super) fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("all counts are below 4 billion"));
}

pub fn encode_command(command: &Command) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    match command {
        Command::CreateCluster(form) => {
            out.put_u8(CREATE_CLUSTER);
            out.write_bytes(form.cluster_id.as_bytes());
            out.write_bytes(form.cluster_name.as_bytes());
            out.put_u32_le(form.version);
            out.put_u32_le(form.replicas);
            out.put_u32_le(form.partitions);
            put_members(&mut out, &form.members);
        }
        Command::PartitionCreated(partition) => {
            out.put_u8(CREATED);
            out.put_u32_le(partition.0);
        }
        Command::UpdateMember { number, update_number, address, zone, weight, impairment } => {
            out.put_u8(UPDATE_MEMBER);
            out.put_u32_le(number.0);
            out.put_u64_le(*update_number);
            out.write_bytes(address.as_bytes());
            out.write_bytes(zone.as_bytes());
            out.put_u32_le(*weight);
            out.put_u32_le(*impairment);
        }
        Command::Join(join) => {
            out.put_u8(JOIN);
            out.write_bytes(join.name.as_bytes());
            out.write_bytes(join.address.as_bytes());
            out.write_bytes(join.zone.as_bytes());
            out.put_u32_le(join.weight);
            out.write_bytes(join.disk_id.as_bytes());
            out.put_u32_le(join.version_max);
        }
        Command::Leave(number) => {
            out.put_u8(LEAVE);
            out.put_u32_le(number.0);
        }
        Command::CancelLeave(number) => {
            out.put_u8(CANCEL_LEAVE);
            out.put_u32_le(number.0);
        }
        Command::ReportHolders { group, holders, index } => {
            out.put_u8(REPORT_HOLDERS);
            out.put_u32_le(group.0);
            out.put_u64_le(*index);
            put_replicas(&mut out, holders);
        }
        Command::ReplaceCorrupted { partition, replica, at } => {
            out.put_u8(REPLACE_CORRUPTED);
            out.put_u32_le(partition.0);
            out.put_u64_le(replica.0);
            out.put_u64_le(*at);
        }
        Command::ReplaceDestroyed { partition, replica } => {
            out.put_u8(REPLACE_DESTROYED);
            out.put_u32_le(partition.0);
            out.put_u64_le(replica.0);
        }
        Command::RemoveMember(number) => {
            out.put_u8(REMOVE_MEMBER);
            out.put_u32_le(number.0);
        }
        Command::Seal(target) => {
            out.put_u8(SEAL);
            put_sealed(&mut out, target);
        }
        Command::Unseal => out.put_u8(UNSEAL),
        Command::Recover(recovery) => {
            out.put_u8(RECOVER);
            out.write_bytes(recovery.cluster_id.as_bytes());
            out.put_u32_le(recovery.group0.0);
            put_count(&mut out, recovery.members.len());
            recovery.members.iter().for_each(|number| out.put_u32_le(number.0));
            put_count(&mut out, recovery.partitions.len());
            for (partition, replica) in &recovery.partitions {
                out.put_u32_le(partition.0);
                out.put_u64_le(replica.0);
            }
        }
        Command::SetVersion { version, epoch } => {
            out.put_u8(SET_VERSION);
            out.put_u32_le(*version);
            out.put_u64_le(epoch.0);
        }
        Command::ChangeUser { name, change } => {
            out.put_u8(CHANGE_USER);
            out.write_bytes(name.as_bytes());
            put_user_change(&mut out, change);
        }
        Command::SetPresence { number, from, to } => {
            out.put_u8(SET_PRESENCE);
            out.put_u32_le(number.0);
            out.put_u8(from.map_or(ANY_PRESENCE, presence_code));
            out.put_u8(presence_code(*to));
        }
        Command::MoveReplica { partition, from, to } => {
            out.put_u8(MOVE_REPLICA);
            out.put_u32_le(partition.0);
            put_move(&mut out, Move { from: *from, to: *to });
        }
        Command::ChangeSetting { setting, from, to } => {
            out.put_u8(CHANGE_SETTING);
            out.put_u8(setting_code(*setting));
            out.put_u64_le(from.unwrap_or(NO_VALUE));
            out.put_u64_le(*to);
        }
        Command::SetWeight { number, weight } => {
            out.put_u8(SET_WEIGHT);
            out.put_u32_le(number.0);
            out.put_u32_le(*weight);
        }
        Command::StartMoves(partitions) => {
            out.put_u8(START_MOVES);
            put_partitions(&mut out, partitions);
        }
        Command::ControlMoves(control) => {
            out.put_u8(CONTROL_MOVES);
            put_control(&mut out, *control);
        }
        Command::Approve => out.put_u8(APPROVE),
        Command::Record => out.put_u8(RECORD),
        Command::Planned { basis, command } => {
            out.put_u8(PLANNED);
            out.put_u32_le(*basis);
            out.write_bytes(&encode_command(command));
        }
        Command::Audited { entry, command } => {
            out.put_u8(AUDITED);
            put_audit_entry(&mut out, entry);
            out.write_bytes(&encode_command(command));
        }
    }
    out.freeze()
}

/// Decodes a command.
///
/// # Errors
/// Returns an error if the bytes are not a command that this version knows.
pub fn decode_command(bytes: Bytes) -> Result<Command, Malformed> {
    decode_nested(bytes, &[AUDITED, PLANNED])
}

/// Decodes a command that may be wrapped by `wrappers`, in this order. Unlimited nesting could exhaust the stack.
fn decode_nested(bytes: Bytes, wrappers: &[u8]) -> Result<Command, Malformed> {
    let mut input = start(COMMAND, bytes)?;
    let command = match input.u8()? {
        AUDITED if wrappers.contains(&AUDITED) => {
            let entry = take_audit_entry(&mut input)?;
            Command::Audited { entry, command: Box::new(decode_nested(input.bytes()?, &[PLANNED])?) }
        }
        PLANNED if wrappers.contains(&PLANNED) => {
            Command::Planned { basis: input.u32()?, command: Box::new(decode_nested(input.bytes()?, &[])?) }
        }
        kind => take_command(kind, &mut input)?,
    };
    input.end()?;
    Ok(command)
}

/// Reads the fields of a command that wraps no other one.
fn take_command(kind: u8, input: &mut Reader) -> Result<Command, Malformed> {
    Ok(match kind {
        CREATE_CLUSTER => Command::CreateCluster(CreateCluster {
            cluster_id: input.string()?,
            cluster_name: input.string()?,
            version: cluster_version(input)?,
            replicas: input.u32()?,
            partitions: input.u32()?,
            members: take_members(input)?,
        }),
        CREATED => Command::PartitionCreated(PartitionId(input.u32()?)),
        UPDATE_MEMBER => Command::UpdateMember {
            number: NodeId(input.u32()?),
            update_number: input.u64()?,
            address: input.string()?,
            zone: input.string()?,
            weight: input.u32()?,
            impairment: input.u32()?,
        },
        JOIN => Command::Join(Join {
            name: input.string()?,
            address: input.string()?,
            zone: input.string()?,
            weight: input.u32()?,
            disk_id: input.string()?,
            version_max: input.u32()?,
        }),
        LEAVE => Command::Leave(NodeId(input.u32()?)),
        CANCEL_LEAVE => Command::CancelLeave(NodeId(input.u32()?)),
        REPORT_HOLDERS => {
            let group = GroupId(input.u32()?);
            let index = input.u64()?;
            Command::ReportHolders { group, index, holders: take_replicas(input)? }
        }
        REPLACE_CORRUPTED => Command::ReplaceCorrupted {
            partition: PartitionId(input.u32()?),
            replica: ReplicaId(input.u64()?),
            at: input.u64()?,
        },
        REPLACE_DESTROYED => Command::ReplaceDestroyed {
            partition: PartitionId(input.u32()?),
            replica: ReplicaId(input.u64()?),
        },
        REMOVE_MEMBER => Command::RemoveMember(NodeId(input.u32()?)),
        SEAL => Command::Seal(take_sealed(input)?),
        UNSEAL => Command::Unseal,
        RECOVER => Command::Recover(take_recovery(input)?),
        SET_VERSION => Command::SetVersion { version: cluster_version(input)?, epoch: Epoch(input.u64()?) },
        CHANGE_USER => Command::ChangeUser { name: input.string()?, change: take_user_change(input)? },
        SET_PRESENCE => Command::SetPresence {
            number: NodeId(input.u32()?),
            from: match input.u8()? {
                ANY_PRESENCE => None,
                code => Some(presence(code, input)?),
            },
            to: take_presence(input)?,
        },
        MOVE_REPLICA => {
            let (partition, Move { from, to }) = (PartitionId(input.u32()?), take_move(input)?);
            Command::MoveReplica { partition, from, to }
        }
        CHANGE_SETTING => Command::ChangeSetting {
            setting: take_setting(input)?,
            from: Some(input.u64()?).filter(|from| *from != NO_VALUE),
            to: input.u64()?,
        },
        SET_WEIGHT => Command::SetWeight { number: NodeId(input.u32()?), weight: input.u32()? },
        START_MOVES => Command::StartMoves(take_partitions(input)?),
        APPROVE => Command::Approve,
        RECORD => Command::Record,
        CONTROL_MOVES => Command::ControlMoves(take_control(input)?),
        other => return Err(input.error(format!("unknown kind {other}"))),
    })
}

/// Encodes the state and the log index of the command that produced it.
pub(super) fn encode_state(state: &State, revision: u64) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    out.put_u64_le(revision);
    out.write_bytes(state.cluster_id.as_bytes());
    out.write_bytes(state.cluster_name.as_bytes());
    out.put_u32_le(state.version);
    out.put_u64_le(state.epoch.0);
    out.put_u32_le(state.replicas);
    out.put_u32_le(state.next_number.0);
    put_members(&mut out, &state.members);
    put_count(&mut out, state.removed.len());
    for (number, tombstone) in &state.removed {
        out.put_u32_le(number.0);
        out.write_bytes(tombstone.name.as_bytes());
        out.write_bytes(tombstone.disk_id.as_bytes());
    }
    put_holders(&mut out, &state.group0);
    out.put_u32_le(state.next_partition.0);
    put_count(&mut out, state.partitions.len());
    for (id, partition) in &state.partitions {
        out.put_u32_le(id.0);
        out.put_u64_le(partition.first);
        out.put_u64_le(partition.generation);
        out.put_u8(u8::from(partition.is_serving));
        out.put_u8(match partition.creation {
            CreationState::Creating => 0,
            CreationState::Created => 1,
        });
        put_replicas(&mut out, &partition.initial_replicas);
        put_replicas(&mut out, &partition.replicas);
        put_holders(&mut out, &partition.holders);
        put_count(&mut out, partition.incarnations.len());
        for (number, incarnation) in &partition.incarnations {
            out.put_u32_le(number.0);
            out.put_u32_le(*incarnation);
        }
        out.put_u64_le(partition.replaced_at);
    }
    // Until the cluster version is raised, the state must remain readable by older releases.
    if state.version >= VERSION_2 {
        put_users(&mut out, &state.users);
        put_audit_log(&mut out, &state.audit_log);
        put_count(&mut out, state.absent.len());
        for (number, presence) in &state.absent {
            out.put_u32_le(number.0);
            out.put_u8(presence_code(*presence));
        }
        put_count(&mut out, state.moves.len());
        for (partition, it) in &state.moves {
            out.put_u32_le(partition.0);
            put_move(&mut out, *it);
        }
        put_count(&mut out, state.settings.len());
        for (setting, value) in &state.settings {
            out.put_u8(setting_code(*setting));
            out.put_u64_le(*value);
        }
        put_moves(&mut out, state);
    }
    if let Some(target) = &state.sealed {
        put_sealed(&mut out, target);
    }
    let sum = crc32c::crc32c(&out);
    out.put_u32_le(sum);
    out.freeze()
}

/// Decodes the state and the log index of the command that produced it.
///
/// # Errors
/// [`ApplyError::Malformed`] if the checksum does not match. [`ApplyError::Unsupported`] if it matches but the state
/// can't be decoded: the state is then intact, and a newer version wrote it.
pub(super) fn decode_state(bytes: Bytes) -> Result<(State, u64), ApplyError> {
    let Some((body, sum)) = bytes.split_last_chunk::<4>() else {
        return Err(Malformed::new(STATE, "too short").into());
    };
    if crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
        return Err(Malformed::new(STATE, "checksum mismatch").into());
    }
    take_state(bytes.slice(..bytes.len() - 4)).map_err(ApplyError::Unsupported)
}

fn take_state(body: Bytes) -> Result<(State, u64), Malformed> {
    let mut input = start(STATE, body)?;
    let revision = input.u64()?;
    let mut state = State {
        cluster_id: input.string()?,
        cluster_name: input.string()?,
        version: cluster_version(&mut input)?,
        epoch: Epoch(input.u64()?),
        replicas: input.u32()?,
        next_number: NodeId(input.u32()?),
        members: take_members(&mut input)?,
        ..State::default()
    };
    for _ in 0..input.u32()? {
        let number = NodeId(input.u32()?);
        let tombstone = Tombstone { name: input.string()?, disk_id: input.string()? };
        state.removed.insert(number, tombstone);
    }
    state.group0 = take_holders(&mut input)?;
    state.next_partition = PartitionId(input.u32()?);
    for _ in 0..input.u32()? {
        let id = PartitionId(input.u32()?);
        let (first, generation, is_serving) = (input.u64()?, input.u64()?, input.u8()? != 0);
        let creation = match input.u8()? {
            0 => CreationState::Creating,
            1 => CreationState::Created,
            other => return Err(input.error(format!("unknown creation state {other}"))),
        };
        let initial_replicas = take_replicas(&mut input)?;
        let replicas = take_replicas(&mut input)?;
        let holders = take_holders(&mut input)?;
        let mut incarnations = BTreeMap::new();
        for _ in 0..input.u32()? {
            incarnations.insert(NodeId(input.u32()?), input.u32()?);
        }
        let replaced_at = input.u64()?;
        let partition = Partition {
            first,
            generation,
            is_serving,
            creation,
            initial_replicas,
            replicas,
            holders,
            incarnations,
            replaced_at,
        };
        state.partitions.insert(id, partition);
    }
    if state.version >= VERSION_2 {
        state.users = take_users(&mut input)?;
        state.audit_log = take_audit_log(&mut input)?;
        for _ in 0..input.u32()? {
            state.absent.insert(NodeId(input.u32()?), take_presence(&mut input)?);
        }
        for _ in 0..input.u32()? {
            state.moves.insert(PartitionId(input.u32()?), take_move(&mut input)?);
        }
        for _ in 0..input.u32()? {
            state.settings.insert(take_setting(&mut input)?, input.u64()?);
        }
        take_moves(&mut input, &mut state)?;
    }
    if input.remaining() > 0 {
        state.sealed = Some(take_sealed(&mut input)?);
    }
    if state.has_cluster() {
        // Check the routing table here, because the placement code panics if it is invalid.
        state.routing().map_err(|problem| input.error(problem))?;
    }
    input.end()?;
    Ok((state, revision))
}

/// Encodes the response to a command, or the reason why it was rejected.
pub(super) fn encode_answer(result: &Result<Answer, String>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    match result {
        Ok(Answer::Done) => out.put_u8(DONE),
        Ok(Answer::Denied) => out.put_u8(DENIED),
        Ok(Answer::Number(number)) => {
            out.put_u8(NUMBER);
            out.put_u32_le(number.0);
        }
        Ok(Answer::Users(revision)) => {
            out.put_u8(USERS);
            out.put_u64_le(*revision);
        }
        Err(refusal) => {
            out.put_u8(REJECTED);
            out.write_bytes(refusal.as_bytes());
        }
    }
    out.freeze()
}

/// Decodes the response to a command, or the reason why it was rejected.
pub fn decode_answer(bytes: &Bytes) -> Result<Answer, String> {
    let decode = || -> Result<Result<Answer, String>, Malformed> {
        let mut input = start("response of the metadata group", bytes.clone())?;
        let answer = match input.u8()? {
            DONE => Ok(Answer::Done),
            DENIED => Ok(Answer::Denied),
            NUMBER => Ok(Answer::Number(NodeId(input.u32()?))),
            USERS => Ok(Answer::Users(input.u64()?)),
            REJECTED => Err(input.string()?),
            other => return Err(input.error(format!("unknown kind {other}"))),
        };
        input.end()?;
        Ok(answer)
    };
    decode().unwrap_or_else(|malformed| Err(malformed.to_string()))
}

fn put_members(out: &mut BytesMut, members: &BTreeMap<NodeId, Member>) {
    put_count(out, members.len());
    for (number, member) in members {
        out.put_u32_le(number.0);
        out.write_bytes(member.name.as_bytes());
        out.write_bytes(member.address.as_bytes());
        out.put_u64_le(member.update_number);
        out.write_bytes(member.zone.as_bytes());
        out.put_u32_le(member.weight);
        out.put_u32_le(member.impairment);
        out.write_bytes(member.disk_id.as_bytes());
        out.put_u8(match member.state {
            MemberState::Active => 0,
            MemberState::Leaving => 1,
        });
    }
}

fn take_members(input: &mut Reader) -> Result<BTreeMap<NodeId, Member>, Malformed> {
    let mut members = BTreeMap::new();
    for _ in 0..input.u32()? {
        let number = NodeId(input.u32()?);
        let member = Member {
            name: input.string()?,
            address: input.string()?,
            update_number: input.u64()?,
            zone: input.string()?,
            weight: input.u32()?,
            impairment: input.u32()?,
            disk_id: input.string()?,
            state: match input.u8()? {
                0 => MemberState::Active,
                1 => MemberState::Leaving,
                other => return Err(input.error(format!("unknown member state {other}"))),
            },
        };
        members.insert(number, member);
    }
    Ok(members)
}

/// The code for a [`Command::SetPresence`] that accepts any current presence.
const ANY_PRESENCE: u8 = 255;

pub(super) fn presence_code(presence: Presence) -> u8 {
    match presence {
        Presence::Present => 0,
        Presence::Away => 1,
        Presence::Lost => 2,
        Presence::Drained => 3,
    }
}

fn presence(code: u8, input: &Reader) -> Result<Presence, Malformed> {
    match code {
        0 => Ok(Presence::Present),
        1 => Ok(Presence::Away),
        2 => Ok(Presence::Lost),
        3 => Ok(Presence::Drained),
        other => Err(input.error(format!("unknown presence {other}"))),
    }
}

fn take_presence(input: &mut Reader) -> Result<Presence, Malformed> {
    let code = input.u8()?;
    presence(code, input)
}

fn put_move(out: &mut BytesMut, Move { from, to }: Move) {
    out.put_u32_le(from.0);
    out.put_u32_le(to.0);
}

fn take_move(input: &mut Reader) -> Result<Move, Malformed> {
    Ok(Move { from: NodeId(input.u32()?), to: NodeId(input.u32()?) })
}

/// The code for a [`Command::ChangeSetting`] that expects the setting to have no value yet.
const NO_VALUE: u64 = u64::MAX;

fn setting_code(setting: Setting) -> u8 {
    match setting {
        Setting::Replicas => 0,
        Setting::ReplaceAfter => 1,
        Setting::ScrubInterval => 2,
        Setting::MoveRate => 3,
    }
}

fn take_setting(input: &mut Reader) -> Result<Setting, Malformed> {
    let code = input.u8()?;
    let setting = Setting::ALL.into_iter().find(|setting| setting_code(*setting) == code);
    setting.ok_or_else(|| input.error(format!("unknown setting {code}")))
}

fn take_recovery(input: &mut Reader) -> Result<Recovery, Malformed> {
    let (cluster_id, group0) = (input.string()?, NodeId(input.u32()?));
    let members = (0..input.u32()?).map(|_| input.u32().map(NodeId)).collect::<Result<_, _>>()?;
    let mut partitions = BTreeMap::new();
    for _ in 0..input.u32()? {
        partitions.insert(PartitionId(input.u32()?), ReplicaId(input.u64()?));
    }
    Ok(Recovery { cluster_id, members, group0, partitions })
}

fn put_sealed(out: &mut BytesMut, target: &JoinTarget) {
    out.write_bytes(target.cluster_id.as_bytes());
    put_count(out, target.addresses.len());
    for address in &target.addresses {
        out.write_bytes(address.as_bytes());
    }
}

fn take_sealed(input: &mut Reader) -> Result<JoinTarget, Malformed> {
    let cluster_id = input.string()?;
    let addresses = (0..input.u32()?).map(|_| input.string()).collect::<Result<_, _>>()?;
    Ok(JoinTarget { cluster_id, addresses })
}

pub(super) fn put_replicas(out: &mut BytesMut, replicas: &[ReplicaId]) {
    put_count(out, replicas.len());
    for replica in replicas {
        out.put_u64_le(replica.0);
    }
}

pub(super) fn take_replicas(input: &mut Reader) -> Result<Vec<ReplicaId>, Malformed> {
    (0..input.u32()?).map(|_| input.u64().map(ReplicaId)).collect()
}

fn put_holders(out: &mut BytesMut, holders: &Holders) {
    out.put_u64_le(holders.index);
    put_replicas(out, &holders.replicas);
}

fn take_holders(input: &mut Reader) -> Result<Holders, Malformed> {
    Ok(Holders { index: input.u64()?, replicas: take_replicas(input)? })
}
