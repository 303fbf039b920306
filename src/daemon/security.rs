//! Decides at startup whether the node is open or secured.
//!
//! A node with a secret file is secured. Without one, it is open. A node that is reachable from other hosts only starts
//! open if the configuration allows this, or if it has recorded that it was open and reachable when it last ran, so that
//! a running cluster does not stop.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rushkv_protocol::shell;
use tracing::{info, warn};

use crate::cluster::options::Security;
use crate::config::{Config, LoadedConfig};
use crate::disk;
use crate::node::has_cluster;
use crate::tls::{SetupError, Tls, Transition};

/// A file in the data directory that marks a node as having required TLS. Such a node must not silently become open if
/// its secret file later goes missing. The file is empty if the node required TLS when it last ran.
const MARKER: &str = "SECURED";

/// A file in the data directory that records the [`Access`] mode of the node's last run.
const ACCESS: &str = "ACCESS";

/// How other hosts could connect to the node when it last ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Not at all.
    Local,
    /// Without TLS.
    Plaintext,
    /// With TLS, which the node also used to connect to other nodes.
    Tls,
}

impl Access {
    /// Returns `None` if the file is missing or damaged, and the node has never required TLS.
    fn read(data_dir: &Path) -> Option<Access> {
        match fs::read(data_dir.join(ACCESS)).as_deref() {
            Ok(b"local") => Some(Access::Local),
            Ok(b"plaintext") => Some(Access::Plaintext),
            Ok(b"tls") => Some(Access::Tls),
            // `record` writes the marker first, so a crash can leave only the marker. Such a node must not start open.
            _ if data_dir.join(MARKER).exists() => Some(Access::Tls),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Access::Local => "local",
            Access::Plaintext => "plaintext",
            Access::Tls => "tls",
        }
    }
}

/// Returns the absolute path of the secret file, which may not exist.
fn secret_path(loaded: &LoadedConfig) -> PathBuf {
    let path = loaded.secret_file();
    std::path::absolute(&path).unwrap_or(path)
}

/// Reads the secret file, and decides how the node protects its connections.
///
/// # Errors
/// Returns an error if the configuration does not allow the node to start. The message contains the commands that fix
/// this.
pub fn decide(loaded: &LoadedConfig) -> Result<Security, SetupError> {
    let config = &loaded.config;
    let path = secret_path(loaded);
    let secret_file = path.display();
    if let Some(tls) = Tls::new(loaded.tls_settings())? {
        match config.transition {
            None => info!(%secret_file, "connections need TLS"),
            Some(step) => {
                warn!(%secret_file, ?step, "TLS is enabled, but connections without it are accepted")
            }
        }
        if config.is_insecure {
            warn!("security.insecure has no effect, because there is a secret file");
        }
        return Ok(Security::Secured(tls));
    }
    Ok(without_secret(config, &path)?)
}

/// Decides whether the node may start open, given that there is no secret file at `path`.
fn without_secret(config: &Config, path: &Path) -> Result<Security, String> {
    let secret_file = path.display();
    let quoted = shell::path(path);
    let access = Access::read(&config.data_dir);
    let was_secured = config.data_dir.join(MARKER).exists() || access == Some(Access::Tls);
    // With a new secret, the other nodes and all clients would refuse this node.
    let obtain = match was_secured {
        true => "set security.secret_file to the file that this node has used, or copy it from another node"
            .into(),
        false => {
            format!("copy it from another node, or create it with: rushkvctl secret generate {quoted}")
        }
    };
    // The first step has to be configured before the secret file is copied. Otherwise, a node that restarts in between
    // would require TLS and be unable to connect to the others. Until the file exists, the node stays open. This also
    // applies to a node that once required TLS, provided that TLS has since been turned off.
    let is_first_step = config.transition == Some(Transition::Accept)
        && has_cluster(&config.data_dir)
        && access != Some(Access::Tls);
    if config.secret_file.is_some() && !is_first_step {
        return Err(format!("security.secret_file = \"{secret_file}\": does not exist; {obtain}"));
    }
    for (setting, is_set) in [
        ("security.transition", config.transition.is_some() && !is_first_step),
        ("security.plaintext_addr", config.plaintext_addr.is_some()),
        ("tls.cert_file", config.tls_cert_file.is_some()),
    ] {
        if is_set {
            return Err(format!(
                "{setting} is set, but the secret file {secret_file} does not exist; {obtain}"
            ));
        }
    }
    if config.is_insecure {
        return Ok(Security::Open { is_intended: true });
    }
    if was_secured && !is_first_step {
        return Err(format!(
            "this node has required TLS, but the secret file {secret_file} does not exist; {obtain}; to let everyone \
             who can connect read and change all data, set security.insecure = true"
        ));
    }
    if config.addr.is_loopback() {
        return Ok(Security::Open { is_intended: true });
    }
    if has_cluster(&config.data_dir) && access == Some(Access::Plaintext) {
        warn!(
            addr = %config.addr,
            "everyone who can connect to this node can read and change all data; to protect the cluster, see \
             security.transition; to keep it open, set security.insecure = true"
        );
        return Ok(Security::Open { is_intended: false });
    }
    Err(format!(
        "addr = \"{}\": other hosts can connect to this address, so the nodes need a secret file; create it on one \
         node with: rushkvctl secret generate {quoted}; copy it to each other node with: scp {quoted} \
         NODE:{quoted}; to let everyone who can connect read and change all data, set security.insecure = true",
        config.addr
    ))
}

