//! Sends output to a reader that may stall, such as a log collector or the service manager.
//!
//! A thread of its own writes the messages, so that no caller waits for the reader. If too many are waiting, the oldest
//! ones are dropped: the newest ones say what state the node is in, or why it has stopped.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// The maximum size of the waiting messages. It holds about 5,000 log lines.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// A bounded queue of messages, and the thread that writes them. The thread ends after this value is dropped.
#[derive(Debug)]
pub struct Outbox(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<String>,
    bytes: usize,
    /// Whether the thread has taken a message, and has not finished writing it.
    is_writing: bool,
    is_closed: bool,
}

impl Outbox {
    /// Starts a thread with this name, which passes each message to `write`.
    ///
    /// # Errors
    /// Returns an error if the thread can't be started.
    pub fn start(name: &str, mut write: impl FnMut(&str) + Send + 'static) -> io::Result<Outbox> {
        let shared = Arc::new(Shared::default());
        let outbox = Outbox(shared.clone());
        std::thread::Builder::new().name(name.into()).spawn(move || {
            while let Some(message) = shared.next() {
                write(&message);
            }
        })?;
        Ok(outbox)
    }

    /// Queues a message without waiting. Returns the number of older messages that were dropped to make room for it.
    pub fn send(&self, message: String) -> u64 {
        let mut queue = self.0.queue.lock();
        let mut dropped = 0;
        while queue.bytes + message.len() > QUEUE_BYTES_MAX && queue.pop().is_some() {
            dropped += 1;
        }
        queue.bytes += message.len();
        queue.messages.push_back(message);
        self.0.changed.notify_all();
        dropped
    }

    /// Waits until all messages are written, or until the deadline. Returns whether they are.
    pub fn flush(&self, deadline: Instant) -> bool {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.messages.is_empty();
        let mut queue = self.0.queue.lock();
        self.0.changed.wait_while_until(&mut queue, is_busy, deadline);
        !is_busy(&mut queue)
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.0.queue.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    /// Marks the previous message as written, and waits for the next one. Returns `None` if no more will come.
    fn next(&self) -> Option<String> {
        let mut queue = self.queue.lock();
        queue.is_writing = false;
        self.changed.notify_all();
        self.changed.wait_while(&mut queue, |queue| queue.messages.is_empty() && !queue.is_closed);
        let message = queue.pop()?;
        queue.is_writing = true;
        Some(message)
    }
}

impl Queue {
    fn pop(&mut self) -> Option<String> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.len();
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_stalled_reader_loses_the_oldest_messages_and_blocks_nobody() {
        // Without a buffer, a write lasts until the test receives its message.
        let (writer, reader) = sync_channel(0);
        let (started, has_started) = sync_channel(100);
        let write = move |message: &str| {
            started.send(()).unwrap();
            writer.send(message.trim_end().to_string()).unwrap();
        };
        let outbox = Outbox::start("test", write).unwrap();
        outbox.send("first".into());
        has_started.recv().unwrap();
        assert!(!outbox.flush(Instant::now() + Duration::from_millis(10)), "a write is in progress");

        let quarter = |number: u8| number.to_string() + &" ".repeat(QUEUE_BYTES_MAX / 4 - 1);
        let dropped = [1, 2, 3, 4, 5, 6].map(|number| outbox.send(quarter(number)));
        assert_eq!(dropped, [0, 0, 0, 0, 1, 1]);

        let written: Vec<String> = reader.iter().take(5).collect();
        assert_eq!(written, ["first", "3", "4", "5", "6"]);
        assert!(outbox.flush(Instant::now() + Duration::from_secs(30)));
        drop(outbox);
        assert!(reader.recv().is_err(), "the thread has ended");
    }
}
