//! Runs the commands of a batch concurrently, for `--in-flight`.
//!
//! Commands that access a single key run concurrently and in any order, and share streams (`Kv.Pipeline`). Their
//! output is buffered and printed in the order of the commands. Any other command runs alone: it waits for all earlier
//! commands to finish, and later commands wait for it.

use std::io::Write;
use std::sync::Arc;

use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::line::{self, Line};
use crate::cli::Session;
use crate::cli::args::Command;
use crate::terminal::{Fault, Outcome, Printer};

/// Maximum number of commands that are read in advance.
const READ_AHEAD: usize = 64;

type Commands = mpsc::Receiver<Result<String, Fault>>;

/// Returns the commands in a batch line.
pub(in crate::cli) fn read_line(line: &str) -> Result<Commands, Fault> {
    let commands: Vec<String> = line::split(line).into_iter().map(String::from).collect();
    if commands.is_empty() {
        return Err(Fault::Usage("--commands contains no command".into()));
    }
    Ok(spawn_reader(move |send| {
        let _all_sent = commands.into_iter().all(|command| send(Ok(command)));
    }))
}

/// Returns the commands from stdin. Each line is a batch line if `is_batch` is set, and a single command otherwise.
pub(in crate::cli) fn read_stdin(is_batch: bool) -> Commands {
    spawn_reader(move |send| {
        for line in line::of_stdin() {
            let sent = match line {
                Ok(line) if is_batch => line::split(&line).into_iter().all(|one| send(Ok(one.to_string()))),
                Ok(line) => send(Ok(line)),
                Err(fault) => {
                    send(Err(fault));
                    return;
                }
            };
            if !sent {
                return;
            }
        }
    })
}

/// Reads commands in a detached thread. The thread may wait for stdin, but does not keep the program from exiting.
fn spawn_reader(read: impl FnOnce(&dyn Fn(Result<String, Fault>) -> bool) + Send + 'static) -> Commands {
    let (sender, commands) = mpsc::channel(READ_AHEAD);
    std::thread::spawn(move || read(&|command| sender.blocking_send(command).is_ok()));
    commands
}

/// Runs up to `limit` commands concurrently. Returns the exit code of the first one that failed.
pub(in crate::cli) async fn run(session: &mut Session, mut commands: Commands, limit: usize) -> Outcome {
    let mut in_flight: FuturesOrdered<LocalBoxFuture<'static, CommandResult>> = FuturesOrdered::new();
    let mut first_failure = 0;
    let mut is_end = false;
    let mut note = |exit: u8| {
        if first_failure == 0 {
            first_failure = exit;
        }
    };
    while !is_end || !in_flight.is_empty() {
        tokio::select! {
            biased;
            Some(result) = in_flight.next() => note(result.print(session)?),
            command = commands.recv(), if !is_end && in_flight.len() < limit => {
                let Some(command) = command else {
                    is_end = true;
                    continue;
                };
                let parsed = command.as_deref().map(line::parse);
                let name = command.as_deref().map(crate::cli::short_name).ok();
                match parsed {
                    Ok(Ok(None)) => continue,
                    Ok(Ok(Some(Line::Run(single)))) if single.has_one_key() && !single.reads_stdin() => {
                        in_flight.push_back(run_buffered(session, *single, name).boxed_local());
                        continue;
                    }
                    _ => {}
                }
                while let Some(result) = in_flight.next().await {
                    note(result.print(session)?);
                }
                match session.line(&command?).await? {
                    Some(exit) => note(exit),
                    None => break,
                }
            }
        }
    }
    Ok(first_failure)
}

/// The result of a command, and its buffered output.
struct CommandResult {
    outcome: Outcome,
    printer: Printer,
    output: Output,
}

impl CommandResult {
    /// Prints the output and returns the exit code.
    fn print(mut self, session: &mut Session) -> Outcome {
        let exit = match self.outcome {
            Ok(exit) => exit,
            Err(Fault::Pipe) => return Err(Fault::Pipe),
            Err(fault) => crate::cli::fail(&mut self.printer, &fault),
        };
        session.printer.data(&self.output.out.take())?;
        session.printer.flush()?;
        session.printer.copy_messages(&self.output.err.take());
        Ok(exit)
    }
}

fn run_buffered(
    session: &Session,
    command: Command,
    name: Option<String>,
) -> impl Future<Output = CommandResult> + use<> {
    let output = Output::default();
    let mut printer =
        session.printer.with_outputs(Box::new(output.out.clone()), Box::new(output.err.clone()));
    printer.set_command(name);
    let mut session = Session {
        client: session.client.clone(),
        printer,
        is_alone: false,
        is_batch: true,
        stop_on_error: false,
        is_stdin_batch: false,
    };
    async move {
        let outcome = session.run(command).await;
        CommandResult { outcome, printer: session.printer, output }
    }
}

#[derive(Debug, Default)]
struct Output {
    out: Buffer,
    err: Buffer,
}

#[derive(Debug, Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
