//! Tests the data directory: creation, locking, and rejection of foreign or incompatible directories.

use std::fs;
use std::path::Path;

use crate::{Batch, DataDir, Error, FORMAT_VERSION, Kind, Options};

fn refusal(path: &Path, kind: Kind) -> String {
    match DataDir::open(path, kind) {
        Err(Error::Refused(message) | Error::Incompatible(message)) => {
            assert!(
                message.contains(&path.display().to_string()),
                "the error names the directory: {message}"
            );
            message
        }
        other => panic!("not refused: {other:?}"),
    }
}

fn files(path: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name != "LOCK")
        .collect();
    names.sort();
    names
}

#[test]
fn data_directory_is_created_once() {
    for kind in [Kind::Sled, Kind::Fjall] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b");
        let dir = DataDir::open(&path, kind).unwrap();
        let id = dir.disk_id().to_string();
        assert!(id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
        assert_eq!(files(&path), ["CLEAN", "VERSION", "engine"]);
        let engine = crate::open(kind, &dir.engine_dir(), &Options::default()).unwrap();
        let mut batch = Batch::default();
        batch.put("k", "1");
        engine.apply(batch).unwrap();
        engine.close().unwrap();
        drop(dir);

        let dir = DataDir::open(&path, kind).unwrap();
        assert_eq!(dir.disk_id(), id);
        let engine = crate::open(kind, &dir.engine_dir(), &Options::default()).unwrap();
        assert_eq!(engine.get(b"k").unwrap().as_deref(), Some(b"1".as_slice()));
    }
    let one = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let ids =
        [&one, &other].map(|dir| DataDir::open(dir.path(), Kind::Memory).unwrap().disk_id().to_string());
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn error_names_the_process_that_holds_the_lock() {
    let root = tempfile::tempdir().unwrap();
    let held = DataDir::open(root.path(), Kind::Memory).unwrap();
    let message = refusal(root.path(), Kind::Memory);
    assert!(message.contains("in use by another process"), "{message}");
    assert!(message.contains(&format!("(pid {})", std::process::id())), "{message}");
    drop(held);
    DataDir::open(root.path(), Kind::Memory).unwrap();
}

#[test]
fn wrong_engine_is_rejected_with_a_hint() {
    let root = tempfile::tempdir().unwrap();
    drop(DataDir::open(root.path(), Kind::Sled).unwrap());
    let message = refusal(root.path(), Kind::Fjall);
    assert!(message.contains("was written with sled, but storage.engine is fjall"), "{message}");
    assert!(message.contains("set storage.engine = \"sled\""), "{message}");
    DataDir::open(root.path(), Kind::Sled).unwrap();
}

#[test]
fn newer_format_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    drop(DataDir::open(root.path(), Kind::Memory).unwrap());
    fs::write(root.path().join("VERSION"), "format = 99\nshape = \"round\"\n").unwrap();
    let message = refusal(root.path(), Kind::Memory);
    assert!(message.contains("newer rushkv (format 99"), "{message}");
}

#[test]
fn older_format_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    drop(DataDir::open(root.path(), Kind::Memory).unwrap());
    let refusal_of = |format: u32| {
        let body = format!("format = {format}\nengine = \"memory\"\ndisk_id = \"00\"\n");
        let text = format!("{body}crc32c = \"{:08x}\"\n", crc32c::crc32c(body.as_bytes()));
        fs::write(root.path().join("VERSION"), text).unwrap();
        DataDir::open_to_migrate(root.path(), Kind::Memory).err().map(|error| error.to_string())
    };
    for format in [1, 14, 16, 17, 18] {
        let message = refusal_of(format).unwrap();
        assert!(
            message.contains(&format!("older rushkv (format {format},")) && message.contains("export"),
            "{message}"
        );
    }
    assert!(refusal_of(1020).unwrap().contains("newer rushkv"), "a newer program has begun a migration");
    assert_eq!(refusal_of(15), None);
    assert!(refusal(root.path(), Kind::Memory).contains("has format 15; start the node once"));
}

#[test]
fn corrupted_version_file_is_detected() {
    let root = tempfile::tempdir().unwrap();
    drop(DataDir::open(root.path(), Kind::Memory).unwrap());
    let path = root.path().join("VERSION");
    let good = fs::read(&path).unwrap();
    assert!(String::from_utf8_lossy(&good).contains(&format!("format = {FORMAT_VERSION}\n")));
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x08;
        fs::write(&path, &bad).unwrap();
        match DataDir::open(root.path(), Kind::Memory) {
            Err(Error::Corrupt { message, .. }) => assert!(message.contains("VERSION"), "{message}"),
            // A flipped bit can make the version look newer.
            Err(Error::Incompatible(message)) => assert!(message.contains("newer"), "{message}"),
            other => panic!("byte {at}: {other:?}"),
        }
    }
    // The file may still be valid if only its last quote and newline are missing. Anything shorter must be rejected.
    for len in 0..good.len() - 2 {
        fs::write(&path, &good[..len]).unwrap();
        assert!(DataDir::open(root.path(), Kind::Memory).is_err(), "cut to {len} bytes");
    }
    fs::write(&path, &good).unwrap();
    DataDir::open(root.path(), Kind::Memory).unwrap();
}

