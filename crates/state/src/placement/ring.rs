//! A consistent-hash ring, which determines the order in which nodes follow a position in the hash space.

use rushkv_base::types::NodeId;
use xxhash_rust::xxh3::xxh3_64;

/// Number of points on the ring per unit of weight. With 128 points, the share of the ring that a node covers varies by
/// about 9 % (1 / sqrt(128)). [`place`](super::place) evens out these differences.
const POINTS_PER_WEIGHT: u32 = 128;

/// Separates the node name from the point number in the hashed bytes. Valid UTF-8 never contains this byte, so two
/// names can't lead to the same hashed bytes.
const SEPARATOR: u8 = 0xff;

/// A node that may hold replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub number: NodeId,
    /// The node's unique name, which determines its positions on the ring.
    pub name: String,
    /// Name of a group of nodes that fail together, such as a rack or a site. Nodes without a zone all belong to the
    /// empty one.
    pub zone: String,
    /// Share of the data relative to other nodes. 0 counts as 1.
    pub weight: u32,
}

impl Candidate {
    pub(super) fn weight(&self) -> u32 {
        self.weight.max(1)
    }
}

/// The sorted points of each candidate.
pub(super) struct Ring {
    points: Vec<Vec<u64>>,
}

impl Ring {
    pub(super) fn new(members: &[&Candidate]) -> Ring {
        Ring { points: members.iter().map(|member| points(member)).collect() }
    }

    /// Returns the indexes of all candidates, in the order in which they follow clockwise from `place`. Clockwise means
    /// towards larger hashes, wrapping around from the largest to the smallest.
    pub(super) fn clockwise(&self, place: u64) -> Vec<usize> {
        let mut order: Vec<(u64, usize)> = (self.points.iter().enumerate())
            .map(|(member, points)| {
                let next = points.partition_point(|point| *point < place);
                // After the last point, the ring continues with the first one.
                let point = points.get(next).unwrap_or(&points[0]);
                (point.wrapping_sub(place), member)
            })
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, member)| member).collect()
    }
}

/// Returns a node's positions on the ring: 128 points per unit of weight.
fn points(member: &Candidate) -> Vec<u64> {
    let mut hashed = member.name.clone().into_bytes();
    hashed.push(SEPARATOR);
    let stem = hashed.len();
    let mut points: Vec<u64> = (0..member.weight().saturating_mul(POINTS_PER_WEIGHT))
        .map(|i| {
            hashed.truncate(stem);
            hashed.extend_from_slice(&i.to_le_bytes());
            xxh3_64(&hashed)
        })
        .collect();
    points.sort_unstable();
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(name: &str, weight: u32) -> Candidate {
        Candidate { number: NodeId(1), name: name.into(), zone: String::new(), weight }
    }

    #[test]
    fn the_points_of_a_node_never_change() {
        // Nodes that run different versions must compute the same placement.
        let points = points(&candidate("node1", 1));
        assert_eq!(points.len(), 128);
        assert_eq!((points[0], points[127]), (0x0094_0860_53d5_2aa7, 0xfd9a_d9a8_edcf_20a2));
    }

    #[test]
    fn names_that_end_in_digits_have_distinct_points() {
        let (one, eleven) = (points(&candidate("node1", 1)), points(&candidate("node11", 1)));
        assert!(one.iter().all(|point| !eleven.contains(point)));
    }

    #[test]
    fn clockwise_matches_a_walk_over_all_points() {
        let members = [candidate("a", 1), candidate("b", 3), candidate("c", 2)];
        let ring = Ring::new(&members.iter().collect::<Vec<_>>());
        let mut all: Vec<(u64, usize)> = Vec::new();
        for (member, points) in ring.points.iter().enumerate() {
            all.extend(points.iter().map(|point| (*point, member)));
        }
        all.sort_unstable();
        for place in [0, 1 << 60, all[5].0, all[5].0 + 1, u64::MAX] {
            let start = all.partition_point(|(point, _)| *point < place);
            let mut walked = Vec::new();
            for (_, member) in all[start..].iter().chain(&all[..start]) {
                if !walked.contains(member) {
                    walked.push(*member);
                }
            }
            assert_eq!(ring.clockwise(place), walked, "from {place:#x}");
        }
    }
}
