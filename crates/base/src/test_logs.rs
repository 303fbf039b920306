//! Shows the log lines of code within the test's process, but only if the test fails.

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Sends log lines to the test harness, which keeps them apart for each test and the threads that it starts.
pub fn capture() {
    let levels: Targets = "warn,openraft=error,rushkv=info".parse().expect("the filter is valid");
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_test_writer();
    // This fails if another test in this process was first, which has the same effect.
    let _ = tracing_subscriber::registry().with(levels).with(lines).try_init();
}
