//! Expiry of records, and the task that removes expired records.
//! `docs/decisions/expiry-and-locks.md` explains the design.

use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader};
use rushkv_base::runtime;
use rushkv_raft::{Group, Keyspace, KeyspaceView, ProposeError, Role, StateError};
use rushkv_storage::Order;
use tokio::time::{Instant, sleep, sleep_until};

use super::codec::{FIRST_NUMBER_MAX, decode_response, encode_command};
use super::machine::EXPIRIES;
use super::txn::Frozen;
use super::{Command, Record, RemovalSchedule, Response, Totals};

/// Maximum number and total size of the records that one command removes. Each replica reads these records when it
/// applies the command, which delays other writes to the partition.
const REMOVALS_MAX: usize = 64;
const REMOVAL_BYTES_MAX: u64 = 1024 * 1024;

/// While expired records remain, a removal starts at most once per interval. At this rate, eight partitions remove a
/// million records in 50 s. After a slow removal, the pause is as long as the removal, unless the next tick is
/// due earlier. This leaves half of the partition's time for other calls.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(22);

/// If removals lag behind expiry by more than this, clients are writing expiring records faster than they can be
/// removed, and the disk would eventually fill up. To catch up, each command may remove more records.
const REMOVAL_DELAY_MAX: Duration = Duration::from_secs(55);
const LATE_REMOVALS_MAX: usize = 1024;

/// If the number of expiring records still does not fall, the removal size doubles each time, up to this factor. Other
/// writes wait for each removal, so clients can't write records faster than they are removed.
const BOOST_MAX: u32 = 64;

/// Minimum and maximum pause between ticks. A tick advances the partition time and removes expired records. The minimum
/// limits the tick rate when many records expire in quick succession. The maximum, which includes the tick's own
/// duration, keeps consecutive stamps less than a second apart. This is necessary because the partition time advances
/// by at most a second per stamp. The documented guarantee that keys stay readable for at most a second after they
/// expire depends on this maximum.
const TICK_PAUSE_MIN: Duration = Duration::from_millis(250);
const TICK_PAUSE_MAX: Duration = Duration::from_millis(750);

/// Timeout for proposing a tick. The next tick starts only after the previous one has ended.
const TICK_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval between log lines about an unreadable index. Without this limit, every tick would log the error.
const LOG_INTERVAL: Duration = Duration::from_mins(5);

/// A record that has expired.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Expired {
    pub key: Bytes,
    /// The partition time at which the record expired.
    pub expiry: u64,
    /// The record's `mod_revision`. A record that has been written again since is not removed.
    pub revision: u64,
}

/// Returns the key of a record's entry in the expiry index. The entries are sorted by time.
pub(super) fn index_key(expiry: u64, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(9 + key.len());
    out.put_u8(EXPIRIES);
    out.put_u64(expiry);
    out.put_slice(key);
    out.freeze()
}

/// Returns the value of a record's entry in the expiry index: its `mod_revision`, and the size of
/// its value.
pub(super) fn index_value(record: &Record) -> Bytes {
    let mut out = BytesMut::with_capacity(16);
    out.put_u64_le(record.mod_revision);
    out.put_u64_le(record.value.len() as u64);
    out.freeze()
}

/// The partition time that a replica has applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Time {
    /// Log index of the newest entry with a stamp.
    pub index: u64,
    /// The stamp of that entry, in milliseconds.
    pub now: u64,
    /// Number of records with an expiry, including those that have expired but have not been removed yet.
    pub expiring: u64,
}

impl Time {
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(24);
        out.put_u64_le(self.index & FIRST_NUMBER_MAX);
        out.put_u64_le(self.now);
        out.put_u64_le(self.expiring);
        out.freeze()
    }

    pub fn decode(bytes: Bytes) -> Result<Time, Malformed> {
        let mut input = Reader::new("time", bytes);
        let time = Time { index: input.u64()?, now: input.u64()?, expiring: input.u64()? };
        input.end()?;
        Ok(time)
    }
}

/// Advances the partition time and removes expired records while this replica is the leader and has records with an
/// expiry. All replicas of a node share `schedule`. Returns when the group has stopped.
pub async fn expire(group: Group, totals: Arc<Totals>, schedule: RemovalSchedule) {
    tokio::select! {
        biased;
        _ = group.stopped() => {}
        () = run(&group, &totals, &schedule) => {}
    }
}

