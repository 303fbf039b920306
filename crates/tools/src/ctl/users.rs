//! Implements `rushkvctl user` and `rushkvctl audit`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::args::User;
use super::declared_users;
use crate::terminal::table::column;
use crate::terminal::text::{self, milliseconds, time};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::error::excerpt;
use rushkv_protocol::proto::v1;
use rushkv_protocol::shell;
use rushkv_protocol::token::Token;

/// How long a new token is valid. `None` is for ever.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Lifetime(Option<Duration>);

impl std::str::FromStr for Lifetime {
    type Err = String;

    fn from_str(word: &str) -> Result<Lifetime, String> {
        (!word.trim().eq_ignore_ascii_case("never")).then(|| text::duration(word)).transpose().map(Lifetime)
    }
}

pub(super) async fn run(command: User, client: &Client, printer: &mut Printer) -> Outcome {
    match command {
        User::List => list(client, printer).await,
        User::Apply { file, dry_run, prune, prune_count, force } => {
            let flags = v1::ApplyUsersRequest { prune, dry_run, force, prune_count, ..Default::default() };
            declared_users::apply(&file, flags, client, printer).await
        }
        User::Add { name, allow, no_token: true, expires_in: _ } => {
            let request = v1::AddUserRequest { name: name.clone(), rules: rules(allow), token: None };
            report(&client.add_user(request).await?.outdated_nodes, printer);
            print(printer, &format!("{name} is a user without a token"), json!({ "user": name }))
        }
        User::Add { name, allow, no_token: false, expires_in } => {
            let (token, new_token) = generate(expires_in)?;
            let request = v1::AddUserRequest { name, rules: rules(allow), token: Some(new_token) };
            let changed = client.add_user(request).await?;
            print_token(&token, &changed, printer)
        }
        User::Allow { name, add, none: _, rules: texts } => {
            let before = if add { Vec::new() } else { find(&name, client).await?.rules };
            let request = v1::SetRulesRequest { user: name.clone(), rules: rules(texts), add };
            let loses_rules = before.iter().any(|rule| !request.rules.contains(rule));
            let changed = client.set_rules(request).await?;
            report(&changed.outdated_nodes, printer);
            warn(&changed.warnings, printer);
            if loses_rules && let Some(words) = before.iter().map(shell::word).collect::<Option<Vec<_>>>() {
                printer.message(&format!("to undo this: rushkvctl user allow {name} {}", words.join(" ")));
            }
            print(printer, &format!("the rules of {name} are changed"), json!({ "user": name }))
        }
        User::Rotate { name, grace, keep, expires_in } => {
            let Lifetime(expires_in) = match expires_in {
                Some(lifetime) => lifetime,
                None => inherited_lifetime(&name, client, printer).await?,
            };
            let (token, new_token) = generate(expires_in)?;
            let others_ttl_ms = (!keep).then_some(milliseconds(grace));
            let request = v1::AddTokenRequest { user: name, token: Some(new_token), others_ttl_ms };
            let changed = client.add_token(request).await?;
            if printer.is_interactive() && !keep && !grace.is_zero() {
                let grace = text::rounded(grace);
                printer.message(&format!(
                    "The other tokens stay valid for up to {grace}; user revoke ends one now."
                ));
            }
            print_token(&token, &changed, printer)
        }
        User::Revoke { name, token } => {
            let token =
                token.parse().ok().filter(Token::has_standard_form).map_or(token, |whole| whole.hash().id());
            report(&client.revoke_token(&name, &token).await?.outdated_nodes, printer);
            let text = format!("the token {token} of {name} is revoked");
            print(printer, &text, json!({ "user": name, "token": token, "revoked": true }))
        }
        User::Remove { name } => {
            report(&client.remove_user(&name).await?.outdated_nodes, printer);
            let text = format!("{name} is removed, and all its tokens are revoked");
            print(printer, &text, json!({ "user": name, "removed": true }))
        }
    }
}

async fn find(name: &str, client: &Client) -> Result<v1::User, Error> {
    let user = client.users().await?.into_iter().find(|user| user.name == name);
    user.ok_or_else(|| Error::new(Reason::NotFound, format!("the cluster has no user \"{}\"", excerpt(name))))
}

/// Returns the lifetime of the user's newest token, so that a routine rotation does not make a temporary user permanent.
async fn inherited_lifetime(name: &str, client: &Client, printer: &mut Printer) -> Result<Lifetime, Fault> {
    let user = find(name, client).await?;
    let Some(newest) = user.tokens.last() else {
        printer.message(&format!(
            "{name} has no token whose lifetime could be kept, so the new one does not expire"
        ));
        return Ok(Lifetime(None));
    };
    let lifetime =
        newest.expires_at_unix_ms.checked_sub(newest.created_at_unix_ms).map(Duration::from_millis);
    if let Some(time) = lifetime.map(text::rounded) {
        printer.message(&format!(
            "like the last one, the new token is valid for {time}; --expires-in changes that"
        ));
    }
    Ok(Lifetime(lifetime))
}

