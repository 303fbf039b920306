//! Implements the command `credentials`, which takes the URL of a cluster apart for programs that can't read it.

use std::fs::DirBuilder;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::select_ok;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::SCHEME;
use rushkv_protocol::private_file::PrivateFile;
use rushkv_protocol::shell;
use rushkv_protocol::{tls, token};
use serde_json::json;

use crate::cli::Session;
use crate::cli::args::Credentials;
use crate::terminal::{Fault, Format, Outcome};

/// The length of a line in a PEM file.
const PEM_LINE_BYTES: usize = 64;

pub(in crate::cli) async fn run(session: &mut Session, args: Credentials) -> Outcome {
    let dir = args.dir.to_string_lossy();
    if dir.contains(SCHEME) || dir.contains(token::PREFIX) {
        return Err(Fault::Usage(
            "the argument is a directory, such as ~/.rushkv; put the URL into RUSHKV_URL".into(),
        ));
    }
    let Some(url) = session.client.url() else {
        return Err(Fault::Usage(
            "this needs the URL of a secured cluster, without --ca-file or --secret-file; set RUSHKV_URL"
                .into(),
        ));
    };
    let dir = std::path::absolute(&args.dir).map_err(|error| Fault::local("finding the directory", error))?;
    let Some(name) = dir.to_str().filter(|name| !name.contains(char::is_control)) else {
        return Err(Fault::Usage(format!(
            "{dir:?} can't be named in curlrc; choose a name that is plain text"
        )));
    };
    // Files that don't work would only fail later, and less clearly.
    session.client.cluster_id().await?;

    let mut files = Vec::new();
    let mut curlrc = String::new();
    let mut ca_file = None;
    let mut token_file = None;
    if let Some(hash) = url.ca_hash {
        files.push(("ca.pem", pem(&fetch_ca(session, &url.addresses, hash).await?)));
        let path = ca_file.insert(format!("{}/ca.pem", name.trim_end_matches('/')));
        curlrc += &format!("cacert = {}\n", json!(path));
    }
    if let Some(token) = &url.token {
        files.push(("token", format!("{}\n", token.expose())));
        token_file = Some(format!("{}/token", name.trim_end_matches('/')));
        curlrc += &format!("oauth2-bearer = \"{}\"\n", token.expose());
    }
    files.push(("curlrc", curlrc));
    for (file, content) in files {
        let path = dir.join(file);
        write(&dir, &path, &content)
            .map_err(|error| Fault::local(format!("writing {}", path.display()), error))?;
    }

    let servers: Vec<String> = url.addresses.iter().map(HostPort::to_string).collect();
    let curlrc = dir.join("curlrc").display().to_string();
    if session.printer.format() == Format::Json {
        let object =
            json!({ "servers": servers, "ca_file": ca_file, "token_file": token_file, "curlrc": curlrc });
        session.printer.json(&object)?;
        return Ok(0);
    }
    let variables = [
        ("RUSHKV_SERVER", Some(servers.join(","))),
        ("RUSHKV_CA_FILE", ca_file),
        ("RUSHKV_TOKEN_FILE", token_file),
    ];
    for (variable, value) in variables {
        // A value that is left from another cluster must not stay.
        let line = value.map_or(format!("unset {variable}"), |value| {
            format!("export {variable}={}", shell::path(&value))
        });
        session.printer.line(&line)?;
    }
    session.printer.flush()?;
    let server = servers.first().map_or("", String::as_str);
    session.printer.message(&format!(
        "to read a key: curl -K {} 'https://{server}/v1/value?key=KEY'",
        shell::path(&curlrc)
    ));
    Ok(0)
}

/// Returns the certificate from the first node that sends it.
async fn fetch_ca(session: &Session, addresses: &[HostPort], hash: [u8; 32]) -> Result<Vec<u8>, Error> {
    let attempts = addresses.iter().map(|address| Box::pin(tls::fetch_ca(address, hash)));
    match tokio::time::timeout(session.client.timeout(), select_ok(attempts)).await {
        Ok(fetched) => Ok(fetched?.0),
        Err(_) => {
            Err(Error::new(Reason::DeadlineExceeded, "no node has sent its certificate before the deadline"))
        }
    }
}

fn pem(certificate: &[u8]) -> String {
    let lines: Vec<String> =
        certificate.chunks(PEM_LINE_BYTES / 4 * 3).map(|line| STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

fn write(dir: &Path, path: &Path, content: &str) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let file = PrivateFile::create(path)?;
    file.file().write_all(content.as_bytes())?;
    file.replace()
}
