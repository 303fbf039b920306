//! The steps of a deletion. Python runs the loop, so it has a token and a number whenever it is interrupted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyo3::prelude::*;
use rushkv_client as kv;
use rushkv_client::error::Error;
use tokio::sync::Mutex;

use crate::call::Call;
use crate::process::Local;

#[pyclass(frozen)]
pub struct Deletion {
    native: Local<Arc<Mutex<kv::Deletion>>>,
    timeout: Duration,
}

impl Deletion {
    pub fn new(deletion: kv::Deletion, timeout: Duration) -> Deletion {
        Deletion { native: Local::new(Arc::new(Mutex::new(deletion))), timeout }
    }
}

#[pymethods]
impl Deletion {
    /// Returns the token and the number of deleted keys after the step. If the call is cancelled, the next one catches up.
    fn step(&self) -> PyResult<Call> {
        let deletion = self.native.get()?.clone();
        let step = async move {
            let mut deletion = deletion.lock().await;
            deletion.step().await?;
            Ok::<(Bytes, u64), Error>((deletion.token().clone(), deletion.deleted()))
        };
        Ok(Call::new(step).within(self.timeout).writing(true))
    }
}
