//! Hints for error messages, shared by several modules. No hint recommends deleting data: a node that fails may hold the
//! only copy.

/// Hint for a data directory from which acknowledged writes are missing.
pub const START_OVER: &str = "in a cluster of three or more nodes, remove this node (on another node: \
                              rushkvctl cluster leave NODE --yes --wait); once that has succeeded, move its data_dir \
                              away and start it again with a member in its peers \
                              (don't restore an older copy: it lacks acknowledged writes); in a smaller \
                              cluster, restore the whole data_dir, including wal, from a copy that was taken \
                              while the node was stopped";

/// Hint for intact data of an unknown version or kind.
pub const START_NEWER: &str = "start the newer version of rushkv that wrote it";

/// Hint for a group without a majority.
pub const START_OR_RECOVER: &str = "start their nodes or, if their disks are lost, see rushkv recover --help";
