//! Writes, reads and conditions. Python has checked the types of their arguments, and all times are in milliseconds.

use std::time::Duration;

use bytes::Bytes;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use rushkv_client::{self as kv, Etag, Keys, Precondition, PutOptions, Write};

/// The start and the end of a range.
pub type Range = (Bytes, Bytes);

pub fn keys((start, end): Range) -> Keys {
    Keys { start, end }
}

fn etag(argument: &str, text: &str) -> PyResult<Etag> {
    text.parse::<Etag>().map_err(|error| PyValueError::new_err(format!("{argument}: {}", error.message)))
}

#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub struct Op(pub kv::Op);

impl Op {
    pub fn write(&self) -> PyResult<Write> {
        match &self.0 {
            kv::Op::Write(write) => Ok(write.clone()),
            _ => Err(PyTypeError::new_err("the operation must be a write")),
        }
    }

    fn only_if(&self, precondition: Precondition) -> PyResult<Op> {
        Ok(Op(self.write()?.only_if(precondition).into()))
    }
}

#[pymethods]
impl Op {
    #[staticmethod]
    fn put(key: Bytes, value: Bytes, ttl: Option<u64>) -> Op {
        let options = PutOptions { ttl: ttl.map(Duration::from_millis), ..PutOptions::default() };
        Op(Write::put_with(key, value, options).into())
    }

    #[staticmethod]
    fn put_keeping_ttl(key: Bytes, value: Bytes) -> Op {
        Op(Write::put_keeping_ttl(key, value).into())
    }

    #[staticmethod]
    fn delete(key: Bytes) -> Op {
        Op(Write::delete(key).into())
    }

    #[staticmethod]
    fn touch(key: Bytes, ttl: u64) -> Op {
        Op(Write::touch(key, Duration::from_millis(ttl)).into())
    }

    #[staticmethod]
    fn persist(key: Bytes) -> Op {
        Op(Write::persist(key).into())
    }

    #[staticmethod]
    fn add(key: Bytes, delta: i64, ttl: Option<u64>) -> Op {
        Op(Write::add_with(key, delta, ttl.map(Duration::from_millis)).into())
    }

    #[staticmethod]
    fn get(key: Bytes) -> Op {
        Op(kv::Op::Get(key))
    }

    #[staticmethod]
    fn scan(range: Range, limit: u32, keys_only: bool, reverse: bool) -> Op {
        Op(kv::Op::Scan { keys: keys(range), limit, keys_only, reverse })
    }

    fn if_absent(&self) -> PyResult<Op> {
        self.only_if(Precondition::Absent)
    }

    fn if_exists(&self) -> PyResult<Op> {
        self.only_if(Precondition::Exists)
    }

    fn if_etag(&self, text: &str) -> PyResult<Op> {
        self.only_if(Precondition::Etag(etag("if_etag", text)?))
    }
}

#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub struct Condition(pub kv::Condition);

#[pymethods]
impl Condition {
    #[staticmethod]
    fn exists(key: Bytes) -> Condition {
        Condition(kv::Condition::Exists(key))
    }

    #[staticmethod]
    fn absent(key: Bytes) -> Condition {
        Condition(kv::Condition::Absent(key))
    }

    #[staticmethod]
    fn value(key: Bytes, value: Bytes) -> Condition {
        Condition(kv::Condition::Value(key, value))
    }

    #[staticmethod]
    fn create_revision(key: Bytes, revision: u64) -> Condition {
        Condition(kv::Condition::CreateRevision(key, revision))
    }

    #[staticmethod]
    fn etag(key: Bytes, text: &str) -> PyResult<Condition> {
        Ok(Condition(kv::Condition::Etag(key, etag("etag", text)?)))
    }
}

/// Returns the range of the keys that start with `prefix`.
#[pyfunction]
pub fn prefix_range(prefix: Bytes) -> Range {
    let Keys { start, end } = Keys::prefix(prefix);
    (start, end)
}
