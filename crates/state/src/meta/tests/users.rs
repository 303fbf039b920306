//! Tests of users and the audit log.

use rushkv_base::limits::{
    AUDIT_ACTION_BYTES_MAX, NAME_BYTES_MAX, RULES_BYTES_MAX, RULES_PER_USER_MAX, TOKENS_PER_USER_MAX,
    USERS_MAX,
};
use rushkv_protocol::token::TokenHash;

use super::*;
use crate::access::{Action, Rule, Rules};

fn cluster_with_users() -> State {
    new_cluster(&["a", "b"])
}

fn rules(texts: &[&str]) -> Rules {
    Rules(texts.iter().map(|text| Rule::parse(text.as_bytes()).unwrap()).collect())
}

fn hash(id: u32) -> TokenHash {
    let mut bytes = [0; 32];
    bytes[..4].copy_from_slice(&id.to_be_bytes());
    TokenHash::from_bytes(bytes)
}

fn token(id: u32, created_at: u64) -> Token {
    Token { hash: hash(id), created_at, expires_at: None, is_declared: false }
}

fn change(name: &str, change: UserChange) -> Command {
    Command::ChangeUser { name: name.into(), change }
}

fn add(name: &str, id: u32) -> Command {
    change(name, UserChange::Add { rules: rules(&["read app/*"]), token: Some(token(id, 1)) })
}

fn add_token(name: &str, token: Token, others_expire_at: Option<u64>) -> Command {
    change(name, UserChange::AddToken { token, others_expire_at })
}

/// Returns the ids and the expiry times of a user's tokens.
fn tokens(state: &State, name: &str) -> Vec<(String, Option<u64>)> {
    state.users.by_name[name].tokens.iter().map(|token| (token.hash.id(), token.expires_at)).collect()
}

#[test]
fn users_are_added_changed_and_removed() {
    let mut state = cluster_with_users();
    assert_eq!(apply(&mut state, add("app", 1)), Ok(Response::Users(1)));
    assert_rejected(&mut state, add("app", 2), "exists already");
    assert_rejected(&mut state, add("other", 1), "the token 00000001 belongs to the user app");
    let without_token = |texts| change("web", UserChange::Add { rules: rules(texts), token: None });
    assert_eq!(apply(&mut state, without_token(&["read *"])), Ok(Response::Users(2)));
    assert_rejected(&mut state, without_token(&["write *"]), "exists already");

    let allow = |name, texts| change(name, UserChange::SetRules(rules(texts)));
    assert_eq!(apply(&mut state, allow("app", &["write tmp/*"])), Ok(Response::Users(3)));
    let app = &state.users.by_name["app"];
    assert!(app.rules.allow_key(Action::Write, b"tmp/1") && !app.rules.allow_key(Action::Read, b"app/1"));
    assert_rejected(&mut state, allow("none", &["read *"]), "no user \"none\"");

    assert_eq!(apply(&mut state, change("app", UserChange::Remove)), Ok(Response::Users(4)));
    assert_eq!(state.users.by_name.keys().collect::<Vec<_>>(), ["web"]);
    assert_rejected(&mut state, add("app", 1), "was revoked or has expired");
    assert_eq!(apply(&mut state, add("app", 9)), Ok(Response::Users(5)), "the name is free again");
}

