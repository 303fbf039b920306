//! Client-side TLS.
//!
//! Sessions are never resumed, because a resumed session skips the verification. The client would otherwise keep
//! accepting a CA that it no longer trusts.

use std::error::Error as StdError;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::Trust;
use crate::address::HostPort;
use crate::error::{Error, Reason, Result};
use crate::rpc::TlsMismatch;
use crate::rpc::dns::{Resolver, connector, resolve};

type BoxError = Box<dyn StdError + Send + Sync>;

/// The files in which operating systems keep the CAs that they trust: Debian, Fedora, SUSE, and macOS.
const SYSTEM_CA_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Returns the cryptography for all TLS connections of clients and nodes.
pub fn provider() -> Arc<CryptoProvider> {
    // rustls deprecates ring because it has no post-quantum key exchange. The alternative, aws-lc-rs, takes minutes to
    // build. RSA, ECDSA and X25519 are sufficient here.
    #[allow(deprecated)]
    let mut provider = rustls::crypto::ring::default_provider();
    // A client sends a key for the first group. Nodes refuse P-384, which only proxies and S3 servers may need.
    provider.kx_groups.sort_by_key(|group| group.name() == rustls::NamedGroup::secp384r1);
    Arc::new(provider)
}

/// The TLS settings of a client.
#[derive(Debug, Clone)]
pub struct Tls {
    config: Arc<ClientConfig>,
    /// The name to ask servers for, instead of their host name.
    server_name: Option<&'static str>,
}

impl Tls {
    /// Creates the settings for a client that trusts the CA whose public key has this SHA-256 hash.
    pub fn pinned(ca_hash: [u8; 32]) -> Tls {
        Tls::new(&Trust::KeyHash(ca_hash)).expect("only files with CAs can be invalid")
    }

    /// Creates the settings for a client that trusts these CAs.
    pub fn new(trust: &Trust) -> Result<Tls> {
        let provider = provider();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3");
        let mut server_name = None;
        let mut config = match trust {
            Trust::KeyHash(hash) => {
                let verifier = KeyHashVerifier { hash: *hash, provider };
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()
            }
            Trust::File(path) => builder.with_root_certificates(read_cas(path)?).with_no_client_auth(),
            Trust::System => builder.with_root_certificates(read_system_cas()?).with_no_client_auth(),
            Trust::Secret(path) => {
                let (config, name) = as_node(builder, path).map_err(|why| {
                    Error::new(Reason::InvalidArgument, format!("the secret file {} {why}", path.display()))
                })?;
                server_name = Some(name);
                config
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Tls { config: Arc::new(config), server_name })
    }

    /// Returns a channel that connects on first use, and reconnects when necessary. Must be called within a Tokio
    /// runtime. The endpoint's URI must start with `http://`, because tonic would otherwise add its own TLS.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        self.connect_lazy_to(endpoint, None)
    }

    /// Like [`Tls::connect_lazy`]. If `ip` is set, the host name is only used to verify the certificate.
    pub fn connect_lazy_to(&self, endpoint: &Endpoint, ip: Option<IpAddr>) -> Channel {
        // The connect timeout of the endpoint includes the handshake.
        let tls = TlsConnector::from(self.config.clone());
        let tcp = connector(endpoint, ip);
        endpoint.connect_with_connector_lazy(Connector { tcp, tls, server_name: self.server_name })
    }
}

/// Returns the certificate, in DER, of the CA whose public key has this SHA-256 hash. It comes from a node that the CA has certified.
pub async fn fetch_ca(address: &HostPort, ca_hash: [u8; 32]) -> Result<Vec<u8>> {
    let fetched = async {
        let tcp = TcpStream::connect(&*resolve(&address.host, address.port).await?).await?;
        let connector = TlsConnector::from(Tls::pinned(ca_hash).config);
        let connection =
            connector.connect(server_name(&address.host)?, tcp).await.map_err(|error| explain(&error))?;
        let chain = connection.get_ref().1.peer_certificates().unwrap_or_default();
        let ca = chain.iter().skip(1).find(|certificate| has_key(certificate, &ca_hash));
        Ok::<_, BoxError>(ca.ok_or("the node has not sent the certificate of its CA")?.to_vec())
    };
    fetched.await.map_err(|error| Error::new(Reason::Unavailable, format!("{address}: {error}")))
}

type ConfigBuilder = rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>;

