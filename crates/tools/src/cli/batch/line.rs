//! Parses commands in text form, for batches and the prompt. The commands accept the same flags as on the command line.
//!
//! Words are separated by white space. A word that contains white space must be quoted. The value of a `put` is an
//! exception: it is the rest of the command, including quotes and backslashes, but without the white space around it.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader};
use std::sync::LazyLock;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use parking_lot::Mutex;
use rushkv_protocol::input;

use crate::cli::args::{Command, SYNONYMS};
use crate::terminal::go_flags;
use crate::terminal::{Fault, long_flags, synonym};

/// A parsed line.
#[derive(Debug, Clone, PartialEq)]
pub enum Line {
    Run(Box<Command>),
    Help,
    /// The help text for a command, such as the output of `get --help`.
    Text(String),
    Exit,
}

/// Returns the lines of stdin as they arrive.
pub fn of_stdin() -> impl Iterator<Item = Result<String, Fault>> {
    let lines = BufReader::new(input::decoded(std::io::stdin())).split(b'\n');
    (1_u64..).zip(lines).map(|(number, line)| {
        let line = line.map_err(|error| Fault::local("reading stdin", error))?;
        String::from_utf8(line)
            .map_err(|_| Fault::Local(format!("stopped before line {number}, which is {}", input::NOT_TEXT)))
    })
}

/// Splits a batch line into its commands, and skips empty ones.
///
/// A `;` inside double quotes does not separate commands. Inside quotes, a backslash escapes the next character, as in
/// JSON. A quote that is never closed, or that is part of a word such as `3.5"`, is an ordinary character.
///
/// A line break separates commands, too, except within JSON. A line that starts with `#` is a comment. After a `;`, a `#`
/// may be a comment or part of a value, so the rest of that line is returned with the `;`, which [`parse`] rejects.
pub fn split(line: &str) -> Vec<&str> {
    let bytes = line.as_bytes();
    let mut segments = Vec::new();
    let mut start = 0;
    let mut at = 0;
    let mut may_close = true;
    // Whether the current command consists of white space so far.
    let mut is_blank = true;
    let is_word =
        |at: usize| bytes.get(at).is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'\\');
    while at < bytes.len() {
        match bytes[at] {
            b'#' if is_blank => {
                at = line[at..].find('\n').map_or(bytes.len(), |length| at + length);
                if line[..start].ends_with(';') {
                    segments.push(&line[start - 1..at]);
                }
                start = at;
                continue;
            }
            b'"' if may_close && !is_word(at.wrapping_sub(1)) => match closing_quote(bytes, at + 1) {
                Some(close) if is_word(close + 1) => {}
                Some(close) => at = close,
                // Later quotes are not closed either, so don't search again. Repeated searches would take quadratic
                // time.
                None => may_close = false,
            },
            b'\n' if let Some(end) = json_end(line, start, at) => at = end - 1,
            b';' | b'\n' => {
                segments.push(&line[start..at]);
                start = at + 1;
            }
            _ => {}
        }
        is_blank = start > at || (is_blank && bytes[at].is_ascii_whitespace());
        at += 1;
    }
    segments.push(&line[start..]);
    segments.into_iter().map(str::trim).filter(|segment| !segment.is_empty()).collect()
}

/// Returns the end of the JSON value of the command at `start`, if it continues after the line break at `at`.
fn json_end(line: &str, start: usize, at: usize) -> Option<usize> {
    let open = start + [" {", " ["].iter().filter_map(|open| line[start..at].find(open)).min()?;
    let mut values = serde_json::Deserializer::from_str(&line[open..]).into_iter::<serde_json::Value>();
    values.next()?.ok()?;
    Some(open + values.byte_offset()).filter(|end| *end > at)
}

