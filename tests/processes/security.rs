//! Tests clusters with a secret file. Their nodes are real processes that communicate over TLS.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rushkv::proto::v1;
use rushkv_client::Client;
use rushkv_client::error::{Happened, Reason};
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::secret;
use rushkv_protocol::token::Token;
use rushkv_testkit::bootstrap::{PEERS, ctl, wait_for_log};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, put, put_until_known};
use rushkv_testkit::process::{Daemon, SECRET_FILE};
use tonic::transport::Endpoint;

fn create_secret(dir: &tempfile::TempDir, name: &str) -> PathBuf {
    let file = dir.path().join(name);
    secret::create(&file).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn only_nodes_with_the_same_secret_form_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (create_secret(&dir, "ours"), create_secret(&dir, "theirs"));
    let cluster = Cluster::start_with(Vec::new(), 3, "fjall", |node| node.with_secret(&ours)).await;
    let channels = cluster.channels();
    for key in ["a", "b", "c", "d"] {
        put_until_known(&channels[0], key, "value").await.unwrap();
        for channel in &channels {
            assert_eq!(get(channel, key).await.unwrap().as_deref(), Some("value"));
        }
    }
    let plaintext = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].address())).unwrap();
    put(&plaintext.connect_lazy(), "a", "other").await.unwrap_err();

    let mut foreign = cluster.daemon(4).env(PEERS, &cluster.nodes[0].address()).with_secret(&theirs);
    foreign.start();
    wait_for_log(&foreign, "the nodes probably have different cluster secrets").await;
    let status = info(foreign.channel()).await.unwrap_err();
    assert!(status.message().contains("has no cluster yet"), "{status:?}");
    assert_eq!(info(channels[0].clone()).await.unwrap().node_count, 3);
}

