//! The line in which contenders wait for a lock. It only decides who tries next, so a fault here can make a lock unfair,
//! but can't give it two holders. `docs/locks.md` has the protocol.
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
use futures_util::future::{Either, pending, select};
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::limits::{KEY_BYTES_MAX, TXN_READS_MAX};
use rushkv_protocol::partitioning::hash_tag;
use tokio::time::{Instant, sleep, timeout};

use super::{Contender, Lock, holder_id};
use crate::call::{Kind, may_retry, mismatched};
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
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn acquire(
    contender: Contender<'_>,
    wait: Option<Duration>,
    mut on_wait: impl FnMut(&Error),
    cancelled: impl Future<Output = ()>,
) -> Result<Lock> {
    let started = Instant::now();
    let (over, cancelled) = (pin!(sleep(wait.unwrap_or(Duration::MAX))), pin!(cancelled));
    let mut give_up = select(over, cancelled);
    let line = line_of(&contender.name);
    let mut waiter = Waiter { line, contender, id: holder_id()?, ticket: None, foreign: HashSet::new() };
    let mut result = waiter.arrive().await;
    while let Err(error) = &result
        && is_temporary(error)
        && wait.is_none_or(|wait| started.elapsed() < wait)
    {
        on_wait(error);
        // Only reads are cancelled, because a cancelled put could leave a lock or a ticket without a holder.
        let joined = if error.reason == Reason::PreconditionFailed { waiter.join().await } else { Ok(()) };
        let is_failing = joined.is_err() || error.reason != Reason::PreconditionFailed;
        let turn = match select(&mut give_up, pin!(waiter.wait_for_turn(is_failing))).await {
            Either::Left(_) => break,
            Either::Right((turn, _)) => turn,
        };
        result = match joined.and(turn) {
            Ok(true) => match waiter.contender.create().await {
                Err(error) if error.reason == Reason::PreconditionFailed => {
                    waiter.contender.attempt(true).await
                }
                created => created,
            },
            // After an unknown outcome, this finds out whether the lock is already held.
            Ok(false) => waiter.contender.attempt(false).await,
            Err(error) => Err(error),
        };
    }
    // After a success, the ticket is deleted in the background. After a failure, the process may be about to exit.
    if let (Err(_), Some(ticket)) = (&result, waiter.ticket) {
        let _ = timeout(LEAVE_TIMEOUT, ticket.release()).await;
    }
    result
}

fn is_temporary(error: &Error) -> bool {
    matches!(error.reason, Reason::PreconditionFailed | Reason::OutcomeUnknown)
        || may_retry(Kind::Read, error)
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
    ticket: Option<Lock>,
    /// The keys in the line that were no tickets when this waiter last read it. Such a key would otherwise look like one
    /// during its last seconds, and a series of them could block the line for ever.
    foreign: HashSet<Bytes>,
}

fn has_ttl_of_ticket(record: &Record) -> bool {
    record.ttl.is_some_and(|ttl| ttl <= TICKET_TTL_MAX)
}

impl Waiter<'_> {
    async fn arrive(&mut self) -> Result<Lock> {
        rushkv_protocol::limits::check_key(&self.contender.name)?;
        let is_first = self.tickets(ARRIVAL_KEYS_MAX).await?.is_empty();
        self.contender.attempt(is_first).await
    }

    fn has_ticket(&self) -> bool {
        self.ticket.as_ref().is_some_and(|ticket| !ticket.was_taken_away())
    }

    /// Takes a ticket, unless this waiter still has one.
    async fn join(&mut self) -> Result<()> {
        let Some(line) = self.line.as_ref().filter(|_| !self.has_ticket()) else {
            return Ok(());
        };
        let name = [&line.start[..], &self.id].concat().into();
        let (client, ttl) = (self.contender.client, self.contender.ttl.min(TICKET_TTL_MAX));
        // The key has an id, so the waiter recognizes its ticket after an unknown outcome.
        match (Contender { client, name, ttl, value: Bytes::new(), has_id: true, is_ticket: true })
            .attempt(true)
            .await
        {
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

    /// Returns true when this waiter is the first and the lock is free. After a failure, only pauses.
    async fn wait_for_turn(&mut self, is_failing: bool) -> Result<bool> {
        if is_failing {
            sleep(jittered(PAUSE)).await;
            return Ok(false);
        }
        let own = self.ticket.as_ref().map_or(u64::MAX, Lock::fencing_token);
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
                    return self.wait_until_gone(self.contender.name.clone(), |_| true).await.map(|()| true);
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
            let (mut watch, mut exists) = (client.watch(Keys::one(key.clone())), false);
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
