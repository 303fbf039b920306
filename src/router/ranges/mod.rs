//! Counts and deletes the keys of a range. Both are a [`Walk`] through its partitions, in steps that each leader makes on its own
//! (`replicas/serve/scan/`). A call makes steps for a while, and returns the rest of the walk as a token. So no node
//! keeps anything between two calls, and any node can continue.
//!
//! A deletion begins with a *mark* in each partition: the revision after which records are kept. Revisions of a key only rise, also
//! across splits and restarts, so a mark stays valid for ever. `docs/decisions/ranges.md` explains the design.

mod walk;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;

use super::leaders::Leaders;
use super::metadata::MetadataGroup;
use super::retry::Rule;
use crate::budget::Call;
use crate::error::{Error, Result, refused};
use crate::kv::Keys;
use crate::limits::SCAN_MESSAGE_BYTES;
use crate::peer::{self, Handler, Request};
use crate::proto::v1;
use crate::replicas::Replicas;
use crate::request::{Amount, Grouping, Stretch, Stride};
use crate::runtime::random_id;
use crate::version::VERSION_6;
use crate::view::Cluster;
use walk::{Leg, Purpose, Walk};

/// A call starts no further step after this time, or after half of its own. Its client can then show the progress.
const WORK_TIME_MAX: Duration = Duration::from_secs(1);

/// How many partitions a count reads at the same time. A deletion takes one after the other, to leave room for other writes.
const COUNTED_TOGETHER: usize = 4;
const MARKED_TOGETHER: usize = 32;

/// The counts and deletions that this node has received.
#[derive(Debug)]
pub struct Ranges {
    pub(super) leaders: Arc<Leaders>,
    pub(super) metadata: Arc<MetadataGroup>,
}

impl Ranges {
    /// Begins or continues a count of keys that have been [checked](Keys::check). Also returns how many this call has found.
    pub async fn count(
        &self,
        keys: &Keys,
        grouping: Option<Grouping>,
        token: &[u8],
        call: &Call,
    ) -> Result<(v1::CountResponse, u64)> {
        let _running = self.metadata.enter_at_version(VERSION_6, call).await?;
        let cluster = self.leaders.view.require_cluster()?;
        let mut walk = Walk::new(&cluster.state.cluster_id, keys, Purpose::Count(grouping.clone()));
        if !token.is_empty() {
            walk.resume(token)?;
        }
        let request = |_: &Walk, _: &Leg, stretch| peer::Count { stretch, grouping: grouping.clone() };
        let before = walk.amount().keys;
        let prefixes = self.advance(&mut walk, COUNTED_TOGETHER, request, call).await?;
        let to_wire =
            |(prefix, Amount { keys, bytes })| v1::PrefixCount { prefix, key_count: keys, data_bytes: bytes };
        let Amount { keys: key_count, bytes: data_bytes } = walk.amount();
        let prefixes = prefixes.into_iter().map(to_wire).collect();
        Ok((
            v1::CountResponse { key_count, data_bytes, prefixes, page_token: walk.token() },
            key_count.saturating_sub(before),
        ))
    }

    /// Continues a deletion of keys that have been [checked](Keys::check). Without a token, it only takes the marks: a client
    /// that has lost the response could not tell which keys are newer than its first attempt. Also returns how many keys
    /// this call has deleted.
    pub async fn delete(
        &self,
        keys: &Keys,
        token: &[u8],
        call: &Call,
    ) -> Result<(v1::DeleteRangeResponse, u64)> {
        let _running = self.metadata.enter_at_version(VERSION_6, call).await?;
        let cluster = self.leaders.view.require_cluster()?;
        let mut walk = Walk::new(&cluster.state.cluster_id, keys, Purpose::Delete);
        if token.is_empty() {
            let marked = self.leaders.repeat(Rule::Range, call, || self.mark(walk.clone(), call)).await?;
            return Ok((v1::DeleteRangeResponse { deleted: 0, page_token: marked.token() }, 0));
        }
        walk.resume(token)?;
        let request = |walk: &Walk, leg: &Leg, stretch| peer::Delete {
            stretch,
            mark: leg.mark,
            id: walk.request_id(leg),
        };
        let before = walk.amount().keys;
        self.advance(&mut walk, 1, request, call).await?;
        let deleted = walk.amount().keys;
        Ok((v1::DeleteRangeResponse { deleted, page_token: walk.token() }, deleted.saturating_sub(before)))
    }