#[test]
fn rules_are_added_to_the_current_ones() {
    let mut state = cluster_with_users();
    apply(&mut state, add("app", 1)).unwrap();
    apply(&mut state, change("app", UserChange::SetRules(rules(&["write tmp/*"])))).unwrap();
    let more = |texts: &[&str]| change("app", UserChange::AddRules(rules(texts)));
    for _ in 0..2 {
        let added = apply(&mut state, more(&["write tmp/*", "monitor"]));
        assert_eq!(added, Ok(Response::Users(3)), "repeating the change has no effect");
    }
    assert_eq!(state.users.by_name["app"].rules, rules(&["write tmp/*", "monitor"]));
    let many: Vec<String> = (1..RULES_PER_USER_MAX).map(|number| format!("read {number}*")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_rejected(&mut state, more(&many), "the user has 33 rules; the limit is 32");
}

#[test]
fn a_new_token_can_replace_the_others_after_a_while() {
    let mut state = cluster_with_users();
    apply(&mut state, add("app", 1)).unwrap();
    apply(&mut state, add_token("app", Token { expires_at: Some(50), ..token(2, 10) }, None)).unwrap();
    let id = |id: u32| hash(id).id();
    assert_eq!(tokens(&state, "app"), [(id(1), None), (id(2), Some(50))]);
    apply(&mut state, add_token("app", token(3, 20), Some(60))).unwrap();
    assert_eq!(tokens(&state, "app"), [(id(1), Some(60)), (id(2), Some(50)), (id(3), None)]);
    // Expired tokens are removed when another one is added.
    apply(&mut state, add_token("app", token(4, 50), None)).unwrap();
    assert_eq!(tokens(&state, "app"), [(id(1), Some(60)), (id(3), None), (id(4), None)]);
    apply(&mut state, add_token("app", token(5, 55), Some(55))).unwrap();
    assert_eq!(tokens(&state, "app"), [(id(5), None)], "the others are revoked immediately");

    apply(&mut state, change("app", UserChange::RevokeToken(hash(5)))).unwrap();
    assert!(tokens(&state, "app").is_empty());
    assert_rejected(&mut state, add_token("none", token(6, 1), None), "no user \"none\"");
}

#[test]
fn the_numbers_of_users_and_tokens_are_limited() {
    let mut state = cluster_with_users();
    for id in 0..u32::try_from(USERS_MAX).unwrap() {
        state.apply(add(&format!("user{id}"), id)).unwrap();
    }
    assert_rejected(&mut state, add("app", 1 << 20), "has 1000 users; the limit is 1000");
    for id in 1..u32::try_from(TOKENS_PER_USER_MAX).unwrap() {
        apply(&mut state, add_token("user7", token(1 << 20 | id, 1), None)).unwrap();
    }
    let another = token(1 << 21, 1);
    assert_rejected(&mut state, add_token("user7", another, None), "has 10 tokens; the limit is 10");
    apply(&mut state, add_token("user7", another, Some(1))).unwrap();
}

#[test]
fn the_sizes_of_rules_and_names_are_limited() {
    let allow = |name: &str, texts: &[&str]| check_bounds(&change(name, UserChange::SetRules(rules(texts))));
    let long = format!("read {}*", "k".repeat(RULES_BYTES_MAX - "read *".len()));
    assert_eq!(allow("app", &[long.as_str()]), Ok(()));
    assert_eq!(allow("app", &["monitor"; RULES_PER_USER_MAX]), Ok(()));
    let name = "n".repeat(65);
    for (name, texts, why) in [
        ("app", &[&long[..], "monitor"][..], "the rules of the user are 2055 bytes; the limit is 2048"),
        ("app", &["monitor"; RULES_PER_USER_MAX + 1], "the user has 33 rules; the limit is 32"),
        (&name[..], &["monitor"], "the user name is 65 bytes; the limit is 64"),
        ("a b", &["monitor"], "the user name contains characters other than"),
        (ANONYMOUS, &["read *", "monitor,admin"], "can't be an administrator"),
    ] {
        let error = allow(name, texts).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    assert_eq!(allow(ANONYMOUS, &["read *"]), Ok(()));
    assert!(check_bounds(&add(ANONYMOUS, 1)).unwrap_err().contains("can't have a token"));
    assert!(check_bounds(&add_token(ANONYMOUS, token(1, 1), None)).is_err());
}

fn audited(at: u64, user: &str, command: Command) -> Command {
    let action = format!("{command:?}");
    Command::Audited { entry: AuditEntry::new(at, Actor::named(user), &action), command: Box::new(command) }
}

#[test]
fn the_audit_log_contains_the_last_effective_changes() {
    let mut state = cluster_with_users();
    apply(&mut state, audited(1, "alice", add("app", 1))).unwrap();
    assert_eq!(apply(&mut state, audited(2, "c", Command::Join(join("c")))), Ok(Response::Number(NodeId(3))));
    apply(&mut state, audited(3, "alice", Command::Leave(NodeId(1)))).unwrap();
    apply(&mut state, audited(4, "bob", Command::Leave(NodeId(1)))).unwrap();
    assert_rejected(&mut state, audited(5, "bob", add("app", 2)), "exists already");
    let log: Vec<(u64, &str)> = state.audit_log.iter().map(|entry| (entry.at, &*entry.actor.name)).collect();
    assert_eq!(log, [(1, "alice"), (2, "c"), (3, "alice")], "repeated and rejected changes are not recorded");

    for at in 4..=1001 {
        let texts = [["read a/*"], ["read b/*"]][at as usize % 2];
        let allow = change("app", UserChange::SetRules(rules(&texts)));
        state.apply(audited(at, "alice", allow)).unwrap();
    }
    assert_eq!((state.audit_log.len(), state.audit_log[0].at, state.audit_log[999].at), (1000, 2, 1001));
    assert!(state.audit_log.iter().map(|entry| entry.number).eq(2..=1001));
}

#[test]
fn the_actor_is_checked_when_a_change_is_applied() {
    let mut state = cluster_with_users();
    let expiring = Some(Token { expires_at: Some(100), ..token(1, 1) });
    apply(&mut state, change("alice", UserChange::Add { rules: rules(&["admin"]), token: expiring }))
        .unwrap();
    apply(&mut state, add("app", 2)).unwrap();
    let by = |name: &str, id, at, command| {
        let actor = Actor { token: Some(hash(id)), address: "10.0.0.9:51000".into(), ..Actor::named(name) };
        Command::Audited { entry: AuditEntry::new(at, actor, "a change"), command: Box::new(command) }
    };
    let before = state.clone();
    for (name, id, at) in [("alice", 1, 100), ("alice", 2, 1), ("app", 2, 1), ("gone", 3, 1)] {
        for command in [add("back", 9), Command::Leave(NodeId(1)), Command::Approve] {
            assert_eq!(state.apply(by(name, id, at, command)), Ok(Response::Denied), "{name} {id} {at}");
        }
    }
    assert_eq!(state, before);
    apply(&mut state, by("alice", 1, 99, add("other", 9))).unwrap();
    assert_eq!(state.apply(by("alice", 1, 99, Command::Approve)), Ok(Response::Done));
    assert_eq!(state.apply(by("gone", 3, 1, Command::Record)), Ok(Response::Done), "it has already happened");
    assert_eq!(state.audit_log.len(), 3);
}

#[test]
fn users_can_not_pose_as_others_in_the_audit_log() {
    for name in ["uid-0", "UID-1000", "cluster-secret", "Anonymous", "node:a"] {
        check_bounds(&add(name, 1)).expect_err(name);
    }
    assert_eq!(AuditEntry::new(1, Actor::local(0), "a\n2\tb\x1b").action, r"a\n2\tb\u{1b}");
}

#[test]
fn audit_entries_have_a_maximum_length() {
    let entry = AuditEntry::new(1, Actor::named("alice"), &"é".repeat(AUDIT_ACTION_BYTES_MAX));
    assert_eq!(entry.action.len(), AUDIT_ACTION_BYTES_MAX);
    let audited = |entry| Command::Audited { entry, command: Box::new(Command::Unseal) };
    assert_eq!(check_bounds(&audited(entry.clone())), Ok(()));
    let long = AuditEntry { action: "a".repeat(AUDIT_ACTION_BYTES_MAX + 1), ..entry };
    assert!(check_bounds(&audited(long)).unwrap_err().contains("the limit is 512"));
}

#[test]
fn changes_are_described_like_commands() {
    let all = rules(&["read,write app/*", "monitor"]);
    for (change, text) in [
        (UserChange::Add { rules: all.clone(), token: None }, "user add app: monitor; read,write app/*"),
        (
            UserChange::Add { rules: all.clone(), token: Some(token(1, 1)) },
            "user add app: monitor; read,write app/*; token 00000001",
        ),
        (UserChange::SetRules(all.clone()), "user allow app: monitor; read,write app/*"),
        (UserChange::AddRules(all), "user allow app --add: monitor; read,write app/*"),
        (UserChange::Remove, "user remove app"),
        (
            UserChange::AddToken { token: token(1, 1), others_expire_at: None },
            "user rotate app --keep: token 00000001",
        ),
        (
            UserChange::AddToken { token: token(1, 1), others_expire_at: Some(2) },
            "user rotate app: token 00000001",
        ),
        (UserChange::RevokeToken(hash(1)), "user revoke app 00000001"),
    ] {
        assert_eq!(change.describe("app"), text);
    }
}

#[test]
fn long_rules_hide_neither_an_administrator_nor_a_token_in_the_audit_log() {
    let long = format!("read {}*", "k".repeat(AUDIT_ACTION_BYTES_MAX));
    let name = "n".repeat(NAME_BYTES_MAX);
    let add = UserChange::Add { rules: rules(&[long.as_str(), "admin"]), token: Some(token(1, 1)) };
    let AuditEntry { action, .. } = AuditEntry::new(1, Actor::named("alice"), &add.describe(&name));
    assert!(action.starts_with(&format!("user add {name}: admin; read kkk")), "{action}");
    assert!(action.ends_with("kkk...; token 00000001"), "{action}");
}

#[test]
fn commands_about_users_round_trip() {
    let all = rules(&["read,write app/*", "admin"]);
    let expiring = Token { expires_at: Some(1 << 40), ..token(2, 7) };
    for change in [
        UserChange::Add { rules: all.clone(), token: None },
        UserChange::Add { rules: Rules::default(), token: Some(expiring) },
        UserChange::SetRules(all.clone()),
        UserChange::AddRules(all),
        UserChange::Remove,
        UserChange::AddToken { token: token(1, 1), others_expire_at: None },
        UserChange::AddToken { token: expiring, others_expire_at: Some(0) },
        UserChange::RevokeToken(hash(1)),
    ] {
        let command = Command::ChangeUser { name: "app".into(), change };
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
        let command = audited(1 << 40, "alice", command);
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
        let nested = audited(1, "alice", command);
        assert!(
            decode_command(&encode_command(&nested)).unwrap_err().to_string().contains("nested too deeply")
        );
    }
    assert_eq!(
        decode_response(&rushkv_base::codec::encode(&Ok::<_, String>(Response::Users(7)))),
        Ok(Response::Users(7))
    );
}

#[test]
fn a_state_with_users_round_trips() {
    let mut state = new_cluster(&["x"]);
    apply(&mut state, audited(1, "alice", add("app", 1))).unwrap();
    apply(&mut state, add_token("app", Token { expires_at: Some(9), ..token(2, 1) }, None)).unwrap();
    assert_eq!(decode_state(encode_state(&state, 10)).unwrap(), (state.clone(), 10));
    let target = JoinTarget { cluster_id: "t".into(), addresses: vec!["t:1".into()] };
    apply(&mut state, Command::Seal(target)).unwrap();
    assert_eq!(decode_state(encode_state(&state, 11)).unwrap(), (state.clone(), 11));
}

#[test]
fn a_reader_of_backups_can_not_flood_the_audit_log() {
    let mut state = State::default();
    apply(&mut state, Command::CreateCluster(form("a", &["n1"]))).unwrap();
    for (name, at) in
        [("saver", 1000), ("saver", 2000), ("other", 3000), ("saver", 600_999), ("saver", 601_000)]
    {
        let entry = AuditEntry::new(at, Actor::named(name), "backup");
        state.apply(Command::Audited { entry, command: Box::new(Command::RecordOnce) }).unwrap();
    }
    assert_eq!(state.audit_log.iter().map(|entry| entry.at).collect::<Vec<_>>(), [1000, 3000, 601_000]);
}

#[test]
fn a_restore_keeps_the_restrictions_of_both_clusters() {
    let user = |name: &str, tokens: Vec<Token>| crate::meta::User {
        name: name.into(),
        rules: Rules::default(),
        tokens,
    };
    let mut users = crate::meta::Users::default();
    let present = user("present", (1..=3).map(|id| token(id, 0)).collect());
    users.restore(vec![present], Default::default(), [("a/".into(), 1)].into()).unwrap();
    users.apply("present".into(), UserChange::RevokeToken(hash(3))).unwrap();

    let expiring = Token { expires_at: Some(9), ..token(2, 0) };
    let saved = vec![user("present", vec![expiring]), user("saved", vec![token(3, 0), token(4, 0)])];
    let revocations = crate::meta::Revocations { declared: [hash(1).start()].into(), ..Default::default() };
    users.restore(saved, revocations, [("a/".into(), 5), ("b/".into(), 6)].into()).unwrap();
    assert_eq!(Vec::from_iter(users.tokens().copied()), [expiring, token(4, 0)]);
    assert_eq!(Vec::from_iter(users.quotas.values().copied()), [1, 6]);
    let again = UserChange::AddToken { token: token(1, 0), others_expire_at: None };
    assert!(users.apply("saved".into(), again).unwrap_err().contains("was revoked"));
}

#[test]
fn a_restore_neither_fails_at_a_moved_token_nor_forgets_an_expiry() {
    let user = |name: &str, tokens| crate::meta::User { name: name.into(), rules: Rules::default(), tokens };
    let mut users = crate::meta::Users::default();
    let present = vec![user("kept", vec![token(1, 0)]), user("renamed", vec![token(2, 0)])];
    users.restore(present, Default::default(), Default::default()).unwrap();

    let expired = Token { expires_at: Some(9), ..token(3, 0) };
    let saved = vec![user("kept", vec![expired, token(4, 0)]), user("old", vec![token(2, 0)])];
    users.restore(saved, Default::default(), Default::default()).unwrap();
    assert_eq!(Vec::from_iter(users.tokens().copied()), [token(1, 0), token(2, 0)]);
    assert_eq!([2, 3, 4].map(|id| users.revocations.contains(&hash(id))), [false, true, false]);
}
