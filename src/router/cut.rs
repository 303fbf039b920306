//! Takes cuts: the states that all partitions had at one instant. `docs/decisions/backups.md` explains their use.

use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::time::Instant;

use super::feed::CALL_TIMEOUT;
use super::retry::Rule;
use super::txn::Part;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::txn::snapshot::{Content, Reading, Scope};
use crate::meta::Generations;
use crate::peer;
use crate::proto::v1::PartitionState;
use crate::request::Deadline;
use crate::router::copy::Copies;
use crate::transport::Kind;
use crate::types::PartitionId;

impl Copies {
    /// Returns the states of partitions, each from another moment, once they have reached their generations.
    pub(crate) async fn states(&self, of: &Generations, deadline: Deadline) -> Result<Vec<PartitionState>> {
        let call = &Call::internal(deadline);
        let state = |(&partition, &generation)| {
            self.leaders.repeat(Rule::Key(Kind::Read), call, move || self.state(partition, generation))
        };
        try_join_all(of.iter().map(state)).await
    }

    /// Returns the states that the partitions had at one instant, and the Unix time of that instant in milliseconds. This is a
    /// snapshot of all keys, without pins: the backup gets the records from the feeds.
    pub(crate) async fn cut(
        &self,
        of: &Generations,
        deadline: Deadline,
    ) -> Result<(Vec<PartitionState>, u64)> {
        // A shutdown does not wait for this call.
        drop(self.leaders.enter()?);
        let part = |(&partition, &generation)| Part {
            partition,
            generation,
            scope: Scope::everything(),
            reading: Reading::State,
        };
        let parts = Vec::from_iter(of.iter().map(part));
        let decode = |content| match content {
            Content::State(state) => PartitionState::decode(&state[..]).ok(),
            Content::Report(_) | Content::Pinned(_) => None,
        };
        let passed =
            self.transactions.read_at_instant(&parts, false, decode, &Call::internal(deadline)).await?;
        Ok((passed.contents.into_iter().map(|(_, state)| state).collect(), passed.at_unix_ms))
    }

    /// Makes one attempt to get the state of a partition.
    async fn state(&self, partition: PartitionId, generation: u64) -> Result<PartitionState> {
        // A shutdown does not wait for this call.
        drop(self.leaders.enter()?);
        let call = Call::internal(Instant::now() + CALL_TIMEOUT);
        self.leaders.attempt(&*self.leaders.replicas, peer::State { partition, generation }, &call).await
    }
}
