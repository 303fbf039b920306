//! Implements the command `lock`, which runs another command while it holds a lock. No process of that command may run
//! once the lock is free, so this program does not end or stop before they have all ended.

use std::io::Write as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpgrp, kill_current_process_group};
use rustix::termios::tcgetpgrp;
use signal_hook::consts::{SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::data::bytes;
use super::guard::KILL_TIMEOUT;
use super::process_tree::ProcessTree;
use crate::cli::Session;
use crate::cli::args::Lock as Args;
use crate::terminal::signals::{Listener, STOPS};
use crate::terminal::text::escape;
use crate::terminal::{Fault, Outcome, Printer};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Lock, LockOptions};
use rushkv_protocol::rpc::HAS_HINT;

/// How often to check whether a command has ended after it has received SIGTERM.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How often to check whether a command that waits for the terminal has been moved to the foreground.
const TERMINAL_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long an interrupted waiter may take to leave the line.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

const NOT_SUSPENDED: &str = "the command continues, because it would lose its lock if it were suspended";

/// The environment variable with the fencing token.
const TOKEN_VARIABLE: &str = "RUSHKV_FENCING_TOKEN";

pub(in crate::cli) async fn run(session: &mut Session, args: Args) -> Outcome {
    let name = escape(args.name.as_encoded_bytes());
    session.printer.flush()?;
    let lock = acquire(session, &args, &name).await?;
    let mut signals = Listener::all();
    let stdin = if session.is_stdin_batch { Stdio::null() } else { Stdio::inherit() };
    let ended = hold(&lock, &args, stdin, &mut signals, &mut session.printer).await;
    drop(signals);
    let lost = |why: &str| {
        Err(Error::new(Reason::Unavailable, format!("the lock {name} {why}")).with(HAS_HINT, true).into())
    };
    match ended {
        Ok(None) if lock.was_taken_away() => {
            return lost("was deleted or taken by someone else, so the command was terminated");
        }
        Ok(None) => {
            return lost(
                "could not be renewed, so the command was terminated; check the cluster and the token",
            );
        }
        Ok(Some(_)) | Err(_) => {}
    }
    match lock.release().await {
        Err(error) if error.reason == Reason::PreconditionFailed => {
            return lost("was deleted or taken by someone else while the command ran");
        }
        Err(error) => session.printer.message(&format!("releasing the lock {name}: {error}")),
        Ok(()) => {}
    }
    ended.map(Option::unwrap_or_default)
}

/// Acquires the lock, and says whom or what it waits for whenever that changes.
async fn acquire(session: &mut Session, args: &Args, name: &str) -> Result<Lock, Fault> {
    let options = LockOptions { value: args.value.clone().map(bytes), wait: args.wait };
    let mut last: Option<Error> = None;
    let report = |why: &Error| {
        let is_same = |last: &Error| {
            last.reason == why.reason && (why.reason != Reason::PreconditionFailed || last == why)
        };
        if !last.as_ref().is_some_and(is_same) {
            session.printer.message(&format!("waiting for the lock {name}: {why}"));
            last = Some(why.clone());
        }
    };
    let mut signals = Listener::interrupts();
    let lock = session.client.lock_reporting(bytes(args.name.clone()), args.ttl, options, report);
    let lock = tokio::select! {
        biased;
        number = signals.next() => Err(Fault::Signal(number)),
        lock = lock => lock.map_err(Fault::from),
    };
    if lock.is_err() {
        // Leave the line before the process exits. If this fails, the others wait until the ticket has expired.
        let _ = session.client.with_timeout(LEAVE_TIMEOUT).release_all().await;
    }
    lock
}

