//! Verifies the checksums of fjall's version files. fjall 3.1 writes them, but does not check them.
//!
//! A version file lists the tables of a keyspace. A single flipped bit can make a table disappear without an error, or
//! make lsm-tree 3.1 allocate 70 GB of memory, so that the process is killed without an explanation.
//!
//! # Format
//! This is the format that `version/persist.rs` in lsm-tree 3.1 writes. Integers are little-endian. lsm-tree only
//! replaces `keyspaces/N/current` after it has fsynced the new version file and its directory.
//! ```text
//! current    id u64 | checksum u128 | type u8 (0: XXH3-128 of the whole file v<id>)
//! ```

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

const XXH3: u8 = 0;

/// Without one of these files, fjall would start over and delete the trees.
const ESSENTIAL: [&str; 3] = ["version", "keyspaces/0/current", "keyspaces/1/current"];

/// Checks the version files of the database in `dir`, and returns a description of the first problem, if any. Call this
/// before fjall opens the database.
pub(in crate::storage) fn find_corruption(dir: &Path, was_used: bool) -> io::Result<Option<String>> {
    for path in ESSENTIAL.map(|name| dir.join(name)) {
        if was_used && !path.try_exists()? {
            return Ok(Some(format!("{} is missing", path.display())));
        }
    }
    let keyspaces = match fs::read_dir(dir.join("keyspaces")) {
        Ok(keyspaces) => keyspaces,
        // The database does not exist yet.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    for keyspace in keyspaces {
        if let Some(problem) = keyspace_corruption(&keyspace?.path())? {
            return Ok(Some(problem));
        }
    }
    Ok(None)
}

fn keyspace_corruption(keyspace: &Path) -> io::Result<Option<String>> {
    let path = keyspace.join("current");
    let current = match fs::read(&path) {
        Ok(current) => current,
        // The creation of this keyspace was interrupted, which fjall handles.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let Some((id, checksum)) = decode(&current) else {
        return Ok(Some(format!("{} has an unexpected format", path.display())));
    };
    // fjall only notices that blob files are missing if their directory exists.
    fs::create_dir_all(keyspace.join("blobs"))?;
    let version = keyspace.join(format!("v{id}"));
    match fs::read(&version) {
        Ok(bytes) if xxh3_128(&bytes) == checksum => Ok(None),
        Ok(_) => Ok(Some(format!("the checksum of {} does not match", version.display()))),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok(Some(format!("{} refers to {}, which is missing", path.display(), version.display())))
        }
        Err(error) => Err(error),
    }
}

fn decode(current: &[u8]) -> Option<(u64, u128)> {
    let (id, rest) = current.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    (rest == [XXH3]).then(|| (u64::from_le_bytes(*id), u128::from_le_bytes(*checksum)))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::storage::{Batch, Error, Kind, Options, open};

    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for keyspace in fs::read_dir(dir.join("keyspaces")).unwrap() {
            let keyspace = keyspace.unwrap().path();
            let (id, _) = decode(&fs::read(keyspace.join("current")).unwrap()).unwrap();
            found.extend([keyspace.join("current"), keyspace.join(format!("v{id}"))]);
        }
        found
    }

    #[test]
    fn a_flipped_bit_is_found_before_fjall_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::default();
        for round in 0..3u8 {
            let engine = open(Kind::Fjall, dir.path(), &options).unwrap();
            // Write more data than fits into a memtable, so that fjall creates tables.
            for number in 0..40u8 {
                let mut batch = Batch::default();
                batch.put(vec![round, number], vec![number; 1024 * 1024]);
                engine.apply(batch).unwrap();
            }
            engine.close().unwrap();
            assert_eq!(find_corruption(dir.path(), true).unwrap(), None);
        }
        let files = files(dir.path());
        assert!(files.len() >= 4, "{files:?}");
        for path in files {
            let whole = fs::read(&path).unwrap();
            for byte in (0..whole.len()).step_by(whole.len() / 20 + 1) {
                let mut flipped = whole.clone();
                flipped[byte] ^= 1 << (byte % 8);
                fs::write(&path, flipped).unwrap();
                assert!(
                    find_corruption(dir.path(), true).unwrap().is_some(),
                    "byte {byte} of {}",
                    path.display()
                );
                let refused = open(Kind::Fjall, dir.path(), &options).unwrap_err();
                assert!(matches!(refused, Error::Corrupt { .. }), "{refused}");
            }
            fs::write(&path, whole).unwrap();
        }
        open(Kind::Fjall, dir.path(), &options).unwrap().close().unwrap();
    }
}
