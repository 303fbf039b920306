//! The cluster versions that this program supports. A cluster version determines which commands and formats may be used.

pub use crate::types::FIRST_VERSION;

/// Returns the newest cluster version that this program supports.
pub fn supported_version() -> u32 {
    FIRST_VERSION
}
