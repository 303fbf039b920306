//! Reloads the configuration of a running node.

use std::time::Duration;

use tracing::{error, info, warn};

use super::logging::LevelHandle;
use crate::config::keys::Reload;
use crate::config::{self, LoadedConfig, Sources};
use crate::timed_read::{READ_TIMEOUT, TimedRead};

/// The configuration that is in effect, and where it comes from.
pub struct Reloader {
    sources: Sources,
    running: LoadedConfig,
    level: LevelHandle,
    /// While a reload waits for the files, the node serves, but does not react to signals and failures.
    read_timeout: Duration,
    reads: TimedRead<Result<LoadedConfig, Vec<config::Problem>>>,
}

impl Reloader {
    pub fn new(sources: Sources, running: LoadedConfig, level: LevelHandle) -> Reloader {
        Reloader { sources, running, level, read_timeout: READ_TIMEOUT, reads: TimedRead::default() }
    }

    /// Applies the settings that can change at runtime, and logs those that need a restart. If anything is invalid, the
    /// old configuration stays in effect. Returns a one-line summary.
    pub fn reload(&mut self) -> String {
        match self.read().and_then(|new| self.apply(&new)) {
            Ok(summary) => {
                info!("{summary}");
                summary
            }
            Err(why) => {
                let summary = format!("reload failed, keeping the old configuration: {why}");
                error!("{summary}");
                summary
            }
        }
    }

    /// Reads the files on another thread, because their file system may hang. Returns the first problem, and logs the
    /// others.
    fn read(&mut self) -> Result<LoadedConfig, String> {
        self.reads.discard_overdue()?;
        let sources = self.sources.clone();
        self.reads.run(self.read_timeout, move || config::load(&sources))?.map_err(|problems| {
            for problem in problems.iter().skip(1) {
                error!("{problem}");
            }
            problems.first().map(ToString::to_string).unwrap_or_default()
        })
    }

    fn apply(&mut self, new: &LoadedConfig) -> Result<String, String> {
        self.level.set(&new.config.log_level)?;
        for warning in &new.warnings {
            warn!("{warning}");
        }
        let mut applied = Vec::new();
        let mut pending = Vec::new();
        for change in config::changes(&self.running, new) {
            let config::Change { key, old, new, applied_by } = change;
            match applied_by {
                Reload::Live => {
                    info!(key, %old, %new, "setting changed");
                    applied.push(key);
                }
                Reload::Restart => {
                    warn!(key, %old, %new, "setting needs a restart to take effect");
                    pending.push(key);
                }
                Reload::Bootstrap => {
                    warn!(key, %new, "setting ignored: it is only used to bootstrap a cluster");
                }
                Reload::Cluster => {
                    warn!(key, %new, "setting ignored: the cluster exists already; use rushkvctl cluster set");
                }
            }
        }
        self.running.apply_live(new);
        Ok(match (&applied[..], &pending[..]) {
            ([], []) => "reloaded: nothing changed".to_string(),
            (applied, []) => format!("reloaded: {}", applied.join(", ")),
            ([], pending) => format!("reloaded; restart required: {}", pending.join(", ")),
            (applied, pending) => {
                format!("reloaded: {}; restart required: {}", applied.join(", "), pending.join(", "))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use tracing::Level;

    use super::*;
    use crate::config::Flags;
    use crate::daemon::logging;
    use crate::timed_read::UNFINISHED;

    fn sources(dir: &Path) -> Sources {
        Sources {
            config: Some(dir.join("rushkv.toml")),
            etc: PathBuf::new(),
            env: Vec::new(),
            flags: Flags::default(),
            host_name: "host7".to_string(),
            memory_limit: 1 << 30,
        }
    }

    #[test]
    fn reload_applies_live_settings_and_rejects_invalid_files() {
        let dir = tempfile::tempdir().unwrap();
        let sources = sources(dir.path());
        let file = dir.path().join("rushkv.toml");
        fs::write(&file, "").unwrap();
        let running = config::load(&sources).unwrap();
        let (level, _guard) = logging::init_for_thread(&running.config.log_level);
        let mut reloader = Reloader::new(sources, running, level);
        assert_eq!(reloader.reload(), "reloaded: nothing changed");

        fs::write(&file, "weight = 2\nlog.level = 'debug'\n").unwrap();
        assert_eq!(reloader.reload(), "reloaded: log.level; restart required: weight");
        assert!(tracing::enabled!(target: "rushkv::x", Level::DEBUG));
        assert_eq!(reloader.reload(), "reloaded; restart required: weight");
        assert_eq!(
            (reloader.running.config.weight, reloader.running.config.log_level.as_str()),
            (1, "debug")
        );

        fs::write(&file, "weight = 1\nlog.level = 'trace'\nzoone = 'a'\n").unwrap();
        let summary = reloader.reload();
        assert!(summary.starts_with("reload failed, keeping the old configuration: "), "{summary}");
        assert!(summary.ends_with("rushkv.toml:3:1: zoone: unknown key; did you mean zone?"), "{summary}");
        assert!(!tracing::enabled!(target: "rushkv::x", Level::TRACE));
        assert_eq!(reloader.running.config.log_level, "debug");
    }

    #[test]
    fn a_file_that_hangs_fails_only_the_reload() {
        let dir = tempfile::tempdir().unwrap();
        let sources = sources(dir.path());
        let file = dir.path().join("rushkv.toml");
        fs::write(&file, "").unwrap();
        let running = config::load(&sources).unwrap();
        let (level, _guard) = logging::init_for_thread(&running.config.log_level);
        let mut reloader = Reloader::new(sources, running, level);

        // Opening a named pipe blocks until it has a writer.
        fs::remove_file(&file).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(&file).status().unwrap().success());
        reloader.read_timeout = Duration::from_millis(10);
        assert!(reloader.reload().ends_with(UNFINISHED));
        reloader.read_timeout = Duration::from_secs(3600);
        assert!(reloader.reload().ends_with(UNFINISHED), "the first read still hangs");

        fs::write(&file, "").unwrap();
        while reloader.reads.discard_overdue().is_err() {
            std::thread::yield_now();
        }
        fs::remove_file(&file).unwrap();
        assert!(reloader.reload().starts_with("reload failed"), "the file is absent");
        fs::write(&file, "log.level = 'debug'").unwrap();
        assert_eq!(reloader.reload(), "reloaded: log.level");
    }
}
