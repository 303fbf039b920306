//! Writes the output of the tools: data to stdout, messages and errors to stderr.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal as _, Write};

use clap::builder::StyledStr;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::fault::{Fault, Outcome};
use super::table::{self, Cell, Column};
use rushkv_client::error::Happened;
use rushkv_protocol::shell::printable;
use rushkv_protocol::token::mask;

/// The format of data on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Aligned columns, for people
    Table,
    /// JSON, for programs: one value, or one value per line
    Json,
    /// Plain text, for scripts: values as they are, and rows with tabs
    Plain,
}

pub struct Printer {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    format: Option<Format>,
    out_is_terminal: bool,
    err_is_terminal: bool,
    color: bool,
    /// The command to name in error messages. Only set in a batch.
    command: Option<String>,
}

impl fmt::Debug for Printer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Printer").field("format", &self.format).finish_non_exhaustive()
    }
}

impl Printer {
    /// Creates a printer for the standard streams of the process.
    pub fn stdio() -> Printer {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let err_is_terminal = io::stderr().is_terminal();
        Printer {
            out: Box::new(BufWriter::new(io::stdout())),
            err: Box::new(io::stderr()),
            format: None,
            out_is_terminal: io::stdout().is_terminal(),
            err_is_terminal,
            color: err_is_terminal && !no_color,
            command: None,
        }
    }

    /// Creates a printer that writes to the given outputs. They are not treated as terminals.
    pub fn to(out: Box<dyn Write + Send>, err: Box<dyn Write + Send>) -> Printer {
        Printer {
            out,
            err,
            format: None,
            out_is_terminal: false,
            err_is_terminal: false,
            color: false,
            command: None,
        }
    }

    /// Creates a printer with the same settings but different outputs.
    pub fn with_outputs(&self, out: Box<dyn Write + Send>, err: Box<dyn Write + Send>) -> Printer {
        Printer {
            out,
            err,
            format: self.format,
            out_is_terminal: self.out_is_terminal,
            err_is_terminal: self.err_is_terminal,
            color: self.color,
            command: None,
        }
    }

    /// Sets the command to name in error messages. In a batch, it would otherwise be unclear which command failed.
    pub fn set_command(&mut self, command: Option<String>) {
        self.command = command;
    }

    pub fn set_format(&mut self, format: Option<Format>) {
        self.format = format;
    }

    /// Returns the selected format. The default is a table on a terminal, and plain text otherwise.
    pub fn format(&self) -> Format {
        self.format.unwrap_or(if self.out_is_terminal { Format::Table } else { Format::Plain })
    }

    /// Returns whether stderr is a terminal. Progress and questions are only shown on a terminal.
    pub fn is_interactive(&self) -> bool {
        self.err_is_terminal
    }

    /// Returns whether stdout shows tables on a terminal, so that a command can draw them again.
    pub fn is_screen(&self) -> bool {
        self.out_is_terminal && self.format() == Format::Table
    }

    /// Returns the number of columns and lines of such a terminal, if it knows them.
    pub fn screen_size(&self) -> Option<(usize, usize)> {
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
        (self.is_screen() && size.ws_col > 0).then(|| (size.ws_col.into(), size.ws_row.into()))
    }

    /// Writes bytes to stdout unchanged.
    pub fn data(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.out.write_all(bytes).map_err(output_fault)
    }

    pub fn line(&mut self, line: &str) -> Result<(), Fault> {
        self.data(line.as_bytes())?;
        self.data(b"\n")
    }

    /// Prints a JSON value on one line.
    pub fn json(&mut self, value: &Value) -> Result<(), Fault> {
        self.line(&value.to_string())
    }

    pub fn rows(&mut self, columns: &[Column], rows: &[Vec<Cell>]) -> Result<(), Fault> {
        match self.format() {
            Format::Table => self.data(table::rows_table(columns, rows).as_bytes()),
            Format::Plain => self.data(table::rows_plain(rows).as_bytes()),
            Format::Json => self.json(&table::rows_json(columns, rows)),
        }
    }

    pub fn record(&mut self, fields: &[(Column, Cell)]) -> Result<(), Fault> {
        match self.format() {
            Format::Table => self.data(table::record_table(fields).as_bytes()),
            Format::Plain => self.data(table::record_plain(fields).as_bytes()),
            Format::Json => self.json(&table::record_json(fields)),
        }
    }

    /// Flushes the output at the end of a command and returns its exit code. If stdout was closed, an exit code other
    /// than 0 is still returned, because it is the result of the command.
    pub fn finish(&mut self, exit: u8) -> Outcome {
        match self.flush() {
            Err(Fault::Pipe) if exit != 0 => Ok(exit),
            flushed => flushed.map(|()| exit),
        }
    }

