//! Implements `rushkv-cli`, the tool for reading and writing data.
//!
//! Commands can be given as subcommands, in a batch, or at a prompt. Batches and the prompt are compatible with the
//! original Go client. Data goes to stdout, messages and errors to stderr. The exit code indicates the kind of error.

mod args;
mod batch;
pub mod bench;
mod commands;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod hints;
mod prompt;
#[cfg(test)]
pub(crate) mod tests;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::CommandFactory as _;

use super::terminal::{Fault, Outcome, Printer, signals};
use args::{Args, Command, Delete};
use batch::line::Line;
use commands::data::bytes;
use rushkv_client::Client;

/// Returns the definition of the command line, for generated documentation.
pub fn command() -> clap::Command {
    Args::command()
}

/// Runs the program with the arguments of the process.
pub fn main() -> ExitCode {
    let mut args = std::env::args_os();
    if args.next().is_some_and(|name| name == commands::guard::NAME) {
        return commands::guard::main(args);
    }
    signals::init();
    ExitCode::from(run(std::env::args_os().collect(), Printer::stdio()))
}

/// Runs one command line and returns its exit code.
pub fn run(args: Vec<OsString>, mut printer: Printer) -> u8 {
    let args: Args = match super::terminal::parse(args, args::SYNONYMS, &mut printer) {
        Ok(args) => args,
        Err(exit) => return exit,
    };
    printer.set_format(args.common.output);
    if let Some(kind) = args.common.generate {
        let text = super::terminal::generate::generate(Args::command(), kind);
        let printed = text.map_err(|error| Fault::local("generating", error)).and_then(|text| {
            printer.data(&text)?;
            printer.flush()?;
            Ok(0)
        });
        return printed.unwrap_or_else(|fault| fail(&mut printer, &fault));
    }
    let client = match args.common.client() {
        Ok(client) => client,
        Err(fault) => return fail(&mut printer, &fault),
    };
    let stop_on_error = args.stop_on_error;
    let mut session =
        Session { client, printer, is_alone: false, is_batch: false, stop_on_error, is_stdin_batch: false };
    let in_flight = args.in_flight.map(usize::from);
    let result = super::terminal::block_on(async {
        session.is_batch = args.command.is_none();
        match (args.command, args.batch, args.commands) {
            (Some(_), _, _) if in_flight.is_some() || stop_on_error => Err(Fault::Usage(
                "--in-flight and --stop-on-error can't be used with a single command".into(),
            )),
            (Some(_), true, _) | (Some(_), _, Some(_)) => Err(Fault::Usage(
                "--batch can't be used with a subcommand; write the command in --commands".into(),
            )),
            (Some(command), false, None) => {
                session.is_alone = true;
                session.run(command).await
            }
            // The original client also requires `-batch` here. In this tool, it is optional, because it would be
            // redundant.
            (None, _, Some(commands)) => match in_flight {
                Some(count) => {
                    batch::concurrent::run(&mut session, batch::concurrent::read_line(&commands)?, count)
                        .await
                }
                None => session.batch(&commands).await,
            },
            (None, false, None)
                if std::io::stdin().is_terminal() && in_flight.is_none() && !stop_on_error =>
            {
                session.is_batch = false;
                prompt::run(&mut session).await
            }
            (None, is_batch, None) => {
                session.is_stdin_batch = true;
                match in_flight {
                    Some(count) => {
                        batch::concurrent::run(&mut session, batch::concurrent::read_stdin(is_batch), count)
                            .await
                    }
                    None => session.stdin(is_batch).await,
                }
            }
        }
    });
    match result.and_then(|outcome| outcome).and_then(|exit| session.printer.finish(exit)) {
        Ok(exit) => exit,
        Err(Fault::Pipe) if session.is_batch => super::terminal::EXIT_PIPE,
        Err(fault) => fail(&mut session.printer, &fault),
    }
}

fn fail(printer: &mut Printer, fault: &Fault) -> u8 {
    printer.fault(fault);
    fault.exit()
}

/// The state that commands use.
struct Session {
    client: Client,
    printer: Printer,
    /// Whether this is the only command. If so, its output may be a value without a newline at the end.
    is_alone: bool,
    /// Whether the command is part of a batch. If so, error messages name the command.
    is_batch: bool,
    /// Whether a batch stops at the first command whose exit code is not 0.
    stop_on_error: bool,
    /// Whether stdin contains the batch. A command that read it would swallow the following ones.
    is_stdin_batch: bool,
}

/// Returns a short name for a command, for error messages in a batch. It consists of the first two words of the
/// command. The second word is usually a key.
fn short_name(command: &str) -> String {
    let words = command.split_whitespace().take(2).collect::<Vec<_>>().join(" ");
    words.chars().map(|one| if one.is_control() { char::REPLACEMENT_CHARACTER } else { one }).collect()
}

