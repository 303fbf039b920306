//! Collects what the library reports to `tracing`.

use std::collections::VecDeque;
use std::fmt::Debug;

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Subscriber, span};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// Without a limit, the soak would take these lines for a leak of the library.
const LINES_MAX: usize = 1000;

pub static LOGS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
pub static CALLS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

pub fn install() {
    let only_the_library = Targets::new().with_target("rushkv_client", LevelFilter::TRACE);
    tracing_subscriber::registry().with(Journal).with(only_the_library).init();
}

fn add(lines: &Mutex<VecDeque<String>>, line: String) {
    let mut lines = lines.lock();
    if lines.len() == LINES_MAX {
        lines.pop_front();
    }
    lines.push_back(line);
}

struct Journal;

impl<S: Subscriber> Layer<S> for Journal {
    fn on_new_span(&self, span: &span::Attributes<'_>, _: &span::Id, _: Context<'_, S>) {
        span.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "otel.name" {
                add(&CALLS, format!("{value:?}").trim_matches('"').into());
            }
        });
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut values = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        add(&LOGS, values.join(" "));
    }
}
