//! Compares the replicas of each partition (invariant 11).
//!
//! The leader writes a `ComputeHash` to the log, and each replica stores the hash of its records at that `ComputeHash`. The leader
//! collects the hashes, [`super::quorum`] compares them, and the leader writes the verdict to the log. A replica that
//! is outvoted stops when it applies the verdict, and [`super::replace_replica`] replaces it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prometheus::{IntCounter, Registry};
use tokio::time::{Instant, sleep};

use super::Integrity;
use super::quorum::{self, Agreement, others_agree};
use crate::budget::Call;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::{self, Verdict};
use crate::peer;
use crate::proto::v1;
use crate::raft::{Objection, Role, Service};
use crate::registry::RegistryExt as _;
use crate::replicas::Replica;
use crate::replicas::serve::errors::suspect_error;
use crate::request::Deadline;
use crate::supervisor::{Ending, Pulse};
use crate::types::{PartitionId, ReplicaId};

/// Pause between checks of a partition that receives writes.
const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum time until the first check of a partition after this node has become its leader.
const FIRST_CHECK_WITHIN: Duration = Duration::from_secs(5);

/// Pause after a check in which a replica did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

/// How often to look for partitions that are due for a check.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for a check. A replica that has not applied the `ComputeHash` by then is compared in the next check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for a replica to apply the `ComputeHash`. This is part of `CHECK_TIMEOUT`.
const HASH_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to check whether a replica has applied the `ComputeHash`.
const HASH_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Metrics {
    compared: IntCounter,
    diverged: IntCounter,
}

impl Metrics {
    /// # Errors
    /// Returns an error if a metric with one of these names is already registered.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        Ok(Metrics {
            compared: registry.counter(
                "rushkv_node_consistency_checks_total",
                "Consistency checks of partitions that this node led, and in which all replicas were compared.",
            )?,
            diverged: registry.counter(
                "rushkv_node_divergences_total",
                "Consistency checks in which replicas of a partition differed.",
            )?,
        })
    }
}

/// The last check of a partition that this node leads.
struct LastCheck {
    due: Instant,
    /// The log index of the `ComputeHash`.
    index: u64,
    /// Whether all replicas were compared and none differed.
    complete: bool,
}

impl LastCheck {
    /// Schedules the first check of a partition after this node has become its leader. The check runs soon, because the
    /// local replica may have been damaged by an unclean shutdown. The first checks of different partitions are spread
    /// over time.
    fn first(partition: PartitionId) -> LastCheck {
        let slot = partition.0 % FIRST_CHECK_SLOTS + 1;
        LastCheck {
            due: Instant::now() + FIRST_CHECK_WITHIN * slot / FIRST_CHECK_SLOTS,
            index: 0,
            complete: false,
        }
    }
}

/// The number of time slots over which the first checks are spread.
const FIRST_CHECK_SLOTS: u32 = 32;

pub(crate) async fn run(integrity: Arc<Integrity>, pulse: Pulse) -> Ending {
    let mut last_checks: HashMap<PartitionId, LastCheck> = HashMap::new();
    loop {
        pulse.pause(POLL_INTERVAL).await;
        let led: BTreeMap<PartitionId, Replica> = (integrity.replicas.all().into_iter())
            .filter(|(_, replica)| replica.group.status().role == Role::Leader)
            .collect();
        last_checks.retain(|partition, _| led.contains_key(partition));
        let due = led.into_iter().filter(|(partition, replica)| {
            let last = last_checks.entry(*partition).or_insert_with(|| LastCheck::first(*partition));
            let has_changed = !last.complete || applied(replica) > last.index;
            last.due <= Instant::now() && has_changed && replica.totals.is_written()
        });
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let integrity = &integrity;
        let compared = due.map(|(partition, _)| async move {
            let compared = integrity.compare_local(partition, deadline).await;
            let (complete, index) = match compared {
                Ok(comparison) => (comparison.agreement() == v1::Agreement::Same, comparison.log_index),
                Err(error) => {
                    tracing::debug!(%partition, %error, "failed to compare the replicas; will retry");
                    (false, 0)
                }
            };
            let pause = if complete { INTERVAL } else { RETRY_INTERVAL };
            (partition, LastCheck { due: Instant::now() + pause, index, complete })
        });
        let compared = join_all(compared.collect::<Vec<_>>()).await;
        last_checks.extend(compared);
    }
}

