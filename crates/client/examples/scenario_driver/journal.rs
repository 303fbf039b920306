//! Collects what the library reports to `tracing`.

use std::fmt::Debug;

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Subscriber, span};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

pub static LOGS: Mutex<Vec<String>> = Mutex::new(Vec::new());
pub static CALLS: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub fn install() {
    let only_the_library = Targets::new().with_target("rushkv_client", LevelFilter::TRACE);
    tracing_subscriber::registry().with(Journal).with(only_the_library).init();
}

struct Journal;

impl<S: Subscriber> Layer<S> for Journal {
    fn on_new_span(&self, span: &span::Attributes<'_>, _: &span::Id, _: Context<'_, S>) {
        span.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "otel.name" {
                CALLS.lock().push(format!("{value:?}").trim_matches('"').into());
            }
        });
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut values = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        LOGS.lock().push(values.join(" "));
    }
}
