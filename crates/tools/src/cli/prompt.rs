//! Implements the interactive prompt, with history, completion and hints.

use std::fs;
use std::path::{Path, PathBuf};

use rushkv_protocol::private_file::PrivateFile;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::Session;
use super::batch::line::{HELP, Line, parse};
use crate::terminal::signals::{self, Listener};
use crate::terminal::{Fault, Outcome};

const PROMPT: &str = "rushkv> ";

/// Maximum number of lines in the history.
const HISTORY_MAX: usize = 1000;

/// Maximum length of a line in the history, in bytes. Longer lines usually contain pasted values.
const HISTORY_LINE_BYTES_MAX: usize = 4096;

/// The column in [`HELP`] at which the descriptions of the commands start.
const DESCRIPTION_COLUMN: usize = 23;

/// Returns the commands that `help` lists, with their arguments.
fn commands() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = HELP.lines().skip(1).map_while(|line| line.get(..DESCRIPTION_COLUMN));
    let usages = rows.flat_map(|row| row.trim().split_terminator(", "));
    usages.map(|usage| usage.split_once(' ').unwrap_or((usage, "")))
}

pub(super) async fn run(session: &mut Session) -> Outcome {
    let config =
        Config::builder().max_history_size(HISTORY_MAX).and_then(|config| config.history_ignore_dups(true));
    let config = config.map_err(readline_fault)?.build();
    let mut editor: Editor<Prompt, FileHistory> = Editor::with_config(config).map_err(readline_fault)?;
    editor.set_helper(Some(Prompt));
    let mut history = history_file();
    if let Some(file) = &history
        && let Err(error) = editor.load_history(file)
        && file.exists()
    {
        session.printer.message(&format!(
            "can't read the history in {}, so it will not be saved: {error}",
            file.display()
        ));
        history = None;
    }
    let servers = session.client.endpoints().join(", ");
    session.printer.message(&format!(
        "RushKV {} at {servers}; enter help to list the commands",
        env!("CARGO_PKG_VERSION")
    ));
    loop {
        let line = match editor.readline(PROMPT) {
            Ok(line) => line,
            // Ctrl-C discards the line, Ctrl-D exits.
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(readline_fault(error)),
        };
        if !line.trim().is_empty() && line.len() <= HISTORY_LINE_BYTES_MAX {
            let _ = editor.add_history_entry(line.trim());
        }
        let mut interrupts = Listener::interrupts();
        let exit = tokio::select! {
            biased;
            number = interrupts.next() => {
                if signals::take_received() != Some(signal_hook::consts::SIGINT) {
                    return Err(Fault::Signal(number));
                }
                let may_write = matches!(parse(&line), Ok(Some(Line::Run(command))) if command.may_write());
                session.printer.message(if may_write { "interrupted; the outcome of a write is unknown" } else { "interrupted" });
                Some(0)
            }
            exit = session.line(&line) => exit?,
        };
        if exit.is_none() {
            break;
        }
    }
    if let Some(file) = &history
        && let Err(error) = save(&mut editor, file)
    {
        session.printer.message(&format!("can't save the history in {}: {error}", file.display()));
    }
    Ok(0)
}

/// Saves the history to a new file, and then renames it. This way, the old history is kept if saving fails, for example
/// because the disk is full.
fn save(editor: &mut Editor<Prompt, FileHistory>, file: &Path) -> rustyline::Result<()> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    let new = PrivateFile::create(file)?;
    editor.save_history(new.temporary_path())?;
    // rustyline writes nothing if there are no new lines.
    if new.file().metadata()?.len() > 0 {
        new.replace()?;
    }
    Ok(())
}

/// Returns the path of the history: `$XDG_STATE_HOME/rushkv/cli_history`, or `~/.local/state/rushkv/cli_history` if
/// that variable is not set.
fn history_file() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let state = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
    Some(state.join("rushkv/cli_history"))
}

fn readline_fault(error: ReadlineError) -> Fault {
    Fault::Local(format!("terminal error: {error}"))
}

/// Completes the names of commands, and shows their arguments as hints.
struct Prompt;

impl Helper for Prompt {}
impl Highlighter for Prompt {}
impl Validator for Prompt {}

impl Completer for Prompt {
    type Candidate = String;

    fn complete(&self, line: &str, pos: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<String>)> {
        let typed = &line[..pos];
        if typed.contains(char::is_whitespace) {
            return Ok((pos, Vec::new()));
        }
        Ok((0, completions(typed)))
    }
}

impl Hinter for Prompt {
    type Hint = String;

    fn hint(&self, line: &str, pos: usize, _: &Context<'_>) -> Option<String> {
        if pos < line.len() { None } else { hint(line) }
    }
}

fn completions(typed: &str) -> Vec<String> {
    let typed = typed.to_ascii_lowercase();
    let fits = commands().filter(|(name, _)| name.starts_with(&typed));
    fits.map(|(name, _)| format!("{name} ")).collect()
}

/// Returns the arguments of a command if the line contains only its name.
fn hint(line: &str) -> Option<String> {
    let word = line.trim_end();
    let (_, arguments) = commands().find(|(name, _)| name.eq_ignore_ascii_case(word))?;
    let gap = if line.len() > word.len() { "" } else { " " };
    (!arguments.is_empty()).then(|| format!("{gap}{arguments}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_save_keeps_the_old_history() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("state/history");
        let mut editor = Editor::<Prompt, FileHistory>::new().unwrap();
        save(&mut editor, &file).unwrap();
        assert!(!file.exists(), "there is no line to save");
        editor.add_history_entry("get a").unwrap();
        save(&mut editor, &file).unwrap();
        let saved = fs::read_to_string(&file).unwrap();
        assert!(saved.ends_with("get a\n"), "{saved}");

        // This name leaves no room for the suffix of the temporary file.
        let (old, file) = (file, dir.path().join("h".repeat(255)));
        fs::rename(old, &file).unwrap();
        editor.add_history_entry("get b").unwrap();
        save(&mut editor, &file).unwrap_err();
        assert_eq!(fs::read_to_string(&file).unwrap(), saved);
    }

    #[test]
    fn commands_have_completions_and_hints() {
        assert_eq!(completions("e"), ["exists ", "export ", "exit "]);
        assert_eq!(completions("DEL"), ["delete ", "del "]);
        assert!(completions("x").is_empty());
        assert_eq!(hint("put").as_deref(), Some(" KEY VALUE"));
        assert_eq!(hint("put ").as_deref(), Some("KEY VALUE"));
        assert_eq!(hint("put k"), None);
        assert_eq!(hint("stats"), None);
    }

    #[test]
    fn all_commands_are_listed() {
        for command in <crate::cli::args::Args as clap::CommandFactory>::command().get_subcommands() {
            assert!(commands().any(|(name, _)| name == command.get_name()), "add {command} to HELP");
        }
    }

    #[test]
    fn listed_commands_are_valid() {
        for (name, arguments) in commands() {
            // Use the placeholders as arguments, and omit flags.
            let words = arguments.split('[').next().unwrap_or_default().replace("TIME", "30s");
            let parsed = parse(&format!("{name} {words}"));
            assert!(matches!(parsed, Ok(Some(_))), "{name} {words}: {parsed:?}");
        }
    }
}
