//! The way into a node. A call is first admitted: its caller is identified, and gets a share of the node's memory. An
//! adapter then converts its message for the one entry point, `Api::execute`, which knows no protocol. Nothing here decides
//! where a request runs.
//!
//! A part imports only from the rows below its own, which `tests/library/tidy.rs` enforces:
//!
//! | parts | purpose |
//! |---|---|
//! | `server` | ports and connections; passes each request to one of the two adapters |
//! | `http` | the HTTP API and the console; passes administrative calls on to `grpc` |
//! | `grpc` | the gRPC services |
//! | `entry` | checks and runs the requests for keys |
//! | `admission` | callers, their shares, and the memory of requests and responses |
//! | `control_plane` | health, tokens and topology of the node; tests replace it and `backend` with `fake` |
//! | `backend` | the data calls of the node |
//! | `deadline`, `listen`, `options`, `wire` | deadlines, the accept loop, settings, and the conversion of messages |

mod admission;
mod backend;
mod control_plane;
mod deadline;
mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod grpc;
pub(crate) mod http;
mod listen;
mod options;
pub mod server;
mod wire;

pub use backend::Backend;
pub use control_plane::ControlPlane;
pub(crate) use listen::stopped;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
