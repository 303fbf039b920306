//! The line in which contenders wait for a lock. It only decides who tries next, so a fault here can make a lock unfair,
//! but can't give it two holders. `docs/reference/client-protocol.md` has the protocol.
//!
//! Each waiter holds a ticket, which is a lock of its own, and watches the ticket before it. The first one watches the
//! lock.
//!
//! Anyone with the right can put other keys into the line, so a waiter checks the limits of a ticket itself. It ignores a key
//! that exceeds them, and the whole line if that is too large to read.

use std::collections::HashSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{pending, select};
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::limits::{KEY_BYTES_MAX, TXN_READS_MAX};
use rushkv_protocol::partitioning::hash_tag;
use tokio::time::{Instant, sleep, timeout};

use super::{Contender, holder_id};
use crate::call::mismatched;
use crate::lease::{Lease, Recovery, Terms, is_temporary};
use crate::{EventKind, Keys, Op, OpResult, Record, Txn, Update};

/// Maximum pause after a failed attempt, and between reads of the watched key. The reads are needed because the event
/// for an expiry can be late.
const PAUSE: Duration = Duration::from_millis(250);

/// Maximum time to live of a ticket. A waiter that has died blocks the line for this long.
const TICKET_TTL_MAX: Duration = Duration::from_secs(8);

/// Maximum length of the id in the key of a ticket.
const ID_BYTES_MAX: usize = 128;

/// How many keys to read to find out whether anyone waits. One is not enough, because it may not be a ticket.
const ARRIVAL_KEYS_MAX: usize = 16;

/// How long a waiter that gives up waits for the deletion of its ticket.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(300);

/// However short the wait, a lock that is free can be acquired.
const FIRST_ATTEMPT_MIN: Duration = Duration::from_millis(800);

/// Each step can be cancelled, because a [`Lease`] cleans up after itself.
pub(super) async fn acquire(
    contender: Contender<'_>,
    wait: Option<Duration>,
    mut on_wait: impl FnMut(&Error),
) -> Result<Lease> {
    let started = Instant::now();
    let wait = wait.unwrap_or(Duration::MAX);
    let client = contender.client;
    let line = line_of(&contender.terms.key);
    let mut waiter = Waiter { line, contender, id: holder_id()?, ticket: None, foreign: HashSet::new() };
    let limit = if wait.is_zero() { client.timeout } else { wait.max(FIRST_ATTEMPT_MIN) };
    let mut result = timeout(limit, waiter.arrive()).await.unwrap_or_else(|_| {
        let message = format!("{}: no response within {limit:?}", client.endpoints().join(", "));
        Err(Error::new(Reason::DeadlineExceeded, message))
    });
    while let Err(error) = &result
        && let is_taken = error.reason == Reason::PreconditionFailed
        && (is_taken || is_temporary(error))
        && let Some(left) = wait.checked_sub(started.elapsed()).filter(|left| !left.is_zero())
    {
        on_wait(error);
        match timeout(left, waiter.try_again(is_taken)).await {
            Ok(next) => result = next,
            Err(_) => break,
        }
    }
    // After a success, the ticket is deleted in the background. After a failure, the caller's next attempt would meet it.
    if let (Err(_), Some(ticket)) = (&result, waiter.ticket) {
        let _ = timeout(LEAVE_TIMEOUT, ticket.release()).await;
    }
    // Whatever a put has done is undone.
    result.map_err(|mut error| {
        if error.reason == Reason::OutcomeUnknown {
            error.reason = Reason::Unavailable;
        }
        error
    })
}

/// Returns the keys of the tickets. They start with the name, so the same rights cover them, and they have its tag. A name
/// that leaves no room for a tag or an id has no line.
fn line_of(name: &[u8]) -> Option<Keys> {
    let line = Keys::prefix([name, b"/line{", hash_tag(name), b"}/"].concat());
    (line.tag().is_some() && line.start.len() + ID_BYTES_MAX <= KEY_BYTES_MAX).then_some(line)
}

struct Waiter<'a> {
    contender: Contender<'a>,
    line: Option<Keys>,
    id: Bytes,
    ticket: Option<Lease>,
    /// The keys in the line that were no tickets when this waiter last read it. Such a key would otherwise look like one
    /// during its last seconds, and a series of them could block the line for ever.
    foreign: HashSet<Bytes>,
}

fn has_ttl_of_ticket(record: &Record) -> bool {
    record.ttl.is_some_and(|ttl| ttl <= TICKET_TTL_MAX)
}

