//! Simulates clients that contend for a lock, with the protocol of the client library. Checks that the lock never has
//! two holders, and that fencing tokens increase.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::kv::{Action, Outcome, Precondition, Write};
use crate::runtime::InjectedBug;
use crate::simulation::sim;
use crate::simulation::world::client::{Client, Reply, Request};
use crate::simulation::world::rng::Rng;

const CONTENDERS: u32 = 3;

const TTL: Duration = Duration::from_secs(2);

/// The time to live on the fastest clock. A holder relies on the lock for no longer than this.
const HELD: Duration = Duration::from_millis(1400);

/// Maximum number of attempts to release the lock.
const RELEASE_ATTEMPTS: usize = 5;

/// A resource that checks fencing tokens.
struct Resource {
    token: Cell<u64>,
    /// The time at which the newest holder stops relying on the lock.
    held_until: Cell<Instant>,
}

impl Resource {
    /// Records that the holder with this token uses the resource, and relies on the lock until `held_until`.
    fn used_by(&self, token: u64, held_until: Instant) {
        if token != self.token.get() {
            assert!(token > self.token.get(), "fencing token {token} follows {}", self.token.get());
            assert!(Instant::now() >= self.held_until.get(), "the lock has two holders");
            sim().log(format!("the lock has a new holder with the token {token}"));
            self.token.set(token);
        }
        self.held_until.set(held_until);
    }
}

/// Runs all contenders until `end`.
pub async fn run(seed: u64, end: Instant) {
    let resource = Resource { token: Cell::new(0), held_until: Cell::new(Instant::now()) };
    let contenders = (0..CONTENDERS).map(|number| {
        let stream = |name| Rng::new(seed ^ u64::from(number) << 40, name);
        contend(Client::new(number, stream("contender")), stream("lock"), &resource, end)
    });
    join_all(contenders).await;
}

async fn contend(mut client: Client, rng: Rng, resource: &Resource, end: Instant) {
    let key = || Bytes::from_static(b"lock");
    let ttl_ms = TTL.as_millis() as u64;
    while Instant::now() < end {
        sleep(rng.ms(200, 1000)).await;
        let mut held_until = Instant::now() + HELD;
        let value = Bytes::from_static(b"holder");
        let put =
            Write::new(key(), Action::Put { value, ttl_ms: Some(ttl_ms) }).only_if(Precondition::Absent);
        let acquired = client.request(Request::Write(put)).await;
        let Some(Reply::Outcome(Outcome { revision: token, .. })) = acquired else { continue };
        let precondition = Precondition::CreateRevision(token);
        let renewals = rng.below(4);
        for _ in 0..renewals {
            if Instant::now() >= held_until {
                break;
            }
            resource.used_by(token, held_until);
            sleep(rng.ms(100, 900)).await;
            let renewed_until = Instant::now() + HELD;
            let touch = Write::new(key(), Action::Touch { ttl_ms }).only_if(precondition);
            let renewed = client.request(Request::Write(touch)).await;
            let is_held = Instant::now() < held_until;
            match renewed {
                Some(Reply::Outcome(_)) if is_held => held_until = renewed_until,
                Some(Reply::Rejected { .. }) => {
                    assert!(!is_held, "the lock with token {token} was lost early");
                }
                _ => {}
            }
        }
        if Instant::now() < held_until {
            // The holder stops using the resource.
            resource.used_by(token, Instant::now());
        }
        if rng.chance(30) {
            // The holder hangs, so that the next one acquires the lock before this one releases it.
            sleep(2 * TTL).await;
        }
        let precondition = match sim().is_injected(InjectedBug::ReleaseByVersion) {
            true => Precondition::Version(1),
            false => precondition,
        };
        for _ in 0..RELEASE_ATTEMPTS {
            let delete = Write::delete(key()).only_if(precondition);
            if !matches!(client.request(Request::Write(delete)).await, Some(Reply::Unknown)) {
                break;
            }
        }
    }
}
