//! The certificate authority (CA) of a cluster, and the certificates that it issues.
//!
//! Every node derives the same CA from the cluster secret, and issues its own certificates. The CA's certificate is the
//! same on every node, byte for byte, because its parameters are constant and its signature is deterministic (RFC
//! 6979).

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use hkdf::Hkdf;
use p256::NistP256;
use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{DerSignature, SigningKey};
use p256::elliptic_curve::Curve as _;
use p256::elliptic_curve::bigint::{NonZero, U384};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _, SignatureAlgorithm, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};

use super::Secret;
use crate::hex::encode;

/// The name in the certificates that nodes present to each other. It is the same for all nodes, because the transport's
/// own handshake identifies the node.
pub const PEER_NAME: &str = "peer.rushkv.internal";

/// The purpose of the derived key. If the derivation ever changes, this must change, too.
const KEY_PURPOSE: &[u8] = b"rushkv certificate authority 1";

/// Names of the local machine. Tools, tunnels and port forwards use them for every node.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// How long certificates for clients are valid before and after the time of issue. The clocks of clients and nodes may
/// differ by almost this much.
const VALIDITY: Duration = Duration::from_secs(180 * 24 * 60 * 60);

/// The CA of a cluster.
pub struct Authority {
    key: AuthorityKey,
    params: CertificateParams,
    certificate: Certificate,
    /// The certificates that are sent after each issued certificate.
    chain: Vec<CertificateDer<'static>>,
}

/// A certificate with its key, for a TLS configuration.
#[derive(Debug)]
pub struct Issued {
    /// The issued certificate, followed by the CA's certificate, which clients need if they know only the hash of the
    /// CA's key. See also [`Authority::replace`].
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl Authority {
    /// Derives the CA from a secret.
    pub fn new(secret: &Secret) -> Authority {
        let key = AuthorityKey::derive(secret);
        // Distinct names let people and TLS libraries distinguish the CAs of several secrets.
        let id = &encode("", &key.hash())[..16];
        let mut params = params(&format!("RushKV cluster CA {id}"), Vec::new())
            .expect("only the names of hosts can be invalid, and a CA has none");
        // Allow one CA in between: the one that replaces this CA (see `replace`).
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key).expect("a P-256 key can sign every message");
        let chain = vec![certificate.der().clone()];
        Authority { key, params, certificate, chain }
    }

    /// Makes clients and nodes that know only the previous CA accept certificates from this CA, too. To achieve this,
    /// the previous CA certifies this CA's key.
    pub fn replace(&mut self, previous: &Authority) {
        let mut params = self.params.clone();
        params.use_authority_key_identifier_extension = true;
        let certified = params
            .signed_by(&self.key, &Issuer::from_params(&previous.params, &previous.key))
            .expect("a P-256 key can sign every message");
        // Don't include this CA's self-signed certificate. OpenSSL would use it instead of the one from the previous
        // CA, and reject the chain.
        self.chain = vec![certified.into(), previous.certificate().clone()];
    }

    /// Returns the CA's certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        self.certificate.der()
    }

    /// Returns the CA's certificate as PEM, for clients.
    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// Returns the SHA-256 hash of the CA's public key (the DER-encoded `SubjectPublicKeyInfo`). It identifies the CA.
    pub fn key_hash(&self) -> [u8; 32] {
        self.key.hash()
    }

    /// Issues a certificate for connections from clients, with a new key. `hosts` are the host names and IP addresses
    /// that clients may use for this node; wildcard addresses are ignored. `now` is the current Unix time.
    ///
    /// # Errors
    ///
    /// Fails if a host name contains characters other than ASCII, or if no random numbers are available for the key.
    pub fn issue_for_clients(&self, hosts: &[&str], now: Duration) -> Result<Issued, rcgen::Error> {
        let mut params = params("RushKV node", subject_names(hosts))?;
        let epoch = params.not_before;
        params.not_before = epoch + now.saturating_sub(VALIDITY);
        params.not_after = epoch + (now + VALIDITY);
        self.issue(params, vec![ExtendedKeyUsagePurpose::ServerAuth])
    }

    /// Issues a certificate for connections between nodes, with a new key. Both sides of a connection present one.
    ///
    /// It is valid at any time, so that nodes accept each other whatever their clocks say. Unlike a certificate for
    /// connections from clients, it can also identify the side that opens the connection.
    ///
    /// # Errors
    ///
    /// Fails if no random numbers are available for the key.
    pub fn issue_for_peers(&self) -> Result<Issued, rcgen::Error> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params("RushKV peer", vec![PEER_NAME.to_string()])?, usages)
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        usages: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<Issued, rcgen::Error> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        // The same curve as the CA. The default, P-384, would make each handshake several times slower.
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key))?;
        let mut chain = vec![CertificateDer::from(certificate)];
        chain.extend_from_slice(&self.chain);
        Ok(Issued { chain, key: key.into() })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("key_hash", &encode("", &self.key_hash())).finish_non_exhaustive()
    }
}

