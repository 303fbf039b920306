//! The step from format 15 to 19. The records of clients stay as they are.
//!
//! | what has changed | converted in |
//! |---|---|
//! | members, tokens and users, in the state and the commands of group 0 | [`metadata`] |
//! | the locks of transactions, in intents and their commands | [`partition`] |
//! | the log ends with a mark | this file, by writing a new log |
//!
//! Each node converts its own directory, while it may have applied more or less of a log than the others. All replicas of a
//! group must still end with the same state. Nodes of the two formats exchange no entries, because the old ones send no greeting.

mod metadata;
mod partition;
mod rewriter;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use super::Source;
use super::progress::Progress;
use crate::raft::migration::{copy_log, keyspace_of, skip_replay};
use crate::storage::Staged;
use crate::types::GroupId;
use crate::wal::{self, Wal};
use metadata::History;

pub(super) fn stage(source: &Source<'_>, staged: &mut Staged) -> io::Result<()> {
    let Source { dir, store, .. } = source;
    // Format 15 can't tell a kill from a torn tail, and has trusted both. The new log does so, too, because it starts without
    // doubtful tails. It also numbers its batches from 1, which only a directory without a lineage allows.
    let old = open_log(source, dir.wal_dir())?;
    let new = open_log(source, staged.wal_dir())?;

    let (mut histories, mut purged) = (BTreeMap::new(), BTreeMap::new());
    for key in store.present().map_err(io::Error::other)? {
        let keyspace = keyspace_of(store, key).map_err(io::Error::other)?;
        if key.group == GroupId::META {
            let history = metadata::stage_state(&keyspace, staged)?;
            // An old entry may have another effect on a follower now, so that gets a snapshot instead.
            let applied = skip_replay(store, &old.log(key), history.revision()).map_err(io::Error::other)?;
            purged.extend(applied.map(|applied| (key, applied)));
            histories.insert(key, history);
        } else {
            partition::stage_intents(&keyspace, staged).map_err(io::Error::other)?;
        }
    }

    let entries_of = |key| {
        let log = old.log(key);
        let first = purged.get(&key).map(|id| id.index + 1).max(log.first_index());
        log.last().zip(first).map_or(0, |(last, first)| (last.index + 1).saturating_sub(first))
    };
    let mut progress = Progress::new("log entries", old.keys().into_iter().map(entries_of).sum());
    for key in old.keys() {
        let mut history: History = histories.remove(&key).unwrap_or_default();
        let convert = |index, command| match key.group {
            GroupId::META => history.convert(index, command),
            _ => partition::convert_command(command).map_err(io::Error::other),
        };
        let (from, to) = (old.log(key), new.log(key));
        let copied = copy_log(&from, &to, purged.get(&key).copied(), convert, |count| progress.add(count));
        tokio::runtime::Handle::current().block_on(copied)?;
    }
    new.close().and_then(|()| old.close()).map_err(io::Error::other)
}

fn open_log(source: &Source<'_>, dir: PathBuf) -> io::Result<Wal> {
    // Two logs share the memory of one.
    let cache_bytes = source.options.memory.log_cache_bytes / 2;
    let metrics = wal::Metrics::register(&prometheus::Registry::new()).map_err(io::Error::other)?;
    Wal::open(wal::Options { cache_bytes, ..wal::Options::new(dir) }, metrics).map_err(io::Error::other)
}