fn applied(replica: &Replica) -> u64 {
    replica.group.status().applied.map_or(0, |applied| applied.index)
}

impl Integrity {
    /// Compares the replicas of the given partitions, or of all partitions if none are given. Each partition's leader
    /// runs the comparison.
    pub async fn compare(&self, partitions: Vec<PartitionId>, call: &Call) -> Result<Vec<v1::Comparison>> {
        let _running = self.router.leaders.enter()?;
        let state = self.view.require_cluster()?;
        let known = &state.state.partitions;
        if let Some(unknown) = partitions.iter().find(|partition| !known.contains_key(partition)) {
            return Err(Error::new(Reason::NotFound, format!("there is no partition {unknown}")));
        }
        // Check each partition once, even if it is named several times, because a check writes to the log.
        let asked: BTreeSet<PartitionId> = match partitions.is_empty() {
            true => known.keys().copied().collect(),
            false => partitions.into_iter().collect(),
        };
        let compared = asked.into_iter().map(|partition| async move {
            self.compare_routed(partition, call).await.unwrap_or_else(|error| v1::Comparison {
                partition: partition.0,
                problem: error.to_string(),
                ..v1::Comparison::default()
            })
        });
        Ok(join_all(compared).await)
    }

    /// Compares the replicas of a partition. Returns whether all voters other than `replica` have responded, hold the
    /// same data, and are a majority on their own.
    pub(super) async fn others_agree(&self, partition: PartitionId, replica: ReplicaId) -> bool {
        let Ok(compared) =
            self.compare_routed(partition, &Call::internal(Instant::now() + CHECK_TIMEOUT)).await
        else {
            return false;
        };
        let of = |one: &v1::ReplicaHash| ReplicaId(one.replica);
        let voters: Vec<ReplicaId> = compared.replicas.iter().filter(|one| one.is_voter).map(of).collect();
        let hashes = compared.replicas.iter();
        let hashes = hashes.filter_map(|one| Some((of(one), u128::from_str_radix(&one.hash, 16).ok()?)));
        others_agree(replica, &voters, &hashes.collect())
    }

    async fn compare_routed(&self, partition: PartitionId, call: &Call) -> Result<v1::Comparison> {
        self.router.leaders.call(self, peer::Compare { partition }, call).await.result
    }

    /// Compares the replicas of a partition that this node leads, and writes the verdict to the log.
    pub(crate) async fn compare_local(
        &self,
        partition: PartitionId,
        deadline: Deadline,
    ) -> Result<v1::Comparison> {
        let replica =
            self.replicas.replica(partition).ok_or_else(|| self.view.no_leader(partition.group()))?;
        // Fail before a `ComputeHash` is written, so that the caller can retry.
        if replica.group.status().joint {
            return Err(refused("the voters of the partition are changing; try again"));
        }
        let propose = |command: kv::Command| async move {
            let call = Call::internal(deadline);
            self.replicas.propose_local(partition.group(), kv::encode_command(&command), None, &call).await
        };
        let marked = propose(kv::Command::ComputeHash).await?;
        let Ok(kv::Response::Hash(kv::HashAt { index: check_index, hash: own })) =
            kv::decode_response(&marked)
        else {
            return Err(Error::new(Reason::Internal, "the response to a `ComputeHash` is malformed"));
        };
        let status = replica.group.status();
        let here = replica.group.key().replica;
        let hash_deadline = deadline.min(Instant::now() + HASH_TIMEOUT);
        let members: Vec<ReplicaId> = status.members().collect();
        let replica = &replica;
        let asked = members.iter().map(|member| async move {
            let response = match *member == here {
                true if !replica.group.condition().is_intact() => Err(suspect_error(partition)),
                true => Ok(own),
                false => {
                    let request = peer::HashAt { partition, replica: *member, index: check_index };
                    self.router.peers.ask(member.node(), request, hash_deadline).await
                }
            };
            (*member, response)
        });
        let responses = join_all(asked).await;
        let hashes = responses
            .iter()
            .filter_map(|(replica, response)| Some((*replica, *response.as_ref().ok()?)))
            .collect();
        let agreement = match status.joint {
            // The voters started to change in the meantime.
            true => Agreement::Incomplete,
            false => quorum::compare(&status.voters, &status.learners, &hashes),
        };
        let verdict = match agreement {
            Agreement::Same(_) | Agreement::Incomplete => None,
            Agreement::Majority(hash) => Some(Verdict::Majority { check_index, hash }),
            Agreement::None => Some(Verdict::NoMajority { check_index }),
        };
        let resumed = match agreement {
            Agreement::Same(hash) if replica.totals.is_halted() => {
                Some(Verdict::Majority { check_index, hash })
            }
            _ => None,
        };
        if verdict.is_some() {
            self.check_metrics.diverged.inc();
            tracing::error!(%partition, check_index, ?agreement, ?hashes, "replicas differ");
        }
        if matches!(agreement, Agreement::Same(_)) {
            self.check_metrics.compared.inc();
        }
        let already_halted = matches!(agreement, Agreement::None) && replica.totals.is_halted();
        if let Some(verdict) = verdict.or(resumed).filter(|_| !already_halted) {
            let result = propose(kv::Command::Verdict(verdict)).await;
            // This is expected if the leader itself was outvoted, because it stops when it applies the verdict. The
            // next leader then runs another check.
            if let Err(error) = result {
                tracing::warn!(%partition, %error, ?verdict, "failed to confirm that the verdict was applied");
            }
        }
        // While the voters are changing, it is unclear which of them form a majority.
        let voters = if status.joint { &[][..] } else { &status.voters };
        Ok(self.comparison(partition, check_index, agreement, responses, voters))
    }

