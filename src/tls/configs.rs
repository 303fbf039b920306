//! Issues a node's certificates and builds its TLS configurations.

use std::error::Error;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rushkv_protocol::secret::{self, Authority, Secret};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WantsServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, NamedGroup, RootCertStore, ServerConfig};

use super::{CertificateFiles, SetupError};

pub(super) const DAY_SECONDS: u64 = 24 * 60 * 60;

/// The names of the application protocols.
const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// Returns the time since the Unix epoch.
pub(super) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The certificate inputs that can change while the node is running.
pub(super) struct Inputs {
    /// At least one secret. The CA of the first one issues certificates, and the CAs of all of them are trusted.
    pub secrets: Vec<Secret>,
    /// The certificate from `tls.cert_file`, which the node presents to clients. `None` if the node issues its own.
    pub certificate: Option<Arc<CertifiedKey>>,
    host_name: String,
    /// The current day, counted from the Unix epoch. The node replaces its certificates every day, and when the clock
    /// jumps.
    day: u64,
}

impl Inputs {
    pub fn new(secrets: Vec<Secret>, certificate: Option<Arc<CertifiedKey>>) -> Inputs {
        let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Inputs { secrets, certificate, host_name, day: now().as_secs() / DAY_SECONDS }
    }

    fn certificate_chain(&self) -> Option<&[CertificateDer<'static>]> {
        self.certificate.as_ref().map(|certificate| &certificate.cert[..])
    }
}

impl PartialEq for Inputs {
    fn eq(&self, other: &Inputs) -> bool {
        // Don't compare the private key: only one key matches a certificate.
        self.secrets == other.secrets
            && self.certificate_chain() == other.certificate_chain()
            && self.host_name == other.host_name
            && self.day == other.day
    }
}

/// The TLS configurations of a node.
///
/// None of them allows sessions to be resumed. Resumed sessions skip the verification of certificates, so a secret
/// would remain valid after it has been removed.
pub(super) struct Configs {
    pub inputs: Inputs,
    /// The SHA-256 hash of each CA's public key, in the same order as the secrets.
    pub ca_hashes: Vec<[u8; 32]>,
    /// When the certificate from `tls.cert_file` expires, as the time since the Unix epoch. `None` if the node issues
    /// its own.
    pub certificate_expiry: Option<Duration>,
    pub from_clients: Arc<ServerConfig>,
    /// For clients of the port for monitoring.
    pub from_http_clients: Arc<ServerConfig>,
    pub from_peers: Arc<ServerConfig>,
    pub to_peers: Arc<ClientConfig>,
}

impl Configs {
    /// Issues the certificates. `names` are the host names and IP addresses at which clients connect to this node.
    pub fn new(names: &[String], inputs: Inputs) -> Result<Configs, String> {
        Configs::build(names, inputs).map_err(|error| format!("can't issue certificates: {error}"))
    }

    fn build(names: &[String], inputs: Inputs) -> Result<Configs, Box<dyn Error + Send + Sync>> {
        let provider = provider();
        let mut authorities: Vec<Authority> = inputs.secrets.iter().map(Authority::new).collect();
        if let [issuer, previous, ..] = &mut authorities[..] {
            issuer.replace(previous);
        }
        let issuer = authorities.first().ok_or("there is no secret")?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.certificate().clone())?;
        }
        let roots = Arc::new(roots);
        let certificate_expiry =
            inputs.certificate_chain().and_then(|chain| expiry(chain.first()?, roots.clone()));

        let for_clients = match &inputs.certificate {
            Some(certificate) => certificate.clone(),
            None => {
                // Certificates can't contain empty or non-ASCII host names, and clients could not use such names
                // anyway.
                let host_name = Some(&inputs.host_name).filter(|name| !name.is_empty() && name.is_ascii());
                let names: Vec<&str> = names.iter().chain(host_name).map(String::as_str).collect();
                let today = Duration::from_secs(inputs.day * DAY_SECONDS);
                let issued = issuer.issue_for_clients(&names, today)?;
                Arc::new(CertifiedKey::from_der(issued.chain, issued.key, &provider)?)
            }
        };
        let issued = issuer.issue_for_peers()?;
        let for_peers = Arc::new(CertifiedKey::from_der(issued.chain, issued.key, &provider)?);

        let from_clients = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let from_peers = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier);
        let mut to_peers = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(for_peers.clone())));
        to_peers.alpn_protocols = vec![HTTP2.to_vec()];
        to_peers.resumption = Resumption::disabled();
        Ok(Configs {
            ca_hashes: authorities.iter().map(Authority::key_hash).collect(),
            certificate_expiry,
            from_clients: server_config(from_clients.clone(), for_clients.clone(), &[HTTP2, HTTP1]),
            from_http_clients: server_config(from_clients, for_clients, &[HTTP1]),
            from_peers: server_config(from_peers, for_peers, &[HTTP2]),
            to_peers: Arc::new(to_peers),
            inputs,
        })
    }
}

