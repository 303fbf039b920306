//! Standard error, for log lines. A reader that is slow, stuck or gone costs lines, but never blocks the node.

use std::io::{self, Write as _};
use std::sync::LazyLock;
use std::time::Instant;

use prometheus::{IntCounter, Registry};
use rushkv_protocol::token::mask;

use super::outbox::Outbox;

/// `None` if the thread can't be started. The lines are then written directly.
static OUTBOX: LazyLock<Option<Outbox>> = LazyLock::new(|| {
    let mut reported = 0;
    let write = move |lines: &str| {
        if write_now(lines) && DROPPED.get() > reported {
            let count = DROPPED.get() - reported;
            reported += count;
            tracing::warn!(count, "log lines were dropped: check the program that reads standard error");
        }
    };
    Outbox::start("rushkv-log", write).ok()
});

static DROPPED: LazyLock<IntCounter> = LazyLock::new(|| {
    let help =
        "Log lines that were dropped, because standard error was read too slowly or could not be written.";
    IntCounter::new("rushkv_node_log_lines_dropped_total", help).expect("the name is valid")
});

/// Exports the number of dropped lines.
pub fn register(registry: &Registry) -> prometheus::Result<()> {
    registry.register(Box::new(DROPPED.clone()))
}

/// Queues whole lines, without any tokens in their text.
pub fn write(lines: &str) {
    let lines = mask(lines).to_string();
    match &*OUTBOX {
        Some(outbox) => DROPPED.inc_by(outbox.send(lines)),
        None => {
            write_now(&lines);
        }
    }
}

/// Waits until all lines are written, or until the deadline.
pub fn flush(deadline: Instant) {
    if let Some(outbox) = &*OUTBOX {
        outbox.flush(deadline);
    }
}

/// Blocks until the lines are written, and returns whether that has succeeded.
fn write_now(lines: &str) -> bool {
    io::stderr().write_all(lines.as_bytes()).inspect_err(|_| DROPPED.inc()).is_ok()
}

/// Connects the logger, which passes whole lines in each call, to [`write()`].
pub struct Writer;

impl io::Write for Writer {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        write(&String::from_utf8_lossy(lines));
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
