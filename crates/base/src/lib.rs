//! The ids, limits and helpers that all layers of the RushKV server share. This crate is a part of the server, and its
//! interface may change in any release.
//!
//! | module | use it to |
//! |---|---|
//! | [`types`] | identify nodes, replicas and log entries |
//! | [`limits`] | look up a limit, and the reason for it |
//! | [`fair_limit`] | share a limit among users |
//! | [`codec`] | encode and decode binary formats |
//! | [`corruption`] | learn why a replica or an engine was found corrupted |
//! | [`disk`] | create and replace files durably |
//! | [`runtime`] | spawn tasks, read the wall clock and generate random numbers |
//! | [`registry`] | create metrics |
//! | [`hint`] | tell an operator what to do about an error |
//! | [`version`] | find the cluster versions that this program supports |
//! | [`waits`] | record where the time of a call goes |
//!
//! # Test hooks
//!
//! The feature `testing` lets tests change how the server behaves. Without it, each hook is a constant or does nothing,
//! so callers need no `cfg`. Only dev-dependencies enable the feature (`docs/decisions/code.md`).
//!
//! | hook | lets a test |
//! |---|---|
//! | `runtime::World` | run all tasks on one thread, with simulated time and random numbers |
//! | [`injected!`] | enable a bug, to check that the simulation detects it |
//! | [`crash_point`] | kill the process at a named place |
//! | [`dev_build`] | shorten the pauses of background loops, or run a node as the next release |

pub mod codec;
pub mod corruption;
pub mod crash_point;
pub mod dev_build;
pub mod disk;
pub mod fair_limit;
pub mod hint;
pub mod limits;
pub mod registry;
pub mod runtime;
#[cfg(feature = "test-logs")]
pub mod test_logs;
pub mod types;
pub mod version;
pub mod waits;
