//! Implements the command `import`, which writes the records from a JSON lines file, and uses a limited amount of
//! memory.
//!
//! A thread reads and decodes the file. The hash of a key determines its lane, and each lane writes its batches one
//! after another. Records with the same key are therefore written in the order of the file, while the lanes work
//! concurrently. Each lane has at most three batches: one being filled, one waiting, and one in flight.

use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use xxhash_rust::xxh3::xxh3_64;

use super::framing::{Checker, Export};
use super::import_progress::{Position, ProgressFile, Tracker};
use super::{etcd, jsonl};
use crate::cli::Session;
use crate::cli::args::{Batches, Import, ImportFormat};
use crate::terminal::signals::Listener;
use crate::terminal::text::{escape, rounded, unix_ms};
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::{Error, Happened, Reason};
use rushkv_client::{Client, Precondition, PutOptions, Write};
use rushkv_protocol::backoff::Backoff;
use rushkv_protocol::input;

/// A batch is sent when it reaches this size in bytes, even if it could contain more keys.
const BATCH_BYTES: usize = 1024 * 1024;

/// Interval between two updates of the progress file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the lines from a pipe wait for their batches to fill.
const PIPE_WAIT_MAX: Duration = Duration::from_millis(200);

/// Maximum time that a request can spend in the network.
const NETWORK_DELAY_MAX: Duration = Duration::from_secs(2);

/// Initial and maximum pause before a failed batch is retried.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

struct Batch {
    ops: Vec<Write>,
    /// The line number of each operation.
    lines: Vec<u64>,
    bytes: usize,
    /// Number of lines before the batch.
    start: u64,
}

/// Where the lines come from.
#[derive(Clone, Copy)]
enum Job {
    /// From a file of the user.
    Import { keep_ttl: bool },
    /// From `copy`. Errors name keys, because the user never sees these lines.
    Copy { precondition: Precondition },
}