/// Runs the command until all of its processes have ended. Returns its exit code, or `None` if it was terminated because
/// the lock was lost.
async fn hold(
    lock: &Lock,
    args: &Args,
    stdin: Stdio,
    signals: &mut Listener,
    printer: &mut Printer,
) -> Result<Option<u8>, Fault> {
    // This process may have been stopped since it acquired the lock.
    if lock.time_left() <= args.ttl / 3 {
        return Ok(None);
    }
    let mut children =
        signal(SignalKind::child()).map_err(|error| Fault::local("handling signals", error))?;
    let started =
        ProcessTree::start(&args.command, (TOKEN_VARIABLE, lock.fencing_token().to_string()), stdin);
    let program = args.command.first().map(|word| word.to_string_lossy()).unwrap_or_default();
    let mut tree = started.map_err(|error| Fault::local(format!("starting {program}"), error))?;
    let (mut is_terminating, mut is_stopped, mut is_warned, mut code) = (false, false, false, None);
    // When the processes receive SIGKILL, once they have to end.
    let mut kill_at: Option<Instant> = None;
    while kill_at.is_none() || tree.is_running() {
        if kill_at.is_some_and(|at| at <= Instant::now()) {
            kill(&mut tree, printer).await;
            break;
        }
        let mut grace = None;
        tokio::select! {
            // A signal comes first, because it ends a batch even if the command has received it, too.
            biased;
            number = signals.next() => {
                is_stopped |= STOPS.contains(&number);
                is_terminating |= number == SIGTERM;
                if number == SIGTSTP && !std::mem::replace(&mut is_warned, true) {
                    // A write to stderr can block, for example if Ctrl-Z has stopped its reader. This loop must not.
                    let _ = std::thread::Builder::new().spawn(|| writeln!(std::io::stderr(), "{NOT_SUSPENDED}"));
                }
                forward(number, &tree);
            }
            () = lock.time_left_below(args.ttl / 3), if kill_at.is_none() => grace = Some(args.ttl / 3 - args.ttl / 20),
            exit = tree.exit_code(), if kill_at.is_none() => {
                code = Some(exit);
                grace = Some(args.ttl);
            }
            _ = children.recv() => tree.reap(),
            () = sleep(TERMINAL_CHECK_INTERVAL), if is_stopped => if is_foreground() {
                is_stopped = false;
                // Other programs in the same pipeline were stopped, too. They can only have ended since.
                let _ = kill_current_process_group(Signal::CONT);
            },
            () = sleep(END_CHECK_INTERVAL), if kill_at.is_some() => {}
        }
        if let Some(grace) = grace {
            // Many programs abort their shutdown if they receive a second signal.
            if !is_terminating {
                tree.signal(Signal::TERM);
            }
            tree.signal(Signal::CONT);
            kill_at = Some(Instant::now() + grace);
        }
        // If the lock was taken away, it is too late for this, and the command may as well clean up.
        if kill_at.is_some() && lock.time_left() <= args.ttl / 20 && !lock.was_taken_away() {
            kill_at = Some(Instant::now());
        }
    }
    Ok(code)
}

/// Passes a signal on to the command.
fn forward(number: i32, tree: &ProcessTree) {
    let signal = Signal::from_named_raw(number).unwrap_or(Signal::TERM);
    match number {
        SIGTSTP => drop(tree.signal(Signal::CONT)),
        // The command waits for the terminal, while this program keeps the lock.
        _ if STOPS.contains(&number) => {}
        // The terminal has sent these signals to the whole process group.
        SIGINT | SIGQUIT if is_foreground() => tree.signal_other_groups(signal),
        _ => drop(tree.signal(signal)),
    }
}

/// Returns whether this process group is in the foreground of a terminal.
fn is_foreground() -> bool {
    std::fs::File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

/// Kills all processes, including those that they start in the meantime.
async fn kill(tree: &mut ProcessTree, printer: &mut Printer) {
    let since = Instant::now();
    while tree.signal(Signal::KILL) && since.elapsed() < KILL_TIMEOUT {
        sleep(END_CHECK_INTERVAL).await;
        tree.reap();
    }
    if tree.is_running() {
        printer
            .message("warning: some processes of the command can't be killed, and continue without the lock");
    }
}
