//! Defines the flags that both tools share.

use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, access};

use super::fault::Fault;
use super::generate::Generate;
use super::printer::Format;
use super::text;
use rushkv_client::{Builder, Client};
use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::{ClusterUrl, SCHEME};
use rushkv_protocol::token::{self, Token};

/// The server to use if neither a flag nor the environment specifies one.
pub const SERVER_DEFAULT: &str = "localhost:8080";

/// Environment variable that contains the servers, in the format of `--server`.
pub const SERVER_VARIABLE: &str = "RUSHKV_SERVER";

/// Environment variables with the defaults of `--url`, `--ca-file` and `--token-file`.
const URL_VARIABLE: &str = "RUSHKV_URL";
const CA_FILE_VARIABLE: &str = "RUSHKV_CA_FILE";
const TOKEN_FILE_VARIABLE: &str = "RUSHKV_TOKEN_FILE";

/// The socket that the service provides for local administrators.
const SOCKET: &str = "/run/rushkv/rushkv.sock";

/// The secret file of the service. The users who may read it are those who may open the socket.
const SECRET: &str = "/etc/rushkv/cluster.secret";

/// How long to find out whether a port of this machine is open. A closed one refuses the connection at once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// How long most requests are retried if no server can be reached. This time is short because a user is waiting, and a
/// mistyped address is more likely than a restart of all servers.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// Heading of these flags in `--help`.
const HEADING: &str = "Common options";

#[derive(Debug, Clone, clap::Args)]
pub struct Common {
    /// Server to connect to, or unix:/path for a socket; to add fallbacks, repeat the flag or separate them with commas
    /// [default: those in --url, $RUSHKV_SERVER, the node of the RUSHKV__ variables, the socket /run/rushkv/rushkv.sock, or
    /// localhost:8080]
    #[arg(long, short = 's', global = true, value_name = "HOST:PORT", help_heading = HEADING)]
    pub server: Vec<String>,

    /// URL of a cluster with TLS: rushkv://HOST:PORT/?ca=HASH [default: $RUSHKV_URL, which may contain a token]
    #[arg(long, global = true, value_name = "URL", help_heading = HEADING)]
    pub url: Option<String>,

    /// Connect with TLS, and trust the certificate authorities in this file [default: $RUSHKV_CA_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub ca_file: Option<PathBuf>,

    /// File with the token of the user [default: $RUSHKV_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub token_file: Option<PathBuf>,

    /// Connect with the cluster secret, which gives full access, for example to add the first users
    #[arg(long, global = true, value_name = "FILE", conflicts_with_all = ["ca_file", "token_file"], help_heading = HEADING)]
    pub secret_file: Option<PathBuf>,

    /// Timeout of each request, including retries: 500ms, 5s, 1m
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = text::duration, help_heading = HEADING)]
    pub timeout: Duration,

    /// Output format: table, json or plain [default: table on a terminal, plain otherwise]
    #[arg(long, short = 'o', global = true, value_name = "FORMAT", value_enum, ignore_case = true, hide_possible_values = true, help_heading = HEADING)]
    pub output: Option<Format>,

    /// Print a manual page or shell completions, for packaging
    #[arg(long, hide = true, value_name = "KIND", value_enum)]
    pub generate: Option<Generate>,
}

impl Common {
    /// Returns a client whose requests fail within about a second if no server can be reached.
    pub fn client(&self) -> Result<Client, Fault> {
        Ok(self.client_builder()?.unreachable_after(UNREACHABLE_AFTER).build()?)
    }