pub(in crate::cli) async fn run(session: &mut Session, args: Import) -> Outcome {
    let opening = |error| Fault::local(format!("opening {}", args.file.display()), error);
    let mut file = input::open(&args.file).map_err(opening)?;
    let metadata = file.metadata().map_err(opening)?;
    if args.format == ImportFormat::Etcd {
        file = convert_from_etcd(session, file, &args)?;
    } else if args.skip_unsupported || args.allow_empty_values {
        let flag = if args.skip_unsupported { "--skip-unsupported" } else { "--allow-empty-values" };
        return Err(Fault::Usage(format!("{flag} needs --format etcd")));
    }
    let into = args.into.clone().unwrap_or_default();
    let lines_of = |file| Lines::new(file, &args.file, into.clone());
    if args.dry_run {
        return dry_run(session, lines_of(file));
    }
    // Only a file with a name can have a progress file.
    let has_name = metadata.is_file() && !input::is_stdin(&args.file);
    let size = has_name.then_some(file.metadata().map_err(opening)?.len());
    if size.is_none() && args.resume {
        return Err(Fault::Usage("--resume can't be used with stdin or a pipe; import a file".into()));
    }
    let cluster_id = session.client.cluster_id().await?;
    let progress_file = size.map(|_| ProgressFile::new(&args.file, cluster_id, &into));
    let saved = progress_file.as_ref().filter(|_| args.resume).map(ProgressFile::load).transpose()?;
    let start = saved.flatten().unwrap_or_default();
    // A pipe can be read only once.
    if metadata.is_file() {
        let offset = file.stream_position().map_err(opening)?;
        check(session, lines_of(file.try_clone().map_err(opening)?), start)?;
        file.seek(SeekFrom::Start(offset)).map_err(opening)?;
    }
    match saved {
        Some(Some(position)) => session.printer.message(&format!("resuming after line {}", position.lines)),
        Some(None) => session.printer.message("no saved progress found; importing from the beginning"),
        None => {}
    }
    let bar = session.printer.bar(size, "{bytes}/{total_bytes}", "{bytes}");
    let started = Instant::now();
    let job = Job::Import { keep_ttl: args.keep_ttl };
    let mut import = Tasks::start(&session.client, lines_of(file), start, args.batches, job);
    let result = import.finish(progress_file.as_ref(), &bar).await;
    bar.finish_and_clear();

    let tracker = import.tracker.lock();
    let (written, position, age, expired) =
        (tracker.written(), tracker.position(), tracker.age, tracker.expired);
    drop(tracker);
    let seconds = started.elapsed().as_secs_f64();
    let is_done = result.is_ok();
    let rate = written as f64 / seconds.max(0.001);
    session.printer.message(&format!("{written} keys written in {seconds:.1} s ({rate:.0}/s)"));
    if let Some(age) = age {
        let age = rounded(age);
        let skipped = match expired {
            0 => String::new(),
            _ => format!("; {expired} keys have expired and were skipped; --keep-ttl imports them"),
        };
        session.printer.message(&format!(
            "the export is {age} old, which was subtracted from the times to live{skipped}"
        ));
    }
    let progress = match position.lines {
        0 => "no line is completely written".to_string(),
        lines => format!("all lines up to line {lines} are written"),
    };
    match &progress_file {
        Some(progress_file) if is_done => {
            if let Err(error) = progress_file.remove() {
                let path = progress_file.path().display();
                session.printer.message(&format!("can't delete {path}, which is no longer needed: {error}"));
            }
        }
        // The user has to fix the invalid line. This changes the file, so the saved progress would no longer match it.
        Some(progress_file) if matches!(result, Err(Fault::Usage(_))) => {
            if let Err(error) = progress_file.remove() {
                session.printer.message(&format!("{}: {error}", progress_file.path().display()));
            }
            session.printer.message(&format!(
                "{progress}; fix the invalid line, and import the file from the beginning"
            ));
        }
        Some(progress_file) => match progress_file.save(position) {
            Ok(()) => {
                session.printer.message(&format!("{progress}; add --resume to the command to continue"))
            }
            Err(error) => session.printer.message(&format!("{}: {error}", progress_file.path().display())),
        },
        None if !is_done => {
            session.printer.message(&progress);
        }
        None => {}
    }
    if session.printer.format() == Format::Json {
        let object = json!({ "written": written, "expired": expired, "lines": position.lines, "complete": is_done, "duration_ms": (seconds * 1000.0) as u64 });
        session.printer.json(&object)?;
    }
    result.map(|()| 0)
}

/// Writes the export that `copy` has just made. Returns the number of written keys, also after a failure.
pub(super) async fn write_all(
    session: &Session,
    file: File,
    precondition: Precondition,
    batches: Batches,
) -> (u64, Result<(), Fault>) {
    let bar = session.printer.bar(file.metadata().ok().map(|metadata| metadata.len()), "{percent}%", "");
    let lines = Lines::new(file, Path::new("the copy"), Bytes::new());
    let mut import =
        Tasks::start(&session.client, lines, Position::default(), batches, Job::Copy { precondition });
    let result = import.finish(None, &bar).await;
    bar.finish_and_clear();
    let written = import.tracker.lock().written();
    (written, result)
}

/// Returns a temporary file with JSON lines. They are the same each time, so the progress in it can be resumed.
fn convert_from_etcd(session: &mut Session, input: File, args: &Import) -> Result<File, Fault> {
    let (printer, name) = (&mut session.printer, args.file.display());
    let converting =
        |error| Fault::local(format!("converting {name} in {}", std::env::temp_dir().display()), error);
    let mut lines = tempfile::tempfile().map_err(converting)?;
    printer.progress("converting the input");
    let reject = |key: &[u8], why: &str| printer.message(&format!("can't import {}: {why}", escape(key)));
    let converted = etcd::convert(input::decoded(input), BufWriter::new(&lines), reject);
    printer.progress("");
    let summary = converted.map_err(|failure| match failure {
        etcd::Failure::Invalid(why) => Fault::Usage(format!("{name}: {why}; nothing was written")),
        etcd::Failure::Io(error) => converting(error),
    })?;
    match summary.unsupported {
        0 => {}
        count if args.skip_unsupported => printer.message(&format!("{count} keys are skipped")),
        count => {
            let hint = "add --skip-unsupported to import the others";
            return Err(Fault::Usage(format!(
                "{name}: {count} keys can't be imported; nothing was written; {hint}"
            )));
        }
    }
    if summary.converted > 0 && !summary.has_values && !args.allow_empty_values {
        return Err(Fault::Usage(format!(
            "{name}: all values are empty, as after etcdctl get --keys-only; nothing was written; save the keys again \
             without that flag, or add --allow-empty-values"
        )));
    }
    if summary.converted == 0 {
        // An empty file would look like the output of a command that has failed.
        let (export, header) = Export::start(unix_ms());
        lines.write_all(&[header, export.trailer()].concat()).map_err(converting)?;
    }
    lines.rewind().map_err(converting)?;
    Ok(lines)
}

