//! Collects the events of the Rust client, for a thread of Python that passes them to `logging`.

use std::fmt::{Debug, Write as _};
use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::sync::Notify;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::call::Call;
use crate::process::{Local, check_descriptors};

/// Further events are dropped while a handler hangs.
const LINES_MAX: usize = 1000;

/// The numbers of `logging.WARNING` and `logging.INFO`.
const WARNING: u8 = 30;
const INFO: u8 = 20;

static QUEUE: Mutex<Option<Local<Arc<Queue>>>> = Mutex::new(None);

#[derive(Default)]
struct Queue {
    lines: Mutex<Vec<(u8, String)>>,
    is_filled: Notify,
}

fn queue() -> Arc<Queue> {
    let mut current = QUEUE.lock();
    let own = current.as_ref().and_then(Local::own).cloned();
    own.unwrap_or_else(|| {
        let new = Arc::<Queue>::default();
        *current = Some(Local::new(new.clone()));
        new
    })
}

/// This module has its own copy of `tracing`, so no other extension is affected.
pub fn install() {
    // This only fails if the module is imported a second time.
    let _ = tracing::subscriber::set_global_default(Collector);
}

/// Returns a call that ends when there may be lines.
#[pyfunction]
pub fn wait_for_logs() -> Call {
    let queue = queue();
    Call::new(async move {
        queue.is_filled.notified().await;
        Ok(())
    })
}

/// Returns the level and the text of each new line.
#[pyfunction]
pub fn take_logs() -> Vec<(u8, String)> {
    std::mem::take(&mut queue().lines.lock())
}

/// Adds a warning. Unlike `logging`, this runs no handler, so a finalizer can call it.
#[pyfunction]
pub fn warn(line: String) {
    check_descriptors();
    push(WARNING, line);
}

fn push(level: u8, line: String) {
    let queue = queue();
    let mut lines = queue.lines.lock();
    if lines.len() < LINES_MAX {
        lines.push((level, line));
    }
    queue.is_filled.notify_one();
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::INFO
            && metadata.target().starts_with("rushkv_client")
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            // Writing to a string can't fail.
            let _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        push(if *event.metadata().level() == Level::INFO { INFO } else { WARNING }, line);
    }

    // No span is enabled.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
