//! The metadata group (group 0), which stores the cluster's members, placement and settings. Its state is small. Only
//! commands change it, and the whole state is published after each change.
//!
//! For each Raft group, the state contains the desired replicas (`replicas`) and the actual ones (`holders`). The
//! group's leader adds and removes replicas until the group matches the desired replicas, and reports the actual ones.

mod audit;
mod backups;
mod codec;
mod command;
mod declared;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod limits;
mod machine;
mod moves;
mod partition;
mod presence;
mod recovery;
mod replacement;
mod revocations;
mod settings;
mod splits;
mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod token_index;
mod users;
mod version;
mod voters;

pub use audit::{Actor, AuditEntry};
pub use backups::{BackupCommand, Backups, Finding, Restore, VerifiedPoint};
pub use codec::{decode_command, decode_response, decode_state, encode_command};
pub use command::{Command, CreateCluster, Join, Response};
pub use declared::LastDeclared;
pub use limits::{check_bounds, check_id, check_member};
pub use machine::{Machine, STATE_KEY};
pub use moves::MoveControl;
pub use partition::{CreationState, Desired, Holders, Partition};
pub use presence::{Move, Presence};
pub use recovery::Recovery;
pub use revocations::Revocations;
pub use rushkv_base::version::{FIRST_VERSION, supported_version};
pub use settings::{Setting, Settings};
pub use splits::{CHILD_GENERATION, Split, SplitCommand, SplitPhase};
pub use state::{
    Generations, JoinTarget, Member, MemberState, RemovedMember, State, group0_replica, number_members,
};
pub use token_index::{Login, TokenError, TokenIndex};
pub use users::{ANONYMOUS, QuotaLimits, QuotaUpdate, Token, User, UserChange, UserUpdate, Users};
pub use voters::group0_voters;
