//! Converts results and errors to Python. `_values.py` gives names to the fields of the tuples.

use bytes::Bytes;
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use rushkv_client::error::{Error, Happened, Result};
use rushkv_client::{Count, Event, EventKind, OpResult, Outcome, Record};

/// A value that the thread with the GIL can convert.
pub type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub fn output<T: for<'py> IntoPyObject<'py> + Send + 'static>(value: T) -> Output {
    Box::new(move |py| value.into_py_any(py))
}

pyo3::create_exception!(
    rushkv._native,
    Failure,
    PyException,
    "Has the arguments of `from_native` in `_errors.py`."
);

pub fn exception(error: Error) -> PyErr {
    let may_have_happened = error.happened() == Happened::Unknown;
    Failure::new_err((error.message, error.reason.row().name, may_have_happened, error.metadata))
}

/// Becomes its value, or an exception that is not raised.
pub struct Fallible<T>(pub Result<T>);

impl<'py, T: IntoPyObject<'py>> IntoPyObject<'py> for Fallible<T> {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        match self.0 {
            Ok(value) => value.into_bound_py_any(py),
            Err(error) => exception(error).into_value(py).into_bound_py_any(py),
        }
    }
}

pub type RecordFields = (Bytes, Bytes, u64, u64, u64, String, Option<f64>);

pub fn record(record: Record) -> RecordFields {
    let Record { key, value, version, create_revision, mod_revision, etag, ttl, .. } = record;
    (key, value, version, create_revision, mod_revision, etag.to_wire(), ttl.map(|ttl| ttl.as_secs_f64()))
}

pub fn records(records: Vec<Record>) -> Vec<RecordFields> {
    records.into_iter().map(record).collect()
}

pub type OutcomeFields = (bool, u64, u64, String, Option<i64>);

pub fn outcome(Outcome { existed, revision, version, etag, sum, .. }: Outcome) -> OutcomeFields {
    (existed, revision, version, etag.map(|etag| etag.to_wire()).unwrap_or_default(), sum)
}

pub fn count(Count { keys, bytes }: Count) -> (u64, u64) {
    (keys, bytes)
}

pub type EventFields = (&'static str, RecordFields, u64);

/// `None` stands for a watch that has become synced.
pub fn event(event: Option<Event>) -> EventFields {
    let Some(event) = event else { return ("synced", RecordFields::default(), 0) };
    let kind = match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
        EventKind::Expire => "expire",
        EventKind::Touch => "touch",
        _ => "unknown",
    };
    (kind, record(event.record), event.revision)
}

/// The result of an operation in a transaction. Python knows which kind it has asked for.
#[derive(IntoPyObject)]
pub enum ResultFields {
    Write(OutcomeFields),
    Get(Option<RecordFields>),
    Scan(Vec<RecordFields>),
}

pub fn op_result(result: OpResult) -> ResultFields {
    match result {
        OpResult::Write(written) => ResultFields::Write(outcome(written)),
        OpResult::Get(found) => ResultFields::Get(found.map(record)),
        OpResult::Scan(found) => ResultFields::Scan(records(found)),
        _ => ResultFields::Get(None),
    }
}