/// Restarts a node while the other nodes receive writes for every partition. None of these writes may fail.
async fn restart_under_load(cluster: &mut Cluster, at: usize, keys: &[String]) {
    let stop = Arc::new(AtomicBool::new(false));
    let others: Vec<_> =
        (0..cluster.nodes.len()).filter(|other| *other != at).map(|at| cluster.nodes[at].channel()).collect();
    let writers = keys.iter().zip(others.iter().cycle()).map(|(key, channel)| {
        let (stop, key, channel) = (stop.clone(), key.clone(), channel.clone());
        tokio::spawn(async move {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                put(&channel, &key, "v").await.unwrap();
                count += 1;
            }
            count
        })
    });
    let writers: Vec<tokio::task::JoinHandle<u64>> = writers.collect();
    assert_eq!(cluster.nodes[at].stop(), Some(0), "{}", cluster.nodes[at].log());
    cluster.nodes[at].start();
    cluster.wait_until_serving().await;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        let count = writer.await.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
        assert!(count > 0, "no write while node {at} restarted");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_administrator_creates_users_whose_url_is_sufficient() {
    let dir = tempfile::tempdir().unwrap();
    let file = create_secret(&dir, "cluster.secret");
    let socket = dir.path().join("admin.sock");
    let prepare = |node: Daemon| {
        let socket = socket.with_extension(&node.name);
        node.with_secret(&file).env("RUSHKV__SECURITY__ADMIN_SOCKET", socket.to_str().unwrap())
    };
    let cluster = Cluster::start_with(Vec::new(), 3, "fjall", prepare).await;
    let admin = Client::connect(&format!("unix:{}", socket.with_extension("node1").display())).unwrap();
    let token = Token::generate().unwrap();
    let hash = token.hash().as_bytes().to_vec().into();
    let request = v1::AddUserRequest {
        name: "app".into(),
        rules: vec!["read,write app/*".into()],
        token: Some(v1::NewToken { hash, ttl_ms: 0 }),
    };
    let added = admin.add_user(request).await.unwrap();
    assert!(added.outdated_nodes.is_empty(), "{added:?}");
    let url: ClusterUrl = added.cluster_url.parse().unwrap();
    assert_eq!(url.addresses.len(), 3);
    assert_eq!(admin.cluster_info().await.unwrap().cluster_url, added.cluster_url);

    let app = Client::connect(&ClusterUrl { token: Some(token), ..url }.expose()).unwrap();
    for key in 0..20 {
        app.put(format!("app/{key}"), "v").await.unwrap();
    }
    let error = app.put("confidential", "v").await.unwrap_err();
    assert_eq!((error.reason, error.happened()), (Reason::PermissionDenied, Happened::No), "{error}");
    assert!(error.message.contains("it has only the rule 'read,write app/*'"), "{error}");
    assert!(error.message.contains("--add 'write confidential*'"), "{error}");
    assert!(admin.get("confidential").await.unwrap().is_none());
    let started = std::time::Instant::now();
    while !cluster.logs().contains("the user app may not write a requested key") {
        assert!(started.elapsed() < WAIT_MAX, "the refusal was not logged:\n{}", cluster.logs());
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert!(!cluster.logs().contains("confidential"), "{}", cluster.logs());

    let denied = app.live_map(rushkv_client::Keys::prefix("app")).await.unwrap_err();
    assert_eq!(denied.reason, Reason::PermissionDenied, "{denied}");
    let mut map = app.live_map(rushkv_client::Keys::prefix("app/")).await.unwrap();
    admin.remove_user("app").await.unwrap();
    admin.put("app/later", "v").await.unwrap();
    while map.staleness().is_none_or(|error| error.reason != Reason::Unauthenticated) {
        tokio::time::timeout(WAIT_MAX, map.changed()).await.unwrap().unwrap();
    }
    assert_eq!(map.snapshot().len(), 20);
    for key in 0..20 {
        let error = app.put(format!("app/{key}"), "w").await.unwrap_err();
        assert_eq!((error.reason, error.happened()), (Reason::Unauthenticated, Happened::No), "{error}");
    }
    let log = admin.audit_log().await.unwrap();
    let uid = rustix::process::geteuid().as_raw();
    assert!(
        log.iter().all(|entry| entry.user == format!("uid-{uid}") || entry.user.starts_with("node:")),
        "{log:?}"
    );
}

mod slow {
    use rushkv::peer::Describe;
    use rushkv_testkit::peer::Peer;
    use tokio::time::{Duration, Instant, sleep};

    use super::*;

    /// Starts secured nodes. Returns them with a client of the first node's socket.
    async fn start(dir: &tempfile::TempDir, count: usize) -> (Cluster, Client) {
        let (file, socket) = (create_secret(dir, "cluster.secret"), dir.path().join("admin.sock"));
        let prepare = |node: Daemon| {
            let socket = socket.with_extension(&node.name);
            node.with_secret(&file).env("RUSHKV__SECURITY__ADMIN_SOCKET", socket.to_str().unwrap())
        };
        let cluster = Cluster::start_with(Vec::new(), count, "fjall", prepare).await;
        (cluster, Client::connect(&format!("unix:{}", socket.with_extension("node1").display())).unwrap())
    }

    fn administrator(name: &str, token: &Token) -> v1::AddUserRequest {
        let token = Some(v1::NewToken { hash: token.hash().as_bytes().to_vec().into(), ttl_ms: 0 });
        v1::AddUserRequest {
            name: name.into(),
            rules: vec!["read,write *".into(), "monitor,admin".into()],
            token,
        }
    }

    /// Adds an administrator. Returns its token, and a client that knows only `node`.
    async fn add(root: &Client, name: &str, node: &Daemon) -> (Token, Client) {
        let token = Token::generate().unwrap();
        let url: ClusterUrl =
            root.add_user(administrator(name, &token)).await.unwrap().cluster_url.parse().unwrap();
        let addresses = url.addresses.iter().filter(|it| it.to_string() == node.address()).cloned().collect();
        let url = ClusterUrl { token: Some(token.clone()), addresses, ..url };
        (token, Client::connect(&url.expose()).unwrap())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_user_that_was_removed_while_a_node_was_down_stays_out() {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, root) = start(&dir, 3).await;
        root.put("k", "v").await.unwrap();
        for _ in 0..3 {
            let (_, former) = add(&root, "former", &cluster.nodes[2]).await;
            assert_eq!(cluster.nodes[2].stop(), Some(0));
            root.remove_user("former").await.unwrap();
            cluster.nodes[2].start();
            // The client retries until the node gives a final response.
            let back = administrator("back", &Token::generate().unwrap());
            let (read, added) = tokio::join!(former.get("k"), former.add_user(back));
            read.unwrap_err();
            added.unwrap_err();
            cluster.wait_until_serving().await;
        }
        assert_eq!(root.users().await.unwrap(), []);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_keeps_lacking_a_revision_serves_only_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let (cluster, root) = start(&dir, 1).await;
        let (_, app) = add(&root, "app", &cluster.nodes[0]).await;
        let cluster_id = root.cluster_info().await.unwrap().cluster_id;
        let mut peer = Peer::new(cluster.nodes[0].channel(), &cluster_id);
        peer.header.users_revision = 2;
        let reported = Instant::now();
        peer.call(Describe {}).await.unwrap();
        while !root.cluster_info().await.unwrap().problems.iter().any(|it| it.reason == "USERS_OUTDATED") {
            assert!(reported.elapsed() < WAIT_MAX);
            sleep(Duration::from_millis(100)).await;
        }
        assert!(reported.elapsed() >= Duration::from_secs(10));
        assert_eq!(app.get("k").await.unwrap_err().reason, Reason::Unavailable);
        add(&root, "second", &cluster.nodes[0]).await;
        app.put("k", "v").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_restarts_without_a_majority_serves_users_only_stale_reads() {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, root) = start(&dir, 2).await;
        let (_, app) = add(&root, "app", &cluster.nodes[0]).await;
        app.put("k", "v").await.unwrap();
        for at in [1, 0] {
            assert_eq!(cluster.nodes[at].stop(), Some(0));
        }
        cluster.nodes[0].start();
        let started = Instant::now();
        let is_cut_off = |problem: &v1::Problem| problem.message.contains("only stale reads");
        while !app.cluster_info().await.is_ok_and(|info| info.problems.iter().any(is_cut_off)) {
            assert!(started.elapsed() < WAIT_MAX, "{}", cluster.nodes[0].log());
            sleep(Duration::from_millis(100)).await;
        }
        let refused = app.with_timeout(Duration::from_secs(1)).users().await.unwrap_err();
        assert!(refused.message.contains("only stale reads"), "{refused}");
        app.get_stale("k").await.unwrap();
        assert_eq!(root.users().await.unwrap().len(), 1);

        cluster.nodes[1].start();
        cluster.wait_until_serving().await;
        app.put("k", "w").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_node_logs_who_changed_what() {
        let dir = tempfile::tempdir().unwrap();
        let (cluster, root) = start(&dir, 3).await;
        let (token, alice) = add(&root, "alice", &cluster.nodes[1]).await;
        alice.add_user(administrator("backdoor", &Token::generate().unwrap())).await.unwrap();
        alice.compact("node1").await.unwrap();
        let file = dir.path().join("cluster.secret");
        let old = secret::read(&file).unwrap().unwrap().remove(0);
        secret::replace(&file, &[secret::Secret::generate().unwrap(), old]).unwrap();
        for node in &cluster.nodes {
            // The first entry adds alice, and each node reports the secret.
            wait_for_log(node, "number=6").await;
            assert!(node.log().contains("user add backdoor"), "{}", node.log());
        }
        let log = root.audit_log().await.unwrap();
        for action in ["user add backdoor", "node compact node1"] {
            let entry = log.iter().find(|entry| entry.change.starts_with(action)).expect(action);
            assert_eq!((entry.user.as_str(), &entry.token), ("alice", &token.hash().id()));
            assert!(entry.address.starts_with("127."), "{entry:?}");
        }
        assert!(log.iter().any(|entry| entry.change.starts_with("secret rotate")), "{log:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_running_cluster_changes_to_tls_without_a_failed_write() {
        const TRANSITION: &str = "RUSHKV__SECURITY__TRANSITION";
        let dir = tempfile::tempdir().unwrap();
        let file = create_secret(&dir, "cluster.secret");
        let mut cluster = Cluster::start(3, "fjall").await;
        let keys = cluster.keys_of_all_partitions().await;
        // Without the first step, the node would lose its connection to the others.
        let node = &mut cluster.nodes[0];
        assert_eq!(node.stop(), Some(0), "{}", node.log());
        node.set(SECRET_FILE, Some(file.to_str().unwrap()));
        node.start();
        let code = tokio::task::block_in_place(|| node.wait_for_exit(WAIT_MAX));
        let log = node.log();
        assert!(code == Some(78) && log.contains("set security.transition = \"accept\""), "{code:?}: {log}");
        node.set(TRANSITION, Some("accept"));
        node.start();
        cluster.wait_until_serving().await;
        for step in ["accept", "dial", "off"] {
            if step == "off" {
                // Clients have to use TLS before the last step.
                cluster.nodes.iter_mut().for_each(|node| node.connect_over_tls(&file));
            }
            for at in 0..3 {
                cluster.nodes[at].set(SECRET_FILE, Some(file.to_str().unwrap()));
                cluster.nodes[at].set(TRANSITION, Some(step));
                restart_under_load(&mut cluster, at, &keys).await;
            }
        }
        for node in &cluster.nodes {
            let plaintext = Endpoint::from_shared(format!("http://{}", node.address())).unwrap();
            put(&plaintext.connect_lazy(), "k", "v").await.unwrap_err();
            assert_eq!(get(&node.channel(), &keys[0]).await.unwrap().as_deref(), Some("v"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn declared_users_are_applied_with_the_secret_and_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let (secret, other_secret) = (create_secret(&dir, "secret"), create_secret(&dir, "other"));
    let cluster = Cluster::start_with(Vec::new(), 1, "fjall", |node| node.with_secret(&secret)).await;
    let (node, file) = (&cluster.nodes[0], dir.path().join("users.toml"));
    let apply = |secret: &PathBuf, flags: &[&str]| {
        let words = ["user", "apply", file.to_str().unwrap(), "--secret-file", secret.to_str().unwrap()];
        ctl(node, &[&words, flags].concat())
    };
    let declare = |name: &str| {
        let token = Token::generate().unwrap();
        std::fs::write(dir.path().join("token"), format!("{}\n", token.expose())).unwrap();
        std::fs::write(&file, format!("[users.{name}]\nallow = ['read *']\ntoken_files = ['token']"))
            .unwrap();
        let ca_hash = secret::Authority::new(&secret::read(&secret).unwrap().unwrap()[0]).key_hash();
        let url = format!("rushkv://{}/", node.address()).parse().unwrap();
        Client::connect(&ClusterUrl { token: Some(token), ca_hash: Some(ca_hash), ..url }.expose()).unwrap()
    };
    let first = declare("first");
    assert!(!apply(&other_secret, &[]).0);
    assert!(apply(&secret, &["--dry-run"]).1.contains("first\tadd rule\tread *\n"));
    assert_eq!(first.get("k").await.unwrap_err().reason, Reason::Unauthenticated);
    for is_changed in [true, false] {
        let (is_ok, output) = apply(&secret, &["-o", "json"]);
        assert!(is_ok && output.contains(&format!("\"changed\":{is_changed}")), "{output}");
    }

    std::fs::write(dir.path().join("token"), format!("rushkv-token-{}", "0".repeat(64))).unwrap();
    std::fs::write(&other_secret, format!("rushkv-secret-1-{}", "deadbeef".repeat(8))).unwrap();
    for secret in [&secret, &other_secret] {
        assert!(apply(secret, &[]).1.contains("is not random"));
    }
    let second = declare("second");
    assert!(apply(&secret, &[]).1.contains("kept without --prune: first"));
    first.get("k").await.unwrap();
    assert_eq!(apply(&secret, &["--prune"]), (true, "first\tremove user\t\n".into()));
    assert_eq!(first.get("k").await.unwrap_err().reason, Reason::Unauthenticated);
    second.get("k").await.unwrap();
    let (_, audit) = ctl(node, &["audit", "--secret-file", secret.to_str().unwrap()]);
    assert_eq!(audit.matches("user apply").count(), 3, "{audit}");

    assert!(ctl(node, &["user", "allow", "second", "--none", "--secret-file", secret.to_str().unwrap()]).0);
    let (is_ok, output) = apply(&secret, &[]);
    assert!(is_ok && output.contains("second has lost rights by hand"), "{output}");
    assert_eq!(second.get("k").await.unwrap_err().reason, Reason::PermissionDenied);
    assert!(apply(&secret, &["--force"]).0);
    std::fs::write(&file, "[users]").unwrap();
    let (is_ok, output) = apply(&secret, &["--prune"]);
    assert!(!is_ok && output.contains("--prune-count 1"), "{output}");
    second.get("k").await.unwrap();
    assert!(apply(&secret, &["--prune", "--prune-count=1"]).0);
}