    /// Returns the builder of a client that retries requests until the timeout, even if no server can be reached.
    pub fn client_builder(&self) -> Result<Builder, Fault> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        self.builder(variable, Service { socket: Path::new(SOCKET), secret: Path::new(SECRET) })
    }

    /// `variable` returns the value of an environment variable.
    fn builder(
        &self,
        variable: impl Fn(&str) -> Option<String>,
        service: Service<'_>,
    ) -> Result<Builder, Fault> {
        let shows_token = |flag: &String| {
            flag.contains(token::PREFIX) || flag.parse::<ClusterUrl>().is_ok_and(|url| url.token.is_some())
        };
        if self.server.iter().chain(&self.url).any(shows_token) {
            return Err(Fault::Usage(
                "other users can see the token in this command line; use --token-file or $RUSHKV_URL".into(),
            ));
        }
        let connect_timeout = rushkv_client::CONNECT_TIMEOUT_DEFAULT.min(self.timeout);
        let mut builder = Client::builder().timeout(self.timeout).connect_timeout(connect_timeout);

        // As in the libraries, the URL can also be the addresses of an open cluster. Whatever may contain a token is no address.
        let is_url =
            |text: &String| text.contains(SCHEME) || text.contains('@') || text.contains(token::PREFIX);
        let url = self.url.clone().or_else(|| variable(URL_VARIABLE));
        let addresses = url.clone().filter(|text| !is_url(text));
        let url = url.filter(is_url).map(|url| url.parse::<ClusterUrl>());
        let url = url.transpose().map_err(|invalid| Fault::Usage(invalid.to_string()))?;
        // Flags take precedence over the URL, and the URL over the other variables.
        let file = |name: &str| variable(name).map(PathBuf::from);
        let ca_file = || file(CA_FILE_VARIABLE).filter(|_| url.is_none() && addresses.is_none());
        let ca_file = self.ca_file.clone().or_else(ca_file);
        let has_token = url.as_ref().is_some_and(|url| url.token.is_some());
        let token_file = || file(TOKEN_FILE_VARIABLE).filter(|_| !has_token);
        let token_file = self.token_file.clone().or_else(token_file);

        if let Some(mut url) = url {
            if !self.server.is_empty() {
                url.addresses.clear();
            }
            builder = builder.url(url);
        } else if self.server.is_empty() {
            let credentials = match (ca_file.is_some() || token_file.is_some(), &self.secret_file) {
                (true, _) => Credentials::User,
                (false, Some(_)) => Credentials::Secret,
                (false, None) => Credentials::None,
            };
            let default = || local_node(&variable, service, credentials);
            builder =
                builder.endpoint(&addresses.or_else(|| variable(SERVER_VARIABLE)).unwrap_or_else(default));
        }
        builder = builder.endpoint(&self.server.join(","));
        if let Some(path) = ca_file {
            builder = builder.ca_file(path);
        }
        if let Some(path) = token_file {
            let token = read_token(&path)?;
            // A pipe has no content the second time.
            let is_regular = path.is_file() && !rushkv_protocol::input::is_stdin(&path);
            builder = if is_regular { builder.token_file(path) } else { builder.token(token.expose()) };
        }
        if let Some(path) = &self.secret_file {
            builder = builder.secret_file(path);
        }
        Ok(builder)
    }
}

/// The files of the service on this machine. They need not exist.
#[derive(Debug, Clone, Copy)]
struct Service<'a> {
    socket: &'a Path,
    secret: &'a Path,
}

/// What the caller has given to connect with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Credentials {
    /// Only the socket of a secured node accepts such a caller.
    None,
    Secret,
    /// A CA file or a token, which are meant for the port.
    User,
}

/// Returns the endpoint of the node on this machine. In a container, the variables that configure the node say where it is.
fn local_node(
    variable: impl Fn(&str) -> Option<String>,
    service: Service<'_>,
    credentials: Credentials,
) -> String {
    let configured = variable("RUSHKV__ADDR")
        .and_then(|text| Some(rushkv_protocol::address::bare(&text).ok()?.to_string()));
    let address = reachable_address(configured.as_deref().unwrap_or(SERVER_DEFAULT));
    if credentials == Credentials::User {
        return address;
    }
    // If the variables describe a node, the service may be another one.
    let service = configured.is_none().then_some(service);
    let sockets = [
        variable("RUSHKV__SECURITY__ADMIN_SOCKET").map(PathBuf::from),
        variable("RUSHKV__DATA_DIR").map(|dir| Path::new(&dir).join("admin.sock")),
        service.map(|service| service.socket.into()),
    ];
    let sockets: Vec<PathBuf> = sockets.into_iter().flatten().collect();
    let secret = variable("RUSHKV__SECURITY__SECRET_FILE").map(PathBuf::from);
    let secret = secret.or(service.map(|service| service.secret.into()));
    // A node that starts has neither its socket nor its port yet. Retries on the port of a secured one would end with an
    // error about TLS, so they have to go to the socket.
    let must_await_socket = || {
        let is_administrator = secret.is_some_and(|secret| access(&secret, Access::READ_OK).is_ok());
        credentials == Credentials::None && is_administrator && !is_listening(&address)
    };
    let open = sockets.iter().find(|socket| may_open(socket));
    match open.or_else(|| sockets.first().filter(|_| must_await_socket())) {
        Some(socket) => format!("unix:{}", std::path::absolute(socket).as_ref().unwrap_or(socket).display()),
        None => address,
    }
}

/// Returns the address for connections to a node of this machine that listens on `address`.
fn reachable_address(address: &str) -> String {
    match HostPort::parse(address, Some(8080)) {
        Ok(parsed) if parsed.is_wildcard() => format!("localhost:{}", parsed.port),
        Ok(parsed) => parsed.to_string(),
        Err(_) => address.to_string(),
    }
}

fn is_listening(address: &str) -> bool {
    let mut candidates = address.to_socket_addrs().into_iter().flatten();
    candidates.any(|candidate| TcpStream::connect_timeout(&candidate, PROBE_TIMEOUT).is_ok())
}

/// Returns whether this user may connect to a Unix socket.
fn may_open(socket: &Path) -> bool {
    access(socket, Access::WRITE_OK).is_ok()
}

