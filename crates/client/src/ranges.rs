//! Counts and deletes ranges. The cluster does the work in steps, and the client only passes on the token of each.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use rushkv_protocol::backoff::jittered;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1;
use tokio::time::{Instant, sleep};

use crate::call::{Kind, backoff, may_retry};
use crate::{Client, Keys, kv_client};

/// The result of [`Client::count`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Count {
    /// The number of keys.
    pub keys: u64,
    /// The size of these keys and their values.
    pub bytes: u64,
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Count) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

impl Client {
    /// Counts the keys of a range, and their bytes.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let sessions = client.count(rushkv_client::Keys::prefix("session/")).await?;
    /// println!("{} keys, {} bytes", sessions.keys, sessions.bytes);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Keys that are created or deleted meanwhile may or may not be counted. The timeout applies to each step, not to the whole count.
    pub async fn count(&self, keys: Keys) -> Result<Count> {
        let request = v1::CountRequest { start: keys.start, end: keys.end, ..Default::default() };
        Ok(self.count_with_progress(request, |_| {}).await?.0)
    }

    /// Counts the keys with a prefix, separately for each longer prefix that adds up to `depth` separators. Each key counts only
    /// for the longest of its prefixes, which may be `prefix` itself.
    pub async fn count_by_prefix(
        &self,
        prefix: impl Into<Bytes>,
        separator: impl Into<Bytes>,
        depth: u32,
    ) -> Result<BTreeMap<Bytes, Count>> {
        let request = v1::CountRequest {
            prefix: prefix.into(),
            separator: separator.into(),
            depth,
            ..Default::default()
        };
        Ok(self.count_with_progress(request, |_| {}).await?.1)
    }

    /// Returns the total and its parts. `report` gets the total so far after each step.
    #[doc(hidden)]
    pub async fn count_with_progress(
        &self,
        mut request: v1::CountRequest,
        mut report: impl FnMut(Count),
    ) -> Result<(Count, BTreeMap<Bytes, Count>)> {
        let send = |channel, request| async move { kv_client(channel).count(request).await };
        let mut prefixes: BTreeMap<Bytes, Count> = BTreeMap::new();
        let count = async {
            loop {
                let called = self.caller().call(Kind::Read, &request, self.deadline(), send).await;
                let (response, _) = called.map_err(with_upgrade_hint)?;
                for v1::PrefixCount { prefix, key_count, data_bytes } in response.prefixes {
                    *prefixes.entry(prefix).or_default() += Count { keys: key_count, bytes: data_bytes };
                }
                let total = Count { keys: response.key_count, bytes: response.data_bytes };
                report(total);
                if response.page_token.is_empty() {
                    return Ok(total);
                }
                request.page_token = response.page_token;
            }
        };
        let total = self.traced("count", count).await?;
        Ok((total, prefixes))
    }

    /// Deletes the keys of a range, and returns their number. Keys that are written after the call has begun are kept.
    ///
    /// ```no_run
    /// # async fn example(client: rushkv_client::Client) -> rushkv_client::error::Result<()> {
    /// let deleted = client.delete_range(rushkv_client::Keys::prefix("cache/")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The keys are deleted in small steps, so others can see a part of them. The timeout applies to each step. To continue after
    /// a failure or a crash, use [`begin_deletion`](Client::begin_deletion) instead.
    ///
    /// # Errors
    ///
    /// - [`InvalidArgument`](Reason::InvalidArgument): the range is empty, or has all keys.
    /// - [`OutcomeUnknown`](Reason::OutcomeUnknown): the deletion is incomplete. The metadata `deleted` has the number so far.
    pub async fn delete_range(&self, keys: Keys) -> Result<u64> {
        let client = self.untraced();
        self.traced("delete_range", async { client.begin_deletion(keys).await?.finish().await }).await
    }

    /// Fixes the moment after which written keys are kept, and deletes nothing yet.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](Reason::InvalidArgument) if the range is empty, or has all keys.
    pub async fn begin_deletion(&self, keys: Keys) -> Result<Deletion> {
        keys.check_deletable()?;
        let mut deletion = Deletion::new(self, keys, Bytes::new());
        self.traced("delete_range", deletion.send(self.deadline())).await?;
        Ok(deletion)
    }

