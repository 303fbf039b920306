//! The native part of the Python library: `rushkv._native`. Applications use the classes in `python/rushkv/`.
//!
//! Three rules keep the interpreter safe at its exit, after a fork, and on Ctrl-C:
//!
//! - **Nothing here blocks.** A method returns a [`call::Call`], and Python waits for it on a file descriptor.
//! - **The background thread never touches Python.** It produces Rust values, which the waiting thread converts.
//! - **Nothing here calls Python code.** That could release the GIL, and the exit would then end the thread in the middle of Rust code.
//!   PyO3 itself releases the GIL in a few places. It then parks such a thread, which needs the unwinder of libgcc (`packaging/release/build`).

mod call;
mod client;
mod connections;
mod deletion;
mod feed;
mod leases;
mod live_map;
mod logs;
mod operations;
mod process;
mod snapshot;
mod transact;
mod values;

/// The module only runs with the GIL, which keeps other threads out of it during a fork.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::{
        call::{Call, Waker},
        client::Client,
        connections::{after_fork, before_exit, before_fork},
        deletion::Deletion,
        feed::Feed,
        leases::{Lock, Registration},
        live_map::LiveMap,
        logs::{take_logs, wait_for_logs, warn},
        operations::{Condition, Op, prefix_range},
        process::generation,
        snapshot::Snapshot,
        transact::{Run, Transact},
        values::Failure,
    };

    #[pymodule_init]
    fn init(_module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        crate::logs::install();
        crate::process::halt_before_unwinding();
        Ok(())
    }
}
