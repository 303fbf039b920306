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
    let word = word.to_lowercase();
    known
        .into_iter()
        .map(|candidate| (distance(&word, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= (candidate.len() / 3).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Returns the edit distance between two words: the number of insertions, deletions, replacements and swaps of adjacent
/// characters.
fn distance(a: &str, b: &str) -> usize {
    // Limits the cost of comparing long inputs. All known words are shorter than this.
    const CHARS_MAX: usize = 64;
    let a: Vec<char> = a.chars().take(CHARS_MAX).collect();
    let b: Vec<char> = b.chars().take(CHARS_MAX).collect();
    let mut rows = vec![vec![0; b.len() + 1]; a.len() + 1];
    for (i, row) in rows.iter_mut().enumerate() {
        row[0] = i;
    }
    for (j, cell) in rows[0].iter_mut().enumerate() {
        *cell = j;
    }
    for i in 1..=a.len() {
        for j in 1..=b.len() {
            let replace = rows[i - 1][j - 1] + usize::from(a[i - 1] != b[j - 1]);
            let mut best = replace.min(rows[i - 1][j] + 1).min(rows[i][j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                best = best.min(rows[i - 2][j - 2] + 1);
            }
            rows[i][j] = best;
        }
    }
    rows[a.len()][b.len()]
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
