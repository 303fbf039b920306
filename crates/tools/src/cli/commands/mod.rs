//! Implements the commands of rushkv-cli, one per file, and their file formats.

pub(super) mod copy;
pub(super) mod credentials;
pub(super) mod data;
mod etcd;
pub(super) mod export;
mod framing;
pub(super) mod guard;
pub(super) mod import;
pub(super) mod import_progress;
pub(super) mod info;
pub(super) mod jsonl;
pub(super) mod lock;
pub(super) mod overview;
mod position_file;
pub(super) mod prefix_deletion;
mod process_tree;
pub(super) mod snapshot;
pub(super) mod txn;
pub(super) mod watch;
pub(super) mod write;
