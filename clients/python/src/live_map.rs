//! A local copy of some records. Reading it needs no call.

use bytes::Bytes;
use futures_util::stream;
use pyo3::prelude::*;
use rushkv_client as kv;

use crate::feed::Feed;
use crate::process::Local;
use crate::values::Fallible;

#[pyclass(frozen)]
pub struct LiveMap(Local<kv::LiveMap>);

impl LiveMap {
    pub fn new(map: kv::LiveMap) -> LiveMap {
        LiveMap(Local::new(map))
    }
}

#[pymethods]
impl LiveMap {
    fn is_inherited(&self) -> bool {
        self.0.own().is_none()
    }

    fn get(&self, key: &[u8]) -> PyResult<Option<Bytes>> {
        Ok(self.0.get()?.get(key).map(|record| record.value))
    }

    fn count(&self) -> PyResult<usize> {
        Ok(self.0.get()?.snapshot().len())
    }

    fn items(&self) -> PyResult<Vec<(Bytes, Bytes)>> {
        Ok(self
            .0
            .get()?
            .snapshot()
            .values()
            .map(|record| (record.key.clone(), record.value.clone()))
            .collect())
    }

    /// Returns an exception or `None`.
    fn staleness(&self) -> PyResult<Fallible<Option<()>>> {
        Ok(Fallible(self.0.get()?.staleness().map_or(Ok(None), Err)))
    }

    /// Returns a feed with `True` for each change.
    fn changes(&self) -> PyResult<Feed> {
        let next = |mut map: kv::LiveMap| async { Some((map.changed().await.map(|()| true), map)) };
        Ok(Feed::new(stream::unfold(self.0.get()?.clone(), next)))
    }
}
