//! The task that maintains an outgoing link: it connects, performs the handshake, passes on responses, and reconnects.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use rushkv_protocol::backoff::{Backoff, jittered};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::{Code, Status, Streaming};

use super::ConnectionCounts;
use super::dial::{CloseGuard, Dialer};
use super::handshake::{self, Local, name};
use super::link::Link;
use super::news::News;
use super::options::Options;
use crate::limits::PEER_FRAME_BYTES_MAX;
use crate::lineage::PeerRun;
use crate::proto::v1;
use crate::proto::v1::transport_client::TransportClient;
use crate::raft::Class;

/// State that is shared by the links to one peer.
#[derive(Debug)]
pub(super) struct Target {
    pub address: Arc<str>,
    pub options: Options,
    pub dialer: Arc<Dialer>,
    /// The identity of this node. `None` until the node belongs to a cluster.
    pub local: watch::Receiver<Option<Arc<Local>>>,
    pub refusal: LastRefusal,
    pub reached: watch::Sender<ConnectionCounts>,
    pub news: Arc<News>,
}

/// Keeps `link` connected until the transport is dropped. To stop earlier, abort the task.
pub(super) async fn run(link: Arc<Link>, target: Arc<Target>) {
    let mut local = target.local.clone();
    let Options { backoff_min, backoff_max, retry_interval_min, .. } = target.options;
    let mut backoff = Backoff::new(backoff_min, backoff_max);
    let mut first = true;
    loop {
        let Some(me) = local.borrow_and_update().clone() else {
            link.down("this node has no cluster yet");
            if local.changed().await.is_err() {
                return;
            }
            continue;
        };
        let session = link.begin(first);
        first = false;
        let attempt = tokio::select! {
            attempt = Session::open(&link, &target, &me, session) => attempt,
            changed = local.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        let mut eager = Some(retry_interval_min);
        match attempt {
            Ok(opened) => {
                target.accepted(&link);
                link.up(session, opened.protocol);
                if link.class == Class::Append {
                    target.reached.send_modify(|reached| *reached.entry(link.peer).or_default() += 1);
                }
                let began = Instant::now();
                let why = tokio::select! {
                    why = opened.run(&link, &target) => why,
                    changed = local.changed() => match changed {
                        Ok(()) => "this node's identity has changed".to_string(),
                        Err(_) => return,
                    },
                };
                link.down(&why);
                if link.class == Class::Control {
                    tracing::warn!(peer = %link.peer, address = %target.address, why, "connection lost");
                }
                // Don't reset the backoff if the connection broke immediately, because that counts as a failed attempt.
                if began.elapsed() > backoff_max {
                    backoff.reset();
                }
            }
            Err(failure) => {
                link.down(&failure.to_string());
                match failure {
                    Failure::Refused(why) => {
                        // Don't retry early for new messages: the peer will reject all attempts until the configuration
                        // of one of the nodes changes.
                        eager = None;
                        target.refused(&link, why);
                    }
                    Failure::Failed(why) => {
                        let class = name(link.class);
                        tracing::debug!(peer = %link.peer, address = %target.address, class, why,
                            "connection attempt failed");
                    }
                }
            }
        }
        tokio::select! {
            () = wait_to_connect(&link, backoff.fail(), eager) => {}
            changed = local.changed() => if changed.is_err() { return },
        }
    }
}

impl Target {
    fn refused(&self, link: &Link, why: String) {
        if self.refusal.is_new(&why) {
            tracing::warn!(peer = %link.peer, address = %self.address, why,
                "handshake rejected: wrong address, outdated data, or incompatible versions");
        }
    }

    fn accepted(&self, link: &Link) {
        self.refusal.clear();
        if link.class == Class::Control {
            tracing::info!(peer = %link.peer, address = %self.address, "connected");
        }
    }
}

/// The reason for the last rejected connection. It is stored so that the same reason is logged once and not on every
/// attempt.
#[derive(Debug, Default)]
pub(super) struct LastRefusal(Mutex<Option<String>>);

impl LastRefusal {
    fn is_new(&self, why: &str) -> bool {
        self.0.lock().replace(why.to_string()).as_deref() != Some(why)
    }

    fn clear(&self) {
        *self.0.lock() = None;
    }
}

/// Why a session could not be opened.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("connection failed: {0}")]
    Failed(String),
    /// One of the nodes has rejected the connection, for the given reason.
    #[error("handshake rejected: {0}")]
    Refused(String),
}

/// A connection whose handshake has succeeded.
struct Session {
    number: u64,
    protocol: u32,
    peer: PeerRun,
    answers: Streaming<v1::Frame>,
    /// Closes the connection when the session is dropped.
    _close_guard: CloseGuard,
}

