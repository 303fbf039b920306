//! Changes to the cluster that an operator can plan, and their text form.

use std::fmt;
use std::str::FromStr;

use rushkv_protocol::address::HostPort;

use crate::error::excerpt;
use crate::limits::{NAME_BYTES_MAX, WEIGHT_MAX};
use crate::meta::Setting;

/// A change to the members, the weights or the settings of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds the node at this address.
    Join(String),
    Leave(String),
    /// Moves the replicas of a node that is down. If an address is given, the node at that address joins first. If it has
    /// the same name, the old member is removed.
    Replace(String, Option<String>),
    Set(Setting, u64),
    SetWeight(String, u32),
    Rebalance,
}

const USAGE: &str = "use \"join HOST:PORT\", \"leave NODE\", \"replace NODE [HOST:PORT]\", \
                     \"set replicas=5\", \"set weight NODE=2\" or \"rebalance\"";

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Join(address) => write!(f, "join {address}"),
            Change::Leave(node) => write!(f, "leave {node}"),
            Change::Replace(node, None) => write!(f, "replace {node}"),
            Change::Replace(node, Some(address)) => write!(f, "replace {node} {address}"),
            Change::Set(setting, value) => write!(f, "set {}={}", setting.name(), setting.show(*value)),
            Change::SetWeight(node, weight) => write!(f, "set weight {node}={weight}"),
            Change::Rebalance => f.write_str("rebalance"),
        }
    }
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Change, String> {
        // No change has more than three words, but a value such as "10 MiB" may contain spaces.
        let joined = text.split_once('=').map(|(name, value)| format!("{name}={}", value.replace(' ', "")));
        let words: Vec<&str> = joined.as_deref().unwrap_or(text).split_whitespace().take(4).collect();
        let unknown = || format!("unknown change \"{}\"; {USAGE}", excerpt(text));
        // Errors and plans repeat the words, so only addresses may be longer than a name.
        let is_long = |word: &&str| word.splitn(2, '=').any(|part| part.len() > NAME_BYTES_MAX);
        let is_address = |word| HostPort::parse(word, None).is_ok();
        let has_address = matches!(words[..], ["join", last] | ["replace", _, last] if is_address(last));
        if words[..words.len() - usize::from(has_address)].iter().any(is_long) {
            return Err(unknown());
        }
        match words[..] {
            ["join", address] => Ok(Change::Join(address.into())),
            ["leave", node] => Ok(Change::Leave(node.into())),
            ["replace", node] => Ok(Change::Replace(node.into(), None)),
            ["replace", node, address] => Ok(Change::Replace(node.into(), Some(address.into()))),
            ["rebalance"] => Ok(Change::Rebalance),
            ["set", "weight", assignment] => {
                let (node, value) = assignment.split_once('=').ok_or(USAGE)?;
                let weight = value.parse::<u32>().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
                let invalid = || format!("the weight is \"{value}\"; use a number from 1 to {WEIGHT_MAX}");
                Ok(Change::SetWeight(node.into(), weight.ok_or_else(invalid)?))
            }
            ["set", assignment] => {
                let (name, value) = assignment.split_once('=').ok_or(USAGE)?;
                let setting = Setting::ALL.into_iter().find(|it| it.name() == name).ok_or_else(|| {
                    let known = Setting::ALL.map(Setting::name).join(", ");
                    format!("unknown setting \"{name}\"; the settings are {known}; for a weight, use set weight NODE=2")
                })?;
                let invalid = |hint| format!("\"{value}\" is not a valid value of {name}; {hint}");
                Ok(Change::Set(setting, setting.parse(value).map_err(invalid)?))
            }
            _ => Err(unknown()),
        }
    }
}

impl Change {
    /// Returns the command of `rushkvctl` that makes this change.
    pub fn command(&self) -> String {
        format!("{} {self}", if matches!(self, Change::Replace(..)) { "node" } else { "cluster" })
    }

    /// Returns the address of the node that joins.
    pub fn address(&self) -> Option<&str> {
        match self {
            Change::Join(address) | Change::Replace(_, Some(address)) => Some(address),
            _ => None,
        }
    }

    /// Returns the name of the member that is replaced.
    pub fn replaced(&self) -> Option<&str> {
        match self {
            Change::Replace(name, _) => Some(name),
            _ => None,
        }
    }

    /// Returns the id of a plan for this change. `digest` identifies the state of the cluster that the plan is based
    /// on.
    pub fn plan_id(&self, digest: u32) -> String {
        format!("{}/{digest:08x}", self.to_string().replace(' ', "/"))
    }

    /// Extracts the change from a plan id.
    pub fn of_plan(id: &str) -> Result<Change, String> {
        let change = id.rsplit_once('/').map(|(change, _)| change.replace('/', " ").parse::<Change>());
        change.and_then(Result::ok).ok_or_else(|| {
            let id = excerpt(id);
            format!(
                "\"{id}\" is not a plan id; use the one that --dry-run prints, for example leave/node4/3f2a91c0"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_plans_have_a_text_form() {
        for text in [
            "join db4:8080",
            "join [fd00::1]:8080",
            "leave node-4",
            "replace node4",
            "replace node4 db5:8080",
            "set replicas=5",
            "set replace_after=90m",
            "set weight node4=2",
            "rebalance",
        ] {
            let change: Change = text.parse().unwrap();
            assert_eq!(change.to_string(), text);
            assert_eq!(Change::of_plan(&change.plan_id(7)), Ok(change));
        }
        assert_eq!(Change::Leave("node4".into()).plan_id(0x3f_2a91), "leave/node4/003f2a91");
    }

    #[test]
    fn invalid_changes_have_a_hint() {
        for (text, hint) in [
            ("", "use \"join HOST:PORT\""),
            ("leave", "use \"join HOST:PORT\""),
            ("set replicas=9", "use a value from 1 to 7"),
            ("set weight node4=0", "use a number from 1 to 1000"),
            ("set weight=2", "set weight NODE=2"),
            ("set replace_after=1x", "use a value from 1s"),
        ] {
            let error = text.parse::<Change>().unwrap_err();
            assert!(error.contains(hint), "{text}: {error}");
        }
        for id in ["", "leave", "leave/", "leave/node4", "/00000000"] {
            assert!(Change::of_plan(id).is_err(), "{id}");
        }
    }
}
