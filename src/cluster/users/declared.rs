//! Compares the users with a declaration, and plans the updates that make them match. This module has no side effects.

use std::collections::{BTreeMap, BTreeSet};

use rushkv_protocol::units::show_size;

use crate::limits::TOKENS_PER_USER_MAX;
use crate::meta::{ANONYMOUS, Actor, AuditEntry, QuotaLimits, QuotaUpdate, Token, User, UserUpdate, Users};
use crate::proto::v1;

/// The users and quotas that an operator wants.
#[derive(Debug, Default)]
pub struct Declaration {
    /// Their names are unique.
    pub users: Vec<User>,
    /// `None` leaves all quotas alone, so that an older file lifts none.
    pub quotas: Option<QuotaLimits>,
    /// Whether to remove all others.
    pub prune: bool,
}

/// What has to change.
#[derive(Debug, Default)]
pub struct Plan {
    pub updates: Vec<UserUpdate>,
    pub quotas: Vec<QuotaUpdate>,
    /// The same for people, in more detail.
    pub differences: Vec<v1::UserDifference>,
    /// The users that stay although they are not declared.
    pub undeclared: Vec<String>,
    /// Where the result will differ from the declaration.
    pub warnings: Vec<String>,
}

/// Plans the updates. `now` is in milliseconds since the Unix epoch.
pub fn plan(current: &Users, Declaration { users, quotas, prune }: &Declaration, now: u64) -> Plan {
    let mut plan = Plan::default();
    let known = by_hash(current.tokens());
    let declared = by_hash(users.iter().flat_map(|user| &user.tokens));
    for user in users {
        let old = current.by_name.get(&user.name).map(|old| &**old);
        // A token keeps its times, even if it moves to another user.
        let with_times =
            |token: &Token| Token { is_declared: true, ..*known.get(token.hash.as_bytes()).unwrap_or(token) };
        let (dead, mut tokens): (Vec<Token>, Vec<Token>) = (user.tokens.iter().map(with_times))
            .partition(|token| current.revocations.contains(&token.hash) || token.is_expired(now));
        let expiring = Vec::from_iter(tokens.iter().filter(|token| token.expires_at.is_some()).copied());

        let stays_removed = old.is_none() && tokens.is_empty() && !dead.is_empty();
        let name = &user.name;
        let result = if stays_removed { "is not added" } else { "keeps its live tokens" };
        plan.warnings.extend(dead.iter().map(|token| token.hash.id()).map(|id| {
            format!("the token {id} was revoked or has expired, and stays invalid; the user {name} {result}; declare a current token instead")
        }));
        plan.warnings.extend(expiring.iter().map(|token| token.hash.id()).map(|id| {
            format!("the token {id} of {name} has an expiry, and keeps it; declare its replacement in time")
        }));
        if stays_removed {
            continue;
        }
        if let Some(old) = old.filter(|_| !dead.is_empty() || !expiring.is_empty()) {
            // The declaration is older than a rotation, so it lacks the replacement that the clients use. While all of its tokens
            // work, leaving one out still revokes that.
            let is_kept = |token: &&Token| {
                let may_be_replacement = !token.is_declared || !dead.is_empty();
                may_be_replacement && !token.is_expired(now) && !declared.contains_key(token.hash.as_bytes())
            };
            let kept = Vec::from_iter(old.tokens.iter().filter(is_kept).copied());
            tokens.extend(dead.iter().filter(|token| find(old, token).is_some()));
            plan.keep_tokens(old, &mut tokens, kept, now);
            if gains_rules(Some(old), user) {
                plan.warnings
                    .push(format!("the user {name} gets more rules from a declaration that may be outdated"));
            }
        }
        if name == ANONYMOUS && gains_rules(old, user) {
            plan.warnings.push("clients without a token get more rules".into());
        }
        let is_permanent = |tokens: &[Token]| tokens.iter().any(|token| token.expires_at.is_none());
        if old.is_some_and(|old| !old.tokens.is_empty() && !is_permanent(&old.tokens))
            && is_permanent(&tokens)
        {
            plan.warnings
                .push(format!("the user {name} had only tokens that expire; a declared one never does"));
        }
        tokens.sort_by_key(|token| token.created_at);
        let new = User { tokens, ..user.clone() };
        let differences = differences(old, &new);
        plan.add(name, Some(new), differences);
    }
    let names: BTreeSet<&String> = users.iter().map(|user| &user.name).collect();
    for name in current.by_name.keys().filter(|name| !names.contains(name)) {
        match prune {
            true => plan.add(name, None, vec![("remove user", String::new())]),
            false => plan.undeclared.push(name.clone()),
        }
    }
    if let Some(quotas) = quotas {
        let pruned = current.quotas.keys().filter(|prefix| *prune && !quotas.contains_key(*prefix));
        for prefix in quotas.keys().chain(pruned) {
            if let Some(old) = current.quotas.get(prefix).filter(|old| quotas.get(prefix) > Some(*old)) {
                plan.warnings.push(format!("the quota of {prefix}* was only {}", show_size(*old)));
            }
            plan.set_quota(
                current,
                QuotaUpdate { prefix: prefix.clone(), limit: quotas.get(prefix).copied() },
            );
        }
    }
    plan
}

