//! Compares the users with a declaration, and plans the updates that make them match. This module has no side effects.

use std::collections::{BTreeMap, BTreeSet};

use rushkv_base::version::VERSION_3;
use rushkv_protocol::units::show_size;

use super::restrictions::{History, STAYS_RESTRICTED};
use crate::limits::TOKENS_PER_USER_MAX;
use crate::meta::{
    ANONYMOUS, Actor, AuditEntry, Command, LastDeclared, QuotaLimits, QuotaUpdate, Token, User, UserUpdate,
    Users,
};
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
    /// How many users the operator expects `prune` to remove.
    pub prune_count: Option<u32>,
    /// Whether to undo the restrictions that were made by hand.
    pub force: bool,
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
    /// What the cluster has to remember for the next declaration, if that changes.
    pub declared: Option<LastDeclared>,
    /// Why the plan must not be carried out.
    pub obstacle: Option<String>,
}

/// The end of each warning about a restriction that stays.
const UNDO: &str = "to undo this, give it more in the file, or run rushkvctl user apply --force";

/// How many users a refusal names.
const NAMED_MAX: usize = 10;

/// Plans the updates. `now` is in milliseconds since the Unix epoch.
pub fn plan(current: &Users, history: History<'_>, declaration: &Declaration, now: u64) -> Plan {
    let Declaration { users, prune, force, .. } = declaration;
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
        let has_declared_token = old.is_some_and(|old| old.tokens.iter().any(|token| token.is_declared));
        let is_adopted = !user.tokens.is_empty() && dead.is_empty() && !has_declared_token;
        let is_restricted = !force && history.keeps_rules(user, old, is_adopted);
        let stays_restricted = is_restricted && old.is_some_and(|old| !old.rules.include(&user.rules));
        let user = &match old {
            // A user with tokens stays removed because these are revoked. New ones bring it back.
            None if is_restricted && user.tokens.is_empty() => {
                plan.warnings
                    .push(format!("the user {name} may have been removed by hand, and is not added; {UNDO}"));
                continue;
            }
            Some(old) if stays_restricted => {
                plan.warnings.push(format!(
                    "the user {name} has lost rights by hand, and does not get them back; {UNDO}"
                ));
                User { rules: old.rules.common(&user.rules), ..user.clone() }
            }
            _ => user.clone(),
        };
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
        plan.add(name, Some(new), differences, stays_restricted);
    }
    let names: BTreeSet<&String> = users.iter().map(|user| &user.name).collect();
    for name in current.by_name.keys().filter(|name| !names.contains(name)) {
        match prune {
            true => plan.add(name, None, vec![("remove user", String::new())], false),
            false => plan.undeclared.push(name.clone()),
        }
    }
    plan.declare_quotas(current, history, declaration);
    plan.obstacle = check_pruning(current, &plan, declaration).err();
    plan.declared = Some(remembered(current, declaration)).filter(|new| new != history.last);
    plan
}

/// A wrong or truncated file would remove most users, and their tokens can't be brought back.
fn check_pruning(current: &Users, plan: &Plan, declaration: &Declaration) -> Result<(), String> {
    let removals = plan.updates.iter().filter(|update| update.user.is_none());
    let names = Vec::from_iter(removals.map(|update| update.name.as_str()));
    let count = names.len();
    let present = current.by_name.len();
    let is_expected = match declaration.prune_count {
        Some(expected) => count == 0 || count == expected as usize,
        // Replacing the only user is no sign of a mistake.
        None => count * 2 <= present || (count == 1 && !declaration.users.is_empty()),
    };
    if is_expected {
        return Ok(());
    }
    let more = if count > NAMED_MAX { ", ..." } else { "" };
    Err(format!(
        "--prune would remove {count} of {present} users, and revoke their tokens for good: {}{more}; if this is the right file, \
         remove them with rushkvctl user remove, or confirm with --prune-count {count}",
        names[..count.min(NAMED_MAX)].join(", ")
    ))
}

