//! Records events in the audit log that must not wait for group 0: large deletions, compactions, and changes to the
//! cluster secret.

mod deletions;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::error::Reason;
use crate::meta::{Actor, AuditEntry, Command};
use crate::replicas::Local;
use crate::router::Router;
use crate::router::cluster_version::COMMIT_TIMEOUT;
use crate::runtime::unix_ms;
use crate::supervisor::{Ending, Pulse};
use crate::tls::Tls;
use crate::traffic::Traffic;
use crate::view::ClusterView;

/// Maximum number of events that wait for group 0, and how many of these places deletions can't take.
const EVENTS_MAX: usize = 1024;
const EVENTS_RESERVED: usize = 64;

/// Pause between attempts to record an event.
const PAUSE: Duration = Duration::from_secs(1);

/// Who caused an event, and its description.
pub(crate) type Event = (Actor, String);

/// Queues the events for the audit log.
#[derive(Debug)]
pub struct Audit {
    view: Arc<ClusterView>,
    router: Arc<Router>,
    audit_events: mpsc::Sender<Event>,
    events: tokio::sync::Mutex<mpsc::Receiver<Event>>,
}

impl Audit {
    pub(crate) fn new(local: &Local, router: Arc<Router>) -> Arc<Audit> {
        let (audit_events, events) = mpsc::channel(EVENTS_MAX);
        Arc::new(Audit { view: local.view.clone(), router, audit_events, events: events.into() })
    }
}

/// Proposes the events in order, each until group 0 has accepted or rejected it. Routine deletions are left out.
pub(crate) async fn run(audit: Arc<Audit>, pulse: Pulse) -> Ending {
    let mut events = audit.events.lock().await;
    while let Some((actor, action)) = pulse.wait(events.recv()).await {
        while !audit.is_routine(&actor, &action) {
            match audit
                .router
                .metadata
                .change_audited(&actor, &action, Command::Record, Instant::now() + COMMIT_TIMEOUT)
                .await
            {
                Err(error) if !matches!(error.reason, Reason::ClusterRefused | Reason::InvalidArgument) => {}
                Err(error) => {
                    tracing::warn!(%error, action, "the audit log lacks an entry: the metadata group has rejected it");
                    break;
                }
                Ok(_) => break,
            }
            pulse.pause(PAUSE).await;
        }
    }
    Ok(())
}

/// Records each change to the secrets of this node.
pub(crate) async fn watch_secrets(audit: Arc<Audit>, pulse: Pulse, tls: Arc<Tls>) -> Ending {
    let mut changes = tls.secret_changes();
    while pulse.wait(changes.changed()).await.is_ok() {
        // These digits appear in the names of the CAs, and in `rushkvctl security status`.
        let id = |hash: &[u8; 32]| hash[..8].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let ids: Vec<String> = tls.ca_hashes().iter().map(id).collect();
        audit.record(
            Actor::node(audit.view.name()),
            format!("secret rotate: the CAs are now {}", ids.join(",")),
        );
    }
    Ok(())
}

impl Audit {
    /// Records the large deletions that are due. Each gets at least a line in the log of this node.
    pub(crate) fn record_deletions(&self, traffic: &Traffic) {
        let due = traffic.deletions.lock().take(unix_ms());
        for deletion in due {
            let action = deletions::describe(&deletion);
            if self.audit_events.capacity() > EVENTS_RESERVED {
                self.record(deletion.by, action);
            } else {
                let Actor { name, address, .. } = deletion.by;
                tracing::warn!(target: "audit", user = name, client = address, action, "too many deletions wait for an entry");
            }
        }
    }

    /// It is asked just before an entry is proposed, because the log then has those that were queued before it.
    fn is_routine(&self, actor: &Actor, action: &str) -> bool {
        let entry = AuditEntry::new(0, actor.clone(), action);
        self.view
            .cluster()
            .is_some_and(|cluster| deletions::is_routine(&entry, cluster.state.audit_log.iter()))
    }

    /// Logs an event, and adds it to the audit log as soon as group 0 has a leader.
    pub(crate) fn record(&self, actor: Actor, action: String) {
        tracing::info!(target: "audit", user = actor.name, client = actor.address, action, "proposing an entry");
        if self.audit_events.try_send((actor, action)).is_err() {
            tracing::warn!("the audit log will lack an entry: too many are waiting for the metadata group");
        }
    }
}
