//! Makes one attempt at an import, in a partition that this node leads.

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Import};
use crate::raft::{Needs, Overlay};
use crate::replicas::serve::txn::demand;
use crate::replicas::{Replica, Replicas};
use crate::types::PartitionId;

impl Replicas {
    /// `encoded` is the command as it was received. Returns the encoded response.
    pub(super) async fn import_local(
        &self,
        partition: PartitionId,
        replica: &Replica,
        import: Import,
        encoded: Bytes,
        call: &Call,
    ) -> Result<Bytes> {
        self.check_intact(partition, replica)?;
        let assignment = replica.totals.assignment().filter(|it| it.generation >= import.generation);
        let assignment = assignment.ok_or_else(|| self.view.no_leader(partition.group()))?;
        let unexpected = || {
            Error::new(
                Reason::ClusterRefused,
                format!("partition {partition} does not expect this import; is another restore running?"),
            )
        };
        if assignment.generation > import.generation {
            return Err(unexpected());
        }
        import.check(&assignment)?;
        let only_removes = import.records.iter().all(|(_, record)| record.is_none());
        match assignment.is_open || (only_removes && !import.records.is_empty()) {
            true => self.disk.check_delete()?,
            false => self.disk.check_added(import.bytes())?,
        }
        let (totals, (sender, mut decided)) = (replica.totals.clone(), oneshot::channel());
        let procedure = move |overlay: &mut Overlay| {
            let (import, result) = match import.decide(overlay, &totals.assignment().unwrap_or(assignment)) {
                Ok(Some(import)) => (import, Ok(true)),
                other => (Import::default(), other.map(|_| false)),
            };
            // Ignore a failed send: the caller has stopped waiting.
            let _ = sender.send(result);
            kv::encode_command(&kv::Command::Import(import))
        };
        let answer = self
            .replicate(replica, encoded, Some(Box::new(procedure)), None, demand(call, Needs::Nothing), call)
            .await?;
        match decided.try_recv() {
            Ok(Err(error)) => Err(self.read_error(partition, &error)),
            Ok(Ok(false)) => Err(unexpected()),
            _ => Ok(answer),
        }
    }
}
