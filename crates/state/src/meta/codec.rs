//! The stored form of the metadata group's state and commands: a version, the [derived encoding](rushkv_base::codec::encode),
//! and for the state a checksum. `docs/internals/formats/engine.md` describes it.

use std::io;
use std::sync::Arc;

use borsh::BorshDeserialize;
use bytes::Bytes;
use rushkv_base::codec::{Malformed, decode, encode, verified, with_checksum};
use rushkv_raft::StateError;

use super::command::{Command, CreateCluster, Response};
use super::declared::LastDeclared;
use super::state::State;
use super::supported_version;

/// Version of the encoding, stored in the first byte of each encoded value.
const VERSION: u8 = 2;

/// Names of the formats in error messages.
const STATE: &str = "metadata state";
const COMMAND: &str = "metadata command";

fn decode_versioned<T: BorshDeserialize>(what: &'static str, bytes: &[u8]) -> Result<T, Malformed> {
    match bytes.split_first() {
        Some((&VERSION, value)) => decode(what, value),
        Some((other, _)) => Err(Malformed::new(what, format!("unsupported version {other}"))),
        None => Err(Malformed::new(what, "it is empty")),
    }
}

fn check_cluster_version(what: &'static str, version: u32) -> Result<(), Malformed> {
    match supported_version() {
        supported if version <= supported => Ok(()),
        supported => Err(Malformed::new(
            what,
            format!("cluster version {version} is newer than this program, which supports up to {supported}"),
        )),
    }
}

pub fn encode_command(command: &Command) -> Bytes {
    encode(&(VERSION, command))
}

/// Decodes a command.
///
/// # Errors
/// Returns an error if the bytes are not a command that this version knows.
pub fn decode_command(bytes: &[u8]) -> Result<Command, Malformed> {
    let command = decode_versioned(COMMAND, bytes)?;
    let mut inner = &command;
    while let Command::Audited { command, .. } | Command::Planned { command, .. } = inner {
        inner = command;
    }
    match inner {
        Command::CreateCluster(CreateCluster { version, .. }) | Command::SetVersion { version, .. } => {
            check_cluster_version(COMMAND, *version)?;
        }
        Command::SetState(state) => check_state(state)?,
        _ => {}
    }
    Ok(command)
}

/// Decodes the response to a command, or the reason why it was rejected.
pub fn decode_response(bytes: &[u8]) -> Result<Response, String> {
    decode("response of the metadata group", bytes).unwrap_or_else(|malformed| Err(malformed.to_string()))
}

/// Encodes the state and the log index of the command that produced it.
pub(super) fn encode_state(state: &State, revision: u64) -> Bytes {
    let mut out = Vec::from(encode(&(VERSION, revision, state)));
    // Below cluster version 3, this is empty, so the previous release can read the state.
    if *state.users.last_declared != LastDeclared::default() {
        out.extend(encode(&*state.users.last_declared));
    }
    with_checksum(out).into()
}

/// Decodes the state and the log index of the command that produced it.
///
/// # Errors
/// [`StateError::Malformed`] if the checksum does not match. [`StateError::Unsupported`] if it matches but the state
/// can't be decoded: the state is then intact, and a newer version wrote it.
pub fn decode_state(bytes: Bytes) -> Result<(State, u64), StateError> {
    let body = verified(&bytes).ok_or_else(|| Malformed::new(STATE, "checksum mismatch"))?;
    decode_intact(body).map_err(StateError::Unsupported)
}

/// What follows the version in a stored state.
struct Stored {
    revision: u64,
    state: State,
}

impl BorshDeserialize for Stored {
    fn deserialize_reader<R: io::Read>(input: &mut R) -> io::Result<Stored> {
        let (revision, mut state) = <(u64, State)>::deserialize_reader(input)?;
        let mut rest = Vec::new();
        input.read_to_end(&mut rest)?;
        if !rest.is_empty() {
            state.users.last_declared = Arc::new(borsh::from_slice(&rest)?);
        }
        Ok(Stored { revision, state })
    }
}

fn decode_intact(body: &[u8]) -> Result<(State, u64), Malformed> {
    let Stored { revision, state } = decode_versioned(STATE, body)?;
    check_state(&state)?;
    Ok((state, revision))
}

fn check_state(state: &State) -> Result<(), Malformed> {
    check_cluster_version(STATE, state.version)?;
    if state.has_cluster() {
        // Check the routing table here, because the placement code panics if it is invalid.
        state.routing().map_err(|problem| Malformed::new(STATE, problem))?;
    }
    Ok(())
}
