//! Implements `rushkvctl user apply`: reads a file with users and their token files, and lets the cluster match it. Only the
//! hashes of the tokens leave this process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::quotas;
use super::users::{report, warn};
use crate::terminal::options::read_token;
use crate::terminal::table::{self, Column, column};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;
use rushkv_protocol::{input, token};

const COLUMNS: [Column; 3] =
    [column("USER", "user"), column("CHANGE", "action"), column("SUBJECT", "subject")];

/// `users` is required, so that `--prune` can't remove everyone because a template has rendered nothing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Declaration {
    users: BTreeMap<String, User>,
    /// The limit of each prefix, such as "10GiB".
    quotas: Option<BTreeMap<String, String>>,
}

/// Both lists are required, because a missing one would take away all rules or tokens.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct User {
    allow: Vec<String>,
    token_files: Vec<PathBuf>,
}

/// `flags` is the request without the content of the file.
pub(super) async fn apply(
    file: &Path,
    flags: v1::ApplyUsersRequest,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    let dry_run = flags.dry_run;
    let request = read(file, flags)?;
    let v1::ApplyUsersResponse { differences, undeclared_users, outdated_nodes, warnings } =
        client.apply_users(request).await?;
    report(&outdated_nodes, printer);
    warn(&warnings, printer);
    let row =
        |it: &v1::UserDifference| vec![Cell::name(&it.user), Cell::name(&it.action), Cell::name(&it.subject)];
    let rows: Vec<Vec<Cell>> = differences.iter().map(row).collect();
    if printer.format() == Format::Json {
        printer.json(&json!({
            "changed": !rows.is_empty(), "applied": !dry_run, "differences": table::rows_json(&COLUMNS, &rows),
            "undeclared_users": undeclared_users, "outdated_nodes": outdated_nodes, "warnings": warnings,
        }))?;
        return Ok(0);
    }
    if rows.is_empty() && !warnings.is_empty() {
        printer.message("nothing has changed");
    } else if rows.is_empty() {
        printer.message("the users in the file are up to date; nothing has changed");
    } else {
        printer.rows(&COLUMNS, &rows)?;
        printer.flush()?;
        if dry_run {
            printer.message("nothing was changed; to make these changes, leave out --dry-run");
        }
    }
    if !undeclared_users.is_empty() {
        printer
            .message(&format!("not in the file, and kept without --prune: {}", undeclared_users.join(", ")));
    }
    Ok(0)
}

/// Reads the file and all of its token files.
fn read(file: &Path, flags: v1::ApplyUsersRequest) -> Result<v1::ApplyUsersRequest, Fault> {
    let failed = |error| Fault::local(format!("reading {}", file.display()), error);
    let text = input::read_text(file).map_err(failed)?;
    let Declaration { users, quotas } =
        parse(&text).map_err(|why| Fault::Usage(format!("{}: {why}", file.display())))?;
    let dir = file.parent().filter(|_| !input::is_stdin(file)).unwrap_or(Path::new(""));
    let hash = |path: &PathBuf| {
        input::check_path(path)
            .map_err(|why| Fault::Usage(format!("{}: {path:?}: {why}", file.display())))?;
        let token = read_token(&dir.join(path))?;
        // The cluster stores a fast hash, which would not protect a password.
        if !token.has_standard_form() {
            let why =
                format!("{}: not a token; use {:?} and 64 hexadecimal digits", path.display(), token::PREFIX);
            return Err(Fault::Local(why));
        }
        if token.is_placeholder() {
            let why = format!(
                "the token in {} is not random; generate its digits with openssl rand -hex 32",
                path.display()
            );
            return Err(Fault::Usage(why));
        }
        Ok(Bytes::copy_from_slice(token.hash().as_bytes()))
    };
    let declare = |(name, User { allow, token_files })| {
        let token_hashes = token_files.iter().map(hash).collect::<Result<_, Fault>>()?;
        Ok(v1::DeclaredUser { name, rules: allow.into_iter().map(Bytes::from).collect(), token_hashes })
    };
    let users = users.into_iter().map(declare).collect::<Result<_, Fault>>()?;
    let quota = |(pattern, limit): (String, String)| {
        let invalid = |why| Fault::Usage(format!("{}: quota {pattern:?} = {limit:?}: {why}", file.display()));
        Ok(v1::Quota {
            prefix: quotas::prefix(&pattern).map_err(invalid)?,
            limit_bytes: quotas::limit(&limit).map_err(invalid)?,
        })
    };
    let quotas = quotas.map(|all| all.into_iter().map(quota).collect::<Result<_, Fault>>()).transpose()?;
    Ok(v1::ApplyUsersRequest { users, quotas: quotas.map(|quotas| v1::DeclaredQuotas { quotas }), ..flags })
}

fn parse(text: &str) -> Result<Declaration, String> {
    let line_of = |offset: usize| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    // This file is meant for version control.
    let is_token =
        |at: &usize| text[at + token::PREFIX.len()..].bytes().take_while(u8::is_ascii_hexdigit).count() >= 64;
    if let Some(at) = text.match_indices(token::PREFIX).map(|(at, _)| at).find(is_token) {
        let line = line_of(at);
        return Err(format!(
            "line {line} contains a token; put it into a file of its own, and name that in token_files"
        ));
    }
    toml::from_str(text).map_err(|error| {
        let line = line_of(error.span().map_or(0, |span| span.start));
        format!("line {line}: {}; rushkvctl user apply --help has an example", error.message())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named_with_their_line() {
        let token = token::Token::generate().unwrap();
        let pasted = format!("[users.app]\nallow = []\ntoken_files = [\"{}\"]", token.expose());
        for (text, expected) in [
            ("", "line 1: missing field `users`"),
            ("\n[users.app]\nallow = []", "line 2: missing field `token_files`"),
            ("[users.app]\nrules = []", "line 2: unknown field `rules`"),
            (&pasted, "line 3 contains a token"),
        ] {
            let error = parse(text).err().unwrap();
            assert!(error.starts_with(expected) && !error.contains(token.expose()), "{error}");
        }
    }
}
