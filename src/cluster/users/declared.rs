//! Compares the users with a declaration, and plans the updates that make them match. This module has no side effects.

use std::collections::BTreeSet;

use crate::meta::{Actor, AuditEntry, Token, User, UserUpdate, Users};
use crate::proto::v1;

/// What has to change.
#[derive(Debug, Default)]
pub struct Plan {
    pub updates: Vec<UserUpdate>,
    /// The same for people, in more detail.
    pub differences: Vec<v1::UserDifference>,
    /// The users that stay although they are not declared.
    pub undeclared: Vec<String>,
}

/// Plans the updates. The names in `declared` are unique. With `prune`, all other users are removed.
pub fn plan(current: &Users, declared: &[User], prune: bool) -> Plan {
    let mut plan = Plan::default();
    for user in declared {
        let old = current.by_name.get(&user.name).map(|old| &**old);
        // A token that stays keeps the time of its creation.
        let kept = |new: &Token| find(old?, new).map(|token| Token { expires_at: None, ..*token });
        let mut tokens: Vec<Token> = user.tokens.iter().map(|new| kept(new).unwrap_or(*new)).collect();
        tokens.sort_by_key(|token| token.created_at);
        plan.add(&user.name, Some(User { tokens, ..user.clone() }), differences(old, user));
    }
    let names: BTreeSet<&String> = declared.iter().map(|user| &user.name).collect();
    for name in current.by_name.keys().filter(|name| !names.contains(name)) {
        match prune {
            true => plan.add(name, None, vec![("remove user", String::new())]),
            false => plan.undeclared.push(name.clone()),
        }
    }
    plan
}

fn find<'a>(user: &'a User, token: &Token) -> Option<&'a Token> {
    user.tokens.iter().find(|known| known.hash == token.hash)
}

/// An action and its subject, as in [`v1::UserDifference`].
type Difference = (&'static str, String);

/// Returns what turns `old` into `new`. The order of rules and tokens does not matter.
fn differences(old: Option<&User>, new: &User) -> Vec<Difference> {
    let nobody = User { name: new.name.clone(), rules: Default::default(), tokens: Vec::new() };
    let mut all = Vec::from_iter(old.is_none().then(|| ("add user", String::new())));
    let old = old.unwrap_or(&nobody);
    for (action, one, other) in [("add rule", new, old), ("remove rule", old, new)] {
        let rules = one.rules.0.iter().filter(|rule| !other.rules.0.contains(rule));
        all.extend(rules.map(|rule| (action, String::from_utf8_lossy(&rule.text()).into_owned())));
    }
    for (action, one, other) in [("add token", new, old), ("revoke token", old, new)] {
        let tokens = one.tokens.iter().filter(|token| find(other, token).is_none());
        all.extend(tokens.map(|token| (action, token.hash.id())));
    }
    let expiring = old.tokens.iter().filter(|token| token.expires_at.is_some() && find(new, token).is_some());
    all.extend(expiring.map(|token| ("remove expiry", token.hash.id())));
    all
}

impl Plan {
    fn add(&mut self, name: &str, user: Option<User>, differences: Vec<Difference>) {
        if differences.is_empty() {
            return;
        }
        let mut texts: Vec<String> = differences
            .iter()
            .map(|(action, subject)| format!("{action} {subject}").trim_end().into())
            .collect();
        // A long entry is truncated. Rules for keys must not push new tokens or the rule `admin` out of it.
        texts.sort_by_key(|text| text.matches(' ').count() > 2);
        let text = format!("user apply {name}: {}", texts.join("; "));
        let action = AuditEntry::new(0, Actor::named(name), &text).action;
        self.updates.push(UserUpdate { name: name.into(), user, action });
        self.differences.extend(differences.into_iter().map(|(action, subject)| v1::UserDifference {
            user: name.into(),
            action: action.into(),
            subject,
        }));
    }
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::token::TokenHash;

    use super::*;
    use crate::access::{Rule, Rules};

    fn user(name: &str, rules: &[&str], tokens: &[u8], now: u64) -> User {
        let token =
            |id: &u8| Token { hash: TokenHash::from_bytes([*id; 32]), created_at: now, expires_at: None };
        let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
        User { name: name.into(), rules, tokens: tokens.iter().map(token).collect() }
    }

    /// Applies a declaration, checks that a second run changes nothing, and returns the texts for the audit log.
    fn apply(users: &mut Users, declared: &[User], prune: bool) -> Vec<String> {
        let Plan { updates, .. } = plan(users, declared, prune);
        let (before, actions) = (users.revision, updates.iter().map(|it| it.action.clone()).collect());
        let after = users.update(before, updates.clone()).unwrap();
        assert_eq!(users.update(before, updates), Ok(after), "the command is idempotent");
        assert_eq!(plan(users, declared, prune).differences, []);
        actions
    }

    #[test]
    fn declared_users_get_exactly_their_rules_and_tokens() {
        let mut users = Users::default();
        let first = [user("app", &["read,write a/*", "monitor"], &[1, 2], 10)];
        assert_eq!(
            apply(&mut users, &first, false),
            [
                "user apply app: add user; add rule monitor; add token 01010101; add token 02020202; add rule read,write a/*"
            ]
        );
        let reordered = [user("app", &["monitor", "write,read a/*"], &[2, 1], 20)];
        assert_eq!(apply(&mut users, &reordered, false), [""; 0]);
        assert_eq!(
            apply(&mut users, &[user("app", &["monitor"], &[3, 2], 30)], false),
            ["user apply app: add token 03030303; revoke token 01010101; remove rule read,write a/*"]
        );
        let created: Vec<u64> = users.by_name["app"].tokens.iter().map(|token| token.created_at).collect();
        assert_eq!(created, [10, 30]);
    }

    #[test]
    fn a_declared_token_does_not_expire() {
        let (mut users, declared) = (Users::default(), [user("app", &["monitor"], &[1], 10)]);
        apply(&mut users, &declared, false);
        std::sync::Arc::make_mut(users.by_name.get_mut("app").unwrap()).tokens[0].expires_at = Some(20);
        assert_eq!(apply(&mut users, &declared, false), ["user apply app: remove expiry 01010101"]);
    }

    #[test]
    fn other_users_stay_unless_they_are_pruned() {
        let mut users = Users::default();
        apply(&mut users, &[user("old", &["monitor"], &[1], 10)], false);
        let renamed = [user("new", &["monitor"], &[1], 20)];
        let Plan { updates, undeclared, .. } = plan(&users, &renamed, false);
        assert_eq!(undeclared, ["old"]);
        let before = users.clone();
        assert!(users.update(users.revision, updates).unwrap_err().contains("belongs to the user old"));
        assert_eq!(users, before);
        assert_eq!(apply(&mut users, &renamed, true)[1], "user apply old: remove user");
    }

    #[test]
    fn a_plan_for_outdated_users_changes_nothing() {
        let mut users = Users::default();
        let Plan { updates, .. } = plan(&users, &[user("a", &["monitor"], &[1], 10)], true);
        apply(&mut users, &[user("b", &["admin"], &[2], 10)], false);
        assert!(users.update(0, updates).unwrap_err().contains("at the same time"));
    }
}