fn rules(texts: Vec<OsString>) -> Vec<Bytes> {
    texts.into_iter().map(|text| text.into_vec().into()).collect()
}

/// Generates a token. Only its hash is sent to the cluster.
fn generate(expires_in: Option<Duration>) -> Result<(Token, v1::NewToken), Fault> {
    let token = Token::generate().map_err(|error| Fault::local("generating a token", error))?;
    let hash = Bytes::copy_from_slice(token.hash().as_bytes());
    Ok((token, v1::NewToken { hash, ttl_ms: expires_in.map_or(0, |time| milliseconds(time).max(1)) }))
}

/// Reports the nodes that have not applied a change yet.
pub(super) fn report(outdated_nodes: &[String], printer: &mut Printer) {
    if !outdated_nodes.is_empty() {
        printer.message(&format!(
            "warning: {} can't be reached, and may accept the previous tokens and rules for 10 seconds, and for stale reads \
             until the connection is back",
            outdated_nodes.join(", ")
        ));
    }
}

pub(super) fn warn(warnings: &[String], printer: &mut Printer) {
    warnings.iter().for_each(|warning| printer.message(&format!("warning: {warning}")));
}

pub(super) fn print(printer: &mut Printer, text: &str, json: serde_json::Value) -> Outcome {
    match printer.format() {
        Format::Json => printer.json(&json)?,
        Format::Table | Format::Plain => printer.line(text)?,
    }
    Ok(0)
}

/// Prints a new token, and the URL that a client can use to connect with it.
fn print_token(token: &Token, changed: &v1::ChangeUserResponse, printer: &mut Printer) -> Outcome {
    report(&changed.outdated_nodes, printer);
    warn(&changed.warnings, printer);
    let mut fields = vec![(column("Token", "token"), Cell::from(token.expose()))];
    if let Some(url) = connection_url(token, changed) {
        fields.push((column("URL", "url"), url.into()));
    }
    printer.record(&fields)?;
    if printer.is_interactive() {
        printer.message("Store the token in a safe place: it can't be shown again.");
    }
    Ok(0)
}

/// Returns the value of `RUSHKV_URL` for a client with this token, or `None` if the cluster does not use TLS.
fn connection_url(token: &Token, changed: &v1::ChangeUserResponse) -> Option<String> {
    let url: ClusterUrl = changed.cluster_url.parse().ok()?;
    Some(ClusterUrl { token: Some(token.clone()), ..url }.expose())
}

/// Prints one line per token, or an array of users in JSON.
async fn list(client: &Client, printer: &mut Printer) -> Outcome {
    let users = client.users().await?;
    if printer.format() == Format::Json {
        printer.json(&users.iter().map(user_json).collect())?;
        return Ok(0);
    }
    let columns = [
        column("USER", "user"),
        column("RULES", "rules"),
        column("TOKEN", "token"),
        column("CREATED", "created_at"),
        column("EXPIRES", "expires_at"),
    ];
    let row = |user: &v1::User, [token, created, expires]: [Cell; 3]| {
        let rules = if user.rules.is_empty() {
            Cell::Missing
        } else {
            Cell::Typed(Vec::from_iter(user.rules.iter().map(|rule| shown(rule))).join("; "))
        };
        vec![Cell::name(&user.name), rules, token, created, expires]
    };
    let mut rows = Vec::new();
    for user in &users {
        if user.tokens.is_empty() {
            rows.push(row(user, [Cell::Missing, Cell::Missing, Cell::Missing]));
        }
        for token in &user.tokens {
            let is_marked = printer.format() == Format::Table && token.expires_at_unix_ms <= text::unix_ms();
            let mark = if is_marked { " (expired)" } else { "" };
            let expires = expiry(token).map_or(Cell::Missing, |at| Cell::Text(at + mark));
            rows.push(row(user, [Cell::name(&token.id), time(token.created_at_unix_ms).into(), expires]));
        }
    }
    printer.rows(&columns, &rows)?;
    Ok(0)
}

fn user_json(user: &v1::User) -> serde_json::Value {
    let token = |token: &v1::Token| {
        let created = time(token.created_at_unix_ms);
        json!({ "id": token.id, "created_at": created, "expires_at": expiry(token) })
    };
    let tokens: Vec<_> = user.tokens.iter().map(token).collect();
    json!({ "user": user.name, "rules": rule_texts(user), "tokens": tokens })
}

