//! Handles the requests of other members that need a part above the router.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Node;
use crate::budget::Call;
use crate::error::Result;
use crate::peer::{self, NodeRequest, handlers};
use crate::proto::v1::DescribeResponse;
use crate::router::serve::{NodeHandler, boxed};

impl NodeHandler for Node {
    fn handle<'a>(&'a self, request: NodeRequest, call: &'a Call) -> BoxFuture<'a, Result<Bytes>> {
        match request {
            NodeRequest::Describe(request) => boxed(self, request, call),
            NodeRequest::HashAt(request) => boxed(self, request, call),
            NodeRequest::Compare(request) => boxed(&*self.integrity, request, call),
            NodeRequest::Scrub(request) => boxed(&*self.integrity, request, call),
            NodeRequest::Compact(request) => boxed(&*self.compaction, request, call),
            NodeRequest::Usage(request) => boxed(self, request, call),
            NodeRequest::Top(request) => boxed(self, request, call),
        }
    }
}

// A request that a node also runs for itself has its handler in its part, which this file is above.
handlers! { Node as node, call:
    peer::Describe {} => {
        let moves = node.changes.led_moves();
        let stuck_partitions = node.changes.stuck_partitions();
        Ok(DescribeResponse { moves, stuck_partitions, ..node.status.peer_describe()? })
    },
    peer::HashAt { partition, replica, index } => node.integrity.hash_local(partition, replica, index, call.deadline).await,
    peer::Usage {} => Ok(node.quotas.report()),
    peer::Top {} => Ok(node.top.of_node()),
}
