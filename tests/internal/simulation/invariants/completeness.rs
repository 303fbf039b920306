//! Leader completeness: a new leader has every entry that was committed in an earlier term. A delayed leader, such as
//! one with a stalled disk, may lack entries that were committed in newer terms.

use super::Safety;
use crate::types::LogKey;
use crate::wal;

/// Checks the log of a replica that becomes the leader in `term`.
pub fn check(safety: &Safety, key: LogKey, term: u64, log: &wal::Log) {
    let purged = log.purged().map_or(0, |purged| purged.index);
    for (committed, committed_in) in safety.committed(key.group) {
        if committed_in >= term || committed.index <= purged {
            continue;
        }
        let found = log.id_at(committed.index);
        assert!(
            found == Some(committed),
            "leader completeness: {key} leads term {term} with {found:?} instead of {committed}, which \
             was committed"
        );
    }
}
