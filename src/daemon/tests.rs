//! Tests for reloading the configuration and for checking the data directory.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::config::Flags;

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
    let mut running = config::load(&sources).unwrap();
    let (level, _guard) = logging::init_for_thread(&running.config.log_level);
    assert_eq!(reload(&sources, &mut running, &level), "reloaded: nothing changed");

    fs::write(&file, "weight = 2\nlog.level = 'debug'\n").unwrap();
    assert_eq!(reload(&sources, &mut running, &level), "reloaded: log.level; restart required: weight");
    assert!(tracing::enabled!(target: "rushkv::x", Level::DEBUG));
    assert_eq!(reload(&sources, &mut running, &level), "reloaded; restart required: weight");
    assert_eq!((running.config.weight, running.config.log_level.as_str()), (1, "debug"));

    fs::write(&file, "weight = 1\nlog.level = 'trace'\nzoone = 'a'\n").unwrap();
    let summary = reload(&sources, &mut running, &level);
    assert!(summary.starts_with("reload failed, keeping the old configuration: "), "{summary}");
    assert!(summary.ends_with("rushkv.toml:3:1: zoone: unknown key; did you mean zone?"), "{summary}");
    assert!(!tracing::enabled!(target: "rushkv::x", Level::TRACE));
    assert_eq!(running.config.log_level, "debug");
}

#[test]
fn unusable_data_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    prepare_data_dir(&dir.path().join("a/b")).unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = prepare_data_dir(&path).unwrap_err();
        assert!(error.starts_with(&format!("data_dir = \"{}\": can't be used: ", path.display())), "{error}");
        assert!(error.contains("choose a directory"), "{error}");
    }
}
