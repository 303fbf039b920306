//! Tests handshakes over real connections, and the replacement of certificates.

use std::fs;
use std::path::Path;

use rushkv_protocol::secret::{self, Authority};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::testing::{connect_client, node_tls, settings};
use super::*;

const DAY: Duration = Duration::from_secs(configs::DAY_SECONDS);

/// Returns both ends of a TCP connection.
async fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

#[tokio::test]
async fn a_connection_to_a_node_is_usable_after_its_first_data() {
    let dir = tempfile::tempdir().unwrap();
    let (one, other) = (node_tls(dir.path(), None), node_tls(dir.path(), None));
    let (client, server) = connection().await;
    let connecting = tokio::spawn(async move { one.connect(client).await });
    let Accepted::Peer(mut server) = other.accept(server).await.unwrap() else { panic!("not a peer") };
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(!connecting.is_finished(), "the server may still reject the certificate");
    server.write_all(b"x").await.unwrap();
    server.flush().await.unwrap();
    let mut client = connecting.await.unwrap().unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'x', "the first data is not lost");
}

/// The libraries default to P-384, with which a large cluster can't open its connections in time.
#[tokio::test]
async fn nodes_use_fast_curves() {
    // The object identifier 1.2.840.10045.3.1.7, as DER encodes it.
    const P256: &[u8] = b"\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let dir = tempfile::tempdir().unwrap();
    let one = node_tls(dir.path(), None);
    let other = node_tls(dir.path(), None);
    let (client, server) = connection().await;
    tokio::spawn(async move { one.connect(client).await });
    let Accepted::Peer(server) = other.accept(server).await.unwrap() else { panic!("not a peer") };
    let session = server.get_ref().1;
    assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519);
    assert!(session.peer_certificates().unwrap()[0].windows(P256.len()).any(|bytes| bytes == P256));
}

#[tokio::test]
async fn nodes_with_different_secrets_reject_each_other() {
    let (dir, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (ours, theirs) = (node_tls(dir.path(), None), node_tls(foreign.path(), None));
    for (from, to) in [(&ours, &theirs), (&theirs, &ours)] {
        let (client, server) = connection().await;
        let (accepted, connected) = tokio::join!(to.accept(server), from.connect(client));
        accepted.unwrap_err();
        let error = connected.unwrap_err().to_string();
        assert!(error.contains("different cluster secrets"), "{error}");
    }
}

/// Returns whether a node can connect to another one.
async fn connects(from: &Tls, to: &Tls) -> bool {
    let (client, server) = connection().await;
    let accept = async {
        let Ok(Accepted::Peer(mut server)) = to.accept(server).await else { return };
        // The connection fails if the client has rejected the certificate.
        let _ = server.write_all(b"x").await;
        let _ = server.flush().await;
    };
    tokio::join!(accept, from.connect(client)).1.is_ok()
}

#[tokio::test]
async fn nodes_and_clients_stay_connected_while_a_secret_is_replaced() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let file = |dir: &tempfile::TempDir| dir.path().join("cluster.secret");
    let (first, second) = (node_tls(dir.path(), None), node_tls(other.path(), None));
    assert!(!connects(&first, &second).await);
    fs::copy(file(&dir), file(&other)).unwrap();
    let second = node_tls(other.path(), None);
    let old = secret::read(&file(&dir)).unwrap().unwrap().remove(0);
    let new = secret::Secret::generate().unwrap();
    let removals = first.removals();
    // In each step, the secret file is replaced on one node at a time.
    for (secrets, has_removal) in [(vec![new.clone(), old], false), (vec![new], true)] {
        secret::replace(&file(&dir), &secrets).unwrap();
        first.refresh(super::READ_TIMEOUT);
        assert_eq!(removals.has_changed().unwrap(), has_removal);
        assert!(connects(&first, &second).await && connects(&second, &first).await);
        // This client trusts the CA from the second node's secret file, which has not been replaced in this step yet.
        let (client, server) = connection().await;
        let handshake = tokio::join!(first.accept(server), connect_client(&second, "localhost", client));
        assert!(handshake.1.is_ok());
        fs::copy(file(&dir), file(&other)).unwrap();
        second.refresh(super::READ_TIMEOUT);
        assert!(connects(&first, &second).await && connects(&second, &first).await);
        assert_eq!(first.ca_hashes(), second.ca_hashes());
    }
}

#[tokio::test]
async fn clients_find_the_names_of_the_node_in_its_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_tls(dir.path(), None);
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    for (name, is_accepted) in [
        ("localhost", true),
        ("127.0.0.1", true),
        ("db.example", true),
        (&host_name[..], true),
        ("other.example", false),
    ] {
        let (client, server) = connection().await;
        let (accepted, connected) = tokio::join!(node.accept(server), connect_client(&node, name, client));
        assert_eq!(connected.is_ok(), is_accepted, "{name}: {connected:?}");
        assert!(!is_accepted || matches!(accepted, Ok(Accepted::Client(_))), "{name}: {accepted:?}");
    }
}

#[tokio::test]
async fn plaintext_is_recognized_and_not_consumed() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_tls(dir.path(), None);
    let (mut client, server) = connection().await;
    client.write_all(b"PRI").await.unwrap();
    let Accepted::Plaintext(mut server) = node.accept(server).await.unwrap() else { panic!("TLS") };
    let mut read = [0; 3];
    server.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"PRI");
}

