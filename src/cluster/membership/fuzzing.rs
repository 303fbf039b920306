//! Fuzz target: checks that the bootstrap logic can handle any combination of peer states.

use prost::Message as _;

use super::bootstrap::plan::{PeerResponse, compare_clusters, decide, decide_after_dissolution};
use crate::proto::v1;

/// Makes all bootstrap decisions for one fuzzer input. The input is a sequence of encoded peer states, each preceded by
/// its length in one byte. The first state is this node's own, and the others belong to its peers. A length of 0 stands
/// for a peer that does not respond.
pub fn forming(input: &[u8]) -> bool {
    let mut rest = input;
    let mut peer_states = Vec::new();
    while let [length, tail @ ..] = rest {
        let (bytes, after) = tail.split_at(tail.len().min(usize::from(*length)));
        peer_states.push(v1::PeerState::decode(bytes).ok().filter(|_| *length > 0));
        rest = after;
    }
    let mut peer_states = peer_states.into_iter();
    let Some(Some(me)) = peer_states.next() else { return false };
    let responses: Vec<PeerResponse> = peer_states
        .zip(0..8)
        .map(|(peer_state, at)| PeerResponse {
            entry: format!("h{at}:1"),
            address: format!("h{at}:1"),
            peer_state,
        })
        .collect();
    decide(&me, &responses);
    compare_clusters(&me, &responses);
    let join_intent =
        v1::JoinIntent { cluster_id: "c1".into(), left_disk_id: "d0".into(), ..Default::default() };
    decide_after_dissolution(&join_intent, &me, &responses);
    true
}

fn peer_state(name: &str, cluster_id: &str) -> v1::PeerState {
    let node = v1::Member {
        name: name.into(),
        address: format!("{name}:1"),
        weight: 1,
        disk_id: name.repeat(2),
        ..Default::default()
    };
    let settings =
        v1::ClusterSettings { cluster_name: "n".into(), replicas: 3, partitions: 4, awaits_restore: false };
    let members = if cluster_id.is_empty() { vec![] } else { vec![node.clone()] };
    v1::PeerState {
        node: Some(node),
        settings: Some(settings),
        seen: ["aa", "bb"].map(|node| v1::SeenPeer { entry: format!("{node}:1"), node: node.into() }).into(),
        cluster_id: cluster_id.into(),
        members,
        protocol_min: 1,
        protocol_max: 1,
        process_id: name.into(),
        ..Default::default()
    }
}

pub fn bootstrap_seeds() -> Vec<Vec<u8>> {
    let framed = |peer_state: v1::PeerState| {
        let bytes = peer_state.encode_to_vec();
        [vec![bytes.len() as u8], bytes].concat()
    };
    let peers = |clusters: [&str; 2]| {
        [framed(peer_state("a", clusters[0])), framed(peer_state("b", clusters[1])), vec![0]].concat()
    };
    vec![peers(["", ""]), peers(["", "c1"]), peers(["c1", "c2"]), peers(["c1", ""])]
}