    async fn mark(&self, mut walk: Walk, call: &Call) -> Result<Walk> {
        let cluster = self.leaders.view.require_cluster()?;
        let count = walk.divide(&cluster.routing, usize::MAX);
        let stretches: Vec<_> =
            walk.legs()[..count].iter().map(|leg| stretch_of(&walk, leg, &cluster)).collect();
        let ask = async |stretch: Result<Box<Stretch>>| {
            self.leaders.attempt(&*self.leaders.replicas, peer::Mark { stretch: stretch? }, call).await
        };
        let marks: Vec<u64> =
            stream::iter(stretches).map(ask).buffered(MARKED_TOGETHER).try_collect().await?;
        walk.set_marks(
            marks,
            random_id().ok_or_else(|| refused("the operating system has no random numbers"))?,
        );
        Ok(walk)
    }

    /// Makes steps in up to `width` partitions at a time, until the walk, the time or the room in the response ends. Returns the
    /// prefixes that they have counted. It fails only if the first steps do, so that no progress is lost.
    async fn advance<R: Request<Response = Stride>>(
        &self,
        walk: &mut Walk,
        width: usize,
        request: impl Fn(&Walk, &Leg, Box<Stretch>) -> R,
        call: &Call,
    ) -> Result<BTreeMap<Bytes, Amount>>
    where
        Replicas: Handler<R>,
    {
        let started = Instant::now();
        let work_time = WORK_TIME_MAX.min(call.deadline.saturating_duration_since(started) / 2);
        let mut prefixes: BTreeMap<Bytes, Amount> = BTreeMap::new();
        let mut prefix_bytes = 0;
        let mut has_progress = false;
        while !walk.is_done() && prefix_bytes < SCAN_MESSAGE_BYTES {
            let step = || self.step(walk.clone(), width, &request, call);
            let (advanced, counted) = match self.leaders.repeat(Rule::Range, call, step).await {
                Ok(done) => done,
                Err(_) if has_progress => break,
                Err(error) => return Err(error),
            };
            *walk = advanced;
            has_progress = true;
            for (prefix, amount) in counted {
                prefix_bytes += prefix.len() + size_of::<v1::PrefixCount>();
                *prefixes.entry(prefix).or_default() += amount;
            }
            if started.elapsed() >= work_time || self.leaders.is_closed() {
                break;
            }
        }
        Ok(prefixes)
    }

    /// Makes one attempt at the next step of the first legs.
    async fn step<R: Request<Response = Stride>>(
        &self,
        mut walk: Walk,
        width: usize,
        request: &impl Fn(&Walk, &Leg, Box<Stretch>) -> R,
        call: &Call,
    ) -> Result<(Walk, Vec<(Bytes, Amount)>)>
    where
        Replicas: Handler<R>,
    {
        // A call makes many steps, and its user may lose the rights in between.
        self.leaders.peers.check_rights(crate::transport::Kind::Write, call)?;
        let cluster = self.leaders.view.require_cluster()?;
        let count = walk.divide(&cluster.routing, width);
        let mut steps = Vec::with_capacity(count);
        for leg in &walk.legs()[..count] {
            let request = request(&walk, leg, stretch_of(&walk, leg, &cluster)?);
            steps.push(self.leaders.attempt(&*self.leaders.replicas, request, call));
        }
        let strides = try_join_all(steps).await?;
        walk.advance(&strides);
        Ok((walk, strides.into_iter().flat_map(|stride| stride.prefixes).collect()))
    }
}

/// Returns what is left of a leg that lies within one partition.
fn stretch_of(walk: &Walk, leg: &Leg, cluster: &Cluster) -> Result<Box<Stretch>, Error> {
    let partition = cluster.routing.partition_of(leg.first_hash);
    let known = cluster.state.partitions.get(&partition);
    let generation =
        known.ok_or_else(|| refused(format!("partition {partition} does not exist yet")))?.generation;
    Ok(Box::new(Stretch { partition, generation, keys: walk.rest_of(leg) }))
}
