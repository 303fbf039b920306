//! The way into a node. A call is first admitted: its caller is identified, and gets a share of the node's memory. An
//! adapter then converts its message for the one entry point, `Api::execute`, which knows no protocol. Nothing here decides
//! where a request runs, or retries it.

mod admission;
mod backend;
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

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