fn closing_quote(bytes: &[u8], mut at: usize) -> Option<usize> {
    while at < bytes.len() {
        match bytes[at] {
            b'"' => return Some(at),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    None
}

/// Parses a command without the program's own flags, which can only be set when the program starts.
#[derive(Debug, Parser)]
#[command(name = "", no_binary_name = true, disable_help_subcommand = true, infer_subcommands = false)]
struct Words {
    #[command(subcommand)]
    command: Command,
}

/// The command definitions. They are built only once, because building them takes longer than parsing a command.
struct Definition {
    command: Mutex<clap::Command>,
    /// All long flags.
    flags: Vec<String>,
    /// The long flags of `put`, and whether they take a value.
    put_flags: Vec<(String, bool)>,
}

static DEFINITION: LazyLock<Definition> = LazyLock::new(|| {
    let command = Words::command();
    let flags = command.find_subcommand("put").into_iter().flat_map(clap::Command::get_arguments);
    let put_flags =
        flags.filter_map(|flag| Some((flag.get_long()?.into(), flag.get_action().takes_values())));
    Definition { flags: long_flags(&command), put_flags: put_flags.collect(), command: Mutex::new(command) }
});

/// Parses one command. Returns `None` if the line is empty or a comment.
pub fn parse(line: &str) -> Result<Option<Line>, Fault> {
    if line.trim_start().starts_with('#') {
        return Ok(None);
    }
    if line.strip_prefix(';').is_some_and(|rest| rest.trim_start().starts_with('#')) {
        return Err(Fault::Usage(
            "a comment needs a line of its own; the rest of the line was not run".into(),
        ));
    }
    let Some((word, rest)) = next_word(line.trim())? else { return Ok(None) };
    let word = word.to_ascii_lowercase();
    match word.as_str() {
        "exit" | "quit" | "q" => return Ok(Some(Line::Exit)),
        "help" | "h" | "?" => return Ok(Some(Line::Help)),
        _ => {}
    }
    let mut definition = DEFINITION.command.lock();
    if definition.find_subcommand(&word).is_none() {
        let synonym = SYNONYMS.iter().find(|(known, _)| *known == word);
        let hint = match (synonym, similar_command(&definition, &word)) {
            (Some((_, right)), _) => format!("use {right}"),
            (None, Some(name)) => format!("did you mean {name:?}?"),
            (None, None) => "help lists the commands".into(),
        };
        return Err(Fault::Usage(format!("unknown command {word:?}; {hint}")));
    }
    let words = if word == "put" { put_words(rest)? } else { words(rest)? };
    // `normalise` expects the name of the program as the first argument. Pass the command name in its place.
    let words = std::iter::once(word).chain(words).map(OsString::from);
    let words = go_flags::normalise(words, &DEFINITION.flags);
    let parsed = definition.try_get_matches_from_mut(&words);
    match parsed.and_then(|matches| Words::from_arg_matches(&matches)) {
        Ok(Words { mut command }) => {
            if let Command::Put(put) = &mut command {
                put.raw = true;
            }
            Ok(Some(Line::Run(Box::new(command))))
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelp => Ok(Some(Line::Text(error.to_string()))),
        Err(error) => {
            if let Some(fault) = synonym(&error, &words, SYNONYMS) {
                return Err(fault);
            }
            let text = error.to_string();
            let text = text.strip_prefix("error: ").unwrap_or(&text);
            let text = text.split("\n\nFor more information").next().unwrap_or(text);
            Err(Fault::Usage(text.trim_end().to_string()))
        }
    }
}

/// Returns the command that the user probably meant by `word`.
fn similar_command<'a>(definition: &'a clap::Command, word: &str) -> Option<&'a str> {
    let names = definition.get_subcommands().map(clap::Command::get_name).chain(["help", "exit", "quit"]);
    let (distance, name) = names.map(|name| (strsim::osa_distance(word, name), name)).min()?;
    (distance <= 2 && distance * 2 < name.len()).then_some(name)
}

/// Returns the first word without its quotes, and the text after the white space that follows it. Returns `None` if
/// there is no word.
///
/// Inside double quotes, JSON escapes are supported. Inside single quotes, there are no escapes. The value of a flag
/// may be quoted, too: `--prefix="a b"`.
pub(in crate::cli) fn next_word(text: &str) -> Result<Option<(String, &str)>, Fault> {
    if text.is_empty() {
        return Ok(None);
    }
    let end = text.find(char::is_whitespace).unwrap_or(text.len());
    let flag = match text[..end].split_once('=') {
        Some((flag, _)) if flag.starts_with('-') => flag.len() + 1,
        _ => 0,
    };
    let quoted = &text[flag..];
    let (word, len) = match quoted.chars().next() {
        Some('"') => {
            let mut strings = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
            (strings.next().and_then(Result::ok), strings.byte_offset())
        }
        Some('\'') => match quoted[1..].split_once('\'') {
            Some((word, _)) => (Some(word.to_string()), word.len() + 2),
            None => (None, 0),
        },
        _ => (Some(text[flag..end].to_string()), end - flag),
    };
    let after = &quoted[len..];
    match word {
        Some(word) if after.is_empty() || after.starts_with(char::is_whitespace) => {
            Ok(Some((format!("{}{word}", &text[..flag]), after.trim_start())))
        }
        _ => Err(Fault::Usage(format!(
            "invalid quotes: {}; write \"two words\", and \\\" for a quote inside",
            &text[..end]
        ))),
    }
}

fn words(mut rest: &str) -> Result<Vec<String>, Fault> {
    let mut words = Vec::new();
    while let Some((word, after)) = next_word(rest)? {
        words.push(word);
        rest = after;
    }
    Ok(words)
}

/// Splits the arguments of a `put` into words, as a shell would: its flags, `--`, the key, and the value as one word.
fn put_words(mut rest: &str) -> Result<Vec<String>, Fault> {
    let mut words = Vec::new();
    while let Some((word, after)) = next_word(rest)? {
        rest = after;
        let is_key = !word.starts_with('-') || word == "-";
        if is_key {
            // On the command line, these words would be flags, so they are probably not meant to be part of the value.
            if let Some(flag) = misplaced_flag(rest) {
                return Err(Fault::Usage(format!(
                    "{flag} would be part of the value; write it before the key, or write -- before the key to keep it"
                )));
            }
            words.push("--".to_string());
        }
        let is_last = is_key || word == "--";
        let is_followed = word == "--" || put_flag(&word) == Some(true) && !word.contains('=');
        words.push(word);
        if is_followed && let Some((next, after)) = next_word(rest)? {
            words.push(next);
            rest = after;
        }
        if is_last {
            if !rest.is_empty() {
                words.push(rest.to_string());
            }
            break;
        }
    }
    Ok(words)
}

/// Returns a flag of `put`, or a misspelling of one, at the start or the end of a value.
fn misplaced_flag(value: &str) -> Option<&str> {
    let (mut start, mut end) = (value.split_whitespace(), value.split_whitespace().rev());
    let last = end.next();
    [(start.next(), start.next()), (last, None), (end.next(), last)].into_iter().find_map(|(word, next)| {
        word.filter(|word| {
            put_flag(word).is_some() || is_misspelt_condition(word) || is_misspelt_ttl(word, next)
        })
    })
}

/// Returns whether a flag of `put` takes a value. Returns `None` if `put` has no such flag.
fn put_flag(word: &str) -> Option<bool> {
    let name = word.strip_prefix("--").or(word.strip_prefix('-'))?.split('=').next()?;
    DEFINITION.put_flags.iter().find(|(flag, _)| flag == name).map(|(_, takes_value)| *takes_value)
}

/// Returns whether a word is probably meant to be a condition such as `--if-absent`. Without its condition, a `put` could
/// overwrite a value that it must not change. Flags of other programs, such as `--ip-version` and `--if-present`, are
/// ordinary parts of a value.
fn is_misspelt_condition(word: &str) -> bool {
    let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
    word.starts_with('-')
        && name.starts_with("if")
        && ["if-absent", "if-exists", "if-match", "if-version"]
            .iter()
            .any(|flag| strsim::osa_distance(name, flag) <= 2)
}

/// Returns whether a word is probably meant to be `--ttl`, given the word after it. Without the flag, the key would
/// never expire. Other programs have similar flags, such as `--tty` and `-tt`, so the word only counts if a duration
/// follows it.
fn is_misspelt_ttl(word: &str, next: Option<&str>) -> bool {
    let (flag, time) = word.split_once('=').unwrap_or((word, next.unwrap_or_default()));
    let is_time =
        time.starts_with(|c: char| c.is_ascii_digit()) && time.chars().all(|c| c.is_ascii_alphanumeric());
    flag.starts_with('-')
        && is_time
        && strsim::osa_distance(&flag.trim_start_matches('-').to_ascii_lowercase(), "ttl") <= 1
}

/// The output of `help` at the prompt and in batches.
pub const HELP: &str = "\
Commands:
  put KEY VALUE        set a key; the value is the rest of the command, quotes included
                       flags go before KEY     (--ttl TIME, --keep-ttl, --value TEXT, --value-file FILE)
  get KEY              print the value         (--stale, --touch TIME)
  delete KEY, del KEY  delete a key            (--prefix PREFIX)
  exists KEY           check whether a key exists
  touch KEY TIME       make a key expire after a time, such as 30s
  ttl KEY              print the time until a key expires
  incr KEY [N]         add N, or 1, to a number (--ttl TIME)
  persist KEY          remove the time to live of a key
  txn --then \"COMMAND\" run all or none         (txn --help)
  watch [PREFIX]       print each change       (watch --help)
  lock NAME -- COMMAND run a command while holding a lock
  scan [PREFIX]        list keys and values    (--start, --end, --limit N, --keys-only, --reverse, --print0)
  count [PREFIX]       print the number of keys
  ls [PREFIX]          list one level of keys  (--separator TEXT)
  du [PREFIX]          keys and bytes for each prefix (--depth N, --separator TEXT)
  copy FROM TO         copy the keys with one prefix to another (--force)
  snapshot             keep keys as they are now, for get, scan and export with --snapshot ID
  cluster              list the nodes
  stats                show the number of keys, disk usage and problems
  bench, benchmark     measure latency         (bench --help)
  import FILE          import keys from a file (import --help)
  export FILE          save keys to a file     (export --help)
  credentials DIR      write the files that curl needs for a secured cluster
  help, h              show this help
  exit, quit, q        exit

  put --if-absent K V  each write takes --if-absent, --if-exists or --if-match ETAG
  get \"my key\"         quote a key that contains spaces
  get -- -key          write -- before a key that starts with a dash
  put --value \"\" KEY   set an empty value, or one that starts or ends with spaces";

#[cfg(test)]
mod tests;
