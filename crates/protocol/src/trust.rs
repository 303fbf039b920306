//! Which servers a client accepts.

use std::path::PathBuf;

/// The certificate authorities (CAs) that a client trusts.
#[derive(Debug, Clone)]
pub enum Trust {
    /// The CA whose public key has this SHA-256 hash.
    KeyHash([u8; 32]),
    /// The CAs in this file.
    File(PathBuf),
    /// The CAs of the cluster secret in this file, with which the client also identifies itself. Needs the feature `secret`.
    Secret(PathBuf),
    /// The CAs that the operating system trusts.
    System,
}
