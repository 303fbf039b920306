//! Hints for error messages, shared by several modules. No hint recommends deleting data: a node that fails may hold the
//! only copy.

/// Hint for a data directory from which acknowledged writes are missing.
pub const START_OVER: &str = "if this is the only node, restore a backup, or save the intact records with rushkv salvage; with \
                              two nodes, use rushkv recover on the other one; with more, move the data_dir away (don't restore \
                              an older copy: it lacks acknowledged writes), start this node with a member in its peers, and run \
                              on a member: rushkvctl node replace NODE HOST:PORT; see docs/operations/replace-node.md";

/// Hint for a corrupted replica that no other one can replace.
pub const SAVE_LAST_COPY: &str = "no other replica can replace it: restore a backup, or stop the node and save the intact \
                                  records with rushkv salvage; see docs/operations/corrupted-node.md";

/// Hint for intact data of an unknown version or kind.
pub const START_NEWER: &str = "start the newer version of rushkv that wrote it";

/// Hint for a group without a majority.
pub const START_OR_RECOVER: &str = "start their nodes or, if their disks are lost, see rushkv recover --help";

/// Hint for the data directory of a member that was removed.
pub const REJOIN: &str = "to set its data aside and join again, run on the node: rushkvctl node rejoin";