/// Returns a rule as it is typed. One that is not plain text gets the quotes of a shell.
fn shown(rule: &[u8]) -> String {
    match str::from_utf8(rule) {
        Ok(text) if !text.contains(char::is_control) => text.into(),
        _ => shell::word(rule).unwrap_or_else(|| text::escape(rule)),
    }
}

fn rule_texts(user: &v1::User) -> Vec<String> {
    user.rules.iter().map(|rule| String::from_utf8_lossy(rule).into_owned()).collect()
}

fn expiry(token: &v1::Token) -> Option<String> {
    (token.expires_at_unix_ms > 0).then(|| time(token.expires_at_unix_ms))
}

/// Prints the audit log, starting with the oldest change.
pub(super) async fn audit(client: &Client, printer: &mut Printer) -> Outcome {
    let columns = [
        column("NUMBER", "number"),
        column("TIME", "at"),
        column("USER", "user"),
        column("TOKEN", "token"),
        column("CLIENT", "address"),
        column("CHANGE", "change"),
    ];
    let optional = |text: String| if text.is_empty() { Cell::Missing } else { text.into() };
    let row = |v1::AuditEntry { number, at_unix_ms, user, token, address, change }| {
        let (token, address) = (optional(token), optional(address));
        vec![Cell::Number(number), time(at_unix_ms).into(), user.into(), token, address, change.into()]
    };
    let rows: Vec<Vec<Cell>> = client.audit_log().await?.into_iter().map(row).collect();
    printer.rows(&columns, &rows)?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use crate::terminal::testing::{ToolOutput, run_program};
    use rushkv_fake::Fake;
    use rushkv_protocol::token::Token;

    async fn ctl(fake: &Fake, words: &[&str]) -> ToolOutput {
        run_program(crate::ctl::run, &fake.address, words).await
    }

    /// Runs a command that must succeed without messages.
    async fn ok(fake: &Fake, words: &[&str]) -> String {
        let output = ctl(fake, words).await;
        assert_eq!((output.exit, output.err.as_str()), (0, ""), "{words:?}");
        output.text()
    }

    fn id(token: &str) -> String {
        token.parse::<Token>().unwrap().hash().id()
    }

    #[tokio::test]
    async fn a_new_token_is_printed_once_and_stored_as_a_hash() {
        let fake = Fake::start().await;
        let words = ["user", "add", "app", "--allow", "read,write app/*", "--allow", "monitor", "-o", "json"];
        let added: Value = serde_json::from_str(&ok(&fake, &words).await).unwrap();
        let first = id(added["token"].as_str().unwrap());
        let listed = ok(&fake, &["user", "list", "-o", "json"]).await;
        let created = "2023-11-14T22:13:20Z";
        let token = format!("{{\"created_at\":\"{created}\",\"expires_at\":null,\"id\":\"{first}\"}}");
        let rules = "[\"read,write app/*\",\"monitor\"]";
        assert_eq!(listed, format!("[{{\"rules\":{rules},\"tokens\":[{token}],\"user\":\"app\"}}]\n"));

        let rotated = ok(&fake, &["user", "rotate", "app", "--expires-in", "90d", "-o", "plain"]).await;
        let second = id(rotated.strip_prefix("token\t").unwrap().trim_end());
        let expected = format!(
            "app\tread,write app/*; monitor\t{first}\t{created}\t2023-11-15T22:13:20Z\n\
             app\tread,write app/*; monitor\t{second}\t{created}\t2024-02-12T22:13:20Z\n"
        );
        assert_eq!(ok(&fake, &["user", "list", "-o", "plain"]).await, expected);
    }

    #[tokio::test]
    async fn a_new_token_comes_with_the_url_of_the_cluster() {
        let fake = Fake::start().await;
        let query = format!("?ca={}", "0a".repeat(32));
        *fake.state.cluster_url.lock() = format!("rushkv://db1:8080,db2:8080/{query}");
        for words in [&["user", "add", "app", "--allow", "read *"][..], &["user", "rotate", "app"]] {
            let added = ok(&fake, &[words, &["-o", "json"]].concat()).await;
            let added: Value = serde_json::from_str(&added).unwrap();
            let url = format!("rushkv://{}@db1:8080,db2:8080/{query}", added["token"].as_str().unwrap());
            assert_eq!(added["url"], url);
        }
    }

    #[tokio::test]
    async fn other_tokens_can_be_kept_or_revoked_immediately() {
        let fake = Fake::start().await;
        ok(&fake, &["user", "add", "app", "--allow", "read *"]).await;
        ok(&fake, &["user", "rotate", "app", "--keep"]).await;
        assert_eq!(ok(&fake, &["user", "list"]).await.lines().count(), 2);
        let last = ok(&fake, &["user", "rotate", "app", "--grace", "0"]).await;
        let last = id(last.strip_prefix("token\t").unwrap().trim_end());
        assert_eq!(ok(&fake, &["user", "list"]).await.lines().count(), 1);
        let revoked = ok(&fake, &["user", "revoke", "app", &last]).await;
        assert_eq!(revoked, format!("the token {last} of app is revoked\n"));
        assert_eq!(ok(&fake, &["user", "list"]).await, "app\tread *\t\t\t\n");
    }

    #[tokio::test]
    async fn users_can_be_changed_and_removed() {
        let fake = Fake::start().await;
        let added = ok(&fake, &["user", "add", "anonymous", "--allow", "read public/*", "--no-token"]).await;
        assert_eq!(added, "anonymous is a user without a token\n");
        let replaced = ctl(&fake, &["user", "allow", "anonymous", "read *", "monitor"]).await;
        assert_eq!(replaced.err, "to undo this: rushkvctl user allow anonymous 'read public/*'\n");
        assert_eq!(ok(&fake, &["user", "list"]).await, "anonymous\tread *; monitor\t\t\t\n");
        ok(&fake, &["user", "allow", "anonymous", "--add", "write tmp/*", "monitor"]).await;
        assert_eq!(ok(&fake, &["user", "list"]).await, "anonymous\tread *; monitor; write tmp/*\t\t\t\n");
        let undo = "to undo this: rushkvctl user allow anonymous 'read *' monitor 'write tmp/*'\n";
        assert_eq!(ctl(&fake, &["user", "allow", "anonymous", "--none"]).await.err, undo);
        assert_eq!(ok(&fake, &["user", "list"]).await, "anonymous\t\t\t\t\n");
        let removed = ok(&fake, &["user", "remove", "anonymous", "-o", "json"]).await;
        assert_eq!(removed, "{\"removed\":true,\"user\":\"anonymous\"}\n");
        let missing = ctl(&fake, &["user", "remove", "anonymous"]).await;
        assert!(missing.exit == 3 && missing.err.contains("no user \"anonymous\""), "{missing:?}");
    }

    #[tokio::test]
    async fn nodes_that_have_not_applied_a_change_are_reported() {
        let fake = Fake::start().await;
        *fake.state.outdated_nodes.lock() = vec!["node2".into(), "node3".into()];
        let output = ctl(&fake, &["user", "add", "app", "--allow", "admin"]).await;
        assert!(output.exit == 0 && output.text().starts_with("token\trushkv-token-"), "{output:?}");
        assert!(output.err.starts_with("warning: node2, node3 can't be reached"), "{output:?}");
    }

    #[tokio::test]
    async fn the_audit_log_shows_who_made_which_change() {
        let fake = Fake::start().await;
        let expected = "\
1\t2023-11-14T22:13:20Z\talice\t3f2a91c0\t10.0.0.9:51000\tuser add app: read,write app/*
2\t2023-11-14T22:14:21Z\tnode:node4\t\t\tcluster join db4:8080
";
        assert_eq!(ok(&fake, &["audit"]).await, expected);
    }

    #[tokio::test]
    async fn errors_do_not_show_a_misplaced_token() {
        let fake = Fake::start().await;
        let token = rushkv_protocol::token::Token::generate().unwrap();
        let text = token.expose();
        for words in [&[text][..], &["user", "remove", text], &["-o", "json", "secret", "ca", text]] {
            let output = ctl(&fake, words).await;
            assert!(output.exit != 0 && output.err.contains("rushkv-token-***"), "{output:?}");
            assert!(!output.err.contains(&text[20..40]), "{output:?}");
        }
    }

    #[tokio::test]
    async fn invalid_command_lines_send_no_request() {
        let fake = Fake::start().await;
        for words in [
            &["user", "add", "app"][..],
            &["user", "add", "app", "--allow", "read *", "--expires-in", "0"],
            &["user", "add", "app", "--allow", "read *", "--no-token", "--expires-in", "1d"],
            &["user", "rotate", "app", "--keep", "--grace", "1d"],
            &["user", "allow", "app"],
            &["user", "allow", "app", "--none", "admin"],
        ] {
            assert_eq!(ctl(&fake, words).await.exit, 2, "{words:?}");
        }
        assert!(fake.calls().is_empty());
    }

    #[tokio::test]
    async fn a_rotation_keeps_the_lifetime_unless_it_names_another() {
        let fake = Fake::start().await;
        ok(&fake, &["user", "add", "app", "--allow", "admin", "--expires-in", "3h"]).await;
        assert!(ctl(&fake, &["user", "rotate", "app", "--grace", "0"]).await.err.contains("valid for 3h"));
        assert!(ok(&fake, &["user", "list"]).await.ends_with("\t2023-11-15T01:13:20Z\n"));
        ok(&fake, &["user", "rotate", "app", "--grace", "0", "--expires-in", "never"]).await;
        assert!(ok(&fake, &["user", "list"]).await.ends_with("\t\n"));
    }
}
