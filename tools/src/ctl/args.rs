//! Defines the command line of rushkvctl.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::terminal;
use crate::terminal::{Common, text};

const EXAMPLES: &str = "Examples:
  rushkvctl cluster info
  rushkvctl cluster health && echo healthy
  rushkvctl cluster upgrade-check && ssh node2 systemctl restart rushkv
  rushkvctl --server db1:8080,db2:8080 node list
  rushkvctl partition list -o json
  rushkvctl partition show user:1
  rushkvctl plan leave node4
  rushkvctl apply leave/node4/3f2a91c0
  rushkvctl plan set replicas=5 --now
  rushkvctl moves --watch
  rushkvctl node drain node2
  rushkvctl node compact node2
  rushkvctl partition check && echo consistent
  rushkvctl secret generate /etc/rushkv/cluster.secret
  rushkvctl security status
  rushkvctl user add app --allow 'read,write app/*'

`cluster health` exits with 0 if the cluster is healthy, and with 5 otherwise.";

const USER_EXAMPLES: &str = "Examples:
  rushkvctl user add app --allow 'read,write app/*'
  rushkvctl user add dashboard --allow monitor --expires-in 90d
  rushkvctl user add alice --allow monitor,admin --allow 'read *'
  rushkvctl user allow app 'read app/*' 'read,write app/tmp/*'
  rushkvctl user rotate app --grace 1h
  rushkvctl user revoke app 32ed2a8b

Rules:
  read PREFIX*         read the keys that start with PREFIX
  write PREFIX*        put and delete these keys
  read,write PREFIX*   both
  monitor              read the state of the cluster and its metrics
  admin                change the cluster and its users

Everything else is denied. A new user has one token. Give it to the clients that act as this user.
A cluster without a secret file does not check tokens: every client that can connect has full access.";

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
    /// Show the state of the cluster, and add or remove nodes
    #[command(subcommand)]
    Cluster(Cluster),
    /// List, drain, compact and replace nodes
    #[command(subcommand)]
    Node(Node),
    /// List partitions, and compare their replicas
    #[command(subcommand)]
    Partition(Partition),
    /// Preview a change to the cluster
    ///
    /// The plan shows which replicas would move, the size of their data, how many failures the cluster would tolerate,
    /// and every reason why the change is impossible. To apply the plan, use `rushkvctl apply`, or add --now.
    Plan(Plan),
    /// Apply a plan
    ///
    /// Fails if the cluster has changed since the plan was made.
    Apply {
        /// ID of the plan, which `rushkvctl plan` prints
        plan: String,
    },
    /// List the replicas that are moving or waiting to move
    Moves {
        /// Show the progress until all replicas have moved
        #[arg(long)]
        watch: bool,
    },
    /// Pause all moves, for example during a peak in load
    ///
    /// Copies in progress are completed. Until `rushkvctl resume`, the cluster does not replace a node that fails.
    Pause,
    /// Resume moves after a pause
    Resume,
    /// Undo the last change that moved replicas
    ///
    /// This restores the members, the weights, the number of replicas and the placement. A node that has joined leaves
    /// again. A change can't be cancelled once all replicas have moved, or a node has failed or left.
    Cancel,
    /// Create or replace the secret of a cluster, and print its certificate authority
    #[command(subcommand)]
    Secret(Secret),
    /// Show how the nodes protect their connections
    #[command(subcommand)]
    Security(Security),
    /// Manage users, their rules and their tokens
    #[command(subcommand, after_help = USER_EXAMPLES)]
    User(User),
    /// Show the last 1,000 administrative changes, and who made them
    ///
    /// The log contains changes to users, nodes, settings and the secret, and compactions and recoveries. Each node also
    /// writes the entries to its own log, which keeps older ones.
    Audit,
}

#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct Plan {
    #[command(subcommand)]
    pub change: PlannedChange,

    /// Apply the plan immediately, unless the cluster would tolerate fewer failures or keep fewer copies of the data
    #[arg(long, global = true)]
    pub now: bool,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum PlannedChange {
    /// Add a node, which must be a single-node cluster that has never accepted writes
    Join {
        /// Address of the node (host:port)
        address: String,
    },
    /// Move all replicas off a node, then remove it from the cluster
    Leave {
        /// Name of the node
        node: String,
    },
    /// Move the replicas of a node that is down to other nodes
    ///
    /// The node stays a member, and can return. To remove it afterwards, use `rushkvctl cluster leave`.
    Replace {
        /// Name of the node
        node: String,
        /// Address (host:port) of a new node that joins and takes over the replicas
        address: Option<String>,
    },
    /// Change the number of replicas, or the weight of a node
    Set {
        /// replicas=5, or weight NODE=2
        #[arg(required = true, num_args = 1..=2)]
        change: Vec<String>,
    },
    /// Distribute the replicas according to the weights of the nodes
    Rebalance,
}

