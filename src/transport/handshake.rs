//! The handshake between two nodes. Before they exchange messages, it checks the cluster, the node numbers, the message
//! class and the protocol version.
//!
//! The handshake detects nodes that were moved or wiped, or that belong to another cluster, before any of their
//! messages is read. It contains no secret, so it protects against mistakes but not against attacks.

use bytes::Bytes;

use crate::limits::ID_BYTES_MAX;
use crate::proto::v1::{self, MessageClass};
use crate::raft::Class;
use crate::types::NodeId;

/// The oldest version of the protocol between nodes that this program supports. Two nodes use the newest version that
/// both of them support, so that nodes can be upgraded one by one. Version 1 was only used during development.
pub const PROTOCOL_MIN: u32 = 2;
/// The newest protocol version that this program supports.
pub const PROTOCOL_MAX: u32 = 3;

/// The identity of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Local {
    pub cluster_id: String,
    pub number: NodeId,
}

/// The result of a successful handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Accepted {
    pub from: NodeId,
    pub class: Class,
    /// The protocol version that both nodes use.
    pub protocol: u32,
}

/// The reason why a handshake was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub(super) struct Rejection {
    /// One of [`REASONS`]. It is used as a metric label.
    pub reason: &'static str,
    pub why: String,
}

/// All possible values of [`Rejection::reason`].
pub(super) const REASONS: [&str; 7] =
    ["no_cluster", "malformed", "cluster", "node", "protocol", "class", "outdated"];

/// Returns the handshake that this node sends to `to`.
pub(super) fn offer(local: &Local, to: NodeId, class: Class, greeting: Bytes) -> v1::Handshake {
    v1::Handshake {
        cluster_id: local.cluster_id.clone(),
        from_node: local.number.0,
        to_node: to.0,
        class: class_to_wire(class).into(),
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        greeting,
    }
}

/// Checks another node's handshake.
///
/// Any node of the same cluster is accepted, even if it is unknown to this node. After a long absence, this node may
/// not know any of the current members, and can only learn about them from their messages.
pub(super) fn check(local: &Local, theirs: &v1::Handshake) -> Result<Accepted, Rejection> {
    let refuse = |reason, why| Err(Rejection { reason, why });
    let own = local.number;
    let from = NodeId(theirs.from_node);
    if theirs.cluster_id.is_empty() || theirs.cluster_id.len() > ID_BYTES_MAX {
        return refuse(
            "malformed",
            format!("{from} sent no valid cluster id; {own} is in {}", local.cluster_id),
        );
    }
    if theirs.cluster_id != local.cluster_id {
        let why = format!("{from} is in cluster {}, but {own} is in {}", theirs.cluster_id, local.cluster_id);
        return refuse("cluster", why);
    }
    if theirs.to_node != own.0 {
        return refuse("node", format!("{from} expected {}, but this is {own}", NodeId(theirs.to_node)));
    }
    if from == own {
        return refuse("node", format!("the peer claims to be {own}, which is this node itself"));
    }
    let (min, max) = (theirs.protocol_min, theirs.protocol_max);
    let protocol = max.min(PROTOCOL_MAX);
    if min > max || protocol < min.max(PROTOCOL_MIN) {
        let why = format!(
            "{from} supports protocol versions {min} to {max}, but {own} supports {PROTOCOL_MIN} to \
             {PROTOCOL_MAX}; upgrade the older node"
        );
        return refuse("protocol", why);
    }
    match class_from_wire(theirs.class) {
        Some(class) => Ok(Accepted { from, class, protocol }),
        None => {
            let why =
                format!("{from} sends messages of class {}, which {own} does not support", theirs.class);
            refuse("class", why)
        }
    }
}

/// Checks the response to this node's handshake. It must come from the expected peer and be for the same message class.
pub(super) fn check_answer(
    local: &Local,
    peer: NodeId,
    class: Class,
    theirs: &v1::Handshake,
) -> Result<Accepted, Rejection> {
    let accepted = check(local, theirs)?;
    if accepted.from != peer {
        let why = format!("expected {peer}, but {} responded", accepted.from);
        return Err(Rejection { reason: "node", why });
    }
    if accepted.class != class {
        let why = format!("{peer} responded for class {} instead of {}", name(accepted.class), name(class));
        return Err(Rejection { reason: "class", why });
    }
    Ok(accepted)
}

