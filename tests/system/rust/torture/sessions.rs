//! Keys that expire. The test reads each key until it disappears, which must not happen early.
//! `docs/decisions/expiry-and-locks.md` says how long a key may still exist after its time to live.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rushkv_client::error::Result;
use rushkv_client::{Client, PutOptions};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::contenders::stop_all;
use rushkv_testkit::time_limits::scaled;

/// Number of keys that exist at the same time.
const SESSIONS: usize = 6;

const TTLS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(8)];

/// How long a key may still exist after its time to live. Each leader change in its partition extends the limit by the
/// same amount.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// If no read succeeds for longer than this, the partition may have no leader. Without a leader, the partition's clock
/// stops.
const SILENCE_MAX: Duration = Duration::from_millis(250);

const PAUSE: Duration = Duration::from_millis(50);

pub struct Sessions {
    tasks: JoinSet<()>,
    seen: Arc<Mutex<Seen>>,
}

/// The keys that have expired.
#[derive(Debug, Default)]
pub struct Seen {
    pub count: u64,
    /// The keys that existed for too long, and by how much.
    pub late: Vec<(String, Duration)>,
}

impl Sessions {
    pub fn start(servers: &str) -> Sessions {
        let seen = Arc::default();
        let mut tasks = JoinSet::new();
        for number in 0..SESSIONS {
            let client = Client::connect(servers).expect("the addresses are valid");
            tasks.spawn(observe(client, number, Arc::clone(&seen)));
        }
        Sessions { tasks, seen }
    }

    /// Ends all sessions.
    ///
    /// # Panics
    /// Panics if a key has expired early.
    pub async fn stop(self) -> Seen {
        stop_all(self.tasks).await;
        std::mem::take(&mut *self.seen.lock())
    }
}

async fn observe(client: Client, number: usize, seen: Arc<Mutex<Seen>>) {
    for round in 0..=u64::MAX {
        let key = format!("session-{number}-{round}");
        match overtime(&client, &key, TTLS[number % TTLS.len()]).await {
            Ok(late) => {
                let mut seen = seen.lock();
                seen.count += 1;
                if !late.is_zero() {
                    seen.late.push((key, late));
                }
            }
            // Errors are normal while the cluster has a fault.
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Creates a key, and waits until it has expired. Returns how long the key outlived the limit.
async fn overtime(client: &Client, key: &str, ttl: Duration) -> Result<Duration> {
    let term_before = term(client, key).await?;
    let options = PutOptions { ttl: Some(ttl), ..PutOptions::default() };
    let sent = Instant::now();
    client.put_with(key.to_string(), "Alice", options).await?;
    let mut last_read = Instant::now();
    let mut expected_end = last_read + ttl;
    let mut late = Duration::ZERO;
    loop {
        sleep(PAUSE).await;
        let began = Instant::now();
        let Ok(record) = client.get(key.to_string()).await else { continue };
        let silence = last_read.elapsed();
        last_read = Instant::now();
        if record.is_none() {
            break;
        }
        if silence > SILENCE_MAX {
            expected_end += silence;
        }
        late = late.max(began.saturating_duration_since(expected_end));
    }
    let lived = sent.elapsed();
    assert!(lived >= ttl, "{key} expired after {lived:?} instead of {ttl:?}");
    if late <= scaled(DELAY_MAX) {
        return Ok(Duration::ZERO);
    }
    let changes = term(client, key).await?.saturating_sub(term_before);
    let late_max = scaled(DELAY_MAX).saturating_mul(u32::try_from(changes + 1).unwrap_or(u32::MAX));
    Ok(late.saturating_sub(late_max))
}

/// Returns the term of the key's partition. It increases whenever the leader changes.
async fn term(client: &Client, key: &str) -> Result<u64> {
    Ok(client.locate(key.to_string()).await?.partition.map_or(0, |partition| partition.term))
}
