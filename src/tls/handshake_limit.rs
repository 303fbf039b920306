//! Limits the CPU time that handshakes take from other tasks.
//!
//! rustls computes keys and signatures on the thread that polls the handshake. For each client, a P-256 signature takes
//! about 30 us and the X25519 key exchange about 50 us. If 1,024 clients connect at the same time, every other task
//! therefore has to wait for about 0.1 s whenever it is woken. A Raft heartbeat passes through several tasks, so it
//! could miss the election timeout of 0.45 s.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// Limits how many handshakes use the CPU at the same time. The others wait in arrival order.
#[derive(Debug)]
pub(super) struct HandshakeLimit(Semaphore);

impl HandshakeLimit {
    pub fn new(computing_max: usize) -> HandshakeLimit {
        HandshakeLimit(Semaphore::new(computing_max))
    }

    /// Runs a handshake, which must have its own task. It does not count towards the limit while it waits for the other
    /// side.
    pub async fn run<F: Future>(&self, handshake: F) -> F::Output {
        let mut handshake = pin!(handshake);
        loop {
            // The semaphore is never closed, so this is always a permit.
            let permit = self.0.acquire().await;
            // Let all other tasks that are ready run first.
            tokio::task::yield_now().await;
            if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await {
                return output;
            }
            drop(permit);
            // Polling the handshake has registered this task with the connection. Wait until the connection wakes it.
            let mut is_woken = false;
            poll_fn(|_| match std::mem::replace(&mut is_woken, true) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            })
            .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_handshakes() {
        let limit = Arc::new(HandshakeLimit::new(1));
        let log = Arc::new(Mutex::new(Vec::new()));
        let mut handshakes = Vec::new();
        for _ in 0..100 {
            let (limit, log) = (limit.clone(), log.clone());
            let handshake = async move { log.lock().push("handshake") };
            handshakes.push(tokio::spawn(async move { limit.run(handshake).await }));
        }
        let other = log.clone();
        let heartbeats = tokio::spawn(async move {
            loop {
                other.lock().push("heartbeat");
                tokio::task::yield_now().await;
            }
        });
        for handshake in handshakes {
            handshake.await.unwrap();
        }
        heartbeats.abort();
        let log = log.lock();
        assert!(!log.windows(3).any(|three| three == ["handshake"; 3]), "{log:?}");
    }

    #[tokio::test]
    async fn a_handshake_that_waits_for_the_other_side_delays_no_others() {
        let (limit, answer) = (Arc::new(HandshakeLimit::new(1)), Arc::new(Notify::new()));
        let (same_limit, awaited) = (limit.clone(), answer.clone());
        let waiting = tokio::spawn(async move { same_limit.run(awaited.notified()).await });
        tokio::task::yield_now().await;
        limit.run(async {}).await;
        answer.notify_one();
        waiting.await.unwrap();
    }
}