fn gains_rules(old: Option<&User>, new: &User) -> bool {
    new.rules.0.iter().any(|rule| old.is_none_or(|old| !old.rules.0.contains(rule)))
}

fn by_hash<'a>(tokens: impl Iterator<Item = &'a Token>) -> BTreeMap<&'a [u8; 32], Token> {
    tokens.map(|token| (token.hash.as_bytes(), *token)).collect()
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
    let is_adopted =
        |token: &&Token| token.is_declared && find(old, token).is_some_and(|old| !old.is_declared);
    all.extend(new.tokens.iter().filter(is_adopted).map(|token| ("declare token", token.hash.id())));
    all
}

impl Plan {
    pub fn set_quota(&mut self, current: &Users, update: QuotaUpdate) {
        let (action, limit) = match (current.quotas.get(&update.prefix).copied(), update.limit) {
            (None, Some(new)) => ("add quota", new),
            (Some(old), Some(new)) if new > old => ("raise quota", new),
            (Some(old), Some(new)) if new < old => ("lower quota", new),
            (Some(old), None) => ("remove quota", old),
            _ => return,
        };
        let subject = format!("{}* {}", update.prefix, show_size(limit));
        self.differences.push(v1::UserDifference { user: String::new(), action: action.into(), subject });
        self.quotas.push(update);
    }

    /// Adds `kept` to the declared tokens of a user. If that makes too many, expired and then new ones give way.
    fn keep_tokens(&mut self, old: &User, tokens: &mut Vec<Token>, kept: Vec<Token>, now: u64) {
        let name = &old.name;
        self.warnings.extend(kept.iter().filter(|token| token.is_declared).map(|token| token.hash.id()).map(|id| {
            format!("the token {id} is no longer declared, but stays valid; to end it, run rushkvctl user revoke {name} {id}")
        }));
        tokens.extend(kept);
        if tokens.len() > TOKENS_PER_USER_MAX {
            tokens.retain(|token| !token.is_expired(now));
        }
        while tokens.len() > TOKENS_PER_USER_MAX
            && let Some(at) = tokens.iter().rposition(|token| find(old, token).is_none())
        {
            let id = tokens.remove(at).hash.id();
            self.warnings.push(format!(
                "the token {id} is not added, because {name} has {TOKENS_PER_USER_MAX}; revoke one"
            ));
        }
    }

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
    use crate::meta::{Command, State, UserChange};

    const NOW: u64 = 100;

    fn user(name: &str, rules: &[&str], tokens: &[u8], now: u64) -> User {
        let token = |id: &u8| Token {
            hash: TokenHash::from_bytes([*id; 32]),
            created_at: now,
            expires_at: None,
            is_declared: false,
        };
        let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
        User { name: name.into(), rules, tokens: tokens.iter().map(token).collect() }
    }

    fn plan(users: &Users, declared: &[User], prune: bool) -> Plan {
        super::plan(users, &Declaration { users: declared.to_vec(), quotas: None, prune }, NOW)
    }

