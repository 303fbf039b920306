//! Implements `rushkvctl secret generate`, `secret ca` and `secret rotate`.

use std::path::Path;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::terminal::{Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;
use rushkv_protocol::secret;
use rushkv_protocol::secret::{Authority, Invalid, Secret};
use rushkv_protocol::shell;

pub(super) fn generate(file: &Path, printer: &mut Printer) -> Outcome {
    require_file(file)?;
    secret::create(file).map_err(|invalid| fault(file, &invalid))?;
    let name = file.display().to_string();
    match printer.format() {
        Format::Json => printer.json(&json!({ "file": name }))?,
        Format::Table | Format::Plain => {
            printer.line(&format!(
                "created {name}; copy it to every node, and keep one safe copy for restores"
            ))?;
        }
    }
    Ok(0)
}

fn require_file(file: &Path) -> Result<(), Fault> {
    match rushkv_protocol::input::is_stdin(file) {
        true => Err(Fault::Usage(
            "this command writes the secret file, so it needs a path instead of stdin".into(),
        )),
        false => Ok(()),
    }
}

/// Prints the certificates for all secrets in the file, because clients have to trust all of them while a secret is
/// being replaced.
pub(super) fn ca(file: &Path, printer: &mut Printer) -> Outcome {
    for authority in read(file)?.iter().map(Authority::new) {
        match printer.format() {
            Format::Json => printer.json(&certificate_json(&authority))?,
            Format::Table | Format::Plain => printer.data(authority.pem().as_bytes())?,
        }
    }
    Ok(0)
}

/// Returns a certificate, and the hash of its key for the URL of the cluster.
fn certificate_json(authority: &Authority) -> Value {
    json!({ "certificate": authority.pem(), "key_hash": hex(&authority.key_hash()) })
}

/// Returns the digits of a key's hash that appear in the name of its CA.
pub(super) fn ca_id(key_hash: &[u8]) -> String {
    hex(&key_hash[..key_hash.len().min(8)])
}

fn id_of(secret: &Secret) -> String {
    ca_id(&Authority::new(secret).key_hash())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Performs a step of a secret rotation: adds a new secret, or removes the old one that `retire` names.
pub(super) async fn rotate(
    file: &Path,
    retire: Option<&str>,
    force: bool,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    require_file(file)?;
    let secrets = read(file)?;
    check_step(file, &secrets, retire)?;
    let cut_off = check_nodes(file, &secrets, &client.nodes().await?, force)?;
    let name = file.display().to_string();
    let old_ca = secrets.last().map(id_of);
    let (step, next, message) = match &secrets[..] {
        [only] => {
            let new = Secret::generate().map_err(|error| Fault::local("generating a secret", error))?;
            let message = format!(
                "added a new secret to {name}; copy the file to every node, then give clients the new CA, or the URL \
                 that rushkvctl cluster info shows, and run: rushkvctl secret rotate {} --retire {}",
                shell::path(file),
                id_of(only)
            );
            ("added", vec![new, only.clone()], message)
        }
        [newer @ .., _] => {
            let message = format!("removed the old secret from {name}; copy the file to every node");
            ("removed", newer.to_vec(), message)
        }
        [] => unreachable!("a secret file contains at least one secret"),
    };
    secret::replace(file, &next).map_err(|invalid| fault(file, &invalid))?;
    for node in &cut_off {
        printer.message(&format!(
            "warning: {node} can't connect without the new secret; unless it is yours, run rushkvctl cluster leave {node}"
        ));
    }
    match printer.format() {
        Format::Json => printer
            .json(&json!({ "file": name, "step": step, "old_ca": old_ca, "cut_off_nodes": cut_off }))?,
        Format::Table | Format::Plain => printer.line(&message)?,
    }
    Ok(0)
}

/// Checks that the operator asks for the step that is next. Otherwise, repeating the first step would remove the old secret, and
/// stop all clients that still have its CA.
fn check_step(file: &Path, secrets: &[Secret], retire: Option<&str>) -> Result<(), Fault> {
    let file = shell::path(file);
    let old = secrets.last().filter(|_| secrets.len() > 1).map(id_of);
    match (old, retire) {
        (old, retire) if old.as_deref() == retire => Ok(()),
        (Some(old), _) => Err(Fault::Usage(format!(
            "{file} has a new secret and an old one, whose CA is {old}; once all clients have the new CA, remove the old secret \
             with: rushkvctl secret rotate {file} --retire {old}"
        ))),
        (None, _) => {
            Err(Fault::Usage(format!("{file} has no old secret to remove, so no rotation is in progress")))
        }
    }
}

/// Checks that all nodes use the current content of the file. Otherwise, some nodes could reject connections from
/// others after the next step. Returns the nodes that `force` has excused.
fn check_nodes(
    file: &Path,
    secrets: &[Secret],
    nodes: &[v1::Node],
    force: bool,
) -> Result<Vec<String>, Fault> {
    let file = file.display();
    let is_last_step = secrets.len() > 1;
    if force && !is_last_step {
        return Err(Fault::Usage(format!("--force only removes an old secret, and {file} has none")));
    }
    let hash = |secret| Bytes::copy_from_slice(&Authority::new(secret).key_hash());
    let expected: Vec<Bytes> = secrets.iter().map(hash).collect();
    let is_current =
        |node: &v1::Node| node.security.as_ref().is_some_and(|security| security.ca_hashes == expected);
    let outdated: Vec<&v1::Node> =
        nodes.iter().filter(|node| !node.is_reachable || !is_current(node)).collect();
    // If no node has the new secret, all of them would refuse the next file.
    let can_force = is_last_step && outdated.len() < nodes.len();
    let Some(first) = outdated.iter().min_by_key(|node| node.is_reachable).filter(|_| !(force && can_force))
    else {
        return Ok(outdated.iter().map(|node| node.name.clone()).collect());
    };
    let name = &first.name;
    let mut message = match first.is_reachable {
        false => format!("{name} can't be reached; start it, or remove it from the cluster"),
        true => format!(
            "{name} does not use the current content of {file}; if this node is yours, copy the file to it, and try again \
             after a few seconds"
        ),
    };
    if can_force {
        message += "; to cut off all such nodes instead, add --force";
    }
    Err(Error::new(Reason::ClusterRefused, message).into())
}

fn read(file: &Path) -> Result<Vec<Secret>, Fault> {
    secret::read(file).map_err(|invalid| fault(file, &invalid))?.ok_or_else(|| {
        Fault::Local(format!("{} does not exist; rushkvctl secret generate creates it", file.display()))
    })
}

fn fault(file: &Path, invalid: &Invalid) -> Fault {
    Fault::Local(format!("{} {invalid}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_step_can_be_forced_and_only_if_a_node_has_the_new_secret() {
        let both = [Secret::generate().unwrap(), Secret::generate().unwrap()];
        let node = |name: &str, secrets: &[Secret]| {
            let ca_hashes =
                secrets.iter().map(|secret| Authority::new(secret).key_hash().to_vec().into()).collect();
            let security = Some(v1::NodeSecurity { ca_hashes, ..Default::default() });
            v1::Node { name: name.into(), is_reachable: true, security, ..Default::default() }
        };
        let nodes = [node("own", &both), node("stolen", &both[1..])];
        let check = |secrets, nodes, force| {
            check_nodes(Path::new("file"), secrets, nodes, force).map_err(|fault| fault.to_string())
        };
        assert!(check(&both, &nodes, false).unwrap_err().contains("add --force"));
        assert_eq!(check(&both, &nodes, true).unwrap(), ["stolen"]);
        assert!(!check(&both, &nodes[1..], true).unwrap_err().contains("--force"));
        assert!(check(&both[1..], &nodes[1..], true).unwrap_err().contains("has none"));
    }
}
