//! Clients that contend for a lock, and then write to a resource that checks fencing tokens.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

const CONTENDERS: usize = 10;

const TTL: Duration = Duration::from_secs(5);

/// A holder stops writing when it has less time left than this, in case its thread is not scheduled for a while.
const TIME_LEFT_MIN: Duration = Duration::from_secs(1);

/// Maximum number of writes before a holder releases the lock.
const WRITES_MAX: usize = 10;

/// One in this many holders keeps the lock for longer than its time to live, so that it depends on renewals.
const LONG_HOLD_EVERY: u64 = 20;
const LONG_HOLD_WRITES_MAX: usize = 300;

const PAUSE: Duration = Duration::from_millis(20);

pub struct Contenders {
    tasks: JoinSet<()>,
    resource: Arc<Mutex<Resource>>,
}

#[derive(Default)]
struct Resource {
    newest_token: u64,
    holders: u64,
}

impl Contenders {
    pub fn start(servers: &str) -> Contenders {
        let resource = Arc::default();
        let mut tasks = JoinSet::new();
        for _ in 0..CONTENDERS {
            let client = Client::connect(servers).expect("the addresses are valid");
            tasks.spawn(contend(client, Arc::clone(&resource)));
        }
        Contenders { tasks, resource }
    }

    /// Stops all contenders. Returns how many lock holders wrote to the resource.
    ///
    /// # Panics
    /// Panics if a holder has written with an outdated token.
    pub async fn stop(self) -> u64 {
        stop_all(self.tasks).await;
        self.resource.lock().holders
    }
}

/// Stops all tasks. Forwards a panic to the caller.
pub async fn stop_all(mut tasks: JoinSet<()>) {
    tasks.abort_all();
    while let Some(ended) = tasks.join_next().await {
        if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
            std::panic::resume_unwind(panic);
        }
    }
}

async fn contend(client: Client, resource: Arc<Mutex<Resource>>) {
    loop {
        sleep(PAUSE).await;
        // Errors are normal while the cluster has a fault.
        let Ok(lock) = client.lock("contended", TTL).await else { continue };
        let number = resource.lock().holders + 1;
        let writes = if number.is_multiple_of(LONG_HOLD_EVERY) { LONG_HOLD_WRITES_MAX } else { WRITES_MAX };
        for _ in 0..writes {
            {
                let mut resource = resource.lock();
                if lock.time_left() < TIME_LEFT_MIN {
                    break;
                }
                let (token, newest) = (lock.fencing_token(), resource.newest_token);
                assert!(
                    token >= newest,
                    "a holder writes with the token {token}, but the newest one is {newest}"
                );
                resource.holders += u64::from(token > newest);
                resource.newest_token = token;
            }
            sleep(PAUSE).await;
        }
        // If this fails, the lock expires.
        let _ = lock.release().await;
    }
}
