//! Attacks the ports of a real daemon. During each attack, another client must be served within a time limit, memory
//! use must stay below a limit, and the daemon must not panic. Afterwards all descriptors must be closed.
//! `docs/decisions/fair-shares.md` describes the daemon's limits, and what it does not defend against.

mod floods;
mod garbage;
mod http;
mod monitoring;
mod peers;
mod resource_exhaustion;
mod slow_clients;

use std::time::{Duration, Instant};

/// Duration of an attack that does not end on its own.
const ATTACK: Duration = Duration::from_millis(1200);

/// Maximum time until the server closes a connection after invalid input. It allows for a busy machine.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const PUT: &str = "/rushkv.v1.Kv/Put";
const SCAN: &str = "/rushkv.v1.Kv/Scan";
const PIPELINE: &str = "/rushkv.v1.Kv/Pipeline";

/// Calls `attack` repeatedly on `count` threads for the duration of [`ATTACK`], and passes the thread's number to it.
fn for_a_while(count: u64, attack: impl Fn(u64) + Sync) {
    let end = Instant::now() + ATTACK;
    std::thread::scope(|scope| {
        for number in 0..count {
            let attack = &attack;
            scope.spawn(move || {
                while Instant::now() < end {
                    attack(number);
                }
            });
        }
    });
}
