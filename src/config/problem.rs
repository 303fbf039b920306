//! Configuration problems and the origins of values.

use std::fmt;
use std::path::PathBuf;

/// The source of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// Lines and columns start at 1, and columns count characters, not bytes. Line 0 refers to the whole file.
    File {
        path: PathBuf,
        line: usize,
        column: usize,
    },
    /// The name of the environment variable.
    Env(String),
    /// The flag with its dashes, such as `-port`.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File { path, line: 0, .. } => path.display().fmt(f),
            Origin::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            Origin::Env(name) => f.write_str(name),
            Origin::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// A configuration problem. It is displayed on one line: origin, key and value, message, hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub origin: Origin,
    /// The full name of the key and its value as written, if the problem concerns a key.
    pub setting: Option<(String, String)>,
    pub message: String,
    /// How to fix the problem. Empty if the message already explains the fix.
    pub hint: String,
    /// The errno, if the operating system could not read a file.
    pub errno: Option<i32>,
}

impl Problem {
    pub(super) fn new(origin: Origin, message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem { origin, setting: None, message: message.into(), hint: hint.into(), errno: None }
    }

    /// Names the key that the problem concerns, and its value as written.
    pub(super) fn about(self, key: &str, value: impl fmt::Display) -> Problem {
        Problem { setting: Some((key.to_string(), value.to_string())), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", rushkv_protocol::shell::printable(&self.origin.to_string()))?;
        if let Some((key, value)) = &self.setting {
            match value.is_empty() {
                true => write!(f, "{key}: ")?,
                false => write!(f, "{key} = {value}: ")?,
            }
        }
        f.write_str(&self.message)?;
        match self.hint.is_empty() {
            true => Ok(()),
            false => write!(f, "; {}", self.hint),
        }
    }
}

/// Returns the known word that is most similar to `word`, or `None` if no word is similar enough.
pub fn suggest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Limits the cost of comparing long inputs. All known words are shorter than this.
    const CHARS_MAX: usize = 64;
    let word: String = word.to_lowercase().chars().take(CHARS_MAX).collect();
    known
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&word, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= (candidate.len() / 3).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_similar_words_only() {
        let known = ["node_id", "addr", "data_dir", "engine", "partitions"];
        for (word, meant) in [
            ("nodeid", Some("node_id")),
            ("NODE_ID", Some("node_id")),
            ("adrr", Some("addr")),
            ("datadir", Some("data_dir")),
            ("egnine", Some("engine")),
            ("partition", Some("partitions")),
            ("x", None),
            ("", None),
            ("unrelated", None),
        ] {
            assert_eq!(suggest(word, known), meant, "{word}");
        }
    }
}
