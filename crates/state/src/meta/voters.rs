//! Decides which replicas of a group vote, and which zones the cluster depends on as a result.
//! `docs/decisions/moves.md` explains the rules.

use std::collections::BTreeMap;

use rushkv_base::types::{GroupId, NodeId};

use super::presence::Presence;
use super::state::State;

/// Maximum number of voters in the metadata group. With five voters, the group tolerates two failures, and a change to
/// the cluster waits for only three disks.
const GROUP0_VOTERS_MAX: usize = 5;

/// Returns how many of a group's replicas vote. An even number tolerates no more failures than one voter less, but has
/// to wait for one more response. Both of two replicas vote anyway, or a write would be acknowledged with one copy.
pub(super) fn voter_count(replicas: usize) -> usize {
    if replicas > 2 && replicas.is_multiple_of(2) { replicas - 1 } else { replicas }
}

/// Chooses `count` voters, one after another. Each has the lowest rank that is left, and within that rank, the zone with
/// the fewest voters so far. The order of the candidates breaks ties.
pub(super) fn choose_voters<T: Copy + Eq, Rank: Ord, Zone: Eq>(
    candidates: &[T],
    count: usize,
    rank: impl Fn(T) -> Rank,
    zone: impl Fn(T) -> Zone,
) -> Vec<T> {
    let mut voters = Vec::with_capacity(count);
    for _ in 0..count {
        let in_zone = |candidate| voters.iter().filter(|voter| zone(**voter) == zone(candidate)).count();
        let others = candidates.iter().copied().filter(|candidate| !voters.contains(candidate));
        let next = others.min_by_key(|candidate| (rank(*candidate), in_zone(*candidate)));
        voters.extend(next);
    }
    voters
}

/// Returns the voters of the metadata group: up to five active members, spread over the zones, starting with the lowest
/// member numbers. Lost members vote only if there are not enough others. Present members are preferred as their
/// replacements, because absent members may be down.
pub fn group0_voters(state: &State) -> Vec<NodeId> {
    let active: Vec<NodeId> = state.active().map(|(number, _)| number).collect();
    let count = voter_count(active.len().min(GROUP0_VOTERS_MAX));
    let zone = |number| state.zone_of(number);
    let usual = choose_voters(&active, count, |_| 0, zone);
    let rank = |number| match state.presence(number) {
        Presence::Lost => 3,
        _ if usual.contains(&number) => 0,
        Presence::Present => 1,
        Presence::Drained | Presence::Away => 2,
    };
    choose_voters(&active, count, rank, zone)
}

impl State {
    /// Returns `None` if the member was removed. All members without a zone share the empty one.
    pub(super) fn zone_of(&self, number: NodeId) -> Option<&str> {
        self.members.get(&number).map(|member| member.zone.as_str())
    }

    /// Returns each group with the nodes that should vote in it now.
    pub fn voters(&self) -> impl Iterator<Item = (GroupId, Vec<NodeId>)> {
        let groups = [GroupId::META].into_iter().chain(self.partitions.keys().map(|id| id.group()));
        groups.filter_map(|group| {
            Some((group, self.desired(group)?.voters.iter().map(|voter| voter.node()).collect()))
        })
    }

    /// Describes each zone whose loss would leave a group without a majority. Returns nothing if all members are in one
    /// zone, because such a cluster is not meant to survive its loss.
    pub fn critical_zones(&self) -> Vec<String> {
        let mut stopped: BTreeMap<&str, Vec<GroupId>> =
            self.members.values().map(|member| (member.zone.as_str(), Vec::new())).collect();
        if stopped.len() < 2 {
            return Vec::new();
        }
        for (group, voters) in self.voters() {
            let zones: Vec<Option<&str>> = voters.iter().map(|voter| self.zone_of(*voter)).collect();
            for (zone, groups) in &mut stopped {
                if zones.iter().filter(|other| **other == Some(zone)).count() * 2 >= voters.len() {
                    groups.push(group);
                }
            }
        }
        let total = self.partitions.len();
        let describe = |(zone, groups): (&str, Vec<GroupId>)| {
            let groups = match &groups[..] {
                [] => return None,
                [GroupId::META] => "the metadata group".to_string(),
                [GroupId::META, rest @ ..] => {
                    format!("the metadata group and {} of {total} partitions", rest.len())
                }
                partitions => format!("{} of {total} partitions", partitions.len()),
            };
            Some(match zone {
                "" => format!("the loss of the nodes without a zone would stop {groups}"),
                _ => format!("the loss of zone \"{zone}\" would stop {groups}"),
            })
        };
        stopped.into_iter().filter_map(describe).collect()
    }
}