#[test]
fn directory_with_other_files_is_rejected_without_changes() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join("thesis.tex"), "x").unwrap();
    let message = refusal(root.path(), Kind::Fjall);
    assert!(message.contains("it holds thesis.tex;"), "{message}");
    for name in ["a", "b", "c"] {
        fs::create_dir(root.path().join(name)).unwrap();
    }
    let message = refusal(root.path(), Kind::Fjall);
    assert!(message.contains("it holds a, b and 2 more;"), "{message}");
    assert_eq!(files(root.path()), ["a", "b", "c", "thesis.tex"]);
    assert!(!root.path().join("LOCK").exists(), "the directory is not modified");

    let file = root.path().join("thesis.tex");
    refusal(&file, Kind::Fjall);
}

#[test]
fn root_of_a_new_file_system_counts_as_empty() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("lost+found")).unwrap();
    DataDir::open(root.path(), Kind::Memory).unwrap();
}

#[test]
fn creation_can_be_interrupted_at_any_step() {
    for kind in [Kind::Sled, Kind::Fjall] {
        // The files that exist after each step of the creation.
        let steps: [&[&str]; 5] = [
            &["CREATING.new"],
            &["CREATING"],
            &["CREATING", "engine/half"],
            &["CREATING", "engine/half", "CLEAN"],
            &["CREATING", "engine/half", "CLEAN", "VERSION.new"],
        ];
        for step in steps {
            let root = tempfile::tempdir().unwrap();
            for name in step {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "").unwrap();
            }
            let dir = DataDir::open(root.path(), kind).unwrap_or_else(|error| panic!("{step:?}: {error}"));
            assert!(!dir.engine_dir().join("half").exists());
            crate::open(kind, &dir.engine_dir(), &Options::default()).unwrap();
            assert!(!files(root.path()).contains(&"CREATING".into()));
        }
        // Once VERSION exists, nothing may be deleted.
        let root = tempfile::tempdir().unwrap();
        let id = DataDir::open(root.path(), kind).unwrap().disk_id().to_string();
        fs::write(root.path().join("CREATING"), "").unwrap();
        fs::write(root.path().join("engine/mine"), "").unwrap();
        assert_eq!(DataDir::open(root.path(), kind).unwrap().disk_id(), id);
        assert!(root.path().join("engine/mine").exists());
    }
}

#[test]
fn missing_engine_folder_is_not_recreated() {
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(root.path(), Kind::Fjall).unwrap();
    fs::remove_dir_all(dir.engine_dir()).unwrap();
    drop(dir);
    let message = refusal(root.path(), Kind::Fjall);
    assert!(message.contains("lost its engine folder"), "{message}");
}

#[test]
fn crash_is_detected_at_the_next_start() {
    let root = tempfile::tempdir().unwrap();
    let open = || DataDir::open(root.path(), Kind::Memory).unwrap();
    let dir = open();
    assert!(dir.take_clean_stop().unwrap(), "a new directory counts as cleanly stopped");
    assert!(!dir.take_clean_stop().unwrap(), "the mark is used up");
    drop(dir);
    let dir = open();
    assert!(!dir.take_clean_stop().unwrap(), "the last user did not set the mark");
    dir.mark_clean_stop().unwrap();
    drop(dir);
    assert!(open().take_clean_stop().unwrap());
}

#[test]
fn disk_space_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(root.path(), Kind::Memory).unwrap();
    let total = crate::total_bytes(root.path()).unwrap();
    assert!(dir.free_bytes().unwrap() <= total && total > 0);
    assert_eq!(dir.wal_dir(), root.path().join("wal"));
    assert!(crate::free_bytes(&root.path().join("missing")).is_err());
}

/// Creates a data directory that looks as if a node had used it.
fn used(path: &Path) -> DataDir {
    let dir = DataDir::open(path, Kind::Fjall).unwrap();
    fs::create_dir(dir.wal_dir()).unwrap();
    for file in ["wal/0000000000000001.wal", "IDENTITY", "checkpoint"] {
        fs::write(path.join(file), "old").unwrap();
    }
    // The file that describes the pending join must survive.
    fs::write(path.join("JOINING"), "promise").unwrap();
    dir
}

#[test]
fn emptied_directory_has_a_new_id() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path();
    let dir = used(path);
    let old = dir.disk_id().to_string();
    let dir = dir.recreate().unwrap();
    assert_ne!(dir.disk_id(), old);
    assert_eq!(files(path), ["CLEAN", "JOINING", "VERSION", "engine"]);
    assert!(refusal(path, Kind::Fjall).contains("in use"), "the directory stays locked");
    let new = dir.disk_id().to_string();
    drop(dir);
    assert_eq!(DataDir::open(path, Kind::Fjall).unwrap().disk_id(), new);
}

#[test]
fn emptying_continues_after_a_crash() {
    // The crash may happen after any number of deletions.
    for gone in 0..=4 {
        let root = tempfile::tempdir().unwrap();
        let path = root.path();
        let dir = used(path);
        let old = dir.disk_id().to_string();
        drop(dir);
        fs::write(path.join("CREATING"), "").unwrap();
        fs::remove_file(path.join("VERSION")).unwrap();
        for part in ["engine", "wal"].iter().take(gone) {
            fs::remove_dir_all(path.join(part)).unwrap();
        }
        for file in ["CLEAN", "IDENTITY"].iter().take(gone.saturating_sub(2)) {
            fs::remove_file(path.join(file)).unwrap();
        }
        let dir = DataDir::open(path, Kind::Fjall).unwrap();
        assert_ne!(dir.disk_id(), old);
        assert_eq!(
            files(path),
            ["CLEAN", "JOINING", "VERSION", "engine"],
            "{gone} parts were deleted before the crash"
        );
    }
}
