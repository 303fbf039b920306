//! Rules that define what a user may do. Anything that no rule allows is denied.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::limits::{KEY_BYTES_MAX, check_size};
use rushkv_protocol::error::excerpt;
use rushkv_protocol::{pattern, prefix_end};

/// Something that a rule can allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Read keys.
    Read,
    /// Put, touch and delete keys. The response contains the version of a key, but not its value. Adding to a number
    /// also requires the right to read, because the response contains the new value.
    Write,
    /// Read the state of the cluster and its metrics.
    Monitor,
    /// Change the cluster and its users.
    Admin,
    /// Read all records and the hashes of all tokens, and take cuts.
    Backup,
}

const NAMES: [(&str, Action); 5] = [
    ("read", Action::Read),
    ("write", Action::Write),
    ("monitor", Action::Monitor),
    ("admin", Action::Admin),
    ("backup", Action::Backup),
];

impl Action {
    /// Returns whether the action applies to keys. The others apply to the cluster.
    fn is_for_keys(self) -> bool {
        matches!(self, Action::Read | Action::Write)
    }
}

/// Returns the longest prefix that a rule can have and still allow the whole range from `start` (inclusive) to `end`
/// (exclusive).
pub fn range_prefix<'a>(start: Option<&'a [u8]>, end: Option<&[u8]>) -> &'a [u8] {
    let (start, Some(end)) = (start.unwrap_or_default(), end) else { return &[] };
    let common = start.iter().zip(end).take_while(|(one, other)| one == other).count();
    // All keys with the prefix "app/" form the range from "app/" to "app0", whose bounds only have "app" in common.
    match start.get(..=common) {
        Some(prefix) if prefix_end(prefix).as_deref() == Some(end) => prefix,
        _ => &start[..common],
    }
}

/// A rule that allows some actions. Its text has one of these forms:
///
/// - `read,write app/*`: the actions, a space, and a prefix of keys, which can consist of any bytes. `*` stands for all
///   keys.
/// - `monitor`, `admin` or `backup`: actions that apply to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// At least one action, in order. Either all or none of them apply to keys.
    actions: Vec<Action>,
    /// The prefix of the allowed keys. Empty if the actions apply to the cluster.
    prefix: Bytes,
}

// A rule is stored as its text, so that decoding validates it.
impl BorshSerialize for Rule {
    fn serialize<W: io::Write>(&self, out: &mut W) -> io::Result<()> {
        self.text().serialize(out)
    }
}

impl BorshDeserialize for Rule {
    fn deserialize_reader<R: io::Read>(input: &mut R) -> io::Result<Rule> {
        Rule::parse(&Vec::deserialize_reader(input)?).map_err(io::Error::other)
    }
}

impl Rule {
    /// Creates a rule with a single action. The prefix only matters if the action applies to keys.
    pub fn new(action: Action, prefix: &[u8]) -> Rule {
        let prefix = if action.is_for_keys() { prefix } else { &[] };
        Rule { actions: vec![action], prefix: Bytes::copy_from_slice(prefix) }
    }

    /// Parses a rule as people type it. See [`pattern`] for the prefix.
    ///
    /// # Errors
    /// Returns what is wrong or ambiguous, and how to fix it.
    pub fn parse_typed(text: &[u8]) -> Result<Rule, String> {
        let mut exact = Vec::new();
        let mut rest = text.trim_ascii();
        loop {
            let length = rest.iter().position(|byte| *byte == b',' || byte.is_ascii_whitespace());
            let (name, after) = rest.split_at(length.unwrap_or(rest.len()));
            exact.extend(name.to_ascii_lowercase());
            let Some(next) = after.trim_ascii_start().strip_prefix(b",") else {
                rest = after.get(1..).unwrap_or_default();
                break;
            };
            exact.push(b',');
            rest = next.trim_ascii_start();
        }
        if !rest.is_empty() {
            // A wrong action is the better explanation.
            Rule::parse(&[&exact[..], b" *"].concat())?;
            exact.extend([b" ", pattern::parse(rest)?, b"*"].concat());
        }
        Rule::parse(&exact)
    }

