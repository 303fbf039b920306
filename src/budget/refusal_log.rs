//! Logs refusals at a limited rate, so that clients can't flood the log.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of lines about missing rights within [`INTERVAL`].
const DENIALS_MAX: u32 = 100;

/// Logs a call that was rejected because of its token or the rules of its user.
pub fn access_denied(client: Option<SocketAddr>, problem: &str) {
    warn("access", DENIALS_MAX, client, format_args!("call rejected: {problem}"));
}

/// Logs that a client has reached a limit. There is at most one line per [`INTERVAL`] for each `limit`.
pub fn limit_reached(limit: &'static str, client: Option<SocketAddr>, problem: &str) {
    warn(limit, 1, client, format_args!("limit reached: {problem}"));
}

fn warn(subject: &'static str, lines_max: u32, client: Option<SocketAddr>, text: std::fmt::Arguments<'_>) {
    static RATES: Mutex<BTreeMap<&str, Rate>> = Mutex::new(BTreeMap::new());
    let mut rates = RATES.lock();
    let Some(omitted) = rates.entry(subject).or_default().admit(Instant::now(), lines_max) else { return };
    drop(rates);
    let (client, omitted) = (client.map(tracing::field::display), (omitted > 0).then_some(omitted));
    tracing::warn!(client, omitted, "{text}");
}

/// Counts the lines about one subject.
#[derive(Debug, Default)]
struct Rate {
    /// The start of the current interval.
    since: Option<Instant>,
    /// The number of lines that were logged in the current interval.
    logged: u32,
    /// The number of lines that were omitted since the last one that was logged.
    omitted: u64,
}

impl Rate {
    /// Returns the number of lines that were omitted before this one, or `None` if this one must be omitted, too.
    fn admit(&mut self, now: Instant, lines_max: u32) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + INTERVAL) {
            (self.since, self.logged) = (Some(now), 0);
        }
        if self.logged == lines_max {
            self.omitted += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_but_not_logged() {
        let mut rate = Rate::default();
        let now = Instant::now();
        assert_eq!((0..1000).filter(|_| rate.admit(now, 100).is_some()).count(), 100);
        assert_eq!(rate.admit(now + INTERVAL, 100), Some(900));
        assert_eq!(rate.admit(now + INTERVAL, 100), Some(0));
    }
}
