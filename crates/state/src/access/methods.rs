//! The table of all gRPC methods: who may call each of them, and which limits apply. The server rejects methods without
//! a row, and no column has a default. A test of the server compares the table with the descriptors.

/// A gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method {
    /// `/service/method`.
    pub path: &'static str,
    pub right: Right,
    pub effect: Effect,
    pub response: Size,
    pub pool: Pool,
    pub lifetime: Lifetime,
}

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Anyone, even without a token.
    Anyone,
    /// Every user, regardless of the user's rules.
    AnyUser,
    /// Users whose rules allow the call for all of its keys. The service checks this after it has decoded the request.
    Keys,
    /// Users with the rule `monitor`.
    Monitor,
    /// Users with the rule `admin`.
    Admin,
    /// Like `Admin`, but the call needs a token even while the cluster moves to TLS, because its effect outlasts the move.
    ChangeUsers,
    /// Users with the rule `backup`.
    Backup,
    /// Other nodes of the cluster.
    Nodes,
}

/// Whether a call changes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// If there is no memory for the response, it is replaced by an error.
    Read,
    /// The response is always sent, because an error would claim that the change did not happen.
    Write,
}

/// The usual size of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    Small,
    /// The call starts only if there is memory for a message of the maximum size.
    Large,
}

/// The pool that limits the number of concurrent calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    Calls,
    Streams,
    /// Each connection has its own, so that a busy node still reports its health.
    Probes,
    /// The transport applies its own limits, because replication must continue under load.
    Transport,
}

/// How long a call lasts. Responses of more than one message end when the caller loses its rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// One request and one response, within a deadline.
    Unary,
    /// One request and several responses, within a deadline.
    Finite,
    /// One request, and responses until the server stops.
    Endless,
    /// Requests and responses until the server stops.
    Duplex,
    /// Each request is a call of its own. The service checks and counts these calls, and ends the stream.
    Pipelined,
}

