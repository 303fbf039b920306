//! Defines the command line of rushkvctl.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use super::{quotas, top, users};
use crate::terminal::{Common, text};
use crate::{backup, terminal};

const EXAMPLES: &str = "Examples:
  rushkvctl status
  rushkvctl top
  rushkvctl cluster health && echo healthy
  rushkvctl cluster restart-check node2 && ssh node2 systemctl restart rushkv
  rushkvctl --server db1:8080,db2:8080 node list
  rushkvctl partition list -o json
  rushkvctl partition show user:1
  rushkvctl cluster join 10.0.0.4:8080 --wait
  rushkvctl node replace node3 10.0.0.5:8080
  rushkvctl cluster leave node4 --dry-run
  rushkvctl cluster set replicas=5
  rushkvctl moves --watch
  rushkvctl node drain node2
  rushkvctl node compact node2
  rushkvctl partition check && echo consistent
  rushkvctl backup create /mnt/backups/rushkv
  rushkvctl secret generate /etc/rushkv/cluster.secret
  rushkvctl security status
  rushkvctl user add app --allow 'read,write app/*'

`cluster health` exits with 0 if the cluster is healthy, and with 5 otherwise.";

/// See [`terminal::Synonyms`]. The first match counts.
pub const SYNONYMS: &terminal::Synonyms = &[
    ("snapshot restore", "rushkvctl restore URL"),
    ("backup restore", "rushkvctl restore URL"),
    ("snapshot", "rushkvctl backup create URL"),
    ("node add", JOIN),
    ("node join", JOIN),
    ("member add", JOIN),
    ("add", JOIN),
    ("add-node", JOIN),
    ("node remove", LEAVE),
    ("node leave", LEAVE),
    ("node delete", LEAVE),
    ("node decommission", LEAVE),
    (
        "member remove",
        "rushkvctl cluster leave NODE or, for a dead node, rushkvctl node replace NODE HOST:PORT",
    ),
    ("node restart", "rushkvctl cluster restart-check NODE, and then systemctl restart rushkv on the node"),
    ("cluster remove", LEAVE),
    ("del-node", LEAVE),
    ("remove", "rushkvctl cluster leave NODE, or rushkvctl user remove NAME"),
    ("replace", "rushkvctl node replace NODE [HOST:PORT]"),
    ("member list", "rushkvctl node list"),
    ("member", "rushkvctl node list"),
    ("members", "rushkvctl node list"),
    ("nodes", "rushkvctl node list"),
    ("endpoint health", "rushkvctl cluster health"),
    ("health", "rushkvctl cluster health"),
    ("info", "rushkvctl cluster info"),
    ("cluster status", "rushkvctl status"),
    ("node status", "rushkvctl status"),
    ("endpoint", "rushkvctl status"),
    ("drain", "rushkvctl node drain NODE"),
    ("slowlog", "rushkvctl top"),
    ("hotkeys", "rushkvctl top"),
    ("cordon", "rushkvctl node drain NODE"),
    ("uncordon", "rushkvctl node undrain NODE"),
    ("rebalance", "rushkvctl cluster rebalance"),
    ("plan", "the command for the change with --dry-run, such as rushkvctl cluster leave NODE --dry-run"),
    ("apply", "the command for the change with --plan, such as rushkvctl cluster leave NODE --plan ID"),
    ("pause", "rushkvctl moves pause"),
    ("resume", "rushkvctl moves resume"),
    ("cancel", "rushkvctl moves cancel"),
    ("--cancel", "rushkvctl moves cancel, or rushkvctl cluster join with the address of the leaving node"),
    ("upgrade-check", "rushkvctl cluster restart-check"),
    ("--for-restart", "rushkvctl cluster restart-check NODE"),
];
const JOIN: &str = "rushkvctl cluster join HOST:PORT";
const LEAVE: &str = "rushkvctl cluster leave NODE";

const USER_EXAMPLES: &str = "Examples:
  rushkvctl user add app --allow 'read,write app/*'
  rushkvctl user add dashboard --allow monitor --expires-in 90d
  rushkvctl user add alice --allow monitor,admin --allow 'read *'
  rushkvctl user allow app 'read app/*' 'read,write app/tmp/*'
  rushkvctl user rotate app --grace 1h
  rushkvctl user revoke app 32ed2a8b
  rushkvctl user apply users.toml --dry-run

