//! This node's membership in its cluster, and the addresses of the other members.

pub(super) mod addresses;
pub(super) mod local_member;
pub(super) mod standing;
