//! The errors that the command-line tools report, and their exit codes.

use std::fmt;
use std::io;

use rushkv_client::error::{Error, Happened, Reason};
use rushkv_protocol::error::TABLE;
use rushkv_protocol::error::UNREACHED;
use rushkv_protocol::rpc::HAS_HINT;

/// Exit code for an invalid command line.
pub const EXIT_USAGE: u8 = 2;
/// Exit code of `rushkv-cli bench --check` if it found a wrong response.
pub const EXIT_CHECK_FAILED: u8 = 7;
/// Exit code if the backups in a target were made with another key.
pub const EXIT_WRONG_KEY: u8 = 8;
/// Exit code of `rushkvctl restore` if it has left out damaged files, or changes that the backups lack.
pub const EXIT_SALVAGED: u8 = 9;
/// Exit code for a local error, such as an unreadable file.
pub const EXIT_LOCAL: u8 = 1;

/// Exit code of a batch or an export that stopped early because its output was closed. Shells report the same code for a program
/// that was killed by SIGPIPE.
pub const EXIT_PIPE: u8 = 128 + 13;

/// The reason why a command failed.
#[derive(Debug)]
pub enum Fault {
    /// A request to the cluster failed.
    Call(Error),
    /// An operation of a transaction failed, so it had no effect. Scripts repeat a transaction after the exit code for a
    /// failed condition, which would not help here.
    Operation(Error),
    /// The command or its arguments are invalid.
    Usage(String),
    /// A local operation failed, such as reading a file.
    Local(String),
    /// A file of a backup is missing, corrupted or forged. Unlike a failure to read it, this lasts.
    Damage(String),
    /// The backups in a target were made with another key, or without one.
    WrongKey(String),
    /// Stdout was closed, for example by `head`. This is not reported as an error.
    Pipe,
    /// This signal has ended a batch.
    Signal(i32),
}

/// The exit code of a command that has completed. It is not always 0: `exists` returns 3 if there is no such key.
pub type Outcome = Result<u8, Fault>;

impl Fault {
    /// Creates a local error. `action` describes the failed operation, such as "reading stdin".
    pub fn local(action: impl fmt::Display, error: io::Error) -> Fault {
        Fault::Local(format!("{action}: {error}"))
    }

    pub fn not_found(message: impl Into<String>) -> Fault {
        Fault::Call(Error::new(Reason::NotFound, message))
    }

    pub fn exit(&self) -> u8 {
        match self {
            Fault::Call(error) => error.reason.row().exit,
            Fault::Usage(_) => EXIT_USAGE,
            Fault::Local(_) | Fault::Operation(_) | Fault::Damage(_) => EXIT_LOCAL,
            Fault::WrongKey(_) => EXIT_WRONG_KEY,
            Fault::Pipe => 0,
            Fault::Signal(number) => u8::try_from(128 + number).unwrap_or(u8::MAX),
        }
    }

    /// Returns the name of the reason. Failed requests use the names in [`TABLE`].
    pub fn reason(&self) -> &'static str {
        match self {
            Fault::Call(error) | Fault::Operation(error) => error.reason.row().name,
            Fault::Usage(_) => Reason::InvalidArgument.row().name,
            Fault::Local(_) => "LOCAL",
            Fault::Damage(_) => "BACKUP_DAMAGED",
            Fault::WrongKey(_) => "WRONG_BACKUP_KEY",
            Fault::Pipe => "PIPE",
            Fault::Signal(_) => "SIGNAL",
        }
    }

    /// Returns a hint, unless the message already contains one.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Fault::Call(error) => match error.reason {
                // These messages already contain a hint.
                Reason::NotFound
                | Reason::InvalidArgument
                | Reason::TooLarge
                | Reason::Unauthenticated
                | Reason::PermissionDenied
                | Reason::PreconditionFailed
                | Reason::ClusterRefused => None,
                _ if error.metadata.contains_key(HAS_HINT) => None,
                _ if error.metadata.contains_key(UNREACHED) && error.happened() == Happened::No => Some(
                    "check that rushkv is running there, or use another node (-s or RUSHKV_SERVER); a secured node needs RUSHKV_URL",
                ),
                reason => Some(reason.row().hint),
            },
            _ => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Call(error) | Fault::Operation(error) => write!(f, "{error}"),
            Fault::Usage(message)
            | Fault::Local(message)
            | Fault::Damage(message)
            | Fault::WrongKey(message) => f.write_str(message),
            Fault::Pipe => f.write_str("stdout was closed"),
            Fault::Signal(number) => {
                write!(f, "received signal {number}; any remaining commands did not run")
            }
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        Fault::Call(error)
    }
}

/// Returns the list of exit codes for `--help`, generated from [`TABLE`].
pub fn exit_code_help() -> String {
    let mut lines = vec!["Exit codes:".to_string(), "  0  success".to_string()];
    lines.push("  1  local error, such as an unreadable file, or an internal error".into());
    for code in 2..=6 {
        let names: Vec<&str> = TABLE.iter().filter(|row| row.exit == code).map(|row| row.name).collect();
        lines.push(format!("  {code}  {}", names.join(", ")));
    }
    lines.push(format!("  {EXIT_CHECK_FAILED}  rushkv-cli bench --check found a wrong response"));
    lines.push(format!("  {EXIT_WRONG_KEY}  the backups were made with another key"));
    lines.push(format!(
        "  {EXIT_SALVAGED}  rushkvctl restore has left out damaged files, or changes that the backups lack"
    ));
    lines
        .push(format!("  {EXIT_PIPE}  the output of a rushkv-cli batch or export was closed before the end"));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_all_exit_codes() {
        let help = exit_code_help();
        for row in TABLE.iter().filter(|row| row.exit != EXIT_LOCAL) {
            let line =
                help.lines().find(|line| line.trim_start().starts_with(&row.exit.to_string())).unwrap();
            assert!(line.contains(row.name), "{line}");
        }
    }
}
