//! TLS for connections from clients and between nodes.
//!
//! Every node derives the same certificate authority (CA) from the cluster secret, and issues its own certificates
//! (`docs/decisions/security.md`). [`Tls`] performs the handshakes and keeps the certificates up to date.
//! `configs` issues the certificates and builds the TLS configurations.
//!
//! A client that connects to the name `peer.rushkv.internal` must be another node: both sides prove with a certificate
//! that they have the cluster secret. Other clients are not asked for a certificate.

mod configs;
mod handshake_limit;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rushkv_protocol::secret::{PEER_NAME, Secret};
use rushkv_protocol::token::is_same_header;
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector, client, server};

use crate::supervisor::Ending;
use crate::timed_read::{READ_TIMEOUT, TimedRead};
use configs::{Configs, Inputs};
use handshake_limit::HandshakeLimit;

/// How often to check whether the certificates must be replaced, because a file has changed or a day has passed. The
/// interval is short, because operators wait for it while they replace a secret.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The certificate in `tls.cert_file` is reported as a problem this long before it expires. By then, it should have
/// been renewed.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * configs::DAY_SECONDS);

/// First byte of every connection that uses TLS: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// The settings that the certificates depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub secret_file: PathBuf,
    /// The host names and IP addresses at which clients connect to this node. The names of the local machine are added
    /// automatically.
    pub names: Vec<String>,
    /// The certificate that the node presents to clients. `None` if the node issues its own.
    pub certificate: Option<CertificateFiles>,
    pub transition: Option<Transition>,
}

/// PEM files with the certificate that the node presents to clients, and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate, followed by those of intermediate CAs.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A step in the transition of a running cluster from plaintext to TLS. In both steps, the node accepts TLS and
/// plaintext.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    /// The node connects to other nodes without TLS.
    Accept,
    /// The node connects to other nodes with TLS.
    Dial,
}

/// Why the security settings or the secret file can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetupError {
    pub message: String,
    /// The errno, if the operating system could not read the secret file.
    pub errno: Option<i32>,
}

impl From<String> for SetupError {
    fn from(message: String) -> SetupError {
        SetupError { message, errno: None }
    }
}

/// The certificates and TLS configurations of a node.
pub struct Tls {
    settings: Settings,
    current: RwLock<Arc<Configs>>,
    /// The number of times that a secret was removed.
    removals: watch::Sender<u64>,
    secret_changes: watch::Sender<()>,
    /// Why the last update of the certificates failed. `None` if it succeeded.
    problem: Mutex<Option<String>>,
    is_secret_refused: AtomicBool,
    secret_reads: TimedRead<Result<Option<Vec<Secret>>, String>>,
    certificate_reads: TimedRead<Certificate>,
    /// Limits the handshakes of clients on all ports.
    from_clients: HandshakeLimit,
    /// Limits the handshakes of peers that identify themselves as nodes, so that nodes don't have to wait for clients.
    from_nodes: HandshakeLimit,
}

/// A connection that this node has opened to another one.
pub type PeerStream<S> = client::TlsStream<S>;

/// A connection that a client or another node has opened.
#[derive(Debug)]
pub enum Accepted {
    /// Another node, which has proved that it has the cluster secret.
    Peer(server::TlsStream<TcpStream>),
    Client(server::TlsStream<TcpStream>),
    /// A client or a node that does not use TLS. Nothing has been read from the connection yet.
    Plaintext(TcpStream),
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files and issues the certificates. Returns `None` if there is no secret file.
    ///
    /// # Errors
    /// Returns an error if the secret file can't be used. It names the file and the reason, and says how to fix it.
    pub fn new(settings: Settings) -> Result<Option<Arc<Tls>>, SetupError> {
        let Some(secrets) = configs::read_secrets(&settings.secret_file)? else { return Ok(None) };
        // If the certificate in `tls.cert_file` can't be used, the node issues its own. This does not affect other
        // nodes.
        let certificate_reads = TimedRead::default();
        let (certificate, problem) = match read_certificate(&settings, &certificate_reads, READ_TIMEOUT) {
            Ok(certificate) => (certificate, None),
            Err(why) => {
                tracing::warn!("the node issues its own certificate for clients: {why}");
                (None, Some(why))
            }
        };
        let configs = Configs::new(&settings.names, Inputs::new(secrets, certificate))?;
        let current = RwLock::new(Arc::new(configs));
        // The runtime has a worker thread for every two cores. Leave half of these threads to other tasks.
        let cores = crate::runtime::cores();
        Ok(Some(Arc::new(Tls {
            settings,
            current,
            removals: watch::Sender::new(0),
            secret_changes: watch::Sender::new(()),
            problem: Mutex::new(problem),
            is_secret_refused: AtomicBool::new(false),
            secret_reads: TimedRead::default(),
            certificate_reads,
            from_clients: HandshakeLimit::new((cores / 4).max(1)),
            from_nodes: HandshakeLimit::new(1),
        })))
    }

