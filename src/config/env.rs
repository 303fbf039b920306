//! Parses `RUSHKV__SECTION__KEY` environment variables into entries.
//!
//! The prefix has two underscores to avoid conflicts with Kubernetes: if there is a service named `rushkv`, Kubernetes
//! sets variables such as `RUSHKV_PORT` in the containers of its namespace.

use std::ffi::OsString;

use super::Setting;
use super::keys::{KEYS, Key};
use super::layers::suggest_key;
use super::problem::{Origin, Problem};
use super::value::RawValue;

pub const PREFIX: &str = "RUSHKV__";

/// Finds the key for a name such as `RUSHKV_DATA_DIR`. Ignoring it would start a node with the wrong settings.
fn lookalike(name: &str) -> Option<&'static Key> {
    let name = name.starts_with("RUSHKV_").then(|| name.replace("__", "_"))?;
    KEYS.iter().find(|key| key.env_name().replace("__", "_") == name)
}

/// Parses all variables that start with [`PREFIX`]. Ignores the others, unless they only lack underscores.
pub fn read(variables: &[(OsString, OsString)], problems: &mut Vec<Problem>) -> Vec<Setting> {
    let mut matching: Vec<(String, &OsString)> = variables
        .iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value))
        .filter(|(name, _)| name.starts_with(PREFIX) || lookalike(name).is_some())
        .collect();
    matching.sort();
    let mut entries = Vec::new();
    for (name, value) in matching {
        let origin = Origin::Env(name.clone());
        let Some(key) = KEYS.iter().find(|key| key.env_name() == name) else {
            let full = name.trim_start_matches(PREFIX).replace("__", ".").to_lowercase();
            let hint = match lookalike(&name).or_else(|| suggest_key(&full)) {
                Some(key) => format!("did you mean {}?", key.env_name()),
                None => "unset it; list all keys with: rushkv --generate config".to_string(),
            };
            problems.push(Problem::new(origin, "unknown key", hint));
            continue;
        };
        let Some(text) = value.to_str() else {
            problems
                .push(Problem::new(origin, "is not UTF-8", "encode the value as UTF-8").about(key.name, ""));
            continue;
        };
        // An environment file from Windows sets an empty value to a carriage return.
        let raw_value = RawValue::Untyped(if text.trim().is_empty() { "" } else { text }.to_string());
        match Setting::parse(key, &raw_value, origin) {
            Ok(setting) => entries.push(setting),
            Err(problem) => problems.push(*problem),
        }
    }
    entries
}
