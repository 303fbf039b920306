//! Creates, loads and drops the trees of spaces.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace, KeyspaceCreateOptions, compaction::Leveled};

use super::trees::{EDGE_KEYS, Tree, name};
use super::{Committing, Db, io_error};
use crate::storage::{Order, Result, Write, prefix_range};

/// Further spaces share the root. Their memtables would be tiny, and fjall hangs when it opens more than 1,000 keyspaces.
pub(super) const TREES_MAX: usize = 128;

impl Db {
    /// Returns the tree of a space, or creates it. Returns `None` if the space belongs in the root.
    fn own_tree(&self, prefix: &[u8], is_loading: bool) -> Result<Option<Arc<Tree>>> {
        let trees = self.trees();
        let first =
            || trees.scan(&self.snapshot(), prefix_range(prefix), Order::Ascending).next().transpose();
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
        let lsm = &tree.keyspace.tree;
        // `Keyspace::start_ingestion` would block the writers of all trees during its fsyncs.
        let ingest = || {
            let mut ingestion = lsm.ingestion()?;
            if lsm.table_count() == 0 {
                ingestion.write(EDGE_KEYS[0], "")?;
            }
            for write in writes {
                match write {
                    Write::Put(key, value) => ingestion.write(&key[..], &value[..])?,
                    Write::Delete(key) => ingestion.write_tombstone(&key[..])?,
                }
            }
            if is_last {
                ingestion.write(EDGE_KEYS[1], "")?;
            }
            ingestion.finish()?;
            lsm.compact(Arc::new(Leveled::default()), self.watermark())
        };
        self.check(ingest().map_err(Into::into), "loading a replica")?;
        tree.is_loading.store(!is_last, Relaxed);
        self.release_old_files()
    }

    pub(super) fn drop_space(&self, prefix: &[u8]) -> Result<bool> {
        let Some(tree) = self.trees().0.get(prefix).cloned() else { return Ok(false) };
        let lsm = &tree.keyspace.tree;
        // fjall counts the memtable until it is flushed, and keeps the files while a sealed journal refers to the tree. The first
        // flush may seal one.
        for _ in 0..2 {
            if lsm.active_memtable().len() > EDGE_KEYS.len()
                || (lsm.table_count() > 0 && self.database.journal_count() > 1)
            {
                self.flush()?;
            }
        }
        let _merging = self.merging.lock();
        Arc::make_mut(&mut self.trees.write()).0.remove(prefix);
        self.delete(&tree.keyspace).map(|()| true)
    }

    /// Deletes the trees that a crash has left behind.
    pub(super) fn delete_unused_trees(&self) -> Result<()> {
        let trees = self.trees();
        for found in self.database.list_keyspace_names() {
            if !trees.0.keys().any(|prefix| name(prefix) == *found) {
                self.delete(&self.check(
                    self.database.keyspace(&found, KeyspaceCreateOptions::default),
                    "opening a tree",
                )?)?;
            }
        }
        Ok(())
    }

    fn delete(&self, keyspace: &Keyspace) -> Result<()> {
        let (busy, committing) = (self.busy.clone(), self.committing.lock());
        self.prepare_change(&committing)?;
        self.check(self.database.delete_keyspace(keyspace.clone()), "deleting a tree")?;
        drop((busy, committing));
        // Otherwise fjall would keep the deleted files open, and their space in use. A corrupted table may prevent this.
        if let Err(error) = keyspace.tree.drop_range::<&[u8], _>(..) {
            tracing::warn!(%error, "the disk space of a deleted replica may stay in use until the next start");
        }
        self.release_old_files()?;
        drop(keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), self.watermark()));
        Ok(())
    }

    /// Makes the list of trees durable, and with it a recent sequence number: see [`super::SEQUENCE_GAP`].
    fn prepare_change(&self, committing: &Committing<'_>) -> Result<()> {
        self.touch(committing, [])?;
        self.sync_journal()
    }
}
