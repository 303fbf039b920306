//! Logging to standard error: with timestamps and colours for a terminal, with priorities for the journal.

use std::fmt;
use std::io::IsTerminal as _;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormattedFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use super::stderr;
use crate::raft::LOG_FILTER;

/// Changes the log level at runtime.
#[derive(Debug, Clone)]
pub struct LevelHandle {
    handle: reload::Handle<Targets, Registry>,
}

impl LevelHandle {
    /// Applies a value of `log.level`.
    pub fn set(&self, level: &str) -> Result<(), String> {
        self.handle.reload(filter(level)?).map_err(|error| error.to_string())
    }
}

/// Sets the log level for this thread until the guard is dropped, and discards the lines. [`init`] would print the lines
/// of all tests in the process.
#[cfg(test)]
pub(super) fn init_for_thread(level: &str) -> (LevelHandle, tracing::subscriber::DefaultGuard) {
    let (filter, handle) = reload::Layer::new(filter(level).unwrap());
    let guard = tracing_subscriber::registry().with(filter).set_default();
    (LevelHandle { handle }, guard)
}

/// Initializes logging with the values of `log.level` and `log.format`. Call it once per process.
pub fn init(level: &str, format: &str) -> Result<LevelHandle, String> {
    let (filter, handle) = reload::Layer::new(filter(level)?);
    let registry = tracing_subscriber::registry().with(filter);
    let layer = tracing_subscriber::fmt::layer().with_writer(|| stderr::Writer).log_internal_errors(false);
    let started = match is_journal() {
        _ if format == "json" => registry.with(layer.json().flatten_event(true)).try_init(),
        true => registry.with(layer.with_ansi(false).event_format(JournalFormat)).try_init(),
        false => registry.with(layer.with_ansi(wants_colour())).try_init(),
    };
    started.map_err(|error| error.to_string())?;
    ::log::set_logger(&LibraryLogger).map_err(|error| error.to_string())?;
    ::log::set_max_level(::log::LevelFilter::Warn);
    Ok(LevelHandle { handle })
}

/// Forwards messages that libraries log with the `log` crate. fjall reports the cause of a failed flush only in such a
/// message.
struct LibraryLogger;

impl ::log::Log for LibraryLogger {
    fn enabled(&self, metadata: &::log::Metadata<'_>) -> bool {
        metadata.level() <= ::log::Level::Warn
    }

    fn log(&self, record: &::log::Record<'_>) {
        let from = record.target();
        match record.level() {
            ::log::Level::Error => tracing::error!(target: "library", from, "{}", record.args()),
            ::log::Level::Warn => tracing::warn!(target: "library", from, "{}", record.args()),
            _ => {}
        }
    }

    fn flush(&self) {}
}

/// Expands levels without a module so that they apply only to RushKV. Libraries then log only warnings and errors.
fn directives(level: &str) -> String {
    let expand = |part: &str| match part {
        "info" | "debug" | "trace" => {
            format!("warn,{LOG_FILTER},rushkv={part}")
        }
        part => part.to_string(),
    };
    level.split(',').map(expand).collect::<Vec<_>>().join(",")
}

fn filter(level: &str) -> Result<Targets, String> {
    // The entries of the audit log are logged at every level, unless `level` names their target.
    format!("audit=info,{}", directives(level))
        .parse()
        .map_err(|error| format!("log.level {level:?}: {error}"))
}

/// Returns whether to use colours: only on a terminal, and only if `NO_COLOR` is not set (<https://no-color.org>).
fn wants_colour() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Returns whether standard error is connected to the journal. systemd sets `JOURNAL_STREAM` to the stream's device and
/// inode, so that a program can detect whether its output was redirected.
pub fn is_journal() -> bool {
    let Some(stream) = std::env::var("JOURNAL_STREAM").ok() else { return false };
    let Ok(stat) = rustix::fs::fstat(std::io::stderr()) else { return false };
    stream == format!("{}:{}", stat.st_dev, stat.st_ino)
}

/// Writes text to standard error without the logger. Use it before the logger is initialized, or when the logger may be
/// broken.
pub fn write_plain(level: Level, text: &str) {
    let text = match is_journal() {
        true => prefixed(priority(level), text),
        false => text.to_string(),
    };
    stderr::write(&(text + "\n"));
}