/// All methods, sorted by path.
#[rustfmt::skip]
pub const METHODS: &[Method] = {
    use Effect::{Read, Write};
    use Lifetime::{Duplex, Endless, Finite, Pipelined, Unary};
    use Pool::{Calls, Probes, Streams, Transport};
    use Right::{Admin, AnyUser, Anyone, Backup, ChangeUsers, Keys, Monitor, Nodes};
    use Size::{Large, Small};
    const fn row(
        path: &'static str, right: Right, effect: Effect, response: Size, pool: Pool, lifetime: Lifetime,
    ) -> Method {
        Method { path, right, effect, response, pool, lifetime }
    }
    &[
        row("/grpc.health.v1.Health/Check",            Anyone,      Read,  Small, Probes,    Unary),
        row("/grpc.health.v1.Health/Watch",            Anyone,      Read,  Small, Probes,    Endless),
        row("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                                                       AnyUser,     Read,  Small, Streams,   Duplex),
        row("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
                                                       AnyUser,     Read,  Small, Streams,   Duplex),
        row("/rushkv.RushKV/Delete",                   Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.RushKV/Get",                      Keys,        Read,  Small, Calls,     Unary),
        row("/rushkv.RushKV/GetClusterInfo",           Monitor,     Read,  Small, Calls,     Unary),
        row("/rushkv.RushKV/Join",                     Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.RushKV/Leave",                    Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.RushKV/Put",                      Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/BeginRestore",          ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/ClearPartition",        ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/FinishRestore",         ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/ForgetTarget",          Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/ImportRecords",         ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/LeaseTarget",           Backup,      Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/ReadChanges",           Backup,      Read,  Large, Calls,     Unary),
        row("/rushkv.v1.Backup/ReportBackup",          Backup,      Write, Small, Calls,     Unary),
        row("/rushkv.v1.Backup/TakeCut",               Backup,      Read,  Large, Calls,     Unary),
        row("/rushkv.v1.Cluster/Identify",             AnyUser,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Cluster/Info",                 Monitor,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Cluster/Join",                 Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Cluster/Leave",                Admin,       Write, Small, Calls,     Unary),
        // Clients need LocateKey and WatchTopology to find the leader for a key. Only users with the monitor right receive
        // further details.
        row("/rushkv.v1.Cluster/LocateKey",            AnyUser,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Cluster/Overview",             Monitor,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Cluster/WatchTopology",        AnyUser,     Read,  Small, Streams,   Endless),
        row("/rushkv.v1.Kv/Add",                       Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/BatchGet",                  Keys,        Read,  Large, Calls,     Unary),
        row("/rushkv.v1.Kv/BatchWrite",                Keys,        Write, Large, Calls,     Unary),
        row("/rushkv.v1.Kv/CloseSnapshot",             Keys,        Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Count",                     Keys,        Read,  Large, Calls,     Unary),
        row("/rushkv.v1.Kv/Delete",                    Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/DeleteRange",               Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Get",                       Keys,        Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Kv/OpenSnapshot",              Keys,        Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Pipeline",                  Keys,        Write, Small, Streams,   Pipelined),
        row("/rushkv.v1.Kv/Put",                       Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Scan",                      Keys,        Read,  Large, Calls,     Finite),
        row("/rushkv.v1.Kv/Touch",                     Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Txn",                       Keys,        Write, Small, Calls,     Unary),
        row("/rushkv.v1.Kv/Watch",                     Keys,        Read,  Small, Streams,   Endless),
        // Some of these calls read or move a lot of data, which can slow down the cluster.
        row("/rushkv.v1.Maintenance/AcceptLoss",       Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/ApplyPlan",        Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/CheckConsistency", Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Compact",          Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/ControlMoves",     Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Drain",            Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Init",             Admin,       Write, Small, Calls,     Unary),
        // To plan a join, the node connects to an address that the caller chooses.
        row("/rushkv.v1.Maintenance/ListMoves",        Monitor,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/PlanChange",       Admin,       Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Rejoin",           Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Scrub",            Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Maintenance/Unfence",          Admin,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Peer/AcceptLossHere",          Nodes,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Peer/Admit",                   Nodes,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Peer/Call",                    Nodes,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Peer/Dissolve",                Nodes,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Peer/Forward",                 Nodes,       Write, Small, Streams,   Pipelined),
        row("/rushkv.v1.Peer/Hello",                   Nodes,       Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Peer/Prepare",                 Nodes,       Write, Small, Calls,     Unary),
        row("/rushkv.v1.Transport/Exchange",           Nodes,       Write, Small, Transport, Duplex),
        // Without the monitor right, ListQuotas and Top show only the share of the caller.
        row("/rushkv.v1.Usage/ListQuotas",             AnyUser,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Usage/SetQuota",               ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Usage/Top",                    AnyUser,     Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Users/AddToken",               ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Users/AddUser",                ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Users/ApplyUsers",             ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Users/ListAuditLog",           Admin,       Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Users/ListUsers",              Admin,       Read,  Small, Calls,     Unary),
        row("/rushkv.v1.Users/RemoveUser",             ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Users/RevokeToken",            ChangeUsers, Write, Small, Calls,     Unary),
        row("/rushkv.v1.Users/SetRules",               ChangeUsers, Write, Small, Calls,     Unary),
    ]
};

/// Returns the method at `path` (`/service/method`), or `None` if there is no such method.
pub fn method(path: &str) -> Option<&'static Method> {
    METHODS.binary_search_by(|method| method.path.cmp(path)).ok().map(|index| &METHODS[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_found_by_their_exact_path() {
        assert!(METHODS.is_sorted_by(|one, next| one.path < next.path));
        for expected in METHODS {
            assert_eq!(method(expected.path), Some(expected));
        }
        for path in ["", "/", "/rushkv.v1.Kv/put", "/rushkv.v1.Kv/Put/", "rushkv.v1.Kv/Put", "/x/Put"] {
            assert_eq!(method(path), None, "{path}");
        }
    }

    #[test]
    fn the_columns_of_each_row_agree() {
        for Method { path, right, effect, pool, lifetime, .. } in METHODS {
            let is_in = |service: &str| path.starts_with(service);
            assert_eq!(*right == Right::Anyone, is_in("/grpc.health."), "{path}");
            assert_eq!(*right == Right::Anyone, *pool == Pool::Probes, "{path}");
            let is_internal = is_in("/rushkv.v1.Peer/") || is_in("/rushkv.v1.Transport/");
            assert_eq!(*right == Right::Nodes, is_internal, "{path}");
            let changes_users =
                (is_in("/rushkv.v1.Users/") || is_in("/rushkv.v1.Usage/")) && *effect == Effect::Write;
            let restores =
                ["Restore", "/ClearPartition", "/ImportRecords"].iter().any(|end| path.ends_with(end));
            assert_eq!(*right == Right::ChangeUsers, changes_users || restores, "{path}");
            let has_deadline = matches!(lifetime, Lifetime::Unary | Lifetime::Finite);
            assert!(has_deadline || *pool != Pool::Calls, "{path}");
        }
    }
}