fn dry_run(session: &mut Session, lines: Lines) -> Outcome {
    let count = check(session, lines, Position::default())?;
    session.printer.message(&format!("{count} keys are valid; nothing was written"));
    if session.printer.format() == Format::Json {
        session.printer.json(&json!({ "key_count": count }))?;
    }
    Ok(0)
}

/// Reads the whole input as an import would, and returns the number of records. The lines up to `written` must be unchanged.
fn check(session: &mut Session, mut lines: Lines, written: Position) -> Result<u64, Fault> {
    session.printer.progress("checking the input");
    let mut is_unchanged = written == Position::default();
    let mut records = std::iter::from_fn(|| {
        let record = lines.next_record().transpose();
        is_unchanged |= lines.end == written;
        record
    });
    let counted = records.try_fold(0, |count: u64, record| record.map(|_| count + 1));
    let changed = format!(
        "{}: the input has changed; import from the beginning, without --resume",
        lines.file.display()
    );
    let counted = counted.and_then(|count| is_unchanged.then_some(count).ok_or(Fault::Usage(changed)));
    session.printer.progress("");
    counted.map_err(|fault| match fault {
        Fault::Usage(problem) => Fault::Usage(format!("{problem}; nothing was written")),
        other => other,
    })
}

/// Reads the lines of the input, and checks the exports in it.
struct Lines {
    input: BufReader<Box<dyn Read + Send>>,
    /// The file or pipe behind `input`.
    source: Arc<File>,
    file: PathBuf,
    /// Precedes each key.
    into: Bytes,
    checker: Checker,
    /// The last line that was read, and the position after it.
    line: Vec<u8>,
    end: Position,
}

impl Lines {
    fn new(input: File, file: &Path, into: Bytes) -> Lines {
        let source = Arc::new(input);
        Lines {
            input: BufReader::with_capacity(256 * 1024, Box::new(input::decoded(source.clone()))),
            source,
            file: file.into(),
            into,
            checker: Checker::default(),
            line: Vec::new(),
            end: Position::default(),
        }
    }

    /// Reads up to the next line with a record, and checks that it can be written. Returns `None` at the end of the input.
    fn next_record(&mut self) -> Result<Option<jsonl::Line>, Fault> {
        loop {
            self.line.clear();
            let limit = jsonl::LINE_BYTES_MAX as u64;
            let len = (&mut self.input).take(limit).read_until(b'\n', &mut self.line);
            let len =
                len.map_err(|error| Fault::local(format!("reading {}", self.file.display()), error))? as u64;
            if len == 0 {
                return self
                    .checker
                    .finish()
                    .map(|()| None)
                    .map_err(|why| Fault::Usage(format!("{}: {why}", self.file.display())));
            }
            self.end = self.end.after(&self.line);
            if self.end.lines == 1 && etcd::is_start_of_response(&self.line) {
                return Err(self.invalid("this looks like the output of etcdctl; add --format etcd"));
            }
            if len == limit && !self.line.ends_with(b"\n") {
                return Err(self.invalid(&format!("the line is too long; the limit is {limit} bytes")));
            }
            if self.checker.accept(&self.line).map_err(|why| self.invalid(&why))? {
                let (mut key, value, ttl) = jsonl::decode(&self.line).map_err(|why| self.invalid(&why))?;
                if !self.into.is_empty() {
                    key = [&self.into[..], &key].concat().into();
                }
                let put =
                    Write::put_with(key.clone(), value.clone(), PutOptions { ttl, ..PutOptions::default() });
                put.check().map_err(|error| self.invalid(&error.message))?;
                return Ok(Some((key, value, ttl)));
            }
        }
    }

