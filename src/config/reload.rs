//! Compares configurations on reload, and applies the settings that don't need a restart.

use super::keys::Reload;
use super::print::toml_value;
use super::{LoadedConfig, Setting};

/// A key whose value has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub key: &'static str,
    pub old: String,
    pub new: String,
    /// What is needed for the new value to take effect.
    pub applied_by: Reload,
}

/// Lists the keys whose values differ between two configurations, in the order of [`KEYS`](super::keys::KEYS).
pub fn changes(old: &LoadedConfig, new: &LoadedConfig) -> Vec<Change> {
    let pairs = old.settings.iter().zip(&new.settings);
    pairs
        .filter(|(old, new)| old.value != new.value)
        .map(|(old, new)| Change {
            key: new.key.name,
            old: toml_value(old),
            new: toml_value(new),
            applied_by: new.key.reload,
        })
        .collect()
}

impl LoadedConfig {
    /// Applies the settings from `new` that can change at runtime. The others keep their current values, so that the
    /// next reload reports them again.
    pub fn apply_live(&mut self, new: &LoadedConfig) {
        let live = |setting: &Setting| setting.key.reload == Reload::Live;
        for (old, new) in self.settings.iter_mut().zip(&new.settings).filter(|(_, new)| live(new)) {
            *old = new.clone();
        }
        self.config.apply_live(&new.config);
    }
}
