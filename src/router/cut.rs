//! Takes cuts: the states that all partitions had at one instant. `docs/decisions/0047-backups.md` explains the design.

use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::Target;
use super::copy::until_led;
use super::feed::CALL_TIMEOUT;
use crate::budget::Call;
use crate::error::Result;
use crate::meta::Generations;
use crate::peer::PeerRequest;
use crate::proto::v1::PartitionState;
use crate::replicas::refused;
use crate::request::{CutRequest, CutRound, Deadline};
use crate::router::copy::Copies;
use crate::runtime::{injected, unix_ms};
use crate::types::PartitionId;

impl Copies {
    /// Returns the states of partitions, each from another moment, once they have reached their generations.
    pub(crate) async fn states(&self, of: &Generations, deadline: Deadline) -> Result<Vec<PartitionState>> {
        let probes = requests(of, CutRound::Probe);
        try_join_all(probes.map(|request| until_led(deadline, move || self.cut_round(request)))).await
    }

    /// Returns the states that the partitions had at one instant, and the Unix time of that instant in milliseconds.
    ///
    /// The release starts after the barrier has begun everywhere. A partition that has the same revision in both rounds also
    /// had it in between, and no other leader can have had a newer one, because the release confirms the leadership.
    pub(crate) async fn cut(&self, of: &Generations) -> Result<(Vec<PartitionState>, u64)> {
        let round = |round| requests(of, round).map(|request| self.cut_round(request));
        // Don't delay any write for a cut that can't succeed.
        try_join_all(round(CutRound::Prepare)).await?;
        // From here on, a failure in one partition must not keep the others from being released.
        // A drain that has failed shows in the release.
        join_all(round(CutRound::Drain)).await;
        let held = join_all(round(CutRound::Barrier)).await;
        let at_unix_ms = unix_ms();
        let released = join_all(held.into_iter().map(|held| self.release(held))).await;
        let states = released.into_iter().collect::<Result<_>>()?;
        Ok((states, at_unix_ms))
    }

    /// Ends the barrier of a partition, and returns its state if that has not changed since.
    async fn release(&self, held: Result<PartitionState>) -> Result<PartitionState> {
        let held = held?;
        let partition = PartitionId(held.partition);
        let request = CutRequest { partition, generation: held.generation, round: CutRound::Release };
        let now = self.cut_round(request).await?;
        if now.revision != held.revision && !injected!(CutNotCompared) {
            return Err(refused(format!("partition {partition} has changed during the cut")));
        }
        Ok(held)
    }

    /// Makes one attempt at a round in one partition.
    async fn cut_round(&self, request: CutRequest) -> Result<PartitionState> {
        // A shutdown does not wait for this call.
        drop(self.leaders.enter()?);
        let call = Call::internal(Instant::now() + CALL_TIMEOUT);
        match self.leaders.leader_target(request.partition.group())? {
            Target::Local => self.replicas.cut_local(request, call.deadline).await,
            Target::Remote(node) => {
                self.feeds.read_from_leader(request.partition, node, PeerRequest::Cut(request), &call).await
            }
        }
    }
}

fn requests(of: &Generations, round: CutRound) -> impl Iterator<Item = CutRequest> {
    of.iter().map(move |(&partition, &generation)| CutRequest { partition, generation, round })
}