    fn comparison(
        &self,
        partition: PartitionId,
        check_index: u64,
        agreement: Agreement,
        responses: Vec<(ReplicaId, Result<u128>)>,
        voters: &[ReplicaId],
    ) -> v1::Comparison {
        let agreement = match agreement {
            Agreement::Same(_) => v1::Agreement::Same,
            Agreement::Incomplete => v1::Agreement::Incomplete,
            Agreement::Majority(_) => v1::Agreement::Majority,
            Agreement::None => v1::Agreement::None,
        };
        let replicas = responses.into_iter().map(|(replica, response)| {
            let (hash, problem) = match response {
                Ok(hash) => (format!("{hash:032x}"), String::new()),
                Err(error) => (String::new(), error.message),
            };
            let is_voter = voters.contains(&replica);
            v1::ReplicaHash {
                replica: replica.0,
                node: self.view.member_name(replica.node()),
                hash,
                problem,
                is_voter,
            }
        });
        v1::Comparison {
            partition: partition.0,
            log_index: check_index,
            agreement: agreement.into(),
            replicas: replicas.collect(),
            problem: String::new(),
        }
    }

    /// Waits until this node's replica has applied the `ComputeHash`, and returns the replica's hash at the `ComputeHash`.
    pub(crate) async fn hash_local(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        check_index: u64,
        deadline: Deadline,
    ) -> Result<u128> {
        loop {
            let held = self.replicas.replica(partition).filter(|held| held.group.key().replica == replica);
            let held = held.ok_or_else(|| {
                refused(format!("this node has no replica {replica} of partition {partition}"))
            })?;
            held.group.condition().may_serve(Service::Current).map_err(|objection| match objection {
                Objection::Stopped(why) => {
                    Error::new(Reason::ReplicaCorrupted, format!("the replica is corrupted: {why}"))
                }
                Objection::Suspect => suspect_error(partition),
            })?;
            let applied = applied(&held);
            if applied >= check_index {
                let keyspace = held.group.stale();
                let keyspace = keyspace.map_err(refused)?;
                let hash = kv::hash_at(&keyspace, check_index)
                    .map_err(|error| self.replicas.read_error(partition, &error))?;
                return hash
                    .ok_or_else(|| refused(format!("the replica has no hash for log index {check_index}")));
            }
            if Instant::now() + HASH_POLL_INTERVAL >= deadline {
                let message = format!("the replica has applied {applied} of {check_index} log entries");
                return Err(Error::new(Reason::DeadlineExceeded, message));
            }
            sleep(HASH_POLL_INTERVAL).await;
        }
    }
}
