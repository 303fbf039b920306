//! All kinds of problems. `docs/operations/monitoring.md` links the runbook of each.

use rushkv_protocol::exclusions;

use crate::proto::v1::Severity;

/// What all problems with the same reason have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    /// A stable identifier for scripts.
    pub reason: &'static str,
    pub severity: Severity,
    /// A headline for people. Here and in `fix`, [`NODES`] stands for the names of the problem's nodes.
    pub title: &'static str,
    /// What the operator should do, unless the problem has a more specific fix.
    pub fix: &'static str,
}

/// The placeholder for the names of nodes. It is filled in last, because the problems of several nodes may be merged.
pub const NODES: &str = "{nodes}";

const START_MAJORITY: &str = "start the nodes that are down, or repair the network between them";
const CHECK_NODE: &str = "if this lasts, check the process, the disk and the network of {nodes}";
const CHECK_PARTITIONS: &str = "run rushkvctl partition check, and follow docs/operations/corrupted-node.md";

const SAVE_CONTRADICTED: &str = "stop {nodes}, save its records with rushkv salvage, and then replace it; see \
                                 docs/operations/outdated-node.md";

// Nodes.

pub const NODE_UNREACHABLE: Kind = Kind {
    reason: "NODE_UNREACHABLE",
    severity: Severity::Warning,
    title: "{nodes} is down",
    fix: "start it; if it is lost, use rushkvctl node replace {nodes}, with the address of a new node if you have one; if \
          you have stopped it to shrink the cluster, use rushkvctl cluster leave {nodes}",
};

pub const NODE_AWAY: Kind = Kind {
    reason: "NODE_AWAY",
    severity: Severity::Warning,
    title: "{nodes} has been down for a while",
    fix: "start it again or, if it is lost, follow docs/operations/replace-node.md; to shrink the cluster, use rushkvctl \
          cluster leave {nodes}",
};

pub const NODE_FAILED: Kind = Kind {
    reason: "NODE_FAILED",
    severity: Severity::Critical,
    title: "{nodes} has failed",
    fix: "fix the cause, and start the node again",
};

pub const JOB_STALLED: Kind = Kind {
    reason: "JOB_STALLED",
    severity: Severity::Warning,
    title: "A background job of {nodes} does not run",
    fix: "look for disk errors in the log of its kernel; if there are none, save the log of the node, and restart it",
};

pub const NODE_FENCED: Kind = Kind {
    reason: exclusions::NODE_FENCED,
    severity: Severity::Critical,
    title: "{nodes} is fenced",
    fix: "follow docs/operations/fenced-node.md",
};

pub const NODE_OUTDATED: Kind = Kind {
    reason: exclusions::NODE_OUTDATED,
    severity: Severity::Critical,
    title: "{nodes} runs on an outdated copy",
    fix: "follow docs/operations/outdated-node.md",
};

pub const NODE_REMOVED: Kind = Kind {
    reason: exclusions::NODE_REMOVED,
    severity: Severity::Critical,
    title: "{nodes} was removed",
    fix: "stop it, or run rushkvctl node rejoin on it",
};

pub const NODE_DRAINED: Kind = Kind {
    reason: "NODE_DRAINED",
    severity: Severity::Notice,
    title: "{nodes} is drained",
    fix: "to end this, use rushkvctl node undrain {nodes}",
};

pub const NODE_LEAVING: Kind = Kind {
    reason: "NODE_LEAVING",
    severity: Severity::Notice,
    title: "{nodes} is leaving",
    fix: "use another node",
};

pub const NO_CLUSTER: Kind = Kind {
    reason: "NO_CLUSTER",
    severity: Severity::Warning,
    title: "{nodes} has no cluster yet",
    fix: "start the nodes that it waits for, or correct its setting peers",
};

pub const NODE_AWAITS_INIT: Kind = Kind {
    reason: "NODE_AWAITS_INIT",
    severity: Severity::Warning,
    title: "{nodes} is empty, and waits for an operator",
    fix: "mount its disk, run rushkvctl cluster join on a member, or create a new cluster with rushkvctl cluster init",
};

pub const PEER_IN_OTHER_CLUSTER: Kind = Kind {
    reason: "PEER_IN_OTHER_CLUSTER",
    severity: Severity::Warning,
    title: "A peer of {nodes} belongs to another cluster",
    fix: "make sure that no client uses both clusters; see docs/operations/fenced-node.md",
};

pub const SHUTTING_DOWN: Kind = Kind {
    reason: "SHUTTING_DOWN",
    severity: Severity::Warning,
    title: "{nodes} is stopping",
    fix: "start it again when it has stopped",
};

pub const LINK_BAD: Kind = Kind {
    reason: "LINK_BAD",
    severity: Severity::Warning,
    title: "Bad network link at {nodes}",
    fix: "check the firewalls, DNS, the MTU and the packet loss between these nodes, and whether they get processor time",
};

