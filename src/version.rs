//! The cluster versions that this program supports. A cluster version determines which commands and formats may be used.

/// The cluster version of the first release.
pub const FIRST_VERSION: u32 = 2;

/// Returns the newest cluster version that this program supports.
pub fn supported_version() -> u32 {
    FIRST_VERSION + u32::from(crate::dev_build::is_next_release())
}
