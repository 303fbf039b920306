//! RushKV's command-line tools: `rushkv-cli` for data and `rushkvctl` for operators.
//!
//! Both access the cluster only through the client library.

mod backup;
pub mod cli;
pub mod ctl;
mod files;
#[cfg(any(test, feature = "fuzzing"))]
pub use cli::fuzzing;
pub mod history;
mod os;
pub mod terminal;
