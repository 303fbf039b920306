//! Why a node serves no clients. `cluster/lost_state/` finds the reasons.

use crate::problem::{Problem, kinds};

/// Each reason holds its message. They begin and end independently, and the node serves only while it has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// Lasts until the node rejoins.
    pub removed: Option<String>,
    /// Lasts until an operator lifts the fence.
    pub fenced: Option<String>,
    /// The leader of group 0 contradicts this node. That never ends.
    pub contradicted: Option<String>,
    /// The node is isolated, because it runs on an old copy of a member. Lasts until an operator accepts the loss of the original.
    pub outdated: Option<String>,
}

impl Exclusions {
    /// Returns the problem of each reason. Clients get the first.
    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        let all = [
            (kinds::NODE_REMOVED, &self.removed),
            (kinds::NODE_FENCED, &self.fenced),
            (kinds::GROUP0_CONTRADICTED, &self.contradicted),
            (kinds::NODE_OUTDATED, &self.outdated),
        ];
        all.into_iter().filter_map(|(kind, message)| Some(Problem::new(kind, message.as_ref()?)))
    }

    pub fn is_empty(&self) -> bool {
        *self == Exclusions::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::ClusterView;

    #[test]
    fn a_node_serves_only_after_each_reason_has_ended() {
        let view = ClusterView::new("a".into());
        let refusal = || view.require_member().err().map(|error| error.message);
        view.exclusions.send_modify(|all| all.outdated = Some("outdated".into()));
        view.exclusions.send_modify(|all| all.fenced = Some("fenced".into()));
        assert_eq!(refusal().unwrap(), "fenced");
        let reported = Vec::from_iter(view.exclusions().problems().map(|problem| problem.kind));
        assert_eq!(reported, [kinds::NODE_FENCED, kinds::NODE_OUTDATED]);
        view.exclusions.send_modify(|all| all.fenced = None);
        assert_eq!(refusal().unwrap(), "outdated");
        view.exclusions.send_modify(|all| all.outdated = None);
        assert_eq!((refusal(), view.is_excluded()), (None, false));
    }
}