    /// Returns whether more input arrives before `deadline`.
    fn has_input_before(&self, deadline: Instant) -> bool {
        if self.input.buffer().contains(&b'\n') {
            return true;
        }
        let Some(Ok(wait)) = deadline.checked_duration_since(Instant::now()).map(Timespec::try_from) else {
            return false;
        };
        poll(&mut [PollFd::new(&self.source, PollFlags::IN)], Some(&wait)).is_ok_and(|ready| ready > 0)
    }

    fn invalid(&self, why: &str) -> Fault {
        Fault::Usage(format!("{}: line {}: {why}", self.file.display(), self.end.lines))
    }
}

/// The reader and the lanes of a running import.
struct Tasks {
    tracker: Arc<Mutex<Tracker>>,
    lanes: JoinSet<Result<(), Fault>>,
    reader: oneshot::Receiver<Result<(), Fault>>,
}

impl Tasks {
    fn start(client: &Client, lines: Lines, start: Position, settings: Batches, job: Job) -> Tasks {
        let count = usize::from(settings.in_flight);
        let tracker = Arc::new(Mutex::new(Tracker::new(count, start)));
        let mut lanes = JoinSet::new();
        let mut senders = Vec::new();
        for number in 0..count {
            let (sender, batches) = mpsc::channel(1);
            senders.push(sender);
            let lane = Lane {
                number,
                client: client.clone(),
                retry_for: settings.retry_for,
                job,
                file: lines.file.clone(),
                tracker: tracker.clone(),
            };
            lanes.spawn(lane.run(batches));
        }
        let (done, reader) = oneshot::channel();
        let mut source = Reader {
            lines,
            job,
            position: start,
            batches: (0..count).map(|_| None).collect(),
            batch_keys: usize::from(settings.batch_keys),
            senders,
            tracker: tracker.clone(),
        };
        // Use a detached thread. It may wait for stdin forever, which must not keep the program from exiting.
        std::thread::spawn(move || {
            let result = source.run();
            drop(source);
            // Ignore a failed send: the receiver no longer exists if a lane has already failed.
            let _ = done.send(result);
        });
        Tasks { tracker, lanes, reader }
    }

    /// Waits until the import has ended, and saves the progress regularly.
    async fn finish(&mut self, progress_file: Option<&ProgressFile>, bar: &ProgressBar) -> Result<(), Fault> {
        let mut tick = tokio::time::interval(Duration::from_millis(200));
        let mut last_save = Instant::now();
        let mut first_fault = Ok(());
        let mut interrupts = Listener::interrupts();
        loop {
            tokio::select! {
                lane = self.lanes.join_next() => match lane {
                    None => break,
                    Some(result) => {
                        let result = result.unwrap_or_else(|error| {
                            Err(Fault::Local(format!("an import task failed: {error}")))
                        });
                        first_fault = first_fault.and(result);
                    }
                },
                _ = tick.tick() => {
                    let tracker = self.tracker.lock();
                    let (position, written) = (tracker.position(), tracker.written());
                    drop(tracker);
                    bar.set_position(position.offset);
                    bar.set_message(format!("{written} keys"));
                    if let Some(progress_file) = progress_file && last_save.elapsed() >= SAVE_INTERVAL {
                        // Ignore errors, because the file is only needed to resume an interrupted import. If the error
                        // persists, it is reported at the end.
                        let _ = progress_file.save(position);
                        last_save = Instant::now();
                    }
                },
                _ = interrupts.next() => {
                    self.lanes.abort_all();
                    first_fault = first_fault.and(Err(Fault::Local("interrupted".into())));
                }
            }
        }
        first_fault?;
        // The lanes end after the reader, so the reader's result must be available by now. If it is missing, the reader
        // has panicked.
        (&mut self.reader)
            .await
            .unwrap_or_else(|_| Err(Fault::Local("the input reader failed unexpectedly".into())))
    }
}

