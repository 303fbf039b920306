//! Settings that apply to the whole cluster, and can change while it is running.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::{PARTITIONS_MAX, REPLICAS_MAX};
use rushkv_protocol::units;

use super::command::check_replicas;
use super::state::State;

/// A setting of the cluster. All values are numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Setting {
    /// The number of replicas of each partition.
    Replicas,
    /// How long a member must be unreachable before its replicas are replaced, in seconds. 0 means never.
    ReplaceAfter,
    /// The pause between scrubs on each node, in seconds. 0 disables scrubbing.
    ScrubInterval,
    /// Maximum rate at which a node sends replicas to others, in bytes per second. 0 means unlimited.
    MoveRate,
    /// The number of partitions, a power of two. 0 means as many as the members and the data need.
    Partitions,
    /// 1 if a node with an empty disk takes the place of the member with its name, once that is away. Otherwise 0.
    ReplaceEmptyDisks,
}

/// Values of settings.
pub type Settings = BTreeMap<Setting, u64>;

/// The text form of a value.
struct Format {
    unit: Unit,
    min: u64,
    max: u64,
    /// The word for 0, if 0 is a valid value.
    zero: Option<&'static str>,
}

#[derive(Clone, Copy)]
enum Unit {
    Count,
    Seconds,
    Bytes,
    /// The only value besides 0 is 1.
    Switch,
}

const YEAR: u64 = 365 * 86_400;

impl Setting {
    pub const ALL: [Setting; 6] = [
        Setting::Replicas,
        Setting::Partitions,
        Setting::ReplaceAfter,
        Setting::ReplaceEmptyDisks,
        Setting::ScrubInterval,
        Setting::MoveRate,
    ];

    /// Returns the setting's name, which is also its key in the `cluster` section of the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Setting::Replicas => "replicas",
            Setting::Partitions => "partitions",
            Setting::ReplaceAfter => "replace_after",
            Setting::ReplaceEmptyDisks => "replace_empty_disks",
            Setting::ScrubInterval => "scrub_interval",
            Setting::MoveRate => "move_rate",
        }
    }

    fn format(self) -> Format {
        match self {
            Setting::Replicas => Format { unit: Unit::Count, min: 1, max: REPLICAS_MAX.into(), zero: None },
            Setting::Partitions => {
                Format { unit: Unit::Count, min: 1, max: PARTITIONS_MAX.into(), zero: Some("auto") }
            }
            Setting::ReplaceAfter => Format { unit: Unit::Seconds, min: 1, max: YEAR, zero: Some("off") },
            Setting::ReplaceEmptyDisks => Format { unit: Unit::Switch, min: 1, max: 1, zero: Some("off") },
            Setting::ScrubInterval => Format { unit: Unit::Seconds, min: 3600, max: YEAR, zero: Some("off") },
            Setting::MoveRate => {
                Format { unit: Unit::Bytes, min: 1 << 20, max: 1 << 40, zero: Some("unlimited") }
            }
        }
    }

    /// Checks a value, and returns it.
    ///
    /// # Errors
    /// Returns a hint that describes valid values.
    pub fn check(self, value: u64) -> Result<u64, String> {
        let Format { min, max, zero, .. } = self.format();
        let fits = (min..=max).contains(&value) && (self != Setting::Partitions || value.is_power_of_two());
        match value == 0 && zero.is_some() || fits {
            true => Ok(value),
            false => Err(self.hint()),
        }
    }

    fn hint(self) -> String {
        format!("use {}", self.values())
    }

    /// Describes the valid values.
    pub fn values(self) -> String {
        let Format { min, max, zero, .. } = self.format();
        let kind = if self == Setting::Partitions { "a power of two" } else { "a value" };
        let range = match min == max {
            true => format!("\"{}\"", self.show(min)),
            false => format!("{kind} from {} to {}", self.show(min), self.show(max)),
        };
        match zero {
            Some(zero) => format!("{range}, or \"{zero}\""),
            None => range,
        }
    }

    /// Parses a value, such as `10m` or `off`.
    ///
    /// # Errors
    /// Returns a hint that describes valid values.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        let Format { unit, zero, .. } = self.format();
        let text = text.trim();
        let is_off = |word: &str| word == "off" && units::switch(text) == Ok(false);
        if zero.is_some_and(|word| word.eq_ignore_ascii_case(text) || is_off(word)) {
            return Ok(0);
        }
        let value = match unit {
            Unit::Count => text.parse().ok(),
            Unit::Seconds => {
                units::duration(text).ok().filter(|it| it.subsec_nanos() == 0).map(|it| it.as_secs())
            }
            Unit::Bytes => units::size(text).ok(),
            Unit::Switch => (units::switch(text) == Ok(true)).then_some(1),
        };
        self.check(value.ok_or_else(|| self.hint())?)
    }

    /// Formats a value in the largest unit that divides it evenly.
    pub fn show(self, value: u64) -> String {
        let Format { unit, zero, .. } = self.format();
        match (unit, zero) {
            (_, Some(zero)) if value == 0 => zero.into(),
            (Unit::Count, _) => value.to_string(),
            (Unit::Seconds, _) => units::show_seconds(value),
            (Unit::Bytes, _) => units::show_size(value),
            (Unit::Switch, _) => "on".into(),
        }
    }
}