    /// Returns the current step of the transition from plaintext to TLS, or `None` if all connections need TLS.
    pub fn transition(&self) -> Option<Transition> {
        self.settings.transition
    }

    /// Describes why the certificates can't be updated, or warns that the one in `tls.cert_file` expires soon. Returns
    /// `None` if there is no problem.
    pub fn problem(&self) -> Option<String> {
        let known = self.problem.lock().clone();
        known.or_else(|| self.expiry_notice())
    }

    /// Returns whether [`Tls::problem`] is about the secret file. After a restart, the node could then not reach the others.
    pub fn is_secret_refused(&self) -> bool {
        self.is_secret_refused.load(Ordering::Relaxed)
    }

    fn expiry_notice(&self) -> Option<String> {
        let left = self.certificate_expiry()?.saturating_sub(configs::now());
        let file = self.settings.certificate.as_ref()?.certificate.display();
        let when = match left.as_secs() / configs::DAY_SECONDS {
            _ if left.is_zero() => "has expired".to_string(),
            0 => "expires in less than a day".to_string(),
            1 => "expires in 1 day".to_string(),
            days => format!("expires in {days} days"),
        };
        (left < EXPIRY_NOTICE)
            .then(|| format!("tls.cert_file = \"{file}\": the certificate {when}; renew it"))
    }

    /// Returns when the certificate in `tls.cert_file` expires, as the time since the Unix epoch. Returns `None` if the
    /// node issues its own certificate.
    pub fn certificate_expiry(&self) -> Option<Duration> {
        self.current().certificate_expiry
    }

    /// Returns the SHA-256 hash of each trusted CA's public key. The first CA issues this node's certificates.
    pub fn ca_hashes(&self) -> Vec<[u8; 32]> {
        self.current().ca_hashes.clone()
    }

    /// Returns the [proof](Secret::proof) of a claim with the newest secret.
    pub fn prove(&self, claim: &[u8]) -> Vec<u8> {
        self.current().inputs.secrets.first().map(|secret| secret.proof(claim).into()).unwrap_or_default()
    }

    /// Returns whether a node that has passed the handshake has the newest secret, too.
    pub fn has_newest_secret(&self, claim: &[u8], proof: &[u8]) -> bool {
        self.current().inputs.secrets.len() == 1 || is_same_header(&self.prove(claim), proof)
    }

    /// Returns a receiver that is notified whenever a secret is removed. All connections must then be replaced, because
    /// they may have been opened with the removed secret.
    pub fn removals(&self) -> watch::Receiver<u64> {
        self.removals.subscribe()
    }

    /// Returns a receiver that is notified whenever a secret is added or removed.
    pub fn secret_changes(&self) -> watch::Receiver<()> {
        self.secret_changes.subscribe()
    }

    /// Returns the public key hash of the CA that issued the client-facing certificate. Returns `None` if the
    /// certificate comes from `tls.cert_file`.
    pub fn ca_hash(&self) -> Option<[u8; 32]> {
        let configs = self.current();
        configs.ca_hashes.first().copied().filter(|_| configs.inputs.certificate.is_none())
    }

    fn current(&self) -> Arc<Configs> {
        self.current.read().clone()
    }

    /// Reads the secret file again. Each step of a rotation keeps a secret, so a file that keeps none was probably
    /// generated again by mistake. Using it would lock out all clients.
    fn read_next_secrets(&self, running: &[Secret], timeout: Duration) -> Result<Vec<Secret>, String> {
        let refused =
            |why: &str| format!("security.secret_file = \"{}\": {why}", self.settings.secret_file.display());
        let file = self.settings.secret_file.clone();
        let read = self
            .secret_reads
            .run(timeout, move || configs::read_secrets(&file).map_err(|error| error.message));
        let why = match read.map_err(|why| refused(&format!("{why}; a restart would wait for it")))?? {
            Some(secrets) if secrets.iter().any(|secret| running.contains(secret)) => return Ok(secrets),
            Some(_) => {
                "shares no secret with the running node, which keeps its own; a restart would use the file, and lock \
                 out the nodes and clients that rely on the running secret"
            }
            None => "does not exist; copy it from another node",
        };
        Err(refused(why))
    }