/// Checks whether a node with this configuration can start, without starting it. Returns warnings.
///
/// # Errors
/// Returns an error if the node can't start. The message contains the commands that fix this.
pub fn check(loaded: &LoadedConfig) -> Result<Vec<String>, String> {
    let security = decide(loaded).map_err(|error| error.message)?;
    let file = secret_path(loaded);
    // Root can read every file, but the packaged service runs as another user.
    if rustix::process::geteuid().is_root() && !can_group_read(&file) {
        let quoted = shell::path(&file);
        let dir = shell::path(file.parent().unwrap_or(Path::new("/")));
        return Err(format!(
            "security.secret_file = {file:?}: the service can't read it; run: chgrp --reference={dir} {quoted} && \
             chmod g+r {quoted}"
        ));
    }
    let mut warnings: Vec<String> =
        security.problem().map(|problem| problem.to_string()).into_iter().collect();
    // Only a running node knows whether its cluster has other members.
    if has_cluster(&loaded.config.data_dir)
        && let Err(why) = check_transition(&loaded.config, &security)
    {
        warnings.push(format!("if the cluster has other members, the node will not start: {why}"));
    }
    Ok(warnings)
}

/// Returns false if the file is in a setgid directory with the same owner, but the directory's group can't read the
/// file. The packages create such a directory for the service's group. Files moved into it keep their old group.
fn can_group_read(file: &Path) -> bool {
    let dir = file.parent().map(fs::metadata);
    let (Ok(file), Some(Ok(dir))) = (fs::metadata(file), dir) else { return true };
    let is_in_group = file.gid() == dir.gid() && file.mode() & 0o040 != 0;
    dir.mode() & 0o2000 == 0 || file.uid() != dir.uid() || is_in_group
}

/// Checks that the other members of the cluster can still connect to this node. They can't if the secret file was
/// copied, but the steps of the transition were skipped. If a second node restarted like this, the cluster could lose
/// its majority.
///
/// # Errors
/// Returns an error that names the first step.
pub fn check_transition(config: &Config, security: &Security) -> Result<(), String> {
    let requires_tls = security.tls().is_some_and(|tls| tls.transition().is_none());
    match requires_tls && Access::read(&config.data_dir) != Some(Access::Tls) {
        true => Err("security.transition is not set, but this node has not used TLS to connect to the other members \
                     yet, so they may not use it either: set security.transition = \"accept\" on every node and \
                     restart them one by one, repeat this with \"dial\", and then remove the setting"
            .into()),
        false => Ok(()),
    }
}

/// Returns whether the node requires TLS now, but did not when it last ran.
pub fn is_newly_secured(config: &Config, security: &Security) -> bool {
    let was_secured = fs::read(config.data_dir.join(MARKER)).is_ok_and(|content| content.is_empty());
    security.tls().is_some_and(|tls| tls.transition().is_none())
        && has_cluster(&config.data_dir)
        && !was_secured
}

/// Records in the data directory how the node protects its connections. The next start depends on it.
///
/// # Errors
/// Returns an error if a file can't be written.
pub fn record(config: &Config, security: &Security) -> Result<(), String> {
    let dir = &config.data_dir;
    if security.tls().is_some_and(|tls| tls.transition().is_none()) {
        write(&dir.join(MARKER), "")?;
    } else if dir.join(MARKER).exists() {
        write(&dir.join(MARKER), "earlier")?;
    }
    let uses_tls = security.tls().is_some_and(|tls| tls.transition() != Some(Transition::Accept));
    let access = match uses_tls {
        true => Access::Tls,
        false if config.addr.is_loopback() => Access::Local,
        false => Access::Plaintext,
    };
    write(&dir.join(ACCESS), access.name())
}

