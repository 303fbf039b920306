//! The cluster versions that this program supports. A cluster version determines which commands and formats may be used.

pub use crate::types::FIRST_VERSION;

/// The version after that of baa6e215.
pub const VERSION_3: u32 = 3;

/// Followers serve linearizable reads.
pub const VERSION_4: u32 = 4;

/// A restore creates the partitions that its data needs, and transactions form convoys.
pub const VERSION_5: u32 = 5;

/// The server counts and deletes ranges, and a page of a scan can end at a key that it does not show.
pub const VERSION_6: u32 = 6;

/// Returns the newest cluster version that this program supports.
pub fn supported_version() -> u32 {
    VERSION_6
}
