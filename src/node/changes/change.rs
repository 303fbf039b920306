//! Changes to the cluster that an operator can plan, and their text form.

use std::fmt;
use std::str::FromStr;

use rushkv_client::address::HostPort;

use crate::error::excerpt;
use crate::limits::{NAME_BYTES_MAX, WEIGHT_MAX};
use crate::meta::Setting;

/// A change that can move replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds the node at this address.
    Join(String),
    Leave(String),
    /// Moves the replicas of a node that is down. If an address is given, the node at that address joins first.
    Replace(String, Option<String>),
    SetReplicas(u64),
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
            Change::SetReplicas(replicas) => write!(f, "set replicas={replicas}"),
            Change::SetWeight(node, weight) => write!(f, "set weight {node}={weight}"),
            Change::Rebalance => f.write_str("rebalance"),
        }
    }
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Change, String> {
        // No change has more than three words.
        let words: Vec<&str> = text.split_whitespace().take(4).collect();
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
            ["set", assignment] => match assignment.split_once('=') {
                Some(("replicas", value)) => match Setting::Replicas.parse(value) {
                    Ok(replicas) => Ok(Change::SetReplicas(replicas)),
                    Err(hint) => Err(format!("the number of replicas is \"{value}\"; {hint}")),
                },
                Some((name, _)) => Err(format!(
                    "{name} moves no replicas, so there is nothing to plan; use rushkvctl cluster set {}",
                    excerpt(assignment)
                )),
                None => Err(USAGE.into()),
            },
            _ => Err(unknown()),
        }
    }
}

impl Change {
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
                "\"{id}\" is not a plan id; use the one that rushkvctl plan shows, for example leave/node4/3f2a91c0"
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
            ("set weight=2", "weight moves no replicas"),
            ("set replace_after=1h", "use rushkvctl cluster set replace_after=1h"),
        ] {
            let error = text.parse::<Change>().unwrap_err();
            assert!(error.contains(hint), "{text}: {error}");
        }
        for id in ["", "leave", "leave/", "leave/node4", "/00000000"] {
            assert!(Change::of_plan(id).is_err(), "{id}");
        }
    }
}