/// All message classes, in the order of [`index`].
pub(super) const CLASSES: [Class; 4] = [Class::Control, Class::Append, Class::Snapshot, Class::Probe];

/// Returns the position of a class in [`CLASSES`].
pub(super) fn index(class: Class) -> usize {
    class as usize
}

/// Returns the name of a class in metrics and log messages.
pub(super) fn name(class: Class) -> &'static str {
    ["control", "append", "snapshot", "probe"][index(class)]
}

fn class_to_wire(class: Class) -> MessageClass {
    match class {
        Class::Control => MessageClass::Control,
        Class::Append => MessageClass::Append,
        Class::Snapshot => MessageClass::Snapshot,
        Class::Probe => MessageClass::Probe,
    }
}

fn class_from_wire(number: i32) -> Option<Class> {
    CLASSES.into_iter().find(|class| i32::from(class_to_wire(*class)) == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(number: u32) -> Local {
        Local { cluster_id: "c1".to_string(), number: NodeId(number) }
    }

    #[test]
    fn a_handshake_is_accepted_by_the_expected_node() {
        for class in CLASSES {
            let offer = offer(&local(1), NodeId(2), class, Bytes::new());
            let accepted = check(&local(2), &offer).unwrap();
            assert_eq!(accepted, Accepted { from: NodeId(1), class, protocol: PROTOCOL_MAX });
        }
    }

    /// A modification of a valid handshake.
    type Change = fn(&mut v1::Handshake);

    #[test]
    fn every_field_is_checked_and_the_refusal_names_both_nodes() {
        let cases: [(&str, Change, &[&str]); 9] = [
            ("malformed", |h| h.cluster_id.clear(), &["n1", "n2", "c1"]),
            ("malformed", |h| h.cluster_id = "x".repeat(10_000), &["n1", "n2", "c1"]),
            ("cluster", |h| h.cluster_id = "other".to_string(), &["n1", "n2", "c1", "other"]),
            ("node", |h| h.to_node = 3, &["n1", "n2", "n3"]),
            ("node", |h| h.from_node = 2, &["n2", "itself"]),
            (
                "protocol",
                |h| (h.protocol_min, h.protocol_max) = (PROTOCOL_MAX + 1, 9),
                &["n1", "n2", "4 to 9"],
            ),
            ("protocol", |h| (h.protocol_min, h.protocol_max) = (0, PROTOCOL_MIN - 1), &["n1", "0 to 1"]),
            ("protocol", |h| (h.protocol_min, h.protocol_max) = (5, 1), &["5 to 1"]),
            ("class", |h| h.class = 77, &["n1", "n2", "77"]),
        ];
        for (reason, change, words) in cases {
            let mut offer = offer(&local(1), NodeId(2), Class::Append, Bytes::new());
            change(&mut offer);
            let refusal = check(&local(2), &offer).unwrap_err();
            assert_eq!(refusal.reason, reason, "{refusal}");
            assert!(REASONS.contains(&refusal.reason));
            assert!(words.iter().all(|word| refusal.why.contains(word)), "{refusal}");
        }
        let mut none = offer(&local(1), NodeId(2), Class::Append, Bytes::new());
        none.class = MessageClass::Unspecified.into();
        assert_eq!(check(&local(2), &none).unwrap_err().reason, "class");
    }

    #[test]
    fn nodes_use_the_newest_common_version() {
        let mut offer = offer(&local(1), NodeId(2), Class::Append, Bytes::new());
        offer.protocol_max = PROTOCOL_MAX + 5;
        assert_eq!(check(&local(2), &offer).unwrap().protocol, PROTOCOL_MAX);
    }

    #[test]
    fn a_response_from_another_node_or_class_is_rejected() {
        let answer = offer(&local(2), NodeId(1), Class::Append, Bytes::new());
        assert!(check_answer(&local(1), NodeId(2), Class::Append, &answer).is_ok());
        assert_eq!(check_answer(&local(1), NodeId(3), Class::Append, &answer).unwrap_err().reason, "node");
        assert_eq!(check_answer(&local(1), NodeId(2), Class::Control, &answer).unwrap_err().reason, "class");
    }
}