impl Session {
    async fn open(link: &Arc<Link>, target: &Target, me: &Local, number: u64) -> Result<Session, Failure> {
        let options = &target.options;
        let endpoint = target.dialer.endpoint(&target.address);
        let endpoint = endpoint.map_err(|error| Failure::Refused(error.to_string()))?;
        let (connector, close_guard) = target.dialer.connector(target.address.clone());
        let late = |what: &str, after: Duration| Failure::Failed(format!("{what} within {after:?}"));
        let connect_timeout = target.dialer.connect_timeout();
        let channel = tokio::time::timeout(connect_timeout, target.dialer.connect(&endpoint, connector))
            .await
            .map_err(|_| late("no connection", connect_timeout))?
            .map_err(|error| Failure::Failed(causes(&error)))?;
        let shake = async {
            let offer =
                handshake::offer(me, link.peer, link.class, target.news.lineage.greeting(Some(link.peer)));
            let news = target.news.clone();
            let class = link.class;
            let requests = link.clone().requests(number, offer).map(move |frame| news.add_to(frame, class));
            let mut answers = TransportClient::new(channel)
                .max_decoding_message_size(PEER_FRAME_BYTES_MAX)
                .max_encoding_message_size(PEER_FRAME_BYTES_MAX)
                .exchange(requests)
                .await
                .map_err(|status| failure(&status))?
                .into_inner();
            let frame = answers.message().await.map_err(|status| failure(&status))?;
            let (theirs, revision) =
                frame.and_then(|frame| Some((frame.handshake?, frame.users_revision))).ok_or_else(|| {
                    Failure::Failed("the peer did not respond to the handshake".to_string())
                })?;
            let accepted = handshake::check_answer(me, link.peer, link.class, &theirs)
                .map_err(|refusal| Failure::Refused(refusal.to_string()))?;
            let peer = target.news.lineage.connected(link.peer, &theirs.greeting).map_err(|refused| {
                Failure::Refused(match theirs.greeting.is_empty() {
                    true => {
                        "the peer's release is too old for this node; see docs/operations/upgrade.md".into()
                    }
                    false => refused.to_string(),
                })
            })?;
            target.news.users_revision.report(revision);
            Ok((accepted.protocol, peer, answers))
        };
        let (protocol, peer, answers) = tokio::time::timeout(options.handshake_timeout, shake)
            .await
            .map_err(|_| late("no response to the handshake", options.handshake_timeout))??;
        Ok(Session { number, protocol, peer, answers, _close_guard: close_guard })
    }

    /// Passes responses to their callers until the connection breaks. Returns the reason why it broke.
    async fn run(mut self, link: &Link, target: &Target) -> String {
        let mut tick = tokio::time::interval(link.stall_check());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                frame = self.answers.message() => match frame {
                    Ok(Some(mut frame)) if frame.handshake.is_none() => {
                        target.news.take_from(&mut frame, link.class, link.peer, Some(self.peer));
                        link.complete(self.number, frame.messages);
                    }
                    Ok(Some(_)) => return "the peer sent a second handshake".to_string(),
                    Ok(None) => return "the peer closed the connection".to_string(),
                    Err(status) => return describe(&status),
                },
                _ = tick.tick() => if let Some(waited) = link.stalled() {
                    return format!("no response for {} ms", waited.as_millis());
                },
            }
        }
    }
}

fn failure(status: &Status) -> Failure {
    match status.code() {
        Code::FailedPrecondition => Failure::Refused(status.message().to_string()),
        _ => Failure::Failed(describe(status)),
    }
}

fn describe(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => causes(source),
        None => format!("{}: {}", status.code(), status.message()),
    }
}

/// Formats an error with its causes, because tonic's outermost errors contain few details.
fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// Waits for `delay` before the next attempt to connect. If `eager` is set, the wait ends early when there is a message
/// to send, but not before `eager` has passed. An incoming connection from the peer ends the wait immediately, because
/// it shows that the peer is reachable again.
async fn wait_to_connect(link: &Link, delay: Duration, eager: Option<Duration>) {
    let message = async {
        let Some(eager) = eager else { return std::future::pending().await };
        tokio::time::sleep(jittered(eager)).await;
        link.send_requested.notified().await;
    };
    tokio::select! {
        () = tokio::time::sleep(jittered(delay)) => {}
        () = message => {}
        () = link.peer_returned.notified() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_until_it_changes() {
        let refusal = LastRefusal::default();
        let news: Vec<_> = ["a", "a", "b", "b", "a"].iter().map(|why| refusal.is_new(why)).collect();
        assert_eq!(news, [true, false, true, false, true]);
        refusal.clear();
        assert!(refusal.is_new("a"), "a connection was established in between");
    }
}