/// This replica's progress in removing expired records.
#[derive(Debug)]
pub(super) struct Progress {
    /// All entries of the expiry index up to this key have been removed. Later log entries only add greater keys.
    removed: Bytes,
    /// The factor by which late removals are enlarged and the pauses after them are shortened.
    pub boost: u32,
    /// The number of expiring records after the last removal.
    expiring: u64,
    /// Whether the next removal has to wait for its turn. Late removals don't wait.
    pub needs_turn: bool,
    /// When this replica last logged that it can't read the index.
    logged_at: Option<Instant>,
}

impl Progress {
    pub fn new() -> Progress {
        Progress { removed: index_key(0, &[]), boost: 1, expiring: 0, needs_turn: false, logged_at: None }
    }

    /// Adjusts the next removal based on the last one. `took` is the last removal's duration, and `expiring` is the
    /// number of expiring records that are left.
    pub fn update(&mut self, due: &Due, expiring: u64, took: Duration) {
        let is_falling = expiring < self.expiring;
        self.expiring = expiring;
        self.needs_turn = due.has_more && !due.is_late;
        if !(due.is_late && due.has_more) {
            self.boost = 1;
        } else if !is_falling && took < TICK_PAUSE_MAX / 2 {
            self.boost = (self.boost * 2).min(BOOST_MAX);
        }
    }

    /// Returns whether it is time to log another error.
    pub fn may_log(&mut self) -> bool {
        let is_due = self.logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.logged_at = Some(Instant::now());
        }
        is_due
    }
}

async fn run(group: &Group, totals: &Totals, schedule: &RemovalSchedule) {
    let mut progress = Progress::new();
    let mut changes = group.changes();
    loop {
        totals.clock.wait_until_running().await;
        if group.status().role != Role::Leader {
            totals.expiry_index_corrupted.store(false, Ordering::Relaxed);
            if !changes.changed().await {
                return;
            }
        } else if !group.condition().is_intact() {
            // This replica rejects all writes, so clients can't renew their records, and the partition time must not
            // advance.
            sleep(TICK_PAUSE_MAX).await;
        } else {
            // A new leader advances the time immediately, because the time since its predecessor's last stamp is lost
            // and a leader change should delay expiry by at most a second.
            let latest = Instant::now() + TICK_PAUSE_MAX;
            let pause = tick(group, totals, &mut progress).await;
            sleep(pause).await;
            if std::mem::take(&mut progress.needs_turn) {
                sleep_until(schedule.reserve(latest)).await;
            }
        }
    }
}

/// Advances the partition time, and removes the first records that have expired. Returns the pause until the next tick.
async fn tick(group: &Group, totals: &Totals, progress: &mut Progress) -> Duration {
    let started = Instant::now();
    // A quarantined replica can't be read, and is about to stop.
    let Ok(keyspace) = group.stale() else { return TICK_PAUSE_MAX };
    let (now, after, boost) = (totals.clock.applied(), progress.removed.clone(), progress.boost);
    // Read this after the time. Any later intent then sees the same records as expired.
    let frozen = totals.pending.locks.frozen();
    let found = runtime::spawn_blocking(move || find_expired(&keyspace, now, after, boost, &frozen)).await;
    let due = match found {
        Ok(Ok(due)) => {
            totals.expiry_index_corrupted.store(false, Ordering::Relaxed);
            due
        }
        Ok(Err(error)) => {
            if progress.may_log() {
                let key = group.key();
                tracing::error!(%key, %error, "can't read the expiry index: expired records are not removed");
            }
            let is_corrupted = error.is_damage();
            totals.expiry_index_corrupted.store(is_corrupted, Ordering::Relaxed);
            // Advance the time anyway. Otherwise, clients could still read the expired records.
            Due { end: progress.removed.clone(), ..Due::default() }
        }
        // The process is stopping, or has reported a panic.
        Err(_) => return TICK_PAUSE_MAX,
    };
    // The timeout starts after the search. A new leader's first search can take a long time, because the engine may
    // have to skip all entries that were removed earlier, and only a successful removal makes the next search faster.
    match group
        .propose(encode_command(&Command::RemoveExpired(due.expired.clone())), Instant::now() + TICK_TIMEOUT)
        .await
    {
        Ok(answer) if matches!(decode_response(&answer), Ok(Response::Done)) => {}
        // Clients are writing as fast as they can. With a longer pause, removals would fall further behind.
        Err(ProposeError::Overloaded) => return REMOVAL_INTERVAL,
        // Nothing was removed, for example because the partition is sealed or halted.
        _ => return TICK_PAUSE_MAX,
    }
    let took = started.elapsed();
    progress.update(&due, totals.expiring_keys(), took);
    let pause = due.pause(totals.clock.applied(), took) / progress.boost;
    progress.removed = due.end;
    pause
}

