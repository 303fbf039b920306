//! Parses TOML configuration files into entries, each with its line and column.

use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};

use super::Setting;
use super::keys::{self, SECTIONS};
use super::layers::suggest_key;
use super::problem::{Origin, Problem, suggest};
use super::value::RawValue;
use rushkv_protocol::input;

/// Maximum size of a configuration file, in bytes: about a thousand times the size of a file that sets all keys.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The entries of a file, and whether the file could be parsed completely.
#[derive(Debug)]
pub struct ParsedFile {
    pub entries: Vec<Setting>,
    /// False if the file could not be read or parsed. A key that is missing from `entries` may then still be set in the
    /// file.
    pub complete: bool,
}

/// Reads and parses the file at `path`.
pub fn read(path: &Path, problems: &mut Vec<Problem>) -> ParsedFile {
    match input::open(path).and_then(|file| input::text(file, FILE_BYTES_MAX)) {
        Ok(text) => parse(path, &text, problems),
        Err(error) => {
            problems.push(unreadable(path, &error));
            ParsedFile { entries: Vec::new(), complete: false }
        }
    }
}

/// Lists the `*.toml` files in `dir` in lexical order. Returns an empty list if the directory does not exist.
pub fn list(dir: &Path, problems: &mut Vec<Problem>) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return files,
        Err(error) => {
            problems.push(unreadable(dir, &error));
            return files;
        }
    };
    for entry in entries {
        match entry {
            Ok(entry) => files.push(entry.path()),
            Err(error) => problems.push(unreadable(dir, &error)),
        }
    }
    files.retain(|path| {
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        path.extension().is_some_and(|extension| extension == "toml") && !is_hidden
    });
    files.sort();
    files
}

fn unreadable(path: &Path, error: &std::io::Error) -> Problem {
    use std::io::ErrorKind;
    let hint = match error.kind() {
        ErrorKind::NotFound => "specify an existing file",
        ErrorKind::PermissionDenied => {
            "grant this user read access, or run as another user; to skip the file in /etc, set -id, -addr, -port \
             or -data"
        }
        ErrorKind::InvalidData => "specify a configuration file",
        _ => "specify a readable file",
    };
    let origin = Origin::File { path: path.to_path_buf(), line: 0, column: 0 };
    Problem { errno: error.raw_os_error(), ..Problem::new(origin, format!("can't be read: {error}"), hint) }
}

fn origin(path: &Path, text: &str, offset: usize) -> Origin {
    let before = &text.as_bytes()[..offset.min(text.len())];
    let line_start = before.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
    Origin::File {
        path: path.to_path_buf(),
        line: before.iter().filter(|b| **b == b'\n').count() + 1,
        // Count characters instead of bytes: skip UTF-8 continuation bytes.
        column: before[line_start..].iter().filter(|b| (**b & 0xC0) != 0x80).count() + 1,
    }
}

/// Parses the text of a file. A file with syntax errors yields no entries, only problems.
pub fn parse(path: &Path, text: &str, problems: &mut Vec<Problem>) -> ParsedFile {
    let first = problems.len();
    let (table, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        let offset = error.span().map_or(0, |span| span.start);
        let message = error.message().trim().replace('\n', ", ");
        problems.push(Problem::new(
            origin(path, text, offset),
            message,
            "see https://toml.io for the syntax",
        ));
    }
    let mut walk = Walker { path, text, entries: Vec::new(), problems };
    if errors.is_empty() {
        walk.table("", table.get_ref());
    }
    let entries = walk.entries;
    // The parser sorts tables by name. Report problems in the order in which they occur in the file.
    problems[first..].sort_by_key(|problem| match problem.origin {
        Origin::File { line, column, .. } => (line, column),
        _ => (0, 0),
    });
    ParsedFile { entries, complete: errors.is_empty() }
}

struct Walker<'a> {
    path: &'a Path,
    text: &'a str,
    entries: Vec<Setting>,
    problems: &'a mut Vec<Problem>,
}

impl Walker<'_> {
    fn table(&mut self, section: &str, table: &DeTable<'_>) {
        for (name, value) in table.iter() {
            let full = match section {
                "" => name.get_ref().to_string(),
                section => format!("{section}.{}", name.get_ref()),
            };
            let key_at = name.span().start;
            if let Some(key) = keys::find(&full) {
                self.value(key, value.get_ref(), value.span().start);
            } else if is_section(&full) {
                match value.get_ref() {
                    DeValue::Table(inner) => self.table(&full, inner),
                    _ => {
                        let hint = format!("write [{full}] and put its keys below it");
                        self.push(key_at, &full, "is a section, not a key".to_string(), hint);
                    }
                }
            } else if is_section(name.get_ref()) && value.get_ref().is_table() {
                // TOML reads `storage.engine` below the header `[log]` as `log.storage.engine`.
                let message = format!("is below the header [{section}], so it belongs to that section");
                let hint = "move it above the first header".to_string();
                self.push(key_at, name.get_ref(), message, hint);
            } else {
                self.unknown(&full, matches!(value.get_ref(), DeValue::Table(_)), key_at);
            }
        }
    }

    fn value(&mut self, key: &'static keys::Key, value: &DeValue<'_>, offset: usize) {
        match Setting::parse(key, &raw_value(value), origin(self.path, self.text, offset)) {
            Ok(setting) => self.entries.push(setting),
            Err(problem) => self.problems.push(*problem),
        }
    }

    fn unknown(&mut self, full: &str, is_table: bool, offset: usize) {
        let (what, meant) = match is_table && !full.contains('.') {
            true => {
                let sections = SECTIONS.iter().map(|(name, _)| *name).filter(|name| !name.is_empty());
                ("unknown section", suggest(full, sections).map(|name| format!("[{name}]")))
            }
            false => ("unknown key", suggest_key(full).map(|key| key.name.to_string())),
        };
        let hint = match meant {
            Some(meant) => format!("did you mean {meant}?"),
            None => "remove it; list all keys with: rushkv --generate config".to_string(),
        };
        self.push(offset, full, what.to_string(), hint);
    }

    fn push(&mut self, offset: usize, key: &str, message: String, hint: String) {
        let key = match key.chars().all(|c| c.is_ascii_graphic()) {
            true => key.to_string(),
            false => format!("{key:?}"),
        };
        self.problems.push(Problem::new(origin(self.path, self.text, offset), message, hint).about(&key, ""));
    }
}

fn is_section(name: &str) -> bool {
    !name.is_empty() && SECTIONS.iter().any(|(known, _)| *known == name)
}

/// Converts a value from the TOML parser's type.
pub fn raw_value(value: &DeValue<'_>) -> RawValue {
    match value {
        DeValue::String(text) => RawValue::Text(text.to_string()),
        // Integers that don't fit into an i128 are out of range for every key.
        DeValue::Integer(number) => {
            RawValue::Integer(i128::from_str_radix(number.as_str(), number.radix()).unwrap_or(i128::MAX))
        }
        DeValue::Float(number) => RawValue::Other("float", number.as_str().to_string()),
        DeValue::Boolean(value) => RawValue::Other("boolean", value.to_string()),
        DeValue::Datetime(value) => RawValue::Other("date", value.to_string()),
        DeValue::Array(items) => RawValue::List(items.iter().map(|item| raw_value(item.get_ref())).collect()),
        DeValue::Table(_) => RawValue::Other("table", "{ ... }".to_string()),
    }
}
