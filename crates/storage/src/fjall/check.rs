//! Checks the files of a database before fjall opens it, and changes nothing.
//!
//! fjall repairs what looks like the result of a crash: it deletes a keyspace without the file `current`, and cuts a journal
//! off at the first byte that it can't parse. If the cause is a faulty disk, that destroys intact records. So everything
//! that fjall reads at its start is read here first. The blocks with the records are not: a read or a scrub finds those.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use rushkv_base::disk::ignore_missing;

use super::internals::{Stored, StoredValue, TableFile, is_intact_block, keyspace_in_catalog};
use super::journal::{self, Item};
use super::trees::{LIST_KEY, ROOT_ID, listed_prefixes, name};
use super::version::{Archive, ListedTable, Version, in_file, invalid};
use super::{FjallError, convert, journal_starts};
use crate::Result;
use crate::durable_mark::DurableMark;

/// The id of the keyspace in which fjall lists the others.
pub(super) const CATALOG_ID: u64 = 0;

/// The content of the file `version`.
const VERSION_MARKER: &[u8] = b"FJL\x03";

/// # Errors
/// [`Error::Corrupt`](crate::Error::Corrupt) names the first file that is corrupted or missing.
pub(crate) fn check(dir: &Path) -> Result<()> {
    check_files(dir).map_err(|error| convert(FjallError::Io(error), || "checking the files".into()))
}

fn check_files(dir: &Path) -> io::Result<()> {
    let durable = DurableMark::read(dir)?;
    let keyspaces = keyspace_dirs(dir)?;
    if durable == 0 && !keyspaces.contains_key(&ROOT_ID) {
        // The database is new.
        return Ok(());
    }
    // Without this file, fjall would start over.
    let marker = dir.join("version");
    if !fs::read(&marker).map_err(in_file(&marker))?.starts_with(VERSION_MARKER) {
        return Err(invalid(format!("{} is corrupted", marker.display())));
    }

    let path_of = |id: u64| dir.join("keyspaces").join(id.to_string());
    let catalog = check_keyspace(&path_of(CATALOG_ID))?;
    let root = check_keyspace(&path_of(ROOT_ID))?;
    let list = check_journals(dir, durable, &root)?;
    journal_starts::check(dir)?;
    let ids = keyspace_ids(&catalog)?;
    let mut needed = BTreeSet::new();
    for name in listed_prefixes(&list).map(name) {
        needed.insert(*ids.get(&name).ok_or_else(|| invalid(format!("the keyspace {name} is missing")))?);
    }
    // The others are left over from a crash, and may be incomplete. fjall opens those that it still knows.
    let is_opened = |id: &&u64| **id != ROOT_ID && path_of(**id).join("current").exists();
    needed.extend(ids.values().filter(is_opened));
    needed.into_iter().try_for_each(|id| check_keyspace(&path_of(id)).map(drop))
}

/// Returns the directories of the keyspaces by their ids.
pub(super) fn keyspace_dirs(dir: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    numbered_files(&dir.join("keyspaces"))
}

/// Returns the entries of a directory whose names are numbers. A missing directory has none.
pub(super) fn numbered_files(dir: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let Some(entries) = ignore_missing(fs::read_dir(dir))? else { return Ok(BTreeMap::new()) };
    let mut found = BTreeMap::new();
    for entry in entries {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        found.extend(number.map(|number| (number, entry.path())));
    }
    Ok(found)
}

/// Checks the version of a keyspace, and the metadata of its files. Returns its tables.
fn check_keyspace(keyspace: &Path) -> io::Result<Vec<TableFile>> {
    let version = Version::read(keyspace)?;
    for id in &version.blob_files {
        let path = keyspace.join("blobs").join(id.to_string());
        check_blob_file(&path).map_err(in_file(&path))?;
    }
    let check = |table: &ListedTable| check_table(table, &version).map_err(in_file(&table.path));
    version.tables.iter().map(check).collect()
}

fn check_blob_file(path: &Path) -> io::Result<()> {
    let section = Archive::open(path)?.read("meta")?.unwrap_or_default();
    match section.strip_prefix(b"META").is_some_and(is_intact_block) {
        true => Ok(()),
        false => Err(invalid("its metadata is corrupted")),
    }
}

fn check_table(table: &ListedTable, version: &Version) -> io::Result<TableFile> {
    // The list of blob files that a table refers to has no checksum, and a merge panics if it is wrong.
    if let Some(section) = Archive::open(&table.path)?.read("linked_blob_files")? {
        let mut rest = &section[..];
        let count = rest.try_get_u32_le()? as usize;
        // Each item is an id, followed by three sizes.
        let mut ids = rest.as_chunks::<32>().0.iter().map(|item| item.as_slice().get_u64_le());
        if rest.len() != 32 * count || !ids.all(|id| version.blob_files.contains(&id)) {
            return Err(invalid("its list of blob files is corrupted"));
        }
    }
    TableFile::open(table)
}

/// Checks that the journals contain all batches up to the last checkpoint. Returns the newest list of trees.
fn check_journals(dir: &Path, durable: u64, root: &[TableFile]) -> io::Result<Vec<u8>> {
    let mut newest: Option<Stored> = None;
    for table in root {
        let found = table.get(LIST_KEY)?;
        newest = newest.into_iter().chain(found).max_by_key(|entry| entry.sequence_number);
    }
    let (mut end, mut list) = match newest {
        Some(Stored { sequence_number, value: StoredValue::Inline(list), .. }) => {
            (sequence_number + 1, list.to_vec())
        }
        _ => (0, Vec::new()),
    };
    let last = journal::check(dir, |sequence_number, items: &[Item]| {
        // Each checkpoint writes the list.
        let written = items.iter().find(|item| item.keyspace == ROOT_ID && item.key() == LIST_KEY);
        if let Some(item) = written.filter(|_| sequence_number >= end) {
            end = sequence_number + 1;
            list = item.value().to_vec();
        }
    })?;
    if end < durable {
        let last = last
            .map_or("no journal exists".into(), |(path, at)| format!("{} ends at byte {at}", path.display()));
        return Err(invalid(format!("a batch that was durable is corrupted or missing: {last}")));
    }
    Ok(list)
}

/// Returns the ids of the keyspaces by their names.
fn keyspace_ids(catalog: &[TableFile]) -> io::Result<BTreeMap<String, u64>> {
    let mut entries = Vec::new();
    for table in catalog {
        entries.extend(table.entries()?);
    }
    entries.sort_by_key(|entry| entry.sequence_number);
    // Later entries replace earlier ones.
    let names: BTreeMap<u64, Option<String>> = entries.iter().filter_map(keyspace_in_catalog).collect();
    Ok(names.into_iter().filter_map(|(id, name)| Some((name?, id))).collect())
}