/// Returns the parameters of a certificate that is valid at any time.
fn params(name: &str, subject_names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(subject_names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Returns the names in a certificate for clients.
fn subject_names(hosts: &[&str]) -> Vec<String> {
    // Certificates contain neither the zone of a link-local address nor the final dot of a host name.
    let without_suffix = |host: &str| {
        let host = host.split('%').next().unwrap_or_default();
        host.strip_suffix('.').unwrap_or(host).to_string()
    };
    let is_wildcard =
        |host: &String| host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified());
    let names = hosts.iter().copied().chain(LOCAL_NAMES).map(without_suffix);
    let names: BTreeSet<String> = names.filter(|host| !is_wildcard(host)).collect();
    names.into_iter().collect()
}

/// The CA's key. `ring`, which signs everything else, can't sign deterministically.
struct AuthorityKey {
    key: SigningKey,
    /// The public key as an uncompressed point.
    point: Vec<u8>,
}

impl AuthorityKey {
    /// Derives the key by HKDF, with extra random bits (FIPS 186-5, A.2.1), so that all keys are equally likely.
    fn derive(secret: &Secret) -> AuthorityKey {
        let mut bits = [0; 48];
        Hkdf::<Sha256>::new(None, &secret.0)
            .expand(KEY_PURPOSE, &mut bits)
            .expect("HKDF-SHA-256 can return up to 8160 bytes");
        let order: U384 = NistP256::ORDER.get().resize();
        let modulus = NonZero::new(order.wrapping_sub(&U384::ONE)).expect("the order is above 1");
        let scalar = U384::from_be_slice(&bits).rem(&modulus).wrapping_add(&U384::ONE).to_be_bytes();
        let key =
            SigningKey::from_slice(&scalar[16..]).expect("the number is at least 1 and below the order");
        let point = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
        AuthorityKey { key, point }
    }

    fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.subject_public_key_info()).into()
    }
}