/// Returns the settings with which nodes connect to each other, and the name that they ask for.
#[cfg(feature = "secret")]
fn as_node(builder: ConfigBuilder, secret_file: &Path) -> Result<(ClientConfig, &'static str), BoxError> {
    use crate::secret::{self, Authority, Issued, PEER_NAME};

    let secrets = secret::read(secret_file)?.ok_or("does not exist")?;
    let authorities: Vec<Authority> = secrets.iter().map(Authority::new).collect();
    let mut cas = RootCertStore::empty();
    cas.add_parsable_certificates(authorities.iter().map(|authority| authority.certificate().clone()));
    // While a secret is being replaced, some nodes may know only the old one, which is the last.
    let Issued { chain, key } = authorities.last().ok_or("contains no secret")?.issue_for_peers()?;
    Ok((builder.with_root_certificates(cas).with_client_auth_cert(chain, key)?, PEER_NAME))
}

#[cfg(not(feature = "secret"))]
fn as_node(_: ConfigBuilder, _: &Path) -> Result<(ClientConfig, &'static str), BoxError> {
    Err("can't be used without the feature `secret` of rushkv-protocol".into())
}

fn read_cas(path: &Path) -> Result<RootCertStore> {
    let failed = |problem: &str| {
        let message = format!("can't use the CA file {}: {problem}", path.display());
        Error::new(Reason::InvalidArgument, message)
    };
    let pem = crate::input::read_pem(path).map_err(|error| failed(&error.to_string()))?;
    let certificates: Result<Vec<CertificateDer>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let mut cas = RootCertStore::empty();
    // System trust stores contain certificates that rustls does not support.
    cas.add_parsable_certificates(certificates.map_err(|error| failed(&error.to_string()))?);
    match cas.is_empty() {
        true => Err(failed("it contains no certificates; `rushkvctl secret ca` prints the right one")),
        false => Ok(cas),
    }
}

fn read_system_cas() -> Result<RootCertStore> {
    match SYSTEM_CA_FILES.iter().map(Path::new).find(|path| path.exists()) {
        Some(path) => read_cas(path),
        None => Err(Error::new(
            Reason::InvalidArgument,
            "this machine has no list of trusted CAs; specify the CA of the cluster: rushkv://HOST:PORT/?ca=HASH",
        )),
    }
}

/// Accepts certificates from the CA whose public key has this SHA-256 hash. The server has to send the CA's
/// certificate, too.
#[derive(Debug)]
struct KeyHashVerifier {
    hash: [u8; 32],
    provider: Arc<CryptoProvider>,
}

fn has_key(certificate: &CertificateDer<'_>, hash: &[u8; 32]) -> bool {
    ParsedCertificate::try_from(certificate).is_ok_and(|certificate| {
        digest(&SHA256, &certificate.subject_public_key_info()).as_ref() == hash.as_slice()
    })
}

impl ServerCertVerifier for KeyHashVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // Anyone can send the CA's certificate, so the standard verifier then checks the whole chain.
        let ca = intermediates.iter().find(|certificate| has_key(certificate, &self.hash));
        let mut cas = RootCertStore::empty();
        cas.add(ca.ok_or(CertificateError::UnknownIssuer)?.clone())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(cas), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Opens TCP connections and then performs the handshake.
struct Connector {
    tcp: HttpConnector<Resolver>,
    tls: TlsConnector,
    server_name: Option<&'static str>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(BoxError::from)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let name = server_name(self.server_name.or(uri.host()).unwrap_or_default());
        let connecting = self.tcp.call(uri);
        let tls = self.tls.clone();
        Box::pin(async move {
            let connection = connecting.await?.into_inner();
            match tls.connect(name?, connection).await {
                Ok(connection) => Ok(TokioIo::new(connection)),
                Err(error) => Err(TlsMismatch(explain(&error)).into()),
            }
        })
    }
}

/// Returns the name that the certificate of a host must contain.
fn server_name(host: &str) -> Result<ServerName<'static>, BoxError> {
    // In a URI, IPv6 addresses are in brackets. Certificates don't contain the zone of a link-local address.
    let host = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    Ok(ServerName::try_from(host.to_string())?)
}

/// Returns why a handshake failed, and what to do about it.
fn explain(error: &io::Error) -> String {
    use CertificateError::*;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let hint = match cause {
        Some(rustls::Error::InvalidCertificate(certificate)) => match certificate {
            UnknownIssuer | BadSignature => {
                return "the certificate is not from the expected certificate authority (CA); use the URL or the CA \
                        file of this cluster"
                    .to_string();
            }
            NotValidForName | NotValidForNameContext { .. } => {
                "connect to a name in the certificate, or add this one to tls.names in the configuration of the node"
            }
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
                "compare the clocks of this machine and the node"
            }
            _ => "check tls.cert_file in the configuration of the node",
        },
        // Servers without TLS send something else, or close the connection.
        Some(rustls::Error::InvalidMessage(_)) | None => {
            "the server may not use TLS; if so, connect to HOST:PORT without a URL (RUSHKV_URL) or a CA file"
        }
        Some(_) => "check the versions of the client and the node",
    };
    format!("the TLS handshake failed: {error}; {hint}")
}