impl State {
    /// Returns the value of a setting, or `None` if the cluster does not have one yet.
    pub fn setting(&self, setting: Setting) -> Option<u64> {
        match setting {
            Setting::Replicas => Some(self.replicas.into()),
            _ => self.settings.get(&setting).copied(),
        }
    }

    /// Changes a setting if its current value is `from`, so that the audit log always names the correct old value.
    pub(super) fn change_setting(
        &mut self,
        setting: Setting,
        from: Option<u64>,
        to: u64,
    ) -> Result<(), String> {
        let now = self.setting(setting);
        if now == Some(to) {
            return Ok(());
        }
        if now != from {
            return Err(format!("{} was changed at the same time; try again", setting.name()));
        }
        if setting == Setting::Replicas {
            let replicas = u32::try_from(to).unwrap_or(u32::MAX);
            check_replicas(replicas)?;
            self.replicas = replicas;
            self.place_partitions();
            return Ok(());
        }
        if setting == Setting::Partitions && to > 0 {
            self.want_partitions(to)?;
        }
        self.settings.insert(setting, to);
        self.epoch.0 += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_and_shown_with_units() {
        for (setting, text, value, shown) in [
            (Setting::ReplaceAfter, "off", 0, "off"),
            (Setting::ReplaceAfter, "90s", 90, "90s"),
            (Setting::ReplaceAfter, "600s", 600, "10m"),
            (Setting::ReplaceAfter, "48h", 172_800, "2d"),
            (Setting::ReplaceAfter, "0m", 0, "off"),
            (Setting::Replicas, "3", 3, "3"),
            (Setting::ReplaceEmptyDisks, "on", 1, "on"),
            (Setting::ReplaceEmptyDisks, "off", 0, "off"),
            (Setting::MoveRate, "1024MiB", 1 << 30, "1GiB"),
            (Setting::MoveRate, "unlimited", 0, "unlimited"),
        ] {
            assert_eq!(setting.parse(text), Ok(value));
            assert_eq!(setting.show(value), shown);
            assert_eq!(setting.parse(shown), Ok(value));
        }
        for invalid in ["", "m", "-1m", "10y", "18446744073709551615d", "366d", "on"] {
            let hint = Setting::ReplaceAfter.parse(invalid).unwrap_err();
            assert!(hint.starts_with("use a value"), "{invalid}: {hint}");
        }
        assert_eq!(Setting::Replicas.parse("0").unwrap_err(), "use a value from 1 to 7");
        assert_eq!(
            Setting::MoveRate.parse("1KiB").unwrap_err(),
            "use a value from 1MiB to 1TiB, or \"unlimited\""
        );
    }
}
