//! Creates, loads and drops the trees of keyspaces.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use fjall::{KeyspaceCreateOptions, Slice};

use super::encoding::{EMPTY, encode_value};
use super::internals::Lsm;
use super::trees::{EDGE_KEYS, Tree, name};
use super::{Committing, Db, io_error};
use crate::{Result, Write, prefix_range};

/// Further keyspaces share the root. Their memtables would be tiny, and fjall hangs when it opens more than 1,000 trees.
pub(super) const TREES_MAX: usize = 128;

impl Db {
    /// Returns the tree of a keyspace, or creates it. Returns `None` if the keyspace belongs in the root.
    fn own_tree(&self, prefix: &[u8], is_loading: bool) -> Result<Option<Arc<Tree>>> {
        let trees = self.trees();
        let first = || trees.scan(&self.snapshots.current(), prefix_range(prefix)).next().transpose();
        if trees.0.contains_key(prefix) || trees.0.len() >= TREES_MAX || first()?.is_some() {
            return Ok(trees.0.get(prefix).cloned());
        }
        let (_busy, committing) = (self.busy.clone(), self.committing.lock());
        self.prepare_change(&committing)?;
        let tree = self.check(Tree::open(&self.database, prefix), "creating a tree")?;
        let synced = std::fs::File::open(self.dir.join("keyspaces")).and_then(|dir| dir.sync_all());
        synced.map_err(|error| io_error("creating a tree", error))?;
        tree.is_loading.store(is_loading, Relaxed);
        Arc::make_mut(&mut self.trees.write()).0.insert(Bytes::copy_from_slice(prefix), tree.clone());
        self.touch(&committing, [&tree])?;
        Ok(Some(tree))
    }

    /// Writes sorted records straight into the last level.
    pub(super) fn load(&self, prefix: &[u8], writes: &[Write], is_last: bool) -> Result<()> {
        let tree = self.own_tree(prefix, !writes.is_empty() || !is_last)?;
        let Some(tree) = tree.filter(|tree| tree.is_loading.load(Relaxed)) else { return self.write(writes) };
        let edge = |key: &'static [u8]| (key, Slice::from(EMPTY));
        let first = (tree.lsm.table_count() == 0).then(|| edge(EDGE_KEYS[0]));
        let last = is_last.then(|| edge(EDGE_KEYS[1]));
        let records = writes.iter().filter_map(|write| match write {
            Write::Put(key, value) => Some((&key[..], Slice::from(&*encode_value(value)))),
            // A new keyspace has nothing to delete.
            Write::Delete(_) => None,
        });
        let pairs = first.into_iter().chain(records).chain(last);
        self.check(tree.lsm.ingest(pairs, self.snapshots.watermark()), "loading a replica")?;
        tree.is_loading.store(!is_last, Relaxed);
        self.release_old_files()
    }

    pub(super) fn drop_keyspace(&self, prefix: &[u8]) -> Result<bool> {
        let Some(tree) = self.trees().0.get(prefix).cloned() else { return Ok(false) };
        let lsm = &tree.lsm;
        // fjall counts the memtable until it is flushed, and keeps the files while a sealed journal refers to the tree. The first
        // flush may seal one.
        for _ in 0..2 {
            if lsm.memtable_entries() > EDGE_KEYS.len()
                || (lsm.table_count() > 0 && self.database.journal_count() > 1)
            {
                self.flush()?;
            }
        }
        let _merging = self.merging.lock();
        Arc::make_mut(&mut self.trees.write()).0.remove(prefix);
        self.delete(lsm).map(|()| true)
    }

    /// Deletes the trees that a crash has left behind.
    pub(super) fn delete_unused_trees(&self) -> Result<()> {
        let trees = self.trees();
        for found in self.database.list_keyspace_names() {
            if !trees.0.keys().any(|prefix| name(prefix) == *found) {
                let keyspace = self.database.keyspace(&found, KeyspaceCreateOptions::default);
                self.delete(&Lsm { keyspace: self.check(keyspace, "opening a tree")? })?;
            }
        }
        Ok(())
    }

    fn delete(&self, lsm: &Lsm) -> Result<()> {
        let (busy, committing) = (self.busy.clone(), self.committing.lock());
        self.prepare_change(&committing)?;
        self.check(self.database.delete_keyspace(lsm.keyspace.clone()), "deleting a tree")?;
        drop((busy, committing));
        // A corrupted table may prevent this.
        if let Err(error) = lsm.drop_tables() {
            tracing::warn!(%error, "the disk space of a deleted replica may stay in use until the next start");
        }
        self.release_old_files()?;
        drop(lsm.release(self.snapshots.watermark()));
        Ok(())
    }

    /// Makes the list of trees durable, and with it a recent sequence number: see [`super::SEQUENCE_GAP`].
    fn prepare_change(&self, committing: &Committing<'_>) -> Result<()> {
        self.touch(committing, [])?;
        self.sync_journal()
    }
}