impl Waiter<'_> {
    async fn arrive(&mut self) -> Result<Lease> {
        let is_first = self.tickets(ARRIVAL_KEYS_MAX).await?.is_empty();
        self.contender.attempt(is_first).await
    }

    /// Makes the next attempt: in its turn if the lock `is_taken`, and otherwise after a pause.
    async fn try_again(&mut self, is_taken: bool) -> Result<Lease> {
        if !is_taken {
            sleep(jittered(PAUSE)).await;
            // After an unknown outcome, this finds out whether the lock is already held.
            return self.contender.attempt(false).await;
        }
        self.join().await?;
        if !self.wait_for_turn().await? {
            return self.contender.attempt(false).await;
        }
        match self.contender.create().await {
            Err(error) if error.reason == Reason::PreconditionFailed => self.contender.attempt(true).await,
            created => created,
        }
    }

    fn has_ticket(&self) -> bool {
        self.ticket.as_ref().is_some_and(|ticket| !ticket.is_gone())
    }

    /// Takes a ticket, unless this waiter still has one.
    async fn join(&mut self) -> Result<()> {
        let Some(line) = self.line.as_ref().filter(|_| !self.has_ticket()) else {
            return Ok(());
        };
        let key = [&line.start[..], &self.id].concat().into();
        let ttl = self.contender.terms.ttl.min(TICKET_TTL_MAX);
        // A ticket protects nothing, so it keeps its place during an outage.
        let terms = Terms { key, value: Bytes::new(), ttl, recovery: Recovery::Renew };
        match (Contender { client: self.contender.client, terms, has_id: true }).attempt(true).await {
            Ok(ticket) => self.ticket = Some(ticket),
            // Writes are too slow to keep a ticket, but may be fast enough for the lock.
            Err(error) if matches!(error.reason, Reason::ClusterRefused | Reason::PreconditionFailed) => {
                self.ticket = None
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn tickets(&mut self, limit: usize) -> Result<Vec<Record>> {
        let Some(keys) = self.line.clone() else { return Ok(Vec::new()) };
        let scan = Op::Scan { keys, limit: limit as u32, keys_only: true, reverse: false };
        let results = match self.contender.client.txn(Txn::default().then(scan)).await {
            // Tickets have no values.
            Err(error) if error.reason == Reason::TooLarge => return Ok(Vec::new()),
            outcome => outcome?.results,
        };
        let Some(OpResult::Scan(found)) = results.and_then(|mut results| results.pop()) else {
            return Err(mismatched());
        };
        if found.len() == TXN_READS_MAX {
            return Ok(Vec::new());
        }
        let is_ticket = |record: &Record| has_ttl_of_ticket(record) && !self.foreign.contains(&record.key);
        let (tickets, foreign): (Vec<Record>, Vec<Record>) = found.into_iter().partition(is_ticket);
        self.foreign = foreign.into_iter().map(|record| record.key).collect();
        Ok(tickets)
    }

    /// Returns true when this waiter is the first and the lock is free.
    async fn wait_for_turn(&mut self) -> Result<bool> {
        let own = self.ticket.as_ref().map_or(u64::MAX, |ticket| ticket.first.revision);
        loop {
            let ahead = self.tickets(TXN_READS_MAX).await?.into_iter().filter(|it| it.create_revision < own);
            match ahead.max_by_key(|ticket| ticket.create_revision) {
                // A waiter that has lost its ticket creates the same key again, at the end of the line.
                Some(ticket) => {
                    let is_ahead =
                        |record: &Record| record.create_revision < own && has_ttl_of_ticket(record);
                    self.wait_until_gone(ticket.key, is_ahead).await?;
                }
                None => {
                    return self
                        .wait_until_gone(self.contender.terms.key.clone(), |_| true)
                        .await
                        .map(|()| true);
                }
            }
            if !self.has_ticket() {
                return Ok(false);
            }
        }
    }

    /// Waits until the key has no record that `is_ahead` of this waiter.
    async fn wait_until_gone(&self, key: Bytes, is_ahead: impl Fn(&Record) -> bool) -> Result<()> {
        let client = self.contender.client;
        let watched = pin!(async {
            let Ok(mut watch) = client.watch(Keys::one(key.clone())).await else { return pending().await };
            let mut exists = false;
            while let Some(Ok(update)) = watch.next().await {
                match update {
                    Update::Events(events) => {
                        exists =
                            events.last().is_some_and(|it| it.kind == EventKind::Put && is_ahead(&it.record))
                    }
                    Update::Synced => {}
                    Update::Stale(_) | Update::Reset => continue,
                }
                if !exists {
                    return Ok(());
                }
            }
            // The reads report any problem that matters.
            pending().await
        });
        let polled = pin!(async {
            while client.get(key.clone()).await?.as_ref().is_some_and(&is_ahead) {
                sleep(jittered(PAUSE)).await;
            }
            Ok(())
        });
        select(watched, polled).await.factor_first().0
    }
}