    /// Continues a deletion of these keys from any [token](Deletion::token) that it has had, also in another process.
    pub fn resume_deletion(&self, keys: Keys, token: impl Into<Bytes>) -> Deletion {
        Deletion::new(self, keys, token.into())
    }
}

/// The deletion of a range, from [`Client::begin_deletion`]. After an error, you can call its methods again.
#[derive(Debug)]
pub struct Deletion {
    client: Client,
    request: v1::DeleteRangeRequest,
    deleted: u64,
    /// The attempts since the last response, which may have deleted further keys.
    unanswered: AtomicU32,
}

impl Deletion {
    fn new(client: &Client, Keys { start, end }: Keys, page_token: Bytes) -> Deletion {
        let request = v1::DeleteRangeRequest { start, end, page_token, ..Default::default() };
        Deletion { client: client.clone(), request, deleted: 0, unanswered: AtomicU32::new(0) }
    }

    /// Returns what [`Client::resume_deletion`] needs. It is empty once the deletion is complete.
    pub fn token(&self) -> &Bytes {
        &self.request.page_token
    }

    /// Returns whether all steps were made.
    pub fn is_complete(&self) -> bool {
        self.token().is_empty()
    }

    /// Returns the number of keys that were deleted up to the last step.
    pub fn deleted(&self) -> u64 {
        self.deleted
    }

    /// Makes all remaining steps, and returns the number of deleted keys.
    ///
    /// # Errors
    ///
    /// The same errors as [`Deletion::step`].
    pub async fn finish(&mut self) -> Result<u64> {
        while !self.is_complete() {
            self.step().await?;
        }
        Ok(self.deleted)
    }

    /// Deletes keys for up to a second, unless the deletion is complete.
    ///
    /// # Errors
    ///
    /// [`OutcomeUnknown`](Reason::OutcomeUnknown) if any key was deleted, or may have been.
    pub async fn step(&mut self) -> Result<()> {
        if self.is_complete() {
            return Ok(());
        }
        let client = self.client.clone();
        let step = async {
            let (deadline, mut pauses) = (client.deadline(), backoff());
            loop {
                let Err(error) = self.send(deadline).await else { return Ok(()) };
                let pause = jittered(pauses.fail());
                if error.reason != Reason::OutcomeUnknown || Instant::now() + pause >= deadline {
                    let has_effect = *self.unanswered.get_mut() > 0 || self.deleted > 0;
                    return Err(if has_effect { self.incomplete(error) } else { error });
                }
                sleep(pause).await;
            }
        };
        client.traced("delete_range", step).await
    }

    /// Each call is safe to repeat, like a read.
    async fn send(&mut self, deadline: Instant) -> Result<()> {
        let send = |channel, request| {
            self.unanswered.fetch_add(1, Ordering::Relaxed);
            async move { kv_client(channel).delete_range(request).await }
        };
        let called = self.client.caller().call(Kind::Read, &self.request, deadline, send).await;
        let unanswered = self.unanswered.get_mut();
        // A node retries a step, too, so a temporary error only describes the last of its own attempts.
        let is_refusal =
            |error: &Error| error.reason != Reason::OutcomeUnknown && !may_retry(Kind::Read, error);
        match &called {
            Ok(_) => *unanswered = 0,
            Err(error) if is_refusal(error) => *unanswered = unanswered.saturating_sub(1),
            Err(_) => {}
        }
        let (response, _) = called.map_err(with_upgrade_hint)?;
        self.deleted = response.deleted;
        self.request.page_token = response.page_token;
        Ok(())
    }

    fn incomplete(&self, cause: Error) -> Error {
        let message =
            format!("the deletion is incomplete after at least {} keys: {}", self.deleted, cause.message);
        Error::new(Reason::OutcomeUnknown, message).with("deleted", self.deleted)
    }
}

/// Older nodes can't count or delete a range, and their error only names the method.
fn with_upgrade_hint(mut error: Error) -> Error {
    if error.reason == Reason::Unimplemented {
        error.message.push_str("; to count or delete a range, upgrade all nodes first");
    }
    error
}
