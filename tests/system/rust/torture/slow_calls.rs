//! Delays some calls of a node to the C library, with `tests/harness/slow_calls.c`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/harness/slow_calls.c");

/// The library, and a directory for each node.
pub struct SlowCalls(TempDir);

impl SlowCalls {
    pub fn new() -> SlowCalls {
        let calls = SlowCalls(tempfile::tempdir().unwrap());
        let built = Command::new("cc").args(["-shared", "-fPIC", SOURCE, "-o"]).arg(calls.library()).status();
        assert!(built.expect("there is a C compiler").success());
        calls
    }

    fn library(&self) -> PathBuf {
        self.0.path().join("slow_calls.so")
    }

    /// Adds the library to the environment of a node, which already preloads another one.
    pub fn extend(&self, mut env: Vec<(&'static str, String)>, node: &str) -> Vec<(&'static str, String)> {
        let (_, libraries) = env.iter_mut().find(|(name, _)| *name == "LD_PRELOAD").unwrap();
        *libraries += &format!(" {}", self.library().display());
        let dir = self.0.path().join(node);
        fs::create_dir_all(&dir).unwrap();
        env.push(("SLOW_CALLS", dir.display().to_string()));
        env
    }

    pub fn delay(&self, node: &str, kind: &str, delay: Duration) {
        fs::write(self.0.path().join(node).join(kind), delay.as_millis().to_string()).unwrap();
    }

    pub fn restore(&self, node: &str, kind: &str) {
        fs::remove_file(self.0.path().join(node).join(kind)).unwrap();
    }
}
