//! Members and clusters for tests.

#![allow(clippy::unwrap_used)] // a panic fails the test

use super::{Command, CreateCluster, FIRST_VERSION, Join, Member, MemberState, State, number_members};

/// Returns an active member with the address `NAME:1` and the disk `disk-NAME`.
pub fn member(name: &str) -> Member {
    Member {
        name: name.into(),
        address: format!("{name}:1"),
        update_number: 0,
        zone: String::new(),
        weight: 1,
        disk_id: format!("disk-{name}"),
        state: MemberState::Active,
    }
}

/// Returns the request of [`member`] to join.
pub fn join(name: &str) -> Join {
    let Member { name, address, zone, weight, disk_id, .. } = member(name);
    Join { name, address, zone, weight, disk_id, version_max: FIRST_VERSION }
}

/// Returns a new cluster with the id `c`, and three replicas of each partition.
pub fn new_cluster(partitions: u32, members: impl IntoIterator<Item = Member>) -> State {
    let form = CreateCluster {
        cluster_id: "c".into(),
        cluster_name: "rushkv".into(),
        version: FIRST_VERSION,
        replicas: 3,
        partitions,
        awaits_restore: false,
        members: number_members(members),
    };
    let mut state = State::default();
    state.apply(Command::CreateCluster(form)).unwrap();
    state
}
