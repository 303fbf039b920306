//! The reads of a snapshot.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use pyo3::prelude::*;
use rushkv_client::{self as kv, ScanOptions};

use crate::call::Call;
use crate::feed::Feed;
use crate::operations::Range;
use crate::process::{Local, check_descriptors};
use crate::values;

#[pyclass(frozen)]
pub struct Snapshot {
    native: Local<kv::Snapshot>,
    timeout: Duration,
}

impl Snapshot {
    pub fn new(snapshot: kv::Snapshot, timeout: Duration) -> Snapshot {
        Snapshot { native: Local::new(snapshot), timeout }
    }

    fn native(&self) -> PyResult<kv::Snapshot> {
        Ok(self.native.get()?.clone())
    }
}

#[pymethods]
impl Snapshot {
    fn get(&self, key: Bytes) -> PyResult<Call> {
        let snapshot = self.native()?;
        Ok(Call::new(async move { Ok(snapshot.get(key).await?.map(values::record)) }).within(self.timeout))
    }

    fn get_many(&self, keys: Vec<Bytes>) -> PyResult<Call> {
        let snapshot = self.native()?;
        Ok(Call::new(async move {
            let found = snapshot.get_many(keys).await?.into_iter();
            Ok(Vec::from_iter(found.map(|record| record.map(|record| record.value))))
        })
        .within(self.timeout))
    }

    fn scan(&self, range: Range, limit: Option<u64>, keys_only: bool, reverse: bool) -> PyResult<Feed> {
        let (start, end) = range;
        let records =
            self.native()?.scan(ScanOptions { start, end, limit, keys_only, reverse, stale: false });
        Ok(Feed::new(records.map(|record| record.map(values::record)), self.timeout))
    }

    /// A forked child leaves the snapshot to its parent.
    fn close(&self) -> PyResult<Call> {
        check_descriptors();
        let snapshot = self.native.own().cloned();
        Call::detached(self.timeout, async move {
            if let Some(snapshot) = snapshot {
                // The caller could do nothing about a failure, and the snapshot also ends by itself.
                let _ = snapshot.close().await;
            }
            Ok(())
        })
    }
}