/// Reads a file that contains one token.
pub fn read_token(path: &Path) -> Result<Token, Fault> {
    let action = || format!("reading the token file {}", path.display());
    let text = rushkv_protocol::input::read_text(path).map_err(|error| Fault::local(action(), error))?;
    text.trim().parse().map_err(|invalid| Fault::Local(format!("{}: {invalid}", action())))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;

    use super::*;

    const TOKEN: &str = "rushkv-token-00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    #[derive(clap::Parser)]
    struct Program {
        #[command(flatten)]
        common: Common,
    }

    /// Returns the endpoints of a client with these flags and environment variables.
    fn endpoints(flags: &[&str], variables: &[(&str, &str)], socket: &Path) -> Result<Vec<String>, String> {
        let program = Program::parse_from([&["program"][..], flags].concat());
        let variable = |name: &str| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_string())
        };
        let secret = socket.with_file_name("service.secret");
        let builder = program.common.builder(variable, Service { socket, secret: &secret });
        let client = builder.and_then(|builder| Ok(builder.build()?));
        client.map(|client| client.endpoints()).map_err(|fault| fault.to_string())
    }

    #[test]
    fn flags_take_precedence_over_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let (missing, socket) = (dir.path().join("missing"), dir.path().join("socket"));
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let local = format!("unix:{}", socket.display());
        let hash = &TOKEN[token::PREFIX.len()..];
        let url = format!("rushkv://{TOKEN}@url:1,url:2/?ca={hash}");
        let other = format!("--url=rushkv://flag:1/?ca={hash}");
        let (server, url) = (("RUSHKV_SERVER", "a:1,b:1"), ("RUSHKV_URL", url.as_str()));
        let ca_file = ("RUSHKV_CA_FILE", "/missing");
        let check = |flags: &[&str], variables: &[(&str, &str)], socket: &Path, expected: &[&str]| {
            let found = endpoints(flags, variables, socket).unwrap();
            assert_eq!(found, expected, "{flags:?} {variables:?}");
        };
        check(&[], &[], &missing, &["localhost:8080"]);
        check(&[], &[], &socket, &[&local]);
        let node = [("RUSHKV__ADDR", "0.0.0.0:7"), ("RUSHKV__DATA_DIR", dir.path().to_str().unwrap())];
        check(&[], &node, &socket, &["localhost:7"]);
        let _listener = std::os::unix::net::UnixListener::bind(dir.path().join("admin.sock")).unwrap();
        check(&[], &node, &socket, &[&format!("unix:{}/admin.sock", node[1].1)]);
        check(&[], &[server], &socket, &["a:1", "b:1"]);
        check(&[], &[server, url, ca_file], &socket, &["url:1", "url:2"]);
        check(&[&other], &[server, url], &socket, &["flag:1"]);
        check(&["-s", "c:1", "-s", "d:1"], &[server, url], &socket, &["c:1", "d:1"]);
        check(&["-s", "c:1"], &[server], &socket, &["c:1"]);
        let error = endpoints(&[], &[ca_file], &socket).unwrap_err();
        assert!(error.contains("can't use the CA file /missing"), "{error}");
    }

    #[test]
    fn administrators_wait_for_the_socket_of_a_secured_node_that_starts() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        let port = tokio::net::TcpSocket::new_v4().unwrap();
        port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = port.local_addr().unwrap().to_string();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap().to_string();
        let endpoint = |address: &str, credentials| {
            let variable = |name: &str| match name {
                "RUSHKV__ADDR" => Some(address.to_string()),
                "RUSHKV__DATA_DIR" => Some(dir.path().display().to_string()),
                "RUSHKV__SECURITY__SECRET_FILE" => Some(secret.display().to_string()),
                _ => None,
            };
            let missing = dir.path().join("missing");
            local_node(variable, Service { socket: &missing, secret: &missing }, credentials)
        };
        assert_eq!(endpoint(&closed, Credentials::None), closed, "the node is not secured");
        fs::write(&secret, "").unwrap();
        assert_eq!(endpoint(&closed, Credentials::None), format!("unix:{}/admin.sock", dir.path().display()));
        assert_eq!(endpoint(&open, Credentials::None), open, "the node runs without this socket");
        assert_eq!(endpoint(&closed, Credentials::Secret), closed);
        assert_eq!(endpoint(&closed, Credentials::User), closed);
    }

    #[test]
    fn tokens_are_read_from_files_and_never_from_flags() {
        let dir = tempfile::tempdir().unwrap();
        let (file, missing) = (dir.path().join("token"), dir.path().join("missing"));
        let flag = format!("--token-file={}", file.display());
        let error = |flags: &[&str]| endpoints(flags, &[], &missing).unwrap_err();
        assert!(error(&[&flag]).contains("No such file"));
        fs::write(&file, format!("token: {TOKEN}")).unwrap();
        let invalid = error(&[&flag]);
        assert!(invalid.contains("not a token") && !invalid.contains("00112233"), "{invalid}");
        fs::write(&file, format!("{TOKEN}\n")).unwrap();
        assert!(error(&[&flag]).contains("can't be sent to localhost:8080 without TLS"));
        assert_eq!(endpoints(&[&flag, "--server=unix:/socket"], &[], &missing).unwrap(), ["unix:/socket"]);
        for flag in [format!("--url=rushkv://{TOKEN}@db1"), format!("--server=rushkv://{TOKEN}@db1")] {
            let error = error(&[&flag]);
            assert!(error.contains("use --token-file") && !error.contains("00112233"), "{error}");
        }
    }
}