/// Writes a file, unless it has this content already.
fn write(path: &Path, content: &str) -> Result<(), String> {
    if fs::read(path).is_ok_and(|current| current == content.as_bytes()) {
        return Ok(());
    }
    disk::write_atomic(path, content.as_bytes())
        .map_err(|error| format!("{}: can't be written: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::PathBuf;

    use rushkv_protocol::secret;

    use super::*;
    use crate::config::{self, Sources};

    struct Machine(tempfile::TempDir);

    impl Machine {
        fn new() -> Machine {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("data")).unwrap();
            Machine(dir)
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Loads a configuration with these lines.
        fn load(&self, lines: &str) -> LoadedConfig {
            let (file, data_dir) = (self.path("rushkv.toml"), self.path("data"));
            fs::write(&file, format!("data_dir = '{}'\n{lines}", data_dir.display())).unwrap();
            let (host_name, memory_limit) = ("host7".to_string(), 1 << 30);
            let sources = Sources { config: Some(file), host_name, memory_limit, ..Sources::default() };
            config::load(&sources).unwrap()
        }

        /// Starts a node with these lines in its configuration.
        fn start(&self, lines: &str) -> Result<Security, String> {
            let loaded = self.load(lines);
            let security = decide(&loaded).map_err(|error| error.message)?;
            record(&loaded.config, &security).map(|()| security)
        }

        fn error(&self, lines: &str) -> String {
            self.start(lines).unwrap_err()
        }
    }

    const PUBLIC: &str = "addr = '0.0.0.0'";
    const INSECURE: &str = "addr = '0.0.0.0'\nsecurity.insecure = true";
    const ACCEPT: &str = "addr = '0.0.0.0'\nsecurity.transition = 'accept'";

    fn is_open(started: Result<Security, String>, intended: bool) -> bool {
        matches!(started, Ok(Security::Open { is_intended }) if is_intended == intended)
    }

    #[test]
    fn a_new_node_is_open_only_on_loopback_or_if_this_is_configured() {
        let machine = Machine::new();
        assert!(is_open(machine.start(""), true));
        assert!(is_open(machine.start(INSECURE), true));
        let (error, file) = (machine.error(PUBLIC), machine.path("cluster.secret"));
        for command in ["rushkvctl secret generate", "scp"] {
            assert!(error.contains(&format!("{command} {}", file.display())), "{error}");
        }
    }

    #[test]
    fn a_member_of_an_open_cluster_keeps_starting() {
        let machine = Machine::new();
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        assert!(is_open(machine.start(INSECURE), true));
        assert!(is_open(machine.start(PUBLIC), false));
    }

    #[test]
    fn a_node_that_does_not_know_that_it_was_open_does_not_open() {
        let machine = Machine::new();
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        assert!(machine.error(PUBLIC).contains("rushkvctl secret generate"));
        for content in ["", "locam", "tls"] {
            fs::write(machine.path("data/ACCESS"), content).unwrap();
            assert!(machine.error(PUBLIC).contains("security.insecure = true"), "{content}");
        }
        assert!(machine.error("").contains("has required TLS"), "the marker is not the only evidence");
    }

    #[test]
    fn a_node_that_was_local_does_not_open_to_the_network_without_a_secret() {
        let machine = Machine::new();
        assert!(is_open(machine.start(""), true));
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        assert!(machine.error(PUBLIC).contains("rushkvctl secret generate"));
        assert!(is_open(machine.start(INSECURE), true));
        assert!(is_open(machine.start(""), true));
        assert!(machine.error(PUBLIC).contains("rushkvctl secret generate"), "only the last run counts");
    }

    #[test]
    fn the_transition_can_be_configured_before_the_secret_file_is_copied() {
        let (machine, new_machine) = (Machine::new(), Machine::new());
        assert!(
            new_machine.error(ACCEPT).contains("secret generate"),
            "the transition is for existing clusters"
        );
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        machine.start(INSECURE).unwrap();
        for lines in [ACCEPT, &format!("{ACCEPT}\nsecurity.secret_file = 'elsewhere'")[..]] {
            assert!(is_open(machine.start(lines), false));
        }
        assert!(machine.error("security.transition = 'dial'").contains("does not exist"));
        let file = machine.path("cluster.secret");
        secret::create(&file).unwrap();
        let security = machine.start(ACCEPT).unwrap();
        assert_eq!(security.tls().unwrap().transition(), Some(Transition::Accept));

        machine.start(PUBLIC).unwrap().tls().unwrap();
        fs::remove_file(&file).unwrap();
        let error = machine.error(ACCEPT);
        assert!(error.contains("does not exist"), "the node has required TLS");
        assert!(error.contains("security.secret_file") && !error.contains("secret generate"), "{error}");
    }

    #[test]
    fn a_node_that_has_required_tls_does_not_become_open() {
        let machine = Machine::new();
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        let file = machine.path("cluster.secret");
        secret::create(&file).unwrap();
        machine.start(ACCEPT).unwrap().tls().unwrap();
        fs::remove_file(&file).unwrap();
        assert!(is_open(machine.start(PUBLIC), false), "the first steps of the transition can be undone");

        secret::create(&file).unwrap();
        machine.start(PUBLIC).unwrap().tls().unwrap();
        fs::remove_file(&file).unwrap();
        for lines in ["", PUBLIC] {
            assert!(machine.error(lines).contains("copy it from another node"));
        }
        assert!(is_open(machine.start(INSECURE), true));
        assert!(machine.error(PUBLIC).contains("copy it from another node"));
        assert!(is_open(machine.start(ACCEPT), false), "the cluster can be secured again");
    }

    #[test]
    fn members_require_tls_only_after_all_steps_of_the_transition() {
        const DIAL: &str = "addr = '0.0.0.0'\nsecurity.transition = 'dial'";
        let machine = Machine::new();
        secret::create(&machine.path("cluster.secret")).unwrap();
        let start = |lines: &str| {
            let loaded = machine.load(lines);
            let security = decide(&loaded).unwrap();
            check_transition(&loaded.config, &security)?;
            record(&loaded.config, &security)
        };
        assert!(start(PUBLIC).unwrap_err().contains("set security.transition = \"accept\""));
        start(ACCEPT).unwrap();
        start(PUBLIC).unwrap_err();
        start(DIAL).unwrap();
        start(PUBLIC).unwrap();
        start(PUBLIC).unwrap();
    }

    #[test]
    fn a_check_finds_the_reasons_why_a_node_would_not_start() {
        let machine = Machine::new();
        let check = |lines: &str| check(&machine.load(lines));
        assert!(check(PUBLIC).unwrap_err().contains("rushkvctl secret generate"));
        assert_eq!(check(INSECURE), Ok(Vec::new()));
        let file = machine.path("cluster.secret");
        secret::create(&file).unwrap();
        assert_eq!(check(PUBLIC), Ok(Vec::new()));
        fs::write(machine.path("data/IDENTITY"), "").unwrap();
        let warnings = check(PUBLIC).unwrap();
        assert!(warnings[0].contains("set security.transition = \"accept\""), "{warnings:?}");
        assert!(check(ACCEPT).unwrap()[0].contains("change it to \"dial\""));
        assert!(!machine.path("data/ACCESS").exists(), "a check changes nothing");
    }

    #[test]
    fn the_service_can_read_files_with_the_group_of_their_directory() {
        let machine = Machine::new();
        let file = machine.path("cluster.secret");
        secret::create(&file).unwrap();
        let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        assert!(can_group_read(&file), "without a common group, the owner runs the node");
        set_mode(machine.0.path(), 0o2755);
        assert!(!can_group_read(&file));
        set_mode(&file, 0o640);
        assert!(can_group_read(&file));
    }

    #[test]
    fn an_unusable_or_missing_secret_is_an_error() {
        let machine = Machine::new();
        for lines in [
            "security.secret_file = 'elsewhere'",
            "security.transition = 'dial'",
            "security.plaintext_addr = 'localhost:8081'",
            "tls.cert_file = 'cert'\ntls.key_file = 'key'",
        ] {
            let error = machine.error(lines);
            assert!(error.contains("does not exist") && error.contains("secret generate"), "{error}");
        }
        let file = machine.path("cluster.secret");
        secret::create(&file).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o604)).unwrap();
        assert!(machine.error(INSECURE).contains("run: chmod o="));
    }
}
