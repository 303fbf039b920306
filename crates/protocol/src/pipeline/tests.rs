//! Tests the end of a pipeline. The client's tests use pipelines with a server.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::Stream as _;

use super::{Call, Phase, Pipeline, Requests};
use crate::proto::v1;

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn a_dropped_pipeline_ends_after_the_last_response() {
    let pipeline = Pipeline::default();
    let shared = pipeline.shared.clone();
    shared.lock().phase = Phase::Open;
    shared.lock().calls.begin_session();
    let call = pipeline
        .start(|| Call::Get(v1::GetRequest::default()), 1, Duration::from_secs(1), || unreachable!())
        .unwrap();
    let woken = Arc::new(WakeFlag(AtomicBool::new(false)));
    let waker = Waker::from(woken.clone());
    let mut requests = Requests(shared.clone(), 1);
    let mut next = || Pin::new(&mut requests).poll_next(&mut Context::from_waker(&waker));
    assert!(matches!(next(), Poll::Ready(Some(request)) if request.id == 1));
    drop(call);
    drop(pipeline);
    assert!(next().is_pending(), "the server has not responded");
    assert!(!woken.0.load(Ordering::SeqCst));
    assert!(shared.remove(1).is_some());
    assert!(woken.0.load(Ordering::SeqCst) && matches!(next(), Poll::Ready(None)));
}