Rules:
  read PREFIX*         read the keys that start with PREFIX
  write PREFIX*        put and delete these keys
  read,write PREFIX*   both
  monitor              read the state of the cluster and its metrics
  admin                change the cluster and its users
  backup               make backups; this reads all keys, and the hashes of all tokens

Everything else is denied. A new user has one token. Give it to the clients that act as this user.
A cluster without a secret file does not check tokens: every client that can connect has full access.";

const APPLY_EXAMPLE: &str = "Example of a file:
  [users.app]
  allow = [\"read,write app/*\"]
  token_files = [\"/run/secrets/app.token\"]

  [quotas]
  \"app/*\" = \"10GiB\"";

/// Inspect and administer a RushKV cluster.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "rushkvctl",
    version,
    max_term_width = 100,
    after_help = "Use --help for details, examples and exit codes."
)]
#[command(after_long_help = format!("{}\n\n{}", EXAMPLES, terminal::fault::exit_code_help()))]
pub struct Args {
    #[command(flatten)]
    pub common: Common,

    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Command {
    /// Show health, nodes, moves and problems on one screen
    Status,
    /// Show the busiest users, keys and partitions, and why calls were slow
    #[command(after_long_help = top::HELP)]
    Top(top::Args),
    /// Show the state of the cluster, and add or remove nodes
    #[command(subcommand)]
    Cluster(Cluster),
    /// List, drain, compact and replace nodes
    #[command(subcommand)]
    Node(Node),
    /// List partitions, and compare their replicas
    #[command(subcommand)]
    Partition(Partition),
    /// Add a node; short for `cluster join`
    Join(Join),
    /// Remove a node; short for `cluster leave`
    Leave(Leave),
    /// List, pause or resume moves and splits, or cancel moves
    Moves {
        /// Show the progress until all replicas have moved
        #[arg(long)]
        watch: bool,
        #[command(subcommand)]
        control: Option<Moves>,
    },
    /// Create, list, verify and prune backups
    #[command(subcommand, after_help = backup::args::BACKUP_EXAMPLES)]
    Backup(backup::args::Command),
    /// Restore a backup into a new cluster, put keys back, undo changes, or keep a standby
    #[command(after_help = backup::args::RESTORE_EXAMPLES)]
    Restore(backup::args::Restore),
    /// Create or replace the secret of a cluster, and print its certificate authority
    #[command(subcommand)]
    Secret(Secret),
    /// Show how the nodes protect their connections
    #[command(subcommand)]
    Security(Security),
    /// Manage users, their rules and their tokens
    #[command(subcommand, after_help = USER_EXAMPLES)]
    User(User),
    /// Limit the bytes below a prefix, and show their usage
    #[command(subcommand, after_help = quotas::EXAMPLES)]
    Quota(quotas::Command),
    /// Show the last 1,000 administrative changes, and who made them
    ///
    /// The log contains changes to users, nodes, settings and the secret, and compactions and recoveries. Each node also
    /// writes the entries to its own log, which keeps older ones.
    Audit,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Moves {
    /// Pause all moves, for example during a peak in load
    ///
    /// Copies in progress are completed. Until `rushkvctl moves resume`, the cluster does not replace a node that fails.
    Pause,
    /// Resume moves after a pause
    Resume,
    /// Undo the last change that moved replicas
    ///
    /// This restores the members, the weights, the number of replicas and the placement. A node that has joined leaves
    /// again. A change can't be cancelled once all replicas have moved, or a node has failed or left.
    Cancel,
    /// End a split that has the problem SPLIT_MISMATCH
    ///
    /// The new partition keeps its records, and the old one removes the originals, which can't be undone. Follow
    /// docs/operations/corrupted-node.md first.
    FinishSplit {
        /// The new partition, as in `rushkvctl cluster health`
        #[arg(value_parser = partition)]
        partition: u32,
        /// Confirm that the originals are removed
        #[arg(long, short = 'y', required = true)]
        yes: bool,
    },
}

/// The flags of all commands that print a plan and carry it out.
#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct PlanFlags {
    /// Print the plan and its ID, and change nothing
    #[arg(long, conflicts_with_all = ["plan", "wait"])]
    pub dry_run: bool,
    /// Carry out exactly this plan from --dry-run; fails if the cluster has changed since
    #[arg(long, value_name = "ID")]
    pub plan: Option<String>,
    /// Do not ask for confirmation if the cluster will tolerate fewer failures, or keep fewer copies
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Show the progress until all replicas have moved
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Join {
    /// Address of the node
    #[arg(value_name = "HOST:PORT", value_parser = text::address)]
    pub address: String,
    #[command(flatten)]
    pub flags: PlanFlags,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Leave {
    /// Name of the node
    pub node: String,
    #[command(flatten)]
    pub flags: PlanFlags,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Cluster {
    /// Create a new cluster of this node and its peers; run it once, on any one of them
    ///
    /// An empty disk may be one that is not mounted, so a node waits for this command, unless it advertises a loopback
    /// address or has cluster.await_restore. All its peers must run and be empty. The command waits for them until
    /// --timeout, and then refuses.
    /// On a member of a cluster, it does nothing. Don't run it at each start.
    Init,
    /// Show nodes, partition health, replication lag and epoch
    Info,
    /// List all problems; exits with 0 if the cluster is healthy, and with 5 otherwise
    ///
    /// A cluster is healthy if every partition has a leader and all its replicas, no node is missing, and no disk is
    /// low. The number of replicas is limited by the number of nodes, so a single node can be healthy, too.
    /// Problems that don't affect availability, such as a drained node, don't change the exit code.
    Health,
    /// Check whether a node can be restarted without an outage; exits with 0 if so, and with 5 otherwise
    ///
    /// The check succeeds if every partition keeps a majority without this node and the drained ones. It also fails if
    /// the node does not respond and no leader can confirm that it is down.
    RestartCheck {
        /// Name of the node [default: any one of the running nodes]
        node: Option<String>,
    },
    /// Add a node, and move a share of the replicas to it
    ///
    /// First start the node with a new data directory, a name of its own and no peers, for example: rushkv -id=node4
    /// -addr=10.0.0.4 -port=8080 -data=./node4. On a secured cluster, it needs the secret, too. A node that lists a member
    /// in its peers joins without this command.
    ///
    /// If the node is a member that is leaving, it stays.
    Join(Join),
    /// Move all replicas off a node, then remove it from the cluster
    ///
    /// Keep the node running until it is removed; --wait returns at that point. To put a new node in the place of a failed
    /// one, use `rushkvctl node replace` first.
    Leave(Leave),
    /// Distribute the replicas according to the weights of the nodes
    Rebalance(PlanFlags),
    /// List the settings that can change while the cluster is running
    ///
    /// `rushkvctl audit` shows who has changed them, and their old values.
    Settings,
    /// Change a cluster setting, or the weight of a node
    ///
    /// A higher number of partitions splits the present ones, which can't be undone.
    Set {
        /// The setting and its new value: replicas=5, partitions=16, replace_after=30m, or weight NODE=2
        #[arg(value_name = "NAME=VALUE", required = true, num_args = 1..=2)]
        setting: Vec<String>,
        #[command(flatten)]
        flags: PlanFlags,
    },
    /// Start a scrub on every node
    ///
    /// A scrub reads and verifies all records on a node's disk. Each node also runs one every day, unless you change
    /// the setting `scrub_interval`. A replica that fails verification is quarantined, and replaced if its partition
    /// has three replicas or more. `rushkvctl cluster health` reports it.
    Scrub,
    /// Continue after VOTER_MISSING or NODE_OUTDATED, although acknowledged writes may be lost
    ///
    /// A node that may have lost data waits for the nodes that have it. Start those if you can. After this command, the
    /// cluster continues with the newest data on the running nodes. Run it on any of them; it needs no leader. It exits
    /// with 0 once all partitions have a leader, and fails if the cluster also waits for a node that you have not named. See
    /// docs/operations/outdated-node.md.
    AcceptLoss {
        /// The nodes whose latest writes are given up, as `rushkvctl cluster health` names them
        #[arg(value_name = "NODE", required = true, value_delimiter = ',')]
        nodes: Vec<String>,
        /// Confirm that acknowledged writes may be lost
        #[arg(long, short = 'y', required = true)]
        yes: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Node {
    /// List all nodes with their state, replicas and disk usage
    List,
    /// Move leadership off a node before maintenance; exits with 5 if the node still leads a partition
    ///
    /// Until `rushkvctl node undrain`, even after a restart, the node keeps its replicas, but leads none that another
    /// node can lead. The cluster does not replace a drained node that fails. Package upgrades drain the node before
    /// they restart it.
    Drain {
        /// Name of the node [default: the node on this machine, if rushkvctl connects to its socket]
        node: Option<String>,
    },
    /// Let a drained node lead partitions again
    Undrain {
        /// Name of the node [default: the node on this machine, if rushkvctl connects to its socket]
        node: Option<String>,
    },
    /// Free the disk space used by deleted keys
    ///
    /// Each node does this automatically when its disk is low or a lot of data was deleted. The command returns as soon
    /// as the compaction has started. The node's log reports when the compaction has finished, and `rushkvctl node
    /// list` shows the size of the data. With the storage engine sled, the space of values over 128 KiB is freed, and
    /// that of smaller values is only reused. The write-ahead log and fjall's journal don't shrink.
    Compact {
        /// Name of the node
        node: String,
    },
    /// Move the replicas of a failed node to other nodes now, or to a new one
    ///
    /// The cluster does this automatically for a node that does not respond for `cluster.replace_after`, unless too
    /// many nodes are down. The node stays a member. If it returns, it receives replicas again. To remove it, use
    /// `rushkvctl cluster leave`.
    ///
    /// If the node at the address has the same name and an empty disk, it takes the place of the old member, which is
    /// removed. Every partition needs a majority without the old disk.
    Replace {
        /// Name of the failed node
        node: String,
        /// Address of a new node, which joins as with `rushkvctl cluster join`
        #[arg(value_name = "HOST:PORT", value_parser = text::address)]
        address: Option<String>,
        #[command(flatten)]
        flags: PlanFlags,
    },
    /// Let a node that was removed join again, and set its old data aside
    ///
    /// The node moves its data into a subdirectory of its data directory, and joins as a new member. Delete that
    /// subdirectory once the cluster is healthy. Connect to the node itself.
    Rejoin {
        /// Name of the node [default: the node on this machine, if rushkvctl connects to its socket]
        node: Option<String>,
    },
    /// Let a node that reports NODE_FENCED serve clients again
    ///
    /// A node is fenced if it belongs to a second cluster, because it has started on an empty disk or has missed a
    /// recovery. After this command, it serves that second cluster. Connect to the node itself.
    Unfence {
        /// Name of the node [default: the node on this machine, if rushkvctl connects to its socket]
        node: Option<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Partition {
    /// List all partitions with their leaders and replicas
    List,
    /// Show the partition of a key
    Show {
        /// The key
        key: OsString,
    },
    /// Compare the replicas of partitions; exits with 0 if they are identical, and with 5 otherwise
    ///
    /// Prints one line per replica, with a hash of all its records at the same log index. AGREEMENT is "same" if all
    /// replicas are identical, "incomplete" if some did not respond but the others are identical, and "majority" if
    /// some differ from the majority and will be replaced. It is "none" if there is no majority: the partition then
    /// serves only stale reads. The cluster also checks every partition once a minute.
    Check {
        /// Partition numbers [default: all]
        #[arg(value_parser = partition)]
        partitions: Vec<u32>,
    },
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Secret {
    /// Create a file with the secret of a new cluster
    ///
    /// Copy the file to every node, and keep one safe copy for restores. Whoever can read it controls the cluster.
    Generate {
        /// The file to create
        #[arg(value_parser = text::path())]
        file: PathBuf,
    },
    /// Replace the secret of a running cluster in two steps
    ///
    /// The first run adds a new secret to the file. Nodes then issue certificates with it, and still accept the old
    /// one. Copy the file to every node, give clients the new CA or URL, and run the command again with the
    /// --retire that the first run has printed. This removes the old secret. Copy the file to every node again. Each step is refused until all nodes use the current
    /// file.
    Rotate {
        /// The file with the secret of the cluster
        file: PathBuf,
        /// Remove the old secret, whose CA has this ID in `rushkvctl security status`
        #[arg(long, value_name = "CA_ID")]
        retire: Option<String>,
        /// Remove the old secret although some nodes are down or lack the new one, which cuts them off
        #[arg(long)]
        force: bool,
    },
    /// Print a cluster's certificate authority (CA), which clients use to verify the nodes
    Ca {
        /// The file with the secret of the cluster
        file: PathBuf,
    },
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Security {
    /// Show whether each node requires TLS, which certificate authorities (CAs) it trusts, and its problems
    ///
    /// STATE is "secured" if all connections need TLS, "transition" if the node also accepts connections without TLS,
    /// and "open" if it does not use TLS. CAS lists the CAs that the node trusts. The first one issues its
    /// certificates. DAYS LEFT is the time until the certificate in tls.cert_file expires.
    Status,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum User {
    /// Add a user, and print its token
    ///
    /// The cluster stores only a hash of the token, so the token can't be shown again. If it is lost, create a new one
    /// with `rushkvctl user rotate`.
    Add {
        /// Name of the user
        name: String,
        /// What the user may do: 'read,write app/*', monitor, admin, ...; repeat the flag for more rules
        #[arg(long, value_name = "RULE", required = true)]
        allow: Vec<OsString>,
        /// Lifetime of the token: 12h, 90d [default: unlimited]
        #[arg(long, value_name = "TIME", value_parser = text::duration)]
        expires_in: Option<Duration>,
        /// Do not create a token; for the user "anonymous", which stands for clients that can't send one
        #[arg(long, conflicts_with = "expires_in")]
        no_token: bool,
    },
    /// Make users, rules, tokens and quotas match a file, and print what has changed
    ///
    /// Each user in the file gets exactly its rules and its tokens. A token file contains "rushkv-token-" and 64 random
    /// hexadecimal digits. Relative paths start at the directory of the file.
    ///
    /// A token that was revoked, or has an expiry, stays so. The command then warns, and keeps the live tokens of that user.
    /// Rights that `user allow` or `user remove` has taken away, and a quota that `quota set` has lowered, also stay so, until
    /// their entry in the file gives more than before.
    #[command(after_long_help = APPLY_EXAMPLE)]
    Apply {
        /// The TOML file with the users
        file: PathBuf,
        /// Print what would change, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Remove the users that are not in the file; if it has [quotas], also the other quotas
        #[arg(long)]
        prune: bool,
        /// Confirm that --prune removes exactly this many users; needed to remove most of them
        #[arg(long, value_name = "COUNT", requires = "prune")]
        prune_count: Option<u32>,
        /// Also give back the rights and quotas that were taken away by hand
        #[arg(long)]
        force: bool,
    },
    /// List all users with their rules and tokens
    List,
    /// Replace the rules of a user
    Allow {
        /// Name of the user
        name: String,
        /// Keep the current rules, and add these
        #[arg(long)]
        add: bool,
        /// Take away all rules, but keep the tokens; prints the command that undoes this
        #[arg(long, conflicts_with_all = ["add", "rules"])]
        none: bool,
        /// What the user may do: 'read,write app/*', monitor, admin, ...
        #[arg(value_name = "RULE", required_unless_present = "none")]
        rules: Vec<OsString>,
    },
    /// Create a new token for a user, and expire the old ones after a grace period
    Rotate {
        /// Name of the user
        name: String,
        /// How long the other tokens stay valid; 0 revokes them immediately
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = text::period)]
        grace: Duration,
        /// Keep the other tokens, for example to give each application its own
        #[arg(long, conflicts_with = "grace")]
        keep: bool,
        /// Lifetime of the new token: 12h, 90d, never [default: that of the user's newest token]
        #[arg(long, value_name = "TIME")]
        expires_in: Option<users::Lifetime>,
    },
    /// Revoke a token
    Revoke {
        /// Name of the user
        name: String,
        /// ID of the token, which `rushkvctl user list` shows; or the token itself
        #[arg(value_name = "TOKEN_ID")]
        token: String,
    },
    /// Remove a user, and revoke all its tokens
    Remove {
        /// Name of the user
        name: String,
    },
}

/// Parses the number of a partition: `1`, or `p1` as in log messages.
fn partition(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix('p').unwrap_or(text);
    number
        .parse()
        .map_err(|_| "expected a partition number; `rushkvctl partition list` shows them".to_string())
}