    /// Applies a declaration, checks that a second run changes nothing, and returns the texts for the audit log.
    fn apply(users: &mut Users, declared: &[User], prune: bool) -> Vec<String> {
        let Plan { updates, .. } = plan(users, declared, prune);
        let (before, actions) = (users.revision, updates.iter().map(|it| it.action.clone()).collect());
        let after = users.update(before, updates.clone(), Vec::new()).unwrap();
        assert_eq!(users.update(before, updates, Vec::new()), Ok(after), "the command is idempotent");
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
    fn an_old_declaration_undoes_no_revocation_and_keeps_the_replacement() {
        let declared = [user("app", &["monitor"], &[1], 10)];
        let token = user("app", &[], &[2], 20).tokens[0];
        let rotation = |at| UserChange::AddToken { token, others_expire_at: Some(at) };
        let revocation = UserChange::RevokeToken(declared[0].tokens[0].hash);
        for change in [rotation(20), rotation(NOW - 1), rotation(NOW + 1), revocation, UserChange::Remove] {
            let mut state = State::default();
            state.cluster_id = "id".into();
            state.version = crate::meta::FIRST_VERSION;
            apply(&mut state.users, &declared, false);
            state.apply(Command::ChangeUser { name: "app".into(), change: change.clone() }).unwrap();
            let Plan { updates, warnings, .. } = plan(&state.users, &declared, true);
            assert_eq!((updates, warnings.len()), (Vec::new(), 1), "{change:?}");

            let rest = apply(&mut state.users, &[user("app", &["backup"], &[1, 3], 30)], false).concat();
            assert!(
                rest.contains("add rule backup") && rest.contains("add token 03") && !rest.contains("revoke"),
                "{rest}"
            );
        }
    }

    #[test]
    fn a_token_that_has_left_the_declaration_does_not_return() {
        let mut users = Users::default();
        for tokens in [[1], [2], [1]] {
            apply(&mut users, &[user("app", &["monitor"], &tokens, 10)], false);
        }
        assert_eq!(Vec::from_iter(users.tokens().map(|token| token.hash.id())), ["02020202"]);
        assert_eq!(users.revocations.declared.len(), 1);
    }

    #[test]
    fn an_apply_warns_of_each_right_and_lifetime_that_is_wider_than_expected() {
        let mut users = Users::default();
        let mut temporary = user("job", &["monitor"], &[5], 10);
        temporary.tokens[0].expires_at = Some(NOW + 1);
        for tokens in [[1], [2]] {
            apply(&mut users, &[user("app", &["monitor"], &tokens, 10), temporary.clone()], false);
        }
        let declared = [user("app", &["admin"], &[1, 3], 20), user("job", &["monitor"], &[6], 20)];
        let warnings = plan(&users, &declared, false).warnings.concat();
        for part in ["user revoke app 02020202", "app gets more rules", "job had only tokens that expire"] {
            assert!(warnings.contains(part), "{warnings}");
        }
    }

    #[test]
    fn a_token_with_an_expiry_does_not_keep_another_from_leaving_the_declaration() {
        let mut users = Users::default();
        let mut both = user("app", &["monitor"], &[1, 2], 10);
        both.tokens[0].expires_at = Some(NOW + 1);
        apply(&mut users, &[both], false);
        assert_eq!(
            apply(&mut users, &[user("app", &["monitor"], &[1], 20)], false),
            ["user apply app: revoke token 02020202"]
        );
    }

    #[test]
    fn kept_tokens_leave_out_a_new_one_instead_of_failing_the_apply() {
        let mut users = Users::default();
        let full = Vec::from_iter(1..=TOKENS_PER_USER_MAX as u8);
        for tokens in [&[98][..], &full] {
            apply(&mut users, &[user("app", &["monitor"], tokens, 10)], false);
        }
        let Plan { updates, warnings, .. } = plan(&users, &[user("app", &["monitor"], &[98, 99], 20)], false);
        assert!(updates.is_empty() && warnings.concat().contains("63636363 is not added"), "{warnings:?}");
    }

    #[test]
    fn an_apply_warns_of_more_rules_without_a_token_and_of_a_higher_quota() {
        let users = Users { quotas: QuotaLimits::from([("a/".into(), 1)]).into(), ..Users::default() };
        let declaration = Declaration {
            users: vec![user(ANONYMOUS, &["read *"], &[], 10)],
            quotas: Some([("a/".into(), 2)].into()),
            prune: false,
        };
        assert_eq!(
            super::plan(&users, &declaration, NOW).warnings,
            ["clients without a token get more rules", "the quota of a/* was only 1B"]
        );
    }

    #[test]
    fn only_a_declaration_with_quotas_prunes_them() {
        let users = Users {
            quotas: QuotaLimits::from([("a/".into(), 1), ("b/".into(), 1)]).into(),
            ..Users::default()
        };
        let actions = |quotas, prune| -> Vec<String> {
            let plan = super::plan(&users, &Declaration { users: Vec::new(), quotas, prune }, NOW);
            plan.differences.into_iter().map(|difference| difference.action).collect()
        };
        assert_eq!(actions(None, true), [""; 0]);
        assert_eq!(actions(Some([("a/".into(), 1)].into()), false), [""; 0]);
        assert_eq!(actions(Some([("a/".into(), 2)].into()), true), ["raise quota", "remove quota"]);
    }

    #[test]
    fn other_users_stay_unless_they_are_pruned() {
        let mut users = Users::default();
        apply(&mut users, &[user("old", &["monitor"], &[1], 10)], false);
        let renamed = [user("new", &["monitor"], &[1], 20)];
        let Plan { updates, undeclared, .. } = plan(&users, &renamed, false);
        assert_eq!(undeclared, ["old"]);
        let before = users.clone();
        assert!(
            users
                .update(users.revision, updates, Vec::new())
                .unwrap_err()
                .contains("belongs to the user old")
        );
        assert_eq!(users, before);
        assert_eq!(apply(&mut users, &renamed, true)[1], "user apply old: remove user");
    }

    #[test]
    fn a_plan_for_outdated_users_changes_nothing() {
        let mut users = Users::default();
        let Plan { updates, .. } = plan(&users, &[user("a", &["monitor"], &[1], 10)], true);
        apply(&mut users, &[user("b", &["admin"], &[2], 10)], false);
        assert!(users.update(0, updates, Vec::new()).unwrap_err().contains("at the same time"));
    }
}