impl rcgen::PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        &self.point
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: DerSignature = self.key.try_sign(message).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.as_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::server::WebPkiClientVerifier;
    use rustls_pki_types::{ServerName, UnixTime};

    use super::*;
    use crate::tls::provider;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const YEAR_9000: Duration = Duration::from_secs(221_845_392_000);

    fn authority(byte: u8) -> Authority {
        Authority::new(&Secret([byte; 32]))
    }

    fn roots(trusted: &[&Authority]) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for authority in trusted {
            roots.add(authority.certificate().clone()).unwrap();
        }
        Arc::new(roots)
    }

    /// Returns whether a client that trusts these CAs accepts the certificate of a server.
    fn accepts_server(trusted: &[&Authority], issued: &Issued, name: &str, now: Duration) -> bool {
        let verifier = WebPkiServerVerifier::builder_with_provider(roots(trusted), provider());
        let name = ServerName::try_from(name.to_string()).unwrap();
        let (certificate, others) = issued.chain.split_first().unwrap();
        let now = UnixTime::since_unix_epoch(now);
        verifier.build().unwrap().verify_server_cert(certificate, others, &name, &[], now).is_ok()
    }

    /// Returns whether a server that trusts this CA accepts the certificate of a client.
    fn accepts_client(trusted: &Authority, issued: &Issued, now: Duration) -> bool {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots(&[trusted]), provider());
        let (certificate, others) = issued.chain.split_first().unwrap();
        let now = UnixTime::since_unix_epoch(now);
        verifier.build().unwrap().verify_client_cert(certificate, others, now).is_ok()
    }

    /// The expected values were computed with Python's `cryptography` package, from the same parameters.
    #[test]
    fn a_secret_always_leads_to_the_same_certificate() {
        let ascending: [u8; 32] = std::array::from_fn(|index| index as u8);
        for (secret, key, certificate) in [
            (
                ascending,
                "a4d56b55405409fa3897d56e21d116be353a92f9d0576fcc48a75f468e2767ee",
                "36c27bd2a1422d80f023b637f6142ff76fc6577c94316298b9eb52198d484d54",
            ),
            (
                [0xff; 32],
                "e17056533471ae3330cffa2189d9c03c667cf57e597778ce35e556b100831710",
                "bed702b94e19cbcdb05b78c7b4d8aea8f1476df7a2ba34b3a4587d05a8c2c8f8",
            ),
        ] {
            let authority = Authority::new(&Secret(secret));
            assert_eq!(encode("", &authority.key_hash()), key);
            let hash: [u8; 32] = Sha256::digest(authority.certificate()).into();
            assert_eq!(encode("", &hash), certificate);
            assert!(authority.pem().starts_with("-----BEGIN CERTIFICATE-----\n"));
        }
    }

    #[test]
    fn clients_accept_the_names_of_a_node_for_half_a_year() {
        let (ours, other) = (authority(1), authority(2));
        let issued = ours.issue_for_clients(&["0.0.0.0", "10.0.0.1", "db.example."], NOW).unwrap();
        for name in ["10.0.0.1", "db.example", "localhost", "127.0.0.1", "::1"] {
            assert!(accepts_server(&[&ours], &issued, name, NOW), "{name}");
        }
        for name in ["10.0.0.2", "other.example", "0.0.0.0", PEER_NAME] {
            assert!(!accepts_server(&[&ours], &issued, name, NOW), "{name}");
        }
        let accepts = |trusted: &[&Authority], now| accepts_server(trusted, &issued, "localhost", now);
        assert!(accepts(&[&ours], NOW - 179 * DAY) && accepts(&[&ours], NOW + 179 * DAY));
        assert!(!accepts(&[&ours], NOW - 181 * DAY) && !accepts(&[&ours], NOW + 181 * DAY));
        assert!(accepts(&[&other, &ours], NOW), "one of several trusted secrets is enough");
        assert!(!accepts(&[&other], NOW));
        ours.issue_for_clients(&[], Duration::ZERO).unwrap();
        ours.issue_for_clients(&["\u{e9}.example"], NOW).unwrap_err();
    }

    #[test]
    fn nodes_accept_each_other_at_any_time() {
        let (ours, other) = (authority(1), authority(2));
        let issued = ours.issue_for_peers().unwrap();
        for now in [Duration::ZERO, NOW, YEAR_9000] {
            assert!(accepts_server(&[&ours], &issued, PEER_NAME, now), "{now:?}");
            assert!(accepts_client(&ours, &issued, now), "{now:?}");
        }
        assert!(!accepts_server(&[&ours], &issued, "localhost", NOW));
        assert!(!accepts_server(&[&other], &issued, PEER_NAME, NOW) && !accepts_client(&other, &issued, NOW));
        let for_clients = ours.issue_for_clients(&[PEER_NAME], NOW).unwrap();
        assert!(!accepts_client(&ours, &for_clients, NOW), "certificates for clients don't identify nodes");
    }

    #[test]
    fn certificates_of_a_new_authority_are_accepted_with_the_previous_one() {
        let (mut new, previous, other) = (authority(1), authority(2), authority(3));
        new.replace(&previous);
        let for_clients = new.issue_for_clients(&[], NOW).unwrap();
        let for_peers = new.issue_for_peers().unwrap();
        for trusted in [&new, &previous] {
            assert!(accepts_server(&[trusted], &for_clients, "localhost", NOW));
            assert!(accepts_server(&[trusted], &for_peers, PEER_NAME, YEAR_9000));
            assert!(accepts_client(trusted, &for_peers, YEAR_9000));
            // Clients that know only the hash of a CA's key look for it in the chain.
            let is_trusted = |certificate: &CertificateDer<'_>| {
                let parsed = rustls::server::ParsedCertificate::try_from(certificate).unwrap();
                let hash: [u8; 32] = Sha256::digest(&parsed.subject_public_key_info()[..]).into();
                hash == trusted.key_hash()
            };
            assert!(for_clients.chain[1..].iter().any(is_trusted));
        }
        assert!(!accepts_server(&[&other], &for_clients, "localhost", NOW));
        let by_previous = previous.issue_for_clients(&[], NOW).unwrap();
        assert!(!accepts_server(&[&new], &by_previous, "localhost", NOW), "only the new CA is certified");
    }

    #[test]
    fn debug_output_does_not_contain_keys() {
        let authority = authority(1);
        let issued = authority.issue_for_peers().unwrap();
        assert!(format!("{:?}", issued.key).contains("elided"));
        assert_eq!(
            format!("{authority:?}"),
            format!("Authority {{ key_hash: {:?}, .. }}", encode("", &authority.key_hash()))
        );
    }
}