/// Leaves out the key exchange on P-384, which rustls chooses whenever a client offers it. It is many times slower than
/// X25519 and P-256: with it, the handshakes of 25 nodes on two cores did not finish in time.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(rushkv_protocol::tls::provider());
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

fn server_config(
    builder: ConfigBuilder<ServerConfig, WantsServerCert>,
    certificate: Arc<CertifiedKey>,
    protocols: &[&[u8]],
) -> Arc<ServerConfig> {
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certificate)));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Returns a certificate's expiry time, as a duration since the Unix epoch. `roots` may contain any CAs, but must not
/// be empty.
fn expiry(certificate: &CertificateDer<'_>, roots: Arc<RootCertStore>) -> Option<Duration> {
    // rustls only exposes the expiry time in the error for an expired certificate. It checks expiry before anything
    // else.
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, rushkv_protocol::tls::provider());
    let name = ServerName::try_from("localhost").ok()?;
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    match verifier.build().ok()?.verify_server_cert(certificate, &[], &name, &[], end_of_time) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Some(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

/// Reads the secret file. Returns `None` if it does not exist.
pub(super) fn read_secrets(path: &Path) -> Result<Option<Vec<Secret>>, SetupError> {
    secret::read(path).map_err(|invalid| SetupError {
        message: format!("security.secret_file = \"{}\": {invalid}", path.display()),
        errno: invalid.errno,
    })
}

/// Reads the certificate that the node presents to clients. Returns `None` if the node issues its own.
pub(super) fn read_certificate(
    files: Option<&CertificateFiles>,
) -> Result<Option<Arc<CertifiedKey>>, String> {
    let Some(CertificateFiles { certificate, key }) = files else { return Ok(None) };
    let unusable = |setting: &str, path: &Path, error: &dyn Display| {
        format!("{setting} = \"{}\": can't be used: {error}; specify a readable PEM file", path.display())
    };
    let read = |setting, path| {
        rushkv_protocol::input::read_pem(path).map_err(|error| unusable(setting, path, &error))
    };
    let chain = CertificateDer::pem_slice_iter(&read("tls.cert_file", certificate)?)
        .collect::<Result<Vec<CertificateDer<'static>>, _>>()
        .map_err(|error| unusable("tls.cert_file", certificate, &error))?;
    if chain.is_empty() {
        return Err(unusable("tls.cert_file", certificate, &"it contains no certificate"));
    }
    let key_der = PrivateKeyDer::from_pem_slice(&read("tls.key_file", key)?)
        .map_err(|error| unusable("tls.key_file", key, &error))?;
    let certified = CertifiedKey::from_der(chain, key_der, &rushkv_protocol::tls::provider());
    certified.map(|certified| Some(Arc::new(certified))).map_err(|error| {
        format!(
            "tls.key_file = \"{}\": can't be used with {}: {error}; specify the key of this certificate",
            key.display(),
            certificate.display()
        )
    })
}