    /// Replaces the certificates if a file or the host name has changed, or if they were issued on another day. If a
    /// file can't be used, its last usable version stays in effect. Blocks for up to `timeout` per file.
    fn refresh(&self, timeout: Duration) {
        let old = self.current();
        let secrets = self.read_next_secrets(&old.inputs.secrets, timeout);
        self.is_secret_refused.store(secrets.is_err(), Ordering::Relaxed);
        let certificate = read_certificate(&self.settings, &self.certificate_reads, timeout);
        let mut problems: Vec<String> =
            [secrets.as_ref().err(), certificate.as_ref().err()].into_iter().flatten().cloned().collect();
        let inputs = Inputs::new(
            secrets.unwrap_or_else(|_| old.inputs.secrets.clone()),
            certificate.unwrap_or_else(|_| old.inputs.certificate.clone()),
        );
        if inputs != old.inputs {
            match Configs::new(&self.settings.names, inputs) {
                Ok(new) => {
                    let is_removed = |secret| !new.inputs.secrets.contains(secret);
                    let has_removal = old.inputs.secrets.iter().any(is_removed);
                    let has_change = new.inputs.secrets != old.inputs.secrets;
                    *self.current.write() = Arc::new(new);
                    tracing::info!("the TLS certificates were replaced");
                    if has_change {
                        self.secret_changes.send_replace(());
                    }
                    if has_removal {
                        tracing::info!("a cluster secret was removed: replacing all connections");
                        self.removals.send_modify(|count| *count += 1);
                    }
                }
                Err(why) => problems.push(why),
            }
        }
        self.set_problem((!problems.is_empty()).then(|| problems.join("; ")));
    }

    fn set_problem(&self, problem: Option<String>) {
        let mut known = self.problem.lock();
        if let Some(why) = problem.as_ref().filter(|_| problem != *known) {
            tracing::warn!("the TLS certificates can't be updated, so the current ones stay in use: {why}");
        }
        if known.is_some() && problem.is_none() {
            tracing::info!("the files for TLS can be used again");
        }
        *known = problem;
    }

    /// Performs the handshake on an incoming connection. The caller must set a deadline.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnexpectedEof`] if the connection is closed before or during the handshake.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Accepted> {
        if !uses_tls(&stream).await? {
            return Ok(Accepted::Plaintext(stream));
        }
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let is_peer = handshake.client_hello().server_name() == Some(PEER_NAME);
        let configs = self.current();
        // `into_stream` computes keys as soon as it is called, so the limits below must include this call.
        if is_peer {
            let handshake = async { handshake.into_stream(configs.from_peers.clone()).await };
            return self.from_nodes.run(handshake).await.map(Accepted::Peer);
        }
        let handshake = async { handshake.into_stream(configs.from_clients.clone()).await };
        self.from_clients.run(handshake).await.map(Accepted::Client)
    }

    /// Does the same as [`Tls::accept`] for a connection to the HTTP port, which other nodes don't use.
    ///
    /// # Errors
    /// See [`Tls::accept`].
    pub async fn accept_http(&self, stream: TcpStream) -> io::Result<Accepted> {
        if !uses_tls(&stream).await? {
            return Ok(Accepted::Plaintext(stream));
        }
        let acceptor = TlsAcceptor::from(self.current().from_http_clients.clone());
        self.from_clients.run(acceptor.accept(stream)).await.map(Accepted::Client)
    }

    /// Performs the handshake on a connection to another node. The caller must set a deadline.
    ///
    /// In TLS 1.3, the client's handshake ends before the server has checked the client's certificate. Therefore, this
    /// method also waits for the first data from the other node. If it fails, nothing but the handshake was sent.
    ///
    /// # Errors
    /// Returns an error with the likely cause if the other node does not have the same secret, or does not use TLS.
    pub async fn connect<S>(&self, stream: S) -> io::Result<PeerStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(PEER_NAME).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.current().to_peers.clone());
        let mut stream = connector.connect(name, stream).await.map_err(explain)?;
        let is_closed = stream.fill_buf().await.map_err(explain)?.is_empty();
        match is_closed {
            true => Err(explain(ErrorKind::UnexpectedEof.into())),
            false => Ok(stream),
        }
    }
}

type Certificate = Result<Option<Arc<CertifiedKey>>, String>;

/// Reads `tls.cert_file` and its key. A node can do without them, so even its start does not wait for long.
fn read_certificate(settings: &Settings, reads: &TimedRead<Certificate>, timeout: Duration) -> Certificate {
    let Some(files) = settings.certificate.clone() else { return Ok(None) };
    let setting = format!("tls.cert_file = \"{}\"", files.certificate.display());
    reads
        .run(timeout, move || configs::read_certificate(Some(&files)))
        .map_err(|why| format!("{setting}: {why}"))?
}

/// Returns whether a connection starts with a TLS handshake. Reads nothing from it.
async fn uses_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [HANDSHAKE_RECORD]),
    }
}

/// Adds the likely cause to an error in the handshake with another node.
fn explain(error: io::Error) -> io::Error {
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let cause = match (tls_error, error.kind()) {
        (Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)), _) => {
            "the nodes probably have different cluster secrets"
        }
        (None, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            "the other node closed the connection, so it may not use TLS"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("TLS handshake failed: {cause} ({error})"))
}

/// Keeps the certificates up to date.
pub async fn refresh(tls: Arc<Tls>) -> Ending {
    // Ignore the result: the call only fails if it panics, which ends the process, or if the runtime stops.
    let _ = tokio::task::spawn_blocking(move || tls.refresh(READ_TIMEOUT)).await;
    Ok(())
}