    /// Returns the text that [`Rule::parse_typed`] reads as this rule.
    pub fn typed_text(&self) -> Vec<u8> {
        let mut text = self.text();
        if let Some(space) = text.iter().position(|byte| *byte == b' ') {
            text.truncate(space + 1);
            text.extend(pattern::show(&self.prefix));
        }
        text
    }

    /// Parses the text of a rule as it is stored: each byte after the first space belongs to the prefix.
    ///
    /// # Errors
    /// Returns what is wrong with the text and how to fix it.
    pub fn parse(text: &[u8]) -> Result<Rule, String> {
        let (names, keys) = match text.iter().position(|byte| *byte == b' ') {
            Some(space) => (&text[..space], Some(&text[space + 1..])),
            None => (text, None),
        };
        let mut actions = Vec::new();
        for name in names.split(|byte| *byte == b',') {
            let Some((_, action)) = NAMES.iter().find(|(known, _)| known.as_bytes() == name) else {
                let name = String::from_utf8_lossy(name);
                return Err(format!(
                    "unknown action {:?}; use read, write, monitor, admin or backup",
                    excerpt(&name)
                ));
            };
            actions.push(*action);
        }
        actions.sort_unstable();
        actions.dedup();
        let for_keys = actions.iter().filter(|action| action.is_for_keys()).count();
        if for_keys != 0 && for_keys != actions.len() {
            return Err(
                "monitor, admin and backup apply to the cluster, not to keys; use a separate rule".into()
            );
        }
        let prefix: &[u8] = match (for_keys, keys) {
            (0, None) => &[],
            (0, Some(_)) => {
                return Err("monitor, admin and backup apply to the cluster; omit the keys".into());
            }
            (_, None) => return Err("the keys are missing; use \"read app/*\", or \"read *\" for all".into()),
            (_, Some(keys)) => keys
                .strip_suffix(b"*")
                .ok_or("the keys don't end with \"*\"; use a prefix, such as \"app/*\"")?,
        };
        check_size("the prefix is", prefix.len(), KEY_BYTES_MAX, "bytes").map_err(|error| error.message)?;
        Ok(Rule { actions, prefix: Bytes::copy_from_slice(prefix) })
    }

    /// Returns the rule for what both rules allow, if there is anything.
    fn common(&self, other: &Rule) -> Option<Rule> {
        let (short, long) =
            if self.prefix.len() <= other.prefix.len() { (self, other) } else { (other, self) };
        let actions =
            Vec::from_iter(self.actions.iter().copied().filter(|action| other.actions.contains(action)));
        (!actions.is_empty() && long.prefix.starts_with(&short.prefix))
            .then(|| Rule { actions, prefix: long.prefix.clone() })
    }

    /// Returns the text of the rule.
    pub fn text(&self) -> Vec<u8> {
        let names = NAMES.iter().filter(|(_, action)| self.actions.contains(action)).map(|(name, _)| *name);
        let mut text = names.collect::<Vec<_>>().join(",").into_bytes();
        if self.actions.iter().any(|action| action.is_for_keys()) {
            text.push(b' ');
            text.extend_from_slice(&self.prefix);
            text.push(b'*');
        }
        text
    }
}

/// A user's complete set of rules.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct Rules(pub Vec<Rule>);

impl Rules {
    /// Returns whether the action is allowed in the whole cluster, which includes all keys.
    pub fn allow(&self, action: Action) -> bool {
        self.allow_range(action, None, None)
    }

    /// Returns whether the action is allowed for a key.
    pub fn allow_key(&self, action: Action, key: &[u8]) -> bool {
        self.of(action).any(|rule| key.starts_with(&rule.prefix))
    }

