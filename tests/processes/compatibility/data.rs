//! Opens the data directories and restores the backups of each release. `tests/fixtures/create` has made them.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use rushkv_testkit::process::Daemon;
use rushkv_testkit::program;
use rushkv_testkit::tools::ok;
use serde_json::Value;

use super::{releases, repository};

/// A node with the secret of an unpacked archive.
struct Site {
    node: Daemon,
    dir: tempfile::TempDir,
}

impl Site {
    /// Starts a node on `data_dir`, a path within the archive.
    async fn start(archive: &Path, data_dir: &str, engine: &'static str) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        ok(tar.args(["--no-same-owner", "-xzf"]).arg(archive).current_dir(&dir).output().unwrap());
        let secret = dir.path().join("cluster.secret");
        let mut node = Daemon::new(&dir.path().join(data_dir), engine).with_secret(&secret);
        node.start();
        node.connect_over_tls(&secret);
        node.wait_until_serving().await;
        Site { node, dir }
    }

    /// Runs a tool, and returns the JSON values that it prints.
    fn run(&self, tool: &str, variable: (&str, String), words: &[&str]) -> Vec<Value> {
        let mut command = Command::new(program(tool));
        command.args(["-ojson", "--timeout=30s"]).args(words).current_dir(&self.dir).stdin(Stdio::null());
        command.env_remove("RUSHKV_URL").env_remove("RUSHKV_SERVER").env(variable.0, variable.1);
        parse(&ok(command.output().unwrap()))
    }

    fn ctl(&self, words: &[&str]) -> Vec<Value> {
        let socket = format!("unix:{}", self.node.data_dir.join("admin.sock").display());
        self.run("rushkvctl", ("RUSHKV_SERVER", socket), words)
    }

    /// Connects with the URL that the release has printed, so its token and its certificate authority must still work.
    fn cli(&self, words: &[&str]) -> Vec<Value> {
        let user = self.read("user.json");
        let (token, rest) = user[0]["url"].as_str().unwrap().split_once('@').unwrap();
        let (_, query) = rest.split_once('/').unwrap();
        self.run("rushkv-cli", ("RUSHKV_URL", format!("{token}@{}/{query}", self.node.address())), words)
    }

    fn read(&self, name: &str) -> Vec<Value> {
        parse(&fs::read_to_string(self.dir.path().join(name)).unwrap())
    }

    /// Compares a response with the one that the release has given.
    fn check(&self, name: &str, present: Vec<Value>, ignored_fields: &[&str]) {
        assert_contains(&present.into(), &self.read(name).into(), ignored_fields, name);
    }

    fn check_records_and_users(&self) {
        self.check("answers/records.json", self.cli(&["scan"]), &["ttl_ms"]);
        self.check("answers/users.json", self.ctl(&["user", "list"]), &[]);
    }

    fn check_quotas(&self) {
        // The usage may still be counted.
        self.check("answers/quotas.json", self.ctl(&["quota", "list"]), &["state", "used_bytes"]);
    }

    /// Restores the backup of an archive into a new node.
    async fn restore(archive: &Path) -> Site {
        let site = Site::start(archive, "new", "fjall").await;
        site.ctl(&["backup", "verify", "backups", "--key-file=backup.key"]);
        site.ctl(&["restore", "backups", "--key-file=backup.key", "--keep-ttl"]);
        site
    }
}

fn parse(text: &str) -> Vec<Value> {
    serde_json::Deserializer::from_str(text).into_iter().map(Result::unwrap).collect()
}

/// Asserts that two values are equal, except that objects may have gained fields. Ignored fields only have to exist.
fn assert_contains(present: &Value, released: &Value, ignored_fields: &[&str], path: &str) {
    match (present, released) {
        (Value::Object(present), Value::Object(released)) => {
            for (name, value) in released {
                assert!(present.contains_key(name), "{path} lacks {name}");
                if !ignored_fields.contains(&name.as_str()) {
                    assert_contains(&present[name], value, ignored_fields, &format!("{path}.{name}"));
                }
            }
        }
        (Value::Array(present), Value::Array(released)) => {
            assert_eq!(present.len(), released.len(), "the length of {path}");
            for (number, (present, released)) in present.iter().zip(released).enumerate() {
                assert_contains(present, released, ignored_fields, &format!("{path}[{number}]"));
            }
        }
        _ => assert_eq!(present, released, "{path}"),
    }
}

fn setting<'a>(settings: &'a [Value], name: &str) -> &'a Value {
    &settings[0].as_array().unwrap().iter().find(|setting| setting["setting"] == name).unwrap()["value"]
}

async fn open_data_directories(engine: &'static str) {
    for release in releases() {
        let site = Site::start(&release.join(format!("{engine}.tar.gz")), "data", engine).await;
        // The node was killed right after this write. The command fails if there is no such key.
        site.cli(&["delete", "only-in-the-data-directory"]);
        site.check_records_and_users();
        site.check_quotas();
        let settings = site.ctl(&["cluster", "settings"]);
        assert_eq!(setting(&settings, "partitions"), "2");
        assert_eq!(setting(&settings, "scrub_interval"), "7d");
        // A new backup reads all records, and compares them with the stored totals.
        site.ctl(&["backup", "create", "backups", "--key-file=backup.key"]);
    }
}

#[tokio::test]
async fn data_directories_of_fjall_open() {
    open_data_directories("fjall").await;
}

#[tokio::test]
async fn data_directories_of_sled_open() {
    open_data_directories("sled").await;
}

#[tokio::test]
async fn backups_are_restored() {
    for release in releases() {
        let site = Site::restore(&release.join("sled.tar.gz")).await;
        site.check_records_and_users();
        site.check_quotas();
        assert_eq!(setting(&site.ctl(&["cluster", "settings"]), "scrub_interval"), "7d");
    }
}

/// Most data directories of builds before 0.1.0 are refused, so a backup is how their users keep their data. This one is
/// from commit 68f83588, which had no quotas and did not remember revoked tokens.
#[tokio::test]
async fn a_backup_from_before_the_first_release_is_restored() {
    let site = Site::restore(&repository().join("tests/fixtures/backup-before-0.1.0.tar.gz")).await;
    site.check_records_and_users();
}
