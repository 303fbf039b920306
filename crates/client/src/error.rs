//! RushKV's errors, and how to handle them.
//!
//! ```no_run
//! use rushkv_client::Client;
//! use rushkv_client::error::{Happened, Reason};
//!
//! # async fn example(client: Client) {
//! if let Err(error) = client.put("user:1", "Alice").await {
//!     match (error.reason, error.happened()) {
//!         (Reason::TooLarge, _) => eprintln!("rejected: {error}"),
//!         (_, Happened::No) => eprintln!("nothing was written: {error}"),
//!         (_, Happened::Unknown) => eprintln!("read the key before you retry: {error}"),
//!     }
//! }
//! # }
//! ```
//!
//! The [`Reason`] of an error determines what you should do. Later versions may add reasons.

pub use rushkv_protocol::error::{Error, Happened, MISSING_PARTITIONS, Reason, Result, UNREACHED};