#[test]
fn changed_files_are_used_and_invalid_ones_are_a_problem() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_tls(dir.path(), None);
    let file = dir.path().join("cluster.secret");
    let is_replaced = || {
        let before = node.current();
        node.refresh(super::READ_TIMEOUT);
        !Arc::ptr_eq(&before, &node.current())
    };
    let old = secret::read(&file).unwrap().unwrap().remove(0);
    assert!(!is_replaced(), "nothing has changed");
    for (change, message) in [("nonsense", "is not a secret"), ("", "contains no secret")] {
        fs::write(&file, change).unwrap();
        assert!(!is_replaced());
        let problem = node.problem().unwrap();
        assert!(problem.contains("cluster.secret") && problem.contains(message), "{problem}");
    }
    fs::remove_file(&file).unwrap();
    assert!(!is_replaced());
    assert!(node.problem().unwrap().contains("copy it from another node") && node.is_secret_refused());
    secret::create(&file).unwrap();
    assert!(!is_replaced(), "the new secret is unrelated");
    let problem = node.problem().unwrap();
    assert!(problem.contains("shares no secret") && problem.contains("a restart would"), "{problem}");
    secret::replace(&file, &[Secret::generate().unwrap(), old]).unwrap();
    assert!(is_replaced());
    assert_eq!((node.problem(), node.is_secret_refused()), (None, false));
}

#[tokio::test]
async fn a_file_that_hangs_is_a_problem_but_stops_no_handshake() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_tls(dir.path(), None);
    let file = dir.path().join("cluster.secret");
    let content = fs::read(&file).unwrap();
    // Opening a named pipe blocks until it has a writer.
    fs::remove_file(&file).unwrap();
    assert!(std::process::Command::new("mkfifo").args(["-m", "600"]).arg(&file).status().unwrap().success());
    node.refresh(Duration::ZERO);
    assert!(node.problem().unwrap().contains("a restart would wait") && node.is_secret_refused());
    assert!(connects(&node, &node).await);
    fs::write(&file, content).unwrap();
    node.refresh(Duration::from_secs(30));
    assert_eq!(node.problem(), None);
}

/// Encodes a certificate or a key as PEM.
fn pem(label: &str, der: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = format!("-----BEGIN {label}-----\n");
    for chunk in der.chunks(3) {
        let bits = (0..3).fold(0, |bits, at| bits << 8 | usize::from(*chunk.get(at).unwrap_or(&0)));
        for at in 0..4 {
            let digit = DIGITS[bits >> (18 - 6 * at) & 63];
            text.push(if at <= chunk.len() { digit.into() } else { '=' });
        }
    }
    text + &format!("\n-----END {label}-----\n")
}

/// Writes a new certificate for this name, and its key. The certificate expires 180 days after `issued_at`.
fn write_certificate(files: &CertificateFiles, secret_file: &Path, name: &str, issued_at: Duration) {
    let secrets = secret::read(secret_file).unwrap().unwrap();
    let issued = Authority::new(&secrets[0]).issue_for_clients(&[name], issued_at).unwrap();
    fs::write(&files.certificate, pem("CERTIFICATE", &issued.chain[0])).unwrap();
    fs::write(&files.key, pem("PRIVATE KEY", issued.key.secret_der())).unwrap();
}

#[test]
fn a_certificate_for_clients_can_come_from_files() {
    let dir = tempfile::tempdir().unwrap();
    node_tls(dir.path(), None);
    let files = CertificateFiles { certificate: dir.path().join("cert"), key: dir.path().join("key") };
    let settings = Settings { certificate: Some(files.clone()), ..settings(dir.path(), None) };
    // If the files can't be used, the node still starts, with a certificate that it issues itself.
    let node = Tls::new(settings.clone()).unwrap().unwrap();
    let problem = node.problem().unwrap();
    assert!(problem.starts_with("tls.cert_file = ") && problem.contains("No such file"), "{problem}");

    let now = configs::now();
    write_certificate(&files, &settings.secret_file, "one.example", now);
    let old_key = fs::read(&files.key).unwrap();
    let node = Tls::new(settings.clone()).unwrap().unwrap();
    let chain = || node.current().inputs.certificate.as_ref().unwrap().cert.clone();
    let before = chain();
    write_certificate(&files, &settings.secret_file, "two.example", now);
    let new_key = fs::read(&files.key).unwrap();
    // Replacing two files is not atomic.
    fs::write(&files.key, old_key).unwrap();
    node.refresh(super::READ_TIMEOUT);
    assert!(node.problem().unwrap().contains("specify the key of this certificate"));
    assert_eq!(chain(), before);
    fs::write(&files.key, new_key).unwrap();
    node.refresh(super::READ_TIMEOUT);
    assert_eq!(node.problem(), None);
    assert_ne!(chain(), before);

    assert_eq!(node.certificate_expiry().unwrap().as_secs(), (now + 180 * DAY).as_secs());
    for (issued_at, notice) in [(now - 170 * DAY, "expires in 9 days"), (now - 181 * DAY, "has expired")] {
        write_certificate(&files, &settings.secret_file, "two.example", issued_at);
        node.refresh(super::READ_TIMEOUT);
        assert!(node.problem().unwrap().contains(notice), "{:?}", node.problem());
    }
}