impl Session {
    async fn run(&mut self, command: Command) -> Outcome {
        if self.is_stdin_batch && command.reads_stdin() {
            return Err(Fault::Usage("stdin contains the commands of the batch; use a file".into()));
        }
        let hint = if let Command::Put(put) = &command { hints::of_put(put, !self.is_batch) } else { None };
        let exit = match command {
            Command::Get(args) => commands::data::get(self, args).await?,
            Command::Delete(Delete { prefix: Some(prefix), yes, resume, .. }) => {
                commands::prefix_deletion::run(self, bytes(prefix), yes, resume).await?
            }
            Command::Put(_)
            | Command::Delete(_)
            | Command::Touch(_)
            | Command::Persist(_)
            | Command::Incr(_) => commands::write::run(self, commands::write::of_command(command)?).await?,
            Command::Exists(args) => commands::data::exists(self, args).await?,
            Command::Txn(args) => commands::txn::run(self, args).await?,
            Command::Snapshot(args) => commands::snapshot::run(self, args).await?,
            Command::Watch(args) => commands::watch::run(self, args).await?,
            Command::Ttl(args) => commands::data::ttl(self, args).await?,
            Command::Lock(args) => commands::lock::run(self, args).await?,
            Command::Scan(args) => commands::data::scan(self, args).await?,
            Command::Count(args) => commands::overview::count(self, args).await?,
            Command::Ls(args) => commands::overview::ls(self, args).await?,
            Command::Du(args) => commands::overview::du(self, args).await?,
            Command::Copy(args) => commands::copy::run(self, args).await?,
            Command::Cluster => commands::info::cluster(self).await?,
            Command::Stats => commands::info::stats(self).await?,
            Command::Bench(args) => bench::run(self, args).await?,
            Command::Import(args) => commands::import::run(self, args).await?,
            Command::Export(args) => commands::export::run(self, args).await?,
            Command::Credentials(args) => commands::credentials::run(self, args).await?,
        };
        if let Some(hint) = hint {
            self.printer.flush()?;
            self.printer.message(&hint);
        }
        self.printer.finish(exit)
    }

    /// Runs all commands of a batch line. Returns the exit code of the first one that failed.
    async fn batch(&mut self, line: &str) -> Outcome {
        let commands = batch::line::split(line);
        if commands.is_empty() {
            return Err(Fault::Usage("--commands contains no command".into()));
        }
        let mut first_failure = 0;
        for (number, command) in (1..).zip(commands) {
            if !self.next(command, ("command", number), &mut first_failure).await? {
                break;
            }
        }
        Ok(first_failure)
    }

    /// Runs the commands from stdin. Each line is a batch line if `is_batch` is set, and a single command otherwise.
    async fn stdin(&mut self, is_batch: bool) -> Outcome {
        let mut first_failure = 0;
        for (number, line) in (1..).zip(batch::line::of_stdin()) {
            let line = line?;
            let commands = if is_batch { batch::line::split(&line) } else { vec![line.as_str()] };
            for command in commands {
                if !self.next(command, ("line", number), &mut first_failure).await? {
                    return Ok(first_failure);
                }
            }
        }
        Ok(first_failure)
    }

    /// Runs the next command of a batch. Returns whether the batch continues.
    async fn next(
        &mut self,
        command: &str,
        (unit, number): (&str, u64),
        first_failure: &mut u8,
    ) -> Result<bool, Fault> {
        let Some(exit) = self.line(command).await? else { return Ok(false) };
        if *first_failure == 0 {
            *first_failure = exit;
        }
        let is_stopped = exit != 0 && self.stop_on_error;
        if is_stopped {
            self.printer
                .message(&format!("stopped at {unit} {number}: {}: exit code {exit}", short_name(command)));
        }
        Ok(!is_stopped)
    }

    /// Runs a command in text form. Returns its exit code, or `None` for `exit`. Errors are printed, and only affect
    /// the exit code. An error is returned only if stdout was closed, or if a signal ends the batch.
    async fn line(&mut self, text: &str) -> Result<Option<u8>, Fault> {
        let outcome = match batch::line::parse(text) {
            Ok(None) => Ok(0),
            Ok(Some(Line::Exit)) => return Ok(None),
            Ok(Some(Line::Help)) => self.printer.line(batch::line::HELP).map(|()| 0),
            Ok(Some(Line::Text(text))) => self.printer.line(text.trim_end()).map(|()| 0),
            Ok(Some(Line::Run(command))) => Box::pin(self.run(*command)).await,
            Err(fault) => Err(fault),
        };
        self.printer.flush()?;
        let exit = match outcome {
            Ok(exit) => exit,
            Err(Fault::Pipe) => return Err(Fault::Pipe),
            Err(fault) => {
                self.printer.set_command(self.is_batch.then(|| short_name(text)));
                let exit = fail(&mut self.printer, &fault);
                self.printer.set_command(None);
                exit
            }
        };
        match signals::take_received() {
            // At the prompt, Ctrl-C only ends the command.
            Some(number) if self.is_batch || number != signal_hook::consts::SIGINT => {
                Err(Fault::Signal(number))
            }
            _ => Ok(Some(exit)),
        }
    }
}