#[derive(Debug, Clone, PartialEq, Subcommand)]
pub enum Cluster {
    /// Show nodes, partition health, replication lag and epoch
    Info,
    /// List all problems; exits with 0 if the cluster is healthy, and with 5 otherwise
    ///
    /// A cluster is healthy if every partition has a leader and all its replicas, no node is missing, and no disk is
    /// low. The number of replicas is limited by the number of nodes, so a single node can be healthy, too.
    /// Problems that don't affect availability, such as a drained node, don't change the exit code.
    Health {
        /// Check whether this node can be restarted without an outage; exits with 0 if so, and with 5 otherwise
        ///
        /// Also exits with 5 if the node does not respond and no leader can confirm that it is down. If it is down,
        /// start it.
        #[arg(long, value_name = "NODE")]
        for_restart: Option<String>,
    },
    /// Check whether the next node can be upgraded; exits with 0 if so, and with 5 otherwise
    ///
    /// An upgrade restarts the node. The check succeeds if every partition keeps a majority while any one of the
    /// running nodes restarts.
    UpgradeCheck,
    /// Add a node, which must be a single-node cluster that has never accepted writes
    Join {
        /// Address of the node (host:port)
        address: String,
    },
    /// Move all replicas off a node, then remove it from the cluster
    Leave {
        /// Name of the node
        node: String,
        /// Remove the node even if the cluster will tolerate fewer failures, or if other nodes can't be reached
        #[arg(long)]
        yes: bool,
        /// Cancel the removal, and keep a node that is still leaving
        #[arg(long, conflicts_with = "yes")]
        cancel: bool,
    },
    /// List the settings that can change while the cluster is running
    ///
    /// `rushkvctl audit` shows who has changed them, and their old values.
    Settings,
    /// Change a cluster setting
    Set {
        /// The setting and its new value: replicas=5, replace_after=30m
        #[arg(value_name = "NAME=VALUE", value_parser = assignment)]
        setting: (String, String),
        /// Change the setting even if the cluster will tolerate fewer failures
        #[arg(long)]
        yes: bool,
    },
    /// Start a scrub on every node
    ///
    /// A scrub reads and verifies all records on a node's disk. Each node also runs one every day, unless you change
    /// the setting `scrub_interval`. A replica that fails verification is quarantined, and replaced if its partition
    /// has three replicas or more. `rushkvctl cluster health` reports it.
    Scrub,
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
    /// that of smaller values is only reused.
    Compact {
        /// Name of the node
        node: String,
    },
    /// Move the replicas of a failed node to other nodes now
    ///
    /// The cluster does this automatically for a node that does not respond for `cluster.replace_after`, unless too
    /// many nodes are down. The node stays a member. If it returns, it receives replicas again. To remove it, use
    /// `rushkvctl cluster leave`.
    Replace {
        /// Name of the node
        node: String,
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
    /// Copy the file to every node, and to no other machine. Whoever can read it controls the cluster.
    Generate {
        /// The file to create
        file: PathBuf,
    },
    /// Replace the secret of a running cluster in two steps
    ///
    /// The first run adds a new secret to the file. Nodes then issue certificates with it, and still accept the old
    /// one. Copy the file to every node, give clients the new CA or URL, and run the command again. The second run
    /// removes the old secret. Copy the file to every node again. Each step is refused until all nodes use the current
    /// file.
    Rotate {
        /// The file with the secret of the cluster
        file: PathBuf,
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
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires_in: Option<Duration>,
        /// Do not create a token; for the user "anonymous", which stands for clients that can't send one
        #[arg(long, conflicts_with = "expires_in")]
        no_token: bool,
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
        /// What the user may do: 'read,write app/*', monitor, admin, ...
        #[arg(value_name = "RULE", required = true)]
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
        /// Lifetime of the new token: 12h, 90d [default: unlimited]
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires_in: Option<Duration>,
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

/// Parses a setting and its value.
fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as replicas=5")?;
    Ok((name.into(), value.into()))
}

/// Parses the time after which a token expires.
fn lifetime(text: &str) -> Result<Duration, String> {
    match text::period(text)? {
        Duration::ZERO => Err("must be greater than 0".into()),
        lifetime => Ok(lifetime),
    }
}

/// Parses the number of a partition: `1`, or `p1` as in log messages.
fn partition(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix('p').unwrap_or(text);
    number
        .parse()
        .map_err(|_| "expected a partition number; `rushkvctl partition list` shows them".to_string())
}