    /// Flushes stdout.
    pub fn flush(&mut self) -> Result<(), Fault> {
        self.out.flush().map_err(output_fault)
    }

    /// Prints a human-readable message to stderr. Its only control characters are line breaks.
    pub fn message(&mut self, text: &str) {
        self.styled_message(&printable_lines(text));
    }

    /// Prints a message that may have colours, without any tokens that it contains.
    fn styled_message(&mut self, text: &str) {
        // Ignore errors: if stderr is closed, there is no other place for messages.
        let _ = writeln!(self.err, "{}", mask(text));
    }

    /// Writes messages to stderr that another printer has buffered.
    pub fn copy_messages(&mut self, bytes: &[u8]) {
        let _ = self.err.write_all(bytes);
    }

    /// Shows progress by replacing the current line on stderr. Does nothing if stderr is not a terminal.
    pub fn progress(&mut self, text: &str) {
        if self.is_interactive() {
            let _ = write!(self.err, "\r\x1b[K{}", printable(&mask(text)));
            let _ = self.err.flush();
        }
    }

    /// Asks a question on the terminal. Returns whether the answer is yes, or `None` if there is no terminal.
    pub fn confirm(&mut self, question: &str) -> Result<Option<bool>, Fault> {
        if !self.is_interactive() || !io::stdin().is_terminal() {
            return Ok(None);
        }
        self.progress(&format!("{question} [y/N] "));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(|error| Fault::local("reading the answer", error))?;
        Ok(Some(["y", "yes"].contains(&&*answer.trim().to_ascii_lowercase())))
    }

    /// Creates a progress bar on stderr, which is hidden if stderr is not a terminal. `known` is the template for the
    /// position if there is a total, and `open` is the template if there is none.
    pub fn bar(&self, total: Option<u64>, known: &str, open: &str) -> ProgressBar {
        if !self.is_interactive() {
            return ProgressBar::hidden();
        }
        let (bar, template) = match total {
            Some(total) => (ProgressBar::new(total), format!("{{bar:30}} {known} {{msg}} {{eta}}")),
            None => (ProgressBar::new_spinner(), format!("{{spinner}} {open} {{msg}} {{elapsed}}")),
        };
        let style = ProgressStyle::with_template(&template).unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.with_style(style)
    }

    /// Prints an error and its hint.
    pub fn fault(&mut self, fault: &Fault) {
        if matches!(fault, Fault::Pipe) {
            return;
        }
        let _ = self.out.flush();
        if self.format() == Format::Json {
            let mut error = json!({ "reason": fault.reason(), "message": fault.to_string() });
            if let Some(command) = &self.command {
                error["command"] = command.as_str().into();
            }
            if let Fault::Call(call) | Fault::Operation(call) = fault {
                error["happened"] = call.happened().as_str().into();
                error["metadata"] = json!(call.metadata);
            }
            self.styled_message(&json!({ "error": error }).to_string());
            return;
        }
        let (red, reset) = if self.color { ("\x1b[1;31m", "\x1b[0m") } else { ("", "") };
        let command = self.command.as_ref().map(|command| format!("{command}: ")).unwrap_or_default();
        let text = format!("{command}{fault}");
        // Only a report of damage has several lines. In other errors, a line break comes from the input.
        let text =
            if matches!(fault, Fault::Damage(_)) { printable_lines(&text) } else { printable(&text).into() };
        self.styled_message(&format!("{red}error:{reset} {text}"));
        if let Some(hint) = fault.hint() {
            let outcome = match fault {
                Fault::Call(call) if call.happened() == Happened::Unknown => "outcome unknown; ",
                _ => "",
            };
            self.message(&format!("  {outcome}{hint}"));
        }
    }

    /// Prints text from clap: help, version or an error.
    pub fn clap_text(&mut self, text: &StyledStr, is_error: bool) -> Result<(), Fault> {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let color = !no_color && if is_error { self.err_is_terminal } else { self.out_is_terminal };
        let text = if color { text.ansi().to_string() } else { text.to_string() };
        if is_error {
            // Arguments from a script with Windows line ends would otherwise overwrite the message.
            self.styled_message(
                &Vec::from_iter(text.trim_end().split('\x1b').map(printable_lines)).join("\x1b"),
            );
            return Ok(());
        }
        self.data(text.as_bytes())?;
        self.flush()
    }
}

fn printable_lines(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(printable)).join("\n")
}

/// Converts an error from writing to stdout. A closed pipe is not reported as an error.
fn output_fault(error: io::Error) -> Fault {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Fault::Pipe,
        _ => Fault::local("writing to stdout", error),
    }
}
