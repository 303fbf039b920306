//! The cluster versions that this program supports. A cluster version determines which commands and formats may be used.

pub use crate::types::FIRST_VERSION;

/// Returns the newest cluster version that this program supports.
pub fn supported_version() -> u32 {
    #[cfg(feature = "testing")]
    if crate::dev_build::is_next_release() {
        return FIRST_VERSION + 1;
    }
    FIRST_VERSION
}
