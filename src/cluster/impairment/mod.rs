//! Finds out whether this node works much worse than its peers. Such a node is *impaired*: it transfers its leaderships
//! (`moves/plan.rs`), and health names its disk or its links (`status/impairments.rs`). It stays ready, because it still forwards calls.
//!
//! The node times its fsyncs, a small read from its disk, and a large message to each peer. It does not time the calls of
//! clients, which depend on what they ask for. `docs/decisions/slow-surroundings.md` has the reasons.

mod causes;
mod history;
pub mod level;
mod links;
pub(crate) mod sensors;
mod window;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use crate::limits::MEMBERS_MAX;
use crate::proto::v1::Impairment;
use crate::replicas::Replicas;
use crate::storage::ReadProbe;
use crate::supervisor::{Ending, Pulse};
use crate::transport::Transport;
use crate::types::NodeId;
use crate::view::ClusterView;
use causes::{Causes, Round};
use sensors::{Load, Reads, Writes};

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this node's report in [`Transport::impairments`] up to date.
pub(crate) async fn run(
    replicas: Arc<Replicas>,
    pulse: Pulse,
    transport: Arc<Transport>,
    engine_dir: PathBuf,
) -> Ending {
    let view = &replicas.view;
    let mut causes = Causes::default();
    let (mut writes, mut load) = (Writes::default(), Load::now());
    let mut reads = Reads::start(ReadProbe::new(engine_dir, crate::runtime::unix_ms()));
    let mut tick = tokio::time::interval_at(Instant::now() + MEASURE_INTERVAL, MEASURE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0..=usize::MAX {
        pulse.wait(tick.tick()).await;
        let Some(me) = view.own_number() else { continue };
        let started = Instant::now();
        let impairments = transport.impairments();
        let before = impairments.own();
        let mut peers = transport.peer_numbers();
        // While it catches up, a node also knows former members. Other nodes would reject a longer report.
        peers.truncate(MEMBERS_MAX);
        let links = sensors::probe_links(&transport, me, &links::due(&peers, &before.links, number)).await;
        let read = reads.measure().await;

        let mut reports = impairments.all(me);
        reports.remove(&me);
        let best_peer = reports.values().map(|report| report.level).min();
        reports.insert(me, Impairment { links: links.clone(), ..Impairment::default() });
        let round = Round {
            took: started.elapsed(),
            is_space_low: replicas.disk.is_low(),
            write: writes.measure(&replicas.wal),
            read,
            bad_links: links::judge(me, &peers, &reports),
            is_load_high: load.is_high(),
            best_peer,
        };
        let own = Impairment { links, ..causes.update(round, Instant::now()) };
        log_change(view, &before, &own);
        impairments.set_own(own);
    }
    Ok(())
}

/// Returns whether health shows a problem for this report.
pub(super) fn has_problem(report: &Impairment) -> bool {
    report.has_slow_writes || report.has_slow_reads || !report.bad_links.is_empty()
}

fn log_change(view: &ClusterView, before: &Impairment, now: &Impairment) {
    let names = || Vec::from_iter(now.bad_links.iter().map(|peer| view.member_name(NodeId(*peer)))).join(",");
    match (has_problem(before), has_problem(now)) {
        (false, true) => tracing::warn!(
            slow_writes = now.has_slow_writes,
            slow_reads = now.has_slow_reads,
            bad_links_to = names(),
            "node impaired: moving leadership to other nodes; run rushkvctl cluster health"
        ),
        (true, false) => tracing::info!("impairment ended: leadership returns after a minute or more"),
        _ => {}
    }
}