/// Returns the syslog priority for a log level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// Adds the priority to each line, because the journal treats every line as a separate message.
fn prefixed(priority: u8, text: &str) -> String {
    let lines: Vec<String> = text.trim_end().lines().map(|line| format!("<{priority}>{line}")).collect();
    lines.join("\n")
}

/// Formats events as `<priority>module: message field=value`. The time and the process are omitted, because the journal
/// records them.
struct JournalFormat;

impl<S, N> FormatEvent<S, N> for JournalFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        use fmt::Write as _;
        let mut text = String::new();
        let meta = event.metadata();
        write!(text, "{}: ", meta.target())?;
        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            match extensions.get::<FormattedFields<N>>() {
                Some(fields) if !fields.is_empty() => write!(text, "{}{{{fields}}}: ", span.name())?,
                _ => write!(text, "{}: ", span.name())?,
            }
        }
        context.field_format().format_fields(Writer::new(&mut text), event)?;
        writeln!(writer, "{}", prefixed(priority(*meta.level()), &text))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Sink {
        fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).unwrap()
        }
    }

    #[test]
    fn journal_lines_have_a_priority_but_no_timestamp() {
        let sink = Sink::default();
        let writer = sink.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .event_format(JournalFormat)
            .with_writer(move || writer.clone());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            let span = tracing::info_span!("reload", files = 2);
            let _entered = span.enter();
            tracing::warn!(zone = "a", "two\nlines");
            tracing::error!("bad");
            tracing::debug!("small");
        });
        assert_eq!(
            sink.text(),
            "<4>rushkv::daemon::logging::tests: reload{files=2}: two\n<4>lines zone=\"a\"\n\
             <3>rushkv::daemon::logging::tests: reload{files=2}: bad\n\
             <7>rushkv::daemon::logging::tests: reload{files=2}: small\n"
        );
    }

    #[test]
    fn level_can_change_at_runtime() {
        let sink = Sink::default();
        let writer = sink.clone();
        let (first, handle) = reload::Layer::new(filter("warn").unwrap());
        let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || writer.clone());
        let level = LevelHandle { handle };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(first).with(layer), || {
            tracing::info!("hidden");
            level.set("info,rushkv::daemon=debug").unwrap();
            tracing::debug!("shown");
            tracing::info!(target: "library", "hidden");
            level.set("off").unwrap();
            tracing::error!("hidden");
        });
        let text = sink.text();
        assert!(text.contains("shown") && !text.contains("hidden"), "{text}");
    }

    #[test]
    fn forwards_warnings_of_libraries() {
        let sink = Sink::default();
        let writer = sink.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .event_format(JournalFormat)
            .with_writer(move || writer.clone());
        let registry = tracing_subscriber::registry().with(filter("info").unwrap()).with(layer);
        tracing::subscriber::with_default(registry, || {
            for level in [::log::Level::Error, ::log::Level::Warn, ::log::Level::Info] {
                let mut record = ::log::Record::builder();
                let record = record.level(level).target("engine::flush");
                ::log::Log::log(&LibraryLogger, &record.args(format_args!("disk")).build());
            }
        });
        assert_eq!(
            sink.text(),
            "<3>library: disk from=\"engine::flush\"\n<4>library: disk from=\"engine::flush\"\n"
        );
    }

    #[test]
    fn accepted_levels_are_valid_filters() {
        for level in ["off", "error", "info", "info,rushkv_raft=debug", "trace,h2=off", "a::b=warn"] {
            let value = crate::config::value::RawValue::Text(level.to_string());
            crate::config::value::accept(crate::config::keys::Kind::LogLevel, &value).expect(level);
            filter(level).expect(level);
        }
        assert_eq!(
            directives("info,rushkv_raft=debug"),
            format!("warn,{LOG_FILTER},rushkv=info,rushkv_raft=debug")
        );
        assert_eq!(directives("error"), "error");
    }

    #[test]
    fn a_level_applies_to_all_crates_of_the_server() {
        for target in ["rushkv::node", "rushkv_raft::group", "rushkv_state::kv", "rushkv_storage::wal"] {
            assert!(filter("info").unwrap().would_enable(target, &Level::INFO), "{target}");
        }
    }
}