struct Reader {
    lines: Lines,
    job: Job,
    /// The position up to which records have been added to batches.
    position: Position,
    /// The incomplete batch of each lane.
    batches: Vec<Option<Batch>>,
    batch_keys: usize,
    senders: Vec<mpsc::Sender<Batch>>,
    tracker: Arc<Mutex<Tracker>>,
}

impl Reader {
    fn run(&mut self) -> Result<(), Fault> {
        let result = self.read_all();
        // If there is an invalid line, the lines before it are still written.
        self.send_all();
        result
    }

    /// Returns false if a lane has failed.
    fn send_all(&mut self) -> bool {
        (0..self.senders.len()).all(|lane| self.send(lane))
    }

    /// Reads until the end of the input or the first invalid line, or until a lane fails.
    fn read_all(&mut self) -> Result<(), Fault> {
        let is_pipe = !self.lines.source.metadata().is_ok_and(|metadata| metadata.is_file());
        let mut send_at = Instant::now() + PIPE_WAIT_MAX;
        let (keep_ttl, precondition) = match self.job {
            Job::Import { keep_ttl } => (keep_ttl, Precondition::default()),
            Job::Copy { precondition } => (false, precondition),
        };
        loop {
            if is_pipe && !self.lines.has_input_before(send_at) {
                if !self.send_all() {
                    return Ok(());
                }
                send_at = Instant::now() + PIPE_WAIT_MAX;
            }
            let Some((key, value, ttl)) = self.lines.next_record()? else { break };
            // A resumed import reads the earlier lines again, for the header and the checksum.
            if self.lines.end <= self.position {
                continue;
            }
            let export = self.lines.checker.export.as_ref().filter(|_| ttl.is_some() && !keep_ttl);
            let age =
                export.map(|export| Duration::from_millis(unix_ms().saturating_sub(export.time_unix_ms)));
            let ttl = ttl.map(|ttl| ttl.saturating_sub(age.unwrap_or_default()));
            let has_expired = age.is_some() && ttl == Some(Duration::ZERO);
            if !has_expired {
                let op = Write::put_with(key, value, PutOptions { precondition, ttl });
                if !self.add(op, self.lines.end.lines) {
                    return Ok(());
                }
            }
            self.position = self.lines.end;
            let mut tracker = self.tracker.lock();
            tracker.read_to(self.position);
            tracker.age = tracker.age.max(age);
            tracker.expired += u64::from(has_expired);
        }
        self.tracker.lock().read_to(self.lines.end);
        Ok(())
    }

    /// Adds an operation to the batch of its lane, and sends the batch if it is full. Returns false if the lane has
    /// failed.
    fn add(&mut self, op: Write, line: u64) -> bool {
        let lane = (xxh3_64(&op.key) % self.senders.len() as u64) as usize;
        let bytes = op.bytes();
        if self.batches[lane].as_ref().is_some_and(|batch| batch.bytes + bytes > BATCH_BYTES)
            && !self.send(lane)
        {
            return false;
        }
        if self.batches[lane].is_none() {
            self.tracker.lock().begin(lane, self.position);
        }
        let batch = self.batches[lane].get_or_insert_with(|| Batch {
            ops: Vec::with_capacity(self.batch_keys),
            lines: Vec::with_capacity(self.batch_keys),
            bytes: 0,
            start: self.position.lines,
        });
        batch.ops.push(op);
        batch.lines.push(line);
        batch.bytes += bytes;
        if batch.ops.len() < self.batch_keys {
            return true;
        }
        self.send(lane) && self.send_old(line)
    }

