//! Reads a file on a thread of its own, so that a file system that hangs does not stop the caller.

use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

/// How long a running node waits for its configuration, its secret or a certificate.
pub const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub const UNFINISHED: &str = "the read has not finished; check the file system";

/// Holds the read that has not finished, so that a file that hangs occupies only one thread.
#[derive(Debug)]
pub struct TimedRead<T>(Mutex<Option<Receiver<T>>>);

impl<T> Default for TimedRead<T> {
    fn default() -> Self {
        TimedRead(Mutex::new(None))
    }
}

impl<T: Send + 'static> TimedRead<T> {
    /// Blocks for at most `timeout`. If the last read has timed out, waits for its result instead of calling `read`.
    pub fn run(&self, timeout: Duration, read: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
        let mut unfinished = self.0.lock();
        let result = match unfinished.take() {
            Some(result) => result,
            None => start(read).map_err(|error| format!("can't start a thread: {error}"))?,
        };
        result.recv_timeout(timeout).map_err(|_| {
            *unfinished = Some(result);
            UNFINISHED.into()
        })
    }

    /// Drops the result of a read that has timed out, because its file may have changed since. Fails while it still hangs.
    pub fn discard_overdue(&self) -> Result<(), String> {
        let mut unfinished = self.0.lock();
        unfinished.take_if(|result| result.try_recv().is_ok());
        if unfinished.is_some() { Err(UNFINISHED.into()) } else { Ok(()) }
    }
}

fn start<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> std::io::Result<Receiver<T>> {
    let (sender, receiver) = sync_channel(1);
    // The send fails only if the node has stopped.
    let send = move || drop(sender.send(read()));
    std::thread::Builder::new().name("rushkv-file".into()).spawn(send).map(|_| receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_hangs_fails_in_time_and_its_result_comes_later() {
        let (content, file) = sync_channel(1);
        let reads = TimedRead::default();
        assert_eq!(reads.run(Duration::ZERO, move || file.recv().unwrap()), Err(UNFINISHED.into()));
        assert!(reads.discard_overdue().is_err());
        content.send("first").unwrap();
        assert_eq!(reads.run(Duration::from_secs(30), || "second"), Ok("first"));
        assert_eq!(reads.run(Duration::from_secs(30), || "third"), Ok("third"));
    }
}
