//! Configuration layers: lists of validated values with their origins, merged by figment.

use figment::value::{Dict, Map, Value as FigmentValue};
use figment::{Figment, Metadata, Profile, Provider, Source};

use super::Setting;
use super::keys::{self, KEYS, Key};
use super::problem::suggest;
use super::value::Value;

/// Given an unknown name, suggests the key that the user probably meant.
pub fn suggest_key(full: &str) -> Option<&'static Key> {
    let (section, leaf) = full.rsplit_once('.').unwrap_or(("", full));
    // The name may be correct but in the wrong section. That only identifies a key if the name is unique: "addr", for
    // example, occurs in two sections.
    let same_leaf: Vec<&Key> = KEYS.iter().filter(|key| key.leaf() == leaf).collect();
    if let [only] = same_leaf[..] {
        return keys::find(only.name);
    }
    let similar = |keys: &mut dyn Iterator<Item = &'static Key>| {
        let keys: Vec<&'static Key> = keys.collect();
        let meant = suggest(leaf, keys.iter().map(|key| key.leaf()))?;
        keys.into_iter().find(|key| key.leaf() == meant)
    };
    let is_section = KEYS.iter().any(|key| key.section() == section);
    let near = match is_section {
        // Compare only the names, because the section is the same for all of these keys.
        true => similar(&mut KEYS.iter().filter(|key| key.section() == section)),
        false => None,
    };
    let is_split = is_section && !section.is_empty();
    near.or_else(|| match is_split {
        true => None,
        false => suggest(full, KEYS.iter().map(|key| key.name)).and_then(keys::find),
    })
    .or_else(|| similar(&mut KEYS.iter()))
}

/// The layers, lowest precedence first.
#[derive(Debug, Default)]
pub struct Layers {
    layers: Vec<Vec<Setting>>,
    figment: Figment,
}

/// Adapts a layer to figment's `Provider` trait. The layer's index serves as the name of the source.
struct LayerProvider<'a> {
    index: usize,
    entries: &'a [Setting],
}

impl Provider for LayerProvider<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::from("layer", Source::Custom(self.index.to_string()))
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let mut dict = Dict::new();
        for entry in self.entries {
            let value = match &entry.value {
                Value::Text(text) => FigmentValue::from(text.as_str()),
                Value::Number(number) => FigmentValue::from(*number),
                Value::Bool(value) => FigmentValue::from(*value),
                Value::List(items) => FigmentValue::from(items.clone()),
            };
            match entry.key.section() {
                "" => {
                    dict.insert(entry.key.leaf().to_string(), value);
                }
                section => {
                    let section =
                        dict.entry(section.to_string()).or_insert_with(|| FigmentValue::from(Dict::new()));
                    if let FigmentValue::Dict(_, section) = section {
                        section.insert(entry.key.leaf().to_string(), value);
                    }
                }
            }
        }
        Ok(Profile::Default.collect(dict))
    }
}

impl Layers {
    /// Adds a layer that overrides the existing ones.
    pub fn push(&mut self, entries: Vec<Setting>) {
        let provider = LayerProvider { index: self.layers.len(), entries: &entries };
        self.figment = std::mem::take(&mut self.figment).merge(provider);
        self.layers.push(entries);
    }

    /// Returns the effective value of a key, with its origin.
    pub fn find(&self, name: &str) -> Option<&Setting> {
        let index: usize = self.figment.find_metadata(name)?.source.as_ref()?.custom()?.parse().ok()?;
        // Within a layer the last entry wins, as in figment.
        self.layers.get(index)?.iter().rev().find(|entry| entry.key.name == name)
    }
}