    /// Sends incomplete batches that were started long ago. If the input has few distinct keys, some lanes may rarely
    /// receive a record. The saved position can't advance past the first line of an incomplete batch, so such a batch
    /// must not wait until it is full.
    fn send_old(&mut self, line: u64) -> bool {
        let age_max = (4 * self.batch_keys * self.senders.len()) as u64;
        let old = |batch: &Option<Batch>| batch.as_ref().is_some_and(|batch| batch.start + age_max < line);
        (0..self.senders.len()).all(|lane| !old(&self.batches[lane]) || self.send(lane))
    }

    fn send(&mut self, lane: usize) -> bool {
        match self.batches[lane].take() {
            Some(batch) => self.senders[lane].blocking_send(batch).is_ok(),
            None => true,
        }
    }
}

struct Lane {
    number: usize,
    client: Client,
    retry_for: Duration,
    job: Job,
    file: PathBuf,
    tracker: Arc<Mutex<Tracker>>,
}

impl Lane {
    async fn run(self, mut batches: mpsc::Receiver<Batch>) -> Result<(), Fault> {
        while let Some(batch) = batches.recv().await {
            let keys = batch.ops.len() as u64;
            self.write(batch).await?;
            self.tracker.lock().acknowledge(self.number, keys);
        }
        Ok(())
    }

    /// Writes a batch, and retries the operations that fail.
    ///
    /// Operations with an unknown outcome are retried, too, because writing the same value again is harmless. However,
    /// the failed attempt may still take effect later, and must not overwrite a later line with the same key. Before a
    /// retry, we therefore wait until no server can execute the failed attempt any more. Servers don't execute a
    /// request after its deadline, but they measure the deadline from when the request arrives. This is why we also
    /// wait for the maximum time that a request can spend in the network.
    async fn write(&self, mut batch: Batch) -> Result<(), Fault> {
        let mut failing_since = None;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            let deadline = Instant::now() + self.client.timeout();
            let failed = match self.client.batch_write(&batch.ops).await {
                Ok(outcomes) => {
                    let failed = outcomes.into_iter().enumerate();
                    failed.filter_map(|(at, outcome)| outcome.err().map(|error| (at, error))).collect()
                }
                Err(error) => (0..batch.ops.len()).map(|at| (at, error.clone())).collect::<Vec<_>>(),
            };
            let Some((first, error)) = failed.first().cloned() else { return Ok(()) };
            if let Some((at, error)) = failed.iter().find(|(_, error)| !is_transient(error)) {
                return Err(self.locate(&batch, *at, error));
            }
            let since = *failing_since.get_or_insert_with(Instant::now);
            if since.elapsed() + backoff.delay() > self.retry_for {
                return Err(self.locate(&batch, first, &error));
            }
            if failed.iter().any(|(_, error)| error.happened() == Happened::Unknown) {
                sleep_until(deadline + NETWORK_DELAY_MAX).await;
            }
            sleep(backoff.fail()).await;
            batch.ops = failed.iter().map(|(at, _)| batch.ops[*at].clone()).collect();
            batch.lines = failed.iter().map(|(at, _)| batch.lines[*at]).collect();
        }
    }

    /// Names the write of a batch that has failed.
    fn locate(&self, batch: &Batch, at: usize, error: &Error) -> Fault {
        let mut error = error.clone();
        let key = escape(&batch.ops[at].key);
        error.message = match self.job {
            Job::Import { .. } => {
                format!("{}: line {}: {}", self.file.display(), batch.lines[at], error.message)
            }
            Job::Copy { .. } if error.reason == Reason::PreconditionFailed => {
                format!("{key} was created during the copy, and is kept")
            }
            Job::Copy { .. } => format!("writing {key}: {}", error.message),
        };
        Fault::Call(error)
    }
}

/// Returns whether a retry may succeed.
fn is_transient(error: &Error) -> bool {
    use Reason::*;
    matches!(
        error.reason,
        Unavailable
            | WrongCluster
            | Overloaded
            | ShuttingDown
            | DeadlineExceeded
            | OutcomeUnknown
            | RequestForgotten
            | ReplicaCorrupted
    )
}
