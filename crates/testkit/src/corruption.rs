//! Changes a record on the disk of a stopped node, and updates its checksum so that it still matches.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use rushkv::storage::{self, Batch, DataDir, Engine, Kind, Order};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

/// The data that is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// Only the record. The replica's hash no longer matches its records.
    Record,
    /// The record and the replica's hash, as if the replica had applied a different write.
    RecordAndHash,
}

/// Length of the fields before the checksum: kind, flags, version, create revision, mod revision, ETag, expiry and log
/// index (`docs/internals/formats/engine.md`).
const HEADER: usize = 50;

struct LocatedRecord {
    engine: Arc<dyn Engine>,
    _dir: DataDir,
    /// The record's full key in the engine.
    key: Bytes,
    stored: Bytes,
}

fn find(data_dir: &Path, engine: &str, key: &str) -> LocatedRecord {
    let kind = match engine {
        "sled" => Kind::Sled,
        _ => Kind::Fjall,
    };
    let dir = DataDir::open(data_dir, kind).unwrap();
    let engine = storage::open(kind, &dir.engine_dir(), &storage::Options::default()).unwrap();
    let end = [b"r", key.as_bytes()].concat();
    let all = (Bound::Unbounded, Bound::Unbounded);
    let found: Vec<(Bytes, Bytes)> = (engine.view().unwrap().scan(all, Order::Ascending))
        .map(Result::unwrap)
        // The key is preceded by the number of its keyspace, which has a variable length.
        .filter(|(full, _)| full.first() == Some(&b'd') && (2..=6).any(|at| full.get(at..) == Some(&end[..])))
        .collect();
    let [(key, stored)] = &found[..] else {
        panic!("{} records of {key} in {}", found.len(), data_dir.display())
    };
    LocatedRecord { key: key.clone(), stored: stored.clone(), engine, _dir: dir }
}

/// Returns the on-disk value of a key.
pub fn value(data_dir: &Path, engine: &str, key: &str) -> String {
    let found = find(data_dir, engine, key);
    found.engine.close().unwrap();
    String::from_utf8(found.stored[HEADER + 4..].to_vec()).unwrap()
}

/// Replaces the value of a key on disk.
pub fn replace_value(data_dir: &Path, engine: &str, key: &str, value: &str, corruption: Corruption) {
    let LocatedRecord { engine, key: full, stored, _dir } = find(data_dir, engine, key);
    let mut forged = BytesMut::from(&stored[..HEADER]);
    let sum = crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), &forged);
    // A wrong checksum would be found by any read, and most tests would pass without a scrub or a comparison.
    let (stored_sum, old_value) = stored[HEADER..].split_at(4);
    assert_eq!(stored_sum, crc32c::crc32c_append(sum, old_value).to_le_bytes(), "the layout has changed");
    forged.put_u32_le(crc32c::crc32c_append(sum, value.as_bytes()));
    forged.put_slice(value.as_bytes());
    let forged = forged.freeze();
    let mut batch = Batch::default();
    if corruption == Corruption::RecordAndHash {
        let hash = |stored: &[u8]| {
            let seed = xxh3_64_with_seed(&stored[..HEADER - 8], xxh3_64(key.as_bytes()));
            xxh3_128_with_seed(&stored[HEADER + 4..], seed)
        };
        let space = full.len() - 1 - key.len();
        let totals_key = [&full[..space], b"t"].concat();
        let mut totals = engine.get(&totals_key).unwrap().unwrap().to_vec();
        let sum = u128::from_le_bytes(totals[24..40].try_into().unwrap());
        let sum = sum.wrapping_sub(hash(&stored)).wrapping_add(hash(&forged));
        totals[24..40].copy_from_slice(&sum.to_le_bytes());
        let bytes = u64::from_le_bytes(totals[8..16].try_into().unwrap());
        let bytes = bytes + value.len() as u64 - (stored.len() - HEADER - 4) as u64;
        totals[8..16].copy_from_slice(&bytes.to_le_bytes());
        batch.put(totals_key, totals);
    }
    batch.put(full, forged);
    engine.apply(batch).unwrap();
    engine.checkpoint().unwrap();
    engine.close().unwrap();
}
