//! Code that both tools share: common flags, output, errors, signals, manual pages and shell completions.

pub mod fault;
pub mod generate;
pub mod go_flags;
pub mod options;
pub mod printer;
pub mod signals;
pub mod table;
#[cfg(test)]
pub(crate) mod testing;
pub mod text;

pub use fault::{EXIT_PIPE, Fault, Outcome};
pub use options::Common;
pub use printer::{Format, Printer};
pub use table::{Cell, Column};

use std::ffi::OsString;

use clap::error::ErrorKind;

/// Words that users know from other tools, each with the command to use instead.
pub type Synonyms = [(&'static str, &'static str)];

/// Parses a command line, which may contain Go-style flags.
///
/// # Errors
/// If there is no command to run, prints the text from clap and returns the exit code: 0 after `--help` or `--version`,
/// and 2 for an invalid command line.
pub fn parse<A: clap::Parser>(
    args: impl IntoIterator<Item = OsString>,
    synonyms: &Synonyms,
    printer: &mut Printer,
) -> Result<A, u8> {
    let command = A::command();
    let args = go_flags::normalise(args, &long_flags(&command));
    A::try_parse_from(&args).map_err(|error| {
        if let Some(fault) = synonym(&error, &args, synonyms) {
            printer.fault(&fault);
            return fault.exit();
        }
        let is_error = error.use_stderr();
        // Ignore a failure to print, because there is no other way to report it.
        let _ = printer.clap_text(&error.render(), is_error);
        u8::from(is_error) * fault::EXIT_USAGE
    })
}

/// Returns an error that names the right command, if the unknown word in a command line has a synonym.
pub fn synonym(error: &clap::Error, args: &[OsString], synonyms: &Synonyms) -> Option<Fault> {
    use clap::error::ContextKind::{InvalidArg, InvalidSubcommand};
    if !matches!(
        error.kind(),
        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict
    ) {
        return None;
    }
    let unknown = error.get(InvalidSubcommand).or(error.get(InvalidArg))?.to_string();
    let args: Vec<&str> =
        args.iter().map(|arg| arg.to_str().and_then(|it| it.split('=').next()).unwrap_or("")).collect();
    let (words, right) = synonyms.iter().find(|(words, _)| {
        let words: Vec<&str> = words.split(' ').collect();
        words.contains(&&*unknown) && args.windows(words.len()).any(|window| window == words)
    })?;
    Some(Fault::Usage(format!("there is no \"{words}\"; use {right}")))
}

/// Returns the long flags of `command` and of all its subcommands.
pub fn long_flags(command: &clap::Command) -> Vec<String> {
    let mut names: Vec<String> = vec!["help".into(), "version".into()];
    let mut todo = vec![command];
    while let Some(command) = todo.pop() {
        names.extend(command.get_arguments().filter_map(clap::Arg::get_long).map(String::from));
        todo.extend(command.get_subcommands());
    }
    names.sort();
    names.dedup();
    names
}

/// Runs a future to completion on a new runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Fault> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Fault::local("starting the async runtime", error))?;
    Ok(runtime.block_on(future))
}
