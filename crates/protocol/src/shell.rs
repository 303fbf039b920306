//! Keeps the text of users text: in the commands that messages suggest, and on terminals.

use std::borrow::Cow;
use std::path::Path;

/// Quotes a word for a shell, unless it needs no quotes. Returns `None` if it has a zero byte, at which a shell would end it.
pub fn word(text: impl AsRef<[u8]>) -> Option<String> {
    let text = text.as_ref();
    (!text.contains(&0)).then(|| quote(text))
}

/// Quotes a path or a URL for a shell. The operating system allows no zero byte in it.
pub fn path(path: impl AsRef<Path>) -> String {
    let path = path.as_ref().as_os_str().as_encoded_bytes();
    match path {
        [b'-', _, ..] => quote(&[b"./", path].concat()),
        _ => quote(path),
    }
}

fn quote(text: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-+.,:/@".contains(byte);
    match str::from_utf8(text) {
        Ok(plain) if !text.is_empty() && text.iter().all(is_plain) => plain.into(),
        Ok(text) if !text.contains(char::is_control) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", text.escape_ascii()),
    }
}

/// Escapes the control characters of a message, so that it can't move the cursor or begin another line.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(char::is_control) {
        return text.into();
    }
    let escape = |letter: char| match letter.is_control() {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_as_it_was() {
        let mut words: Vec<Vec<u8>> = (1..=255).map(|byte| vec![byte, b'1', byte]).collect();
        let texts = ["", "~", "a b", "it's", "$(echo x)", "write *", "é\u{9b}", "a\\'\n!!", "[::1]:80"];
        words.extend(texts.map(Vec::from));
        let quoted = Vec::from_iter(words.iter().map(|text| word(text).unwrap())).join(" ");
        assert_eq!(printable(&quoted), quoted);
        let script = format!("printf '%s\\0' {quoted}");
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
        let read = output.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0);
        assert_eq!(Vec::from_iter(read), words);
    }

    #[test]
    fn what_a_shell_would_change_is_not_suggested() {
        assert_eq!(word("write *\0*"), None);
        assert_eq!([path("-rf"), path("/a/b.key"), path("my keys")], ["./-rf", "/a/b.key", "'my keys'"]);
        assert_eq!(printable("a\x1b[2J\nb\\"), "a\\u{1b}[2J\\nb\\");
    }
}