pub const CLOCKS_DIFFER: Kind = Kind {
    reason: "CLOCKS_DIFFER",
    severity: Severity::Warning,
    title: "The clocks differ",
    fix: "synchronize the clocks, for example with chrony",
};

// Groups.

pub const PARTITION_WITHOUT_LEADER: Kind = Kind {
    reason: "PARTITION_WITHOUT_LEADER",
    severity: Severity::Critical,
    title: "Some keys can't be read or written",
    fix: START_MAJORITY,
};

pub const GROUP0_WITHOUT_LEADER: Kind = Kind {
    reason: "GROUP0_WITHOUT_LEADER",
    severity: Severity::Critical,
    title: "Nodes and users can't be changed",
    fix: START_MAJORITY,
};

pub const VOTER_MISSING: Kind = Kind {
    reason: "VOTER_MISSING",
    severity: Severity::Critical,
    title: "Only {nodes} may have the latest writes",
    fix: "start {nodes}; if you can't, and accept that acknowledged writes may be lost, run: rushkvctl cluster accept-loss \
          {nodes} --yes",
};

pub const PARTITION_DEGRADED: Kind = Kind {
    reason: "PARTITION_DEGRADED",
    severity: Severity::Warning,
    title: "Replicas on {nodes} are not current",
    fix: CHECK_NODE,
};

pub const GROUP0_DEGRADED: Kind = Kind {
    reason: "GROUP0_DEGRADED",
    severity: Severity::Warning,
    title: "The metadata on {nodes} is not current",
    fix: CHECK_NODE,
};

pub const PARTITION_SLOW: Kind = Kind {
    reason: "PARTITION_SLOW",
    severity: Severity::Warning,
    title: "Writes wait for the disks of {nodes}",
    fix: "repair these disks",
};

pub const PARTITION_UNBALANCED: Kind = Kind {
    reason: "PARTITION_UNBALANCED",
    severity: Severity::Notice,
    title: "One partition has far more than its share",
    fix: "spread the keys or calls over more tags; rushkvctl top shows the busiest keys",
};

pub const LEADER_BUSY: Kind = Kind {
    reason: "LEADER_BUSY",
    severity: Severity::Notice,
    title: "{nodes} limits the cluster, while other nodes lead nothing",
    fix: "raise the number of partitions with rushkvctl cluster set",
};

pub const ZONE_LOSS_NOT_TOLERATED: Kind = Kind {
    reason: "ZONE_LOSS_NOT_TOLERATED",
    severity: Severity::Notice,
    title: "The cluster would not survive the loss of a zone",
    fix: "use at least three replicas, and three zones of similar size; if you do, run rushkvctl cluster rebalance",
};

pub const TRANSACTION_BLOCKED: Kind = Kind {
    reason: "TRANSACTION_BLOCKED",
    severity: Severity::Critical,
    title: "Some keys are locked by a blocked transaction",
    fix: "make the partition that it waits for available again; the locks are then released automatically",
};

pub const REPLICAS_MOVING: Kind = Kind {
    reason: "REPLICAS_MOVING",
    severity: Severity::Notice,
    title: "Replicas are moving",
    fix: "wait; rushkvctl moves --watch shows the progress",
};

pub const MOVES_PAUSED: Kind = Kind {
    reason: "MOVES_PAUSED",
    severity: Severity::Warning,
    title: "Moves are paused",
    fix: "to continue, use rushkvctl moves resume",
};

pub const BACKUP_FAILING: Kind = Kind {
    reason: "BACKUP_FAILING",
    severity: Severity::Warning,
    title: "The newest backup can't be restored",
    fix: "follow the message, or repair the target; backup run then makes a new backup, and its log says how far it is",
};

pub const BACKUP_OVERDUE: Kind = Kind {
    reason: "BACKUP_OVERDUE",
    severity: Severity::Warning,
    title: "Backups to a target have stopped",
    fix: "start its rushkvctl backup run again, or read the log of that",
};

pub const CLUSTER_AWAITS_RESTORE: Kind = Kind {
    reason: "CLUSTER_AWAITS_RESTORE",
    severity: Severity::Critical,
    title: "The cluster waits for its restore",
    fix: "run rushkvctl restore URL; for an empty cluster, start with new data directories, and without the setting",
};

pub const CLUSTER_RESTORING: Kind = Kind {
    reason: "CLUSTER_RESTORING",
    severity: Severity::Critical,
    title: "The cluster is being restored",
    fix: "wait for the restore; if it was interrupted, run its command again",
};

pub const STANDBY: Kind = Kind {
    reason: "STANDBY",
    severity: Severity::Notice,
    title: "The cluster is a standby",
    fix: "to let it serve, follow docs/operations/standby.md",
};

pub const STANDBY_BEHIND: Kind = Kind {
    reason: "STANDBY_BEHIND",
    severity: Severity::Warning,
    title: "The standby gets no new points",
    fix: "check rushkv-standby.service here, and rushkv-backup.service at the first site",
};

// Disks and data.