/// The expired records that a command can remove.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    pub expired: Vec<Expired>,
    /// Whether there are more expired records.
    pub has_more: bool,
    /// Whether the removal lags behind expiry by more than [`REMOVAL_DELAY_MAX`].
    pub is_late: bool,
    /// When the next record expires, if that is before the next tick and `has_more` is not set.
    pub next_expiry: Option<u64>,
    /// The index key at which the next search resumes. All remaining index entries up to this key are in `expired`.
    pub end: Bytes,
}

impl Due {
    /// Returns how long to pause after the tick that removed these records. `took` is the tick's duration, and `now` is
    /// the partition time when it ended.
    pub fn pause(&self, now: u64, took: Duration) -> Duration {
        let longest = TICK_PAUSE_MAX.saturating_sub(took);
        if self.has_more {
            return took.max(REMOVAL_INTERVAL.saturating_sub(took)).min(longest.max(REMOVAL_INTERVAL));
        }
        // A record lives until the end of the millisecond in which it expires.
        let left = self.next_expiry.map(|expiry| expiry.saturating_sub(now).saturating_add(1));
        left.map_or(longest, Duration::from_millis).min(longest).max(TICK_PAUSE_MIN)
    }
}

/// Returns the oldest records that have expired at partition time `now`. If their removal is late, returns up to
/// `boost` times as many as usual.
///
/// Scans only the part of the index between the key `after` and the time of the next tick, because each touch deletes
/// an index entry, and the engine may have to skip over deleted entries until its next compaction.
pub(super) fn find_expired(
    keyspace: &Keyspace,
    now: u64,
    after: Bytes,
    boost: u32,
    frozen: &Frozen,
) -> Result<Due, StateError> {
    let next_tick = now.saturating_add(TICK_PAUSE_MAX.as_millis() as u64);
    let range = (Bound::Excluded(after), Bound::Excluded(index_key(next_tick, &[])));
    let view = keyspace.view()?;
    let (mut due, mut bytes) = (Due::default(), 0);
    for pair in view.scan(range, Order::Ascending) {
        let (index_key, value) = pair?;
        let (expiry, key) = split_index_key(index_key)?;
        if expiry >= now {
            due.next_expiry = Some(expiry);
            break;
        }
        // A transaction has seen this record alive, and may still renew it.
        if expiry >= frozen.time_of(&key, now) {
            continue;
        }
        // The index is sorted by expiry, so the first record is the most overdue one.
        if due.expired.is_empty() {
            due.is_late = Duration::from_millis(now - expiry) > REMOVAL_DELAY_MAX;
        }
        let (removals_max, boost) = match due.is_late {
            true => (LATE_REMOVALS_MAX * boost as usize, boost),
            false => (REMOVALS_MAX, 1),
        };
        if due.expired.len() >= removals_max || bytes >= REMOVAL_BYTES_MAX {
            due.has_more = true;
            break;
        }
        let (revision, value_bytes) = split_index_value(value)?;
        // The command contains the keys, so their size is always limited.
        bytes = (value_bytes / u64::from(boost)).saturating_add(bytes + key.len() as u64);
        due.expired.push(Expired { key, expiry, revision });
    }
    due.end = match due.expired.last() {
        Some(last) if due.has_more => index_key(last.expiry, &last.key),
        _ => index_key(now, &[]),
    };
    // The next search has to find the skipped records, and those that an intent adds late.
    due.end = due.end.min(index_key(frozen.earliest(now), &[]));
    Ok(due)
}

/// Iterates over the keys that expire at these times, each with the size of its value.
pub(super) fn sizes_of_expiring(
    view: &KeyspaceView,
    expiries: Range<u64>,
) -> impl Iterator<Item = Result<(Bytes, u64), StateError>> {
    let [start, end] = [expiries.start, expiries.end].map(|expiry| index_key(expiry, &[]));
    view.scan((Bound::Included(start), Bound::Excluded(end)), Order::Ascending).map(|pair| {
        let (index_key, value) = pair?;
        let (_, key) = split_index_key(index_key)?;
        let (_, value_bytes) = split_index_value(value)?;
        Ok((key, value_bytes))
    })
}

/// Splits the result of [`index_value`].
fn split_index_value(value: Bytes) -> Result<(u64, u64), Malformed> {
    let mut value = Reader::new("expiry index", value);
    Ok((value.u64()?, value.u64()?))
}

/// Splits an expiry index key into the expiry and the record's key.
pub(super) fn split_index_key(mut index_key: Bytes) -> Result<(u64, Bytes), Malformed> {
    match index_key.len() {
        0..9 => Err(Malformed::new("expiry index", "a key is too short")),
        _ => {
            index_key.advance(1);
            Ok((index_key.get_u64(), index_key))
        }
    }
}