/// Returns the entries of this declaration, and those of others whose users and quotas remain.
fn remembered(current: &Users, Declaration { users, quotas, prune, .. }: &Declaration) -> LastDeclared {
    let mut last = LastDeclared::clone(&current.last_declared);
    last.rules.retain(|name, _| !prune && (name == ANONYMOUS || current.by_name.contains_key(name)));
    last.rules.extend(users.iter().map(|user| (user.name.clone(), LastDeclared::fingerprints(&user.rules))));
    if let Some(quotas) = quotas {
        last.quotas.retain(|prefix, _| !prune && current.quotas.contains_key(prefix));
        last.quotas.extend(quotas.clone());
    }
    last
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
        all.extend(rules.map(|rule| (action, String::from_utf8_lossy(&rule.typed_text()).into_owned())));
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

    fn declare_quotas(&mut self, current: &Users, history: History<'_>, declaration: &Declaration) {
        let Declaration { quotas: Some(quotas), prune, force, .. } = declaration else { return };
        for (prefix, limit) in quotas {
            if let Some(old) = current.quotas.get(prefix).filter(|old| limit > *old) {
                let old = show_size(*old);
                if !force && history.keeps_quota(prefix, *limit) {
                    self.warnings
                        .push(format!("the quota of {prefix}* was lowered by hand, and stays {old}; {UNDO}"));
                    continue;
                }
                self.warnings.push(format!("the quota of {prefix}* is raised from {old}"));
            }
            self.set_quota(current, QuotaUpdate { prefix: prefix.clone(), limit: Some(*limit) });
        }
        for prefix in current.quotas.keys().filter(|prefix| *prune && !quotas.contains_key(*prefix)) {
            self.set_quota(current, QuotaUpdate { prefix: prefix.clone(), limit: None });
        }
    }

    /// Returns the command for users with this revision. It never needs a newer cluster version than `version`, because an apply
    /// follows each upgrade of the chart, and must not end the time in which that can be rolled back.
    pub fn command(&self, revision: u64, version: u32) -> Command {
        let updates = self.updates.clone();
        let quotas = self.quotas.clone();
        match self.declared.clone().filter(|_| version >= VERSION_3) {
            Some(declared) => Command::DeclareUsers { revision, updates, quotas, declared },
            None => Command::UpdateUsers { revision, updates, quotas },
        }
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

    fn add(&mut self, name: &str, user: Option<User>, differences: Vec<Difference>, stays_restricted: bool) {
        if differences.is_empty() {
            return;
        }
        let mut texts: Vec<String> = differences
            .iter()
            .map(|(action, subject)| format!("{action} {subject}").trim_end().into())
            .collect();
        // A long entry is truncated. Rules for keys must not push new tokens or the rule `admin` out of it.
        texts.sort_by_key(|text| text.matches(' ').count() > 2);
        let note = if stays_restricted { STAYS_RESTRICTED } else { "" };
        let text = format!("user apply {name}: {note}{}", texts.join("; "));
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
    use crate::meta::{FIRST_VERSION, State, UserChange};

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
        forced(users, Declaration { users: declared.to_vec(), prune, ..Declaration::default() })
    }

    /// Plans without regard to restrictions.
    fn forced(users: &Users, declaration: Declaration) -> Plan {
        let history = History { last: &users.last_declared, audit_log: &Default::default() };
        super::plan(users, history, &Declaration { force: true, ..declaration }, NOW)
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
            state.version = FIRST_VERSION;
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
            ..Declaration::default()
        };
        assert_eq!(
            forced(&users, declaration).warnings,
            ["clients without a token get more rules", "the quota of a/* is raised from 1B"]
        );
    }

    #[test]
    fn only_a_declaration_with_quotas_prunes_them() {
        let users = Users {
            quotas: QuotaLimits::from([("a/".into(), 1), ("b/".into(), 1)]).into(),
            ..Users::default()
        };
        let actions = |quotas, prune| -> Vec<String> {
            let plan = forced(&users, Declaration { quotas, prune, ..Declaration::default() });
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
    fn pruning_most_users_needs_their_number() {
        let all = [1, 2, 3, 4].map(|id| user(&format!("user{id}"), &["monitor"], &[id], 10));
        let mut users = Users::default();
        apply(&mut users, &all, false);
        let obstacle = |kept: usize, prune_count| {
            let declared = all[..kept].to_vec();
            forced(
                &users,
                Declaration { users: declared, prune: true, prune_count, ..Declaration::default() },
            )
            .obstacle
        };
        assert_eq!([obstacle(2, None), obstacle(1, Some(3)), obstacle(4, Some(3))], [None, None, None]);
        assert!(
            obstacle(1, None)
                .unwrap()
                .contains("3 of 4 users, and revoke their tokens for good: user2, user3")
        );
        assert!(obstacle(0, Some(3)).unwrap().ends_with("--prune-count 4"));
    }

    /// A cluster that audits its changes, and a file with two users and a quota.
    struct Automation {
        state: State,
        file: Declaration,
    }

    impl Automation {
        fn new(version: u32) -> Automation {
            let mut state = State::default();
            state.cluster_id = "id".into();
            state.version = version;
            let users =
                vec![user("app", &["read,write a/*"], &[1], 10), user(ANONYMOUS, &["read p/*"], &[], 10)];
            let file =
                Declaration { users, quotas: Some([("a/".into(), 10)].into()), ..Declaration::default() };
            let mut automation = Automation { state, file };
            assert_eq!(
                automation.apply(),
                ["add user", "add rule", "add token", "add user", "add rule", "add quota"]
            );
            automation
        }

        /// Applies a command twice, as after a lost response.
        fn run(&mut self, action: &str, command: Command) {
            let entry = AuditEntry::new(NOW, Actor::local(0), action);
            let command = Command::Audited { entry, command: Box::new(command) };
            let response = self.state.apply(command.clone()).unwrap();
            assert_eq!(self.state.apply(command), Ok(response));
        }

        fn change(&mut self, name: &str, change: UserChange) {
            self.run(&change.describe(name), Command::ChangeUser { name: name.into(), change });
        }

        fn allow(&mut self, rules: &[&str]) {
            self.change("app", UserChange::SetRules(user("app", rules, &[], 0).rules));
        }

        fn restrict_all(&mut self) {
            self.allow(&["read a/*"]);
            self.change(ANONYMOUS, UserChange::Remove);
            let quotas = vec![QuotaUpdate { prefix: "a/".into(), limit: Some(1) }];
            self.run(
                "",
                Command::UpdateUsers { revision: self.state.users.revision, updates: Vec::new(), quotas },
            );
        }

        /// Applies the file, and returns what has changed.
        fn apply(&mut self) -> Vec<String> {
            let State { users, audit_log, version, .. } = &self.state;
            let plan = super::plan(users, History { last: &users.last_declared, audit_log }, &self.file, NOW);
            self.run("user apply", plan.command(users.revision, *version));
            plan.differences.into_iter().map(|difference| difference.action).collect()
        }
    }

    #[test]
    fn an_unchanged_file_undoes_no_restriction() {
        for (before, after) in
            [(FIRST_VERSION, FIRST_VERSION), (FIRST_VERSION, VERSION_3), (VERSION_3, VERSION_3)]
        {
            let mut automation = Automation::new(before);
            automation.restrict_all();
            automation.state.version = after;
            assert_eq!(automation.apply(), [""; 0]);
            automation.file.users[0] = user("app", &["write,read a/*"], &[1, 2], 20);
            assert_eq!(automation.apply(), ["add token"]);
            if after == VERSION_3 {
                automation.state.audit_log.clear();
            }
            assert_eq!(automation.apply(), [""; 0]);
            automation.file.force = true;
            assert_eq!(
                automation.apply(),
                ["add rule", "remove rule", "add user", "add rule", "raise quota"]
            );
        }
    }

    #[test]
    fn an_edit_that_gives_nothing_new_undoes_no_restriction() {
        let mut automation = Automation::new(VERSION_3);
        automation.restrict_all();
        automation.allow(&[]);
        automation.file.quotas = Some([("a/".into(), 9)].into());
        for rules in [&["read a/*", "write a/*"][..], &["write a/*"], &["write a/b/*"]] {
            automation.file.users[0] = user("app", rules, &[1], 20);
            assert_eq!(automation.apply(), [""; 0], "{rules:?}");
        }
    }

    #[test]
    fn neither_a_restore_nor_the_first_declaration_of_a_user_undoes_a_restriction() {
        let mut automation = Automation::new(VERSION_3);
        automation.restrict_all();
        automation.state.users.last_declared = Default::default();
        automation.state.audit_log.clear();
        let change = UserChange::SetRules(Default::default());
        automation.run("restore 1", Command::ChangeUser { name: "app".into(), change });
        assert_eq!(automation.apply(), [""; 0]);

        let by_hand = user("b", &["read b/*"], &[7], 10);
        automation.change("b", UserChange::Add { rules: by_hand.rules.clone(), token: None });
        automation.change("b", UserChange::SetRules(Default::default()));
        automation.file.users.push(by_hand);
        assert_eq!(automation.apply(), ["add token"]);
    }

    #[test]
    fn an_edit_of_the_file_takes_effect() {
        for (version, is_restricted) in [(FIRST_VERSION, false), (VERSION_3, false), (VERSION_3, true)] {
            let mut automation = Automation::new(version);
            if is_restricted {
                automation.restrict_all();
            }
            automation.file.users =
                vec![user("app", &["read,write *"], &[1], 20), user(ANONYMOUS, &["read *"], &[], 20)];
            automation.file.quotas = Some([("a/".into(), 20)].into());
            automation.apply();
            let Users { by_name, quotas, .. } = &automation.state.users;
            assert!(automation.file.users.iter().all(|user| by_name[&user.name].rules == user.rules));
            assert_eq!(quotas["a/"], 20);
        }
    }

    #[test]
    fn an_unchanged_file_still_takes_away_what_it_lacks() {
        for version in [FIRST_VERSION, VERSION_3] {
            let mut automation = Automation::new(version);
            for (by_hand, left) in
                [(["read,write *", "admin"], "read,write a/*"), (["read *", "admin"], "read a/*")]
            {
                automation.allow(&by_hand);
                automation.apply();
                assert_eq!(automation.state.users.by_name["app"].rules, user("app", &[left], &[], 0).rules);
                assert_eq!(automation.apply(), [""; 0]);
            }
        }
    }

    #[test]
    fn a_plan_for_outdated_users_changes_nothing() {
        let mut users = Users::default();
        let Plan { updates, .. } = plan(&users, &[user("a", &["monitor"], &[1], 10)], true);
        apply(&mut users, &[user("b", &["admin"], &[2], 10)], false);
        assert!(users.update(0, updates, Vec::new()).unwrap_err().contains("at the same time"));
    }
}