pub const DISK_LOW: Kind = Kind {
    reason: "DISK_LOW",
    severity: Severity::Critical,
    title: "Puts can fail: low disk space on {nodes}",
    fix: "free space on this disk, enlarge it, or lower storage.disk_reserve",
};

pub const DISK_STALLED: Kind = Kind {
    reason: "DISK_STALLED",
    severity: Severity::Critical,
    title: "The disk of {nodes} hangs",
    fix: "look for disk errors in the log of its kernel",
};

pub const DISK_SLOW: Kind = Kind {
    reason: "DISK_SLOW",
    severity: Severity::Warning,
    title: "The disk of {nodes} is slow",
    fix: "look for disk errors in the log of its kernel, and for other users of the disk",
};

pub const READ_FAILED: Kind = Kind {
    reason: "READ_FAILED",
    severity: Severity::Critical,
    title: "{nodes} can't read some of its data",
    fix: "check the disk of {nodes}, and follow docs/operations/corrupted-node.md",
};

pub const REPLICA_QUARANTINED: Kind = Kind {
    reason: "REPLICA_QUARANTINED",
    severity: Severity::Warning,
    title: "A replica on {nodes} is corrupted",
    fix: "check the disk of {nodes}; docs/operations/corrupted-node.md says when the replica is replaced",
};

pub const REPLICA_SUSPECT: Kind = Kind {
    reason: "REPLICA_SUSPECT",
    severity: Severity::Critical,
    title: "A replica on {nodes} may be corrupted",
    fix: CHECK_PARTITIONS,
};

pub const REPLICA_DOUBTFUL: Kind = Kind {
    reason: "REPLICA_DOUBTFUL",
    severity: Severity::Warning,
    title: "{nodes} may have lost its latest writes",
    fix: "start the nodes that are down; the replicas then catch up automatically",
};

pub const REPLICA_CONTRADICTED: Kind = Kind {
    reason: "REPLICA_CONTRADICTED",
    severity: Severity::Critical,
    title: "{nodes} has writes that the cluster has lost",
    fix: SAVE_CONTRADICTED,
};

pub const GROUP0_CONTRADICTED: Kind = Kind {
    reason: exclusions::GROUP0_CONTRADICTED,
    severity: Severity::Critical,
    title: "{nodes} has metadata that the cluster has lost",
    fix: SAVE_CONTRADICTED,
};

pub const PARTITION_HALTED: Kind = Kind {
    reason: "PARTITION_HALTED",
    severity: Severity::Critical,
    title: "A partition is halted",
    fix: CHECK_PARTITIONS,
};

pub const EXPIRY_INDEX_CORRUPTED: Kind = Kind {
    reason: "EXPIRY_INDEX_CORRUPTED",
    severity: Severity::Warning,
    title: "Expired keys stay on the disk of {nodes}",
    fix: CHECK_PARTITIONS,
};

pub const SPLIT_MISMATCH: Kind = Kind {
    reason: "SPLIT_MISMATCH",
    severity: Severity::Critical,
    title: "A split may have copied wrong records",
    fix: CHECK_PARTITIONS,
};

// Security and users.

pub const NOT_SECURED: Kind = Kind {
    reason: "NOT_SECURED",
    severity: Severity::Warning,
    title: "Anyone can connect to {nodes}",
    fix: "protect the cluster (see security.transition), or confirm this with security.insecure = true",
};

pub const TLS_NOT_UPDATED: Kind = Kind {
    reason: "TLS_NOT_UPDATED",
    severity: Severity::Warning,
    title: "{nodes} can't update its certificates",
    fix: "fix or replace this file",
};

pub const SECRET_REFUSED: Kind = Kind {
    reason: "SECRET_REFUSED",
    severity: Severity::Warning,
    title: "The secret file of {nodes} is wrong or missing",
    fix: "restore the file before {nodes} restarts; see docs/operations/rotate-secret.md",
};

pub const USERS_OUTDATED: Kind = Kind {
    reason: "USERS_OUTDATED",
    severity: Severity::Warning,
    title: "{nodes} has outdated users",
    fix: "if the metadata group has no leader, start its voters; otherwise, check the disk and the network of {nodes}",
};

pub const POOL_EXHAUSTED: Kind = Kind {
    reason: "POOL_EXHAUSTED",
    severity: Severity::Warning,
    title: "{nodes} rejects calls",
    fix: "reduce the load of its clients, or raise the setting memory",
};

pub const TOKEN_EXPIRING: Kind = Kind {
    reason: "TOKEN_EXPIRING",
    severity: Severity::Notice,
    title: "A token expires soon",
    fix: "make sure that its clients have a newer one; if there is none, run rushkvctl user rotate",
};

pub const QUOTA_EXCEEDED: Kind = Kind {
    reason: "QUOTA_EXCEEDED",
    severity: Severity::Notice,
    title: "A prefix has used up its quota",
    fix: "delete some of its keys, or raise the limit with rushkvctl quota set",
};