    /// Returns whether the action is allowed for all keys from `start` (inclusive) to `end` (exclusive). `None` means
    /// unbounded. A single rule must cover the whole range. Several rules that only cover it together are not enough.
    pub fn allow_range(&self, action: Action, start: Option<&[u8]>, end: Option<&[u8]>) -> bool {
        self.of(action).any(|rule| {
            let is_end_allowed = match (prefix_end(&rule.prefix), end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(limit), Some(end)) => end <= &limit[..],
            };
            start.unwrap_or_default().starts_with(&rule.prefix) && is_end_allowed
        })
    }

    /// Returns whether the action is allowed for at least one key with this prefix.
    pub fn allow_some(&self, action: Action, prefix: &[u8]) -> bool {
        self.of(action).any(|rule| prefix.starts_with(&rule.prefix) || rule.prefix.starts_with(prefix))
    }

    /// Returns whether these rules allow all that `other` allows.
    pub fn include(&self, other: &Rules) -> bool {
        other.rights().all(|(action, prefix)| self.allow_key(action, prefix))
    }

    /// Returns each action of each rule, with its prefix.
    pub(crate) fn rights(&self) -> impl Iterator<Item = (Action, &[u8])> {
        self.0.iter().flat_map(|rule| rule.actions.iter().map(|action| (*action, &rule.prefix[..])))
    }

    /// Returns the rules for what both sets allow.
    #[must_use]
    pub fn common(&self, other: &Rules) -> Rules {
        if other.include(self) {
            return self.clone();
        }
        let mut common = Vec::new();
        for rule in self.0.iter().flat_map(|one| other.0.iter().filter_map(|other| one.common(other))) {
            if !common.contains(&rule) {
                common.push(rule);
            }
        }
        Rules(common)
    }

    /// Returns the rules that allow an action for at least some keys.
    fn of(&self, action: Action) -> impl Iterator<Item = &Rule> {
        self.0.iter().filter(move |rule| rule.actions.contains(&action))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rules(texts: &[&str]) -> Rules {
        Rules(texts.iter().map(|text| Rule::parse(text.as_bytes()).unwrap()).collect())
    }

    #[test]
    fn a_typed_rule_has_its_plain_meaning_or_is_refused() {
        for typed in ["read, write app/*", " Write,read app/* \r", "read , write\tapp/*"] {
            assert_eq!(Rule::parse_typed(typed.as_bytes()), Rule::parse(b"read,write app/*"), "{typed}");
        }
        for typed in [
            "read write app/*",
            "read  app/*",
            "read app/*, write app/*",
            "read app/**",
            "read,",
            "monitor a/*",
        ] {
            Rule::parse_typed(typed.as_bytes()).unwrap_err();
        }
    }

    proptest! {
        #[test]
        fn a_stored_rule_can_be_typed_back(prefix in "(write|[a/ *\",\n]){0,5}") {
            let rule = Rule::parse(format!("read {prefix}*").as_bytes()).unwrap();
            prop_assert_eq!(Rule::parse_typed(&rule.typed_text()), Ok(rule));
        }
    }

    #[test]
    fn everything_is_denied_without_a_rule() {
        let none = Rules::default();
        for (_, action) in NAMES {
            assert!(!none.allow(action) && !none.allow_key(action, b"k"));
            assert!(!none.allow_range(action, Some(b"k"), Some(b"k")), "not even an empty range is allowed");
        }
    }

    #[test]
    fn common_rules_allow_what_both_sets_allow() {
        let (one, other) =
            (rules(&["read *", "write a/b/*", "monitor,admin"]), rules(&["read,write a/*", "monitor"]));
        let common = one.common(&other);
        assert_eq!(common, rules(&["read a/*", "write a/b/*", "monitor"]));
        assert!(one.include(&common) && other.include(&common));
        assert!(!one.include(&other) && !other.include(&one));
    }

    #[test]
    fn a_rule_allows_its_actions_only() {
        let rules = rules(&["read app/*", "write app/tmp/*", "monitor"]);
        assert!(rules.allow_key(Action::Read, b"app/1") && !rules.allow_key(Action::Write, b"app/1"));
        assert!(rules.allow_key(Action::Write, b"app/tmp/1"));
        assert!(!rules.allow_key(Action::Read, b"app") && !rules.allow_key(Action::Read, b"other"));
        assert!(rules.allow(Action::Monitor));
        assert!(!rules.allow(Action::Admin) && !rules.allow(Action::Read));
    }

    #[test]
    fn a_range_is_allowed_up_to_the_end_of_the_prefix() {
        let rules = rules(&["read app/*", "read other/*"]);
        let allows = |start: &[u8], end: Option<&[u8]>| rules.allow_range(Action::Read, Some(start), end);
        assert!(allows(b"app/", Some(b"app0")), "the whole prefix");
        assert!(allows(b"app/5", Some(b"app/7")));
        assert!(!allows(b"app/", Some(b"app0\0")), "one key more");
        assert!(!allows(b"app", Some(b"app0")), "one key less");
        assert!(!allows(b"app/", None) && !rules.allow_range(Action::Read, None, Some(b"app0")));
        assert!(!rules.allow_range(Action::Write, Some(b"app/5"), Some(b"app/7")));

        let all = self::rules(&["read *"]);
        assert!(all.allow(Action::Read) && all.allow_range(Action::Read, Some(b"a"), Some(b"b")));
        let last = Rules(vec![Rule::parse(b"read \xff*").unwrap()]);
        assert!(last.allow_range(Action::Read, Some(b"\xff"), None), "no key follows this prefix");
        assert!(!last.allow(Action::Read));
    }

    #[test]
    fn the_prefix_of_a_range_is_as_long_as_possible() {
        let prefix = |start: &'static [u8], end: Option<&[u8]>| range_prefix(Some(start), end);
        assert_eq!(prefix(b"app/", Some(b"app0")), b"app/");
        assert_eq!(prefix(b"app/5", Some(b"app/7")), b"app/");
        assert_eq!(prefix(b"app/", Some(b"app0\0")), b"app");
        assert_eq!(prefix(b"app/", None), b"");
        assert_eq!(range_prefix(None, Some(b"app0")), b"");
    }

    #[test]
    fn rules_are_written_as_they_are_read() {
        let cases: [(&[u8], &[u8]); 5] = [
            (b"read *", b"read *"),
            (b"write,read,read app/*", b"read,write app/*"),
            (b"read a b*c\xff\0*", b"read a b*c\xff\0*"),
            (b"monitor", b"monitor"),
            (b"admin,monitor", b"monitor,admin"),
        ];
        for (text, written) in cases {
            let rule = Rule::parse(text).unwrap();
            assert_eq!(rule.text(), written);
            assert_eq!(Rule::parse(written), Ok(rule));
        }
    }

    #[test]
    fn errors_say_how_to_fix_a_rule() {
        let long = format!("read {}*", "k".repeat(KEY_BYTES_MAX + 1));
        for (text, part) in [
            ("", "unknown action \"\""),
            ("raed app/*", "unknown action \"raed\""),
            ("read, write app/*", "unknown action \"\""),
            ("read", "use \"read app/*\""),
            ("read app/", "don't end with \"*\""),
            ("monitor *", "omit the keys"),
            ("read,monitor *", "use a separate rule"),
            (&long[..], "the limit is 4096"),
        ] {
            let error = Rule::parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    /// Short strings from a small alphabet, so that prefixes and bounds often match.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, b'a', b'b', 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn a_rule_with_the_prefix_of_a_range_allows_the_range(
            start in prop::option::of(bytes()),
            end in prop::option::of(bytes()),
        ) {
            let rule = Rule::new(Action::Read, range_prefix(start.as_deref(), end.as_deref()));
            let is_empty = end.as_deref().is_some_and(|end| end <= start.as_deref().unwrap_or_default());
            let is_allowed = Rules(vec![rule]).allow_range(Action::Read, start.as_deref(), end.as_deref());
            prop_assert!(is_empty || is_allowed);
        }

        #[test]
        fn an_allowed_range_contains_only_allowed_keys(
            prefix in bytes(),
            start in bytes(),
            end in prop::option::of(bytes()),
            key in bytes(),
        ) {
            let rule = Rule { actions: vec![Action::Read], prefix: prefix.into() };
            let rules = Rules(vec![rule]);
            let is_in_range = start <= key && end.as_ref().is_none_or(|end| key < *end);
            if is_in_range && rules.allow_range(Action::Read, Some(&start[..]), end.as_deref()) {
                prop_assert!(rules.allow_key(Action::Read, &key));
            }
        }
    }
}
