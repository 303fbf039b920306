//! Maps each gRPC method to the right that its callers need. Methods without an entry are rejected.

use super::Action;

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Anyone, even without a token.
    Anyone,
    /// Every user, regardless of the user's rules.
    AnyUser,
    /// Users whose rules allow the call for all of its keys. The service checks this after it has decoded the request.
    Keys,
    /// Users whose rules allow this action in the cluster.
    Cluster(Action),
    /// Other nodes of the cluster.
    Nodes,
}

/// All methods, sorted by path.
pub const METHODS: [(&str, Right); 57] = {
    use Action::{Admin, Monitor};
    use Right::{AnyUser, Anyone, Cluster, Keys, Nodes};
    [
        ("/grpc.health.v1.Health/Check", Anyone),
        ("/grpc.health.v1.Health/Watch", Anyone),
        // A client that sends requests on such a stream and reads no responses makes the node buffer up to 4 MiB.
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", AnyUser),
        ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", AnyUser),
        ("/rushkv.RushKV/Delete", Keys),
        ("/rushkv.RushKV/Get", Keys),
        ("/rushkv.RushKV/GetClusterInfo", Cluster(Monitor)),
        ("/rushkv.RushKV/Join", Cluster(Admin)),
        ("/rushkv.RushKV/Leave", Cluster(Admin)),
        ("/rushkv.RushKV/Put", Keys),
        ("/rushkv.v1.Cluster/Info", Cluster(Monitor)),
        ("/rushkv.v1.Cluster/Join", Cluster(Admin)),
        ("/rushkv.v1.Cluster/Leave", Cluster(Admin)),
        ("/rushkv.v1.Cluster/ListNodes", Cluster(Monitor)),
        ("/rushkv.v1.Cluster/ListPartitions", Cluster(Monitor)),
        // Clients need these two methods to find the leader for a key. Only users with the monitor right receive
        // further details.
        ("/rushkv.v1.Cluster/LocateKey", AnyUser),
        ("/rushkv.v1.Cluster/WatchTopology", AnyUser),
        ("/rushkv.v1.Kv/Add", Keys),
        ("/rushkv.v1.Kv/BatchGet", Keys),
        ("/rushkv.v1.Kv/BatchWrite", Keys),
        ("/rushkv.v1.Kv/Delete", Keys),
        ("/rushkv.v1.Kv/Get", Keys),
        ("/rushkv.v1.Kv/Pipeline", Keys),
        ("/rushkv.v1.Kv/Put", Keys),
        ("/rushkv.v1.Kv/Scan", Keys),
        ("/rushkv.v1.Kv/Touch", Keys),
        // Some of these calls read or move a lot of data, which can slow down the cluster.
        ("/rushkv.v1.Maintenance/ApplyPlan", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/ChangeSetting", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/CheckConsistency", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/Compact", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/ControlMoves", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/Drain", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/ListMoves", Cluster(Monitor)),
        // To plan a join, the node connects to an address that the caller chooses.
        ("/rushkv.v1.Maintenance/PlanChange", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/ReplaceNode", Cluster(Admin)),
        ("/rushkv.v1.Maintenance/Scrub", Cluster(Admin)),
        ("/rushkv.v1.Peer/Admit", Nodes),
        ("/rushkv.v1.Peer/CompactHere", Nodes),
        ("/rushkv.v1.Peer/ComparePartition", Nodes),
        ("/rushkv.v1.Peer/Describe", Nodes),
        ("/rushkv.v1.Peer/Dissolve", Nodes),
        ("/rushkv.v1.Peer/HashAt", Nodes),
        ("/rushkv.v1.Peer/Hello", Nodes),
        ("/rushkv.v1.Peer/Membership", Nodes),
        ("/rushkv.v1.Peer/Prepare", Nodes),
        ("/rushkv.v1.Peer/Propose", Nodes),
        ("/rushkv.v1.Peer/ReadKeys", Nodes),
        ("/rushkv.v1.Peer/ReadRange", Nodes),
        ("/rushkv.v1.Peer/ScrubHere", Nodes),
        ("/rushkv.v1.Transport/Exchange", Nodes),
        ("/rushkv.v1.Users/AddToken", Cluster(Admin)),
        ("/rushkv.v1.Users/AddUser", Cluster(Admin)),
        ("/rushkv.v1.Users/ListAuditLog", Cluster(Admin)),
        ("/rushkv.v1.Users/ListUsers", Cluster(Admin)),
        ("/rushkv.v1.Users/RemoveUser", Cluster(Admin)),
        ("/rushkv.v1.Users/RevokeToken", Cluster(Admin)),
        ("/rushkv.v1.Users/SetRules", Cluster(Admin)),
    ]
};

/// Returns the right that callers of `path` (`/service/method`) need, or `None` if there is no such method.
pub fn right(path: &str) -> Option<Right> {
    let index = METHODS.binary_search_by(|(known, _)| (*known).cmp(path)).ok()?;
    Some(METHODS[index].1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use super::*;

    #[test]
    fn every_method_of_the_protocol_needs_a_right() {
        let files = prost_types::FileDescriptorSet::decode(crate::proto::DESCRIPTORS).unwrap();
        let mut paths = BTreeSet::new();
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    paths.insert(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
                }
            }
        }
        let listed: BTreeSet<String> = (METHODS.iter().map(|(path, _)| path.to_string()))
            .filter(|path| !path.starts_with("/grpc."))
            .collect();
        assert_eq!(listed, paths);
    }

    #[test]
    fn methods_are_found_by_their_exact_path() {
        assert!(METHODS.is_sorted_by(|(path, _), (next, _)| path < next));
        for (path, expected) in METHODS {
            assert_eq!(right(path), Some(expected), "{path}");
        }
        for path in ["", "/", "/rushkv.v1.Kv/put", "/rushkv.v1.Kv/Put/", "rushkv.v1.Kv/Put", "/x/Put"] {
            assert_eq!(right(path), None, "{path}");
        }
    }

    #[test]
    fn only_health_checks_need_no_token() {
        for (path, right) in METHODS {
            assert_eq!(right == Right::Anyone, path.starts_with("/grpc.health."), "{path}");
        }
    }

    #[test]
    fn calls_between_nodes_are_reserved_for_nodes() {
        for (path, right) in METHODS {
            let is_internal =
                path.starts_with("/rushkv.v1.Peer/") || path.starts_with("/rushkv.v1.Transport/");
            assert_eq!(right == Right::Nodes, is_internal, "{path}");
        }
    }
}
