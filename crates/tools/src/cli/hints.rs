//! Recognizes commands that would mean something else in Redis. They keep their meaning, and get a hint on stderr.

use super::args::Put;
use crate::terminal::Printer;
use crate::terminal::text::escape;

/// The options of Redis's `SET`, whether a number follows each, and the flag to use instead.
const SET_OPTIONS: [(&str, bool, &str); 5] = [
    ("EX", true, "--ttl TIME"),
    ("PX", true, "--ttl TIME"),
    ("NX", false, "--if-absent"),
    ("XX", false, "--if-exists"),
    ("KEEPTTL", false, "--keep-ttl"),
];

/// Explains why a prefix has matched no key, if it looks like a pattern or a cursor.
pub(super) fn after_no_match(prefix: Option<&[u8]>, printer: &mut Printer) {
    let hint = match prefix {
        Some(b"0") => "0 is a prefix, and no cursor; without a prefix, scan lists all keys".into(),
        Some(prefix) if prefix.contains(&b'*') => {
            format!("{} is a prefix, and no pattern; end it before the *", escape(prefix))
        }
        _ => return,
    };
    printer.message(&format!("hint: {hint}"));
}

/// Returns a hint for a put whose value is the rest of a line. Scripts store JSON strings, so quotes only count at the prompt.
pub(super) fn of_put(put: &Put, is_at_prompt: bool) -> Option<String> {
    let value = put.value.as_ref().filter(|_| put.raw)?.to_str()?;
    let mut words: Vec<&str> = value.split_whitespace().collect();
    let mut options = String::new();
    let mut flags = String::new();
    while let Some((option, takes_number, flag)) =
        SET_OPTIONS.into_iter().find(|option| ends_with(&words, option))
    {
        words.truncate(words.len() - 1 - usize::from(takes_number));
        options = format!("{option} {options}");
        flags = format!("{flag} {flags}");
    }
    if !options.is_empty() {
        return Some(format!("hint: {options}became part of the value; use put {flags}KEY VALUE"));
    }
    let is_quoted = value.len() > 1
        && ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.ends_with(*quote));
    (is_at_prompt && is_quoted).then(|| {
        "hint: the quotes were stored, too; the value is the rest of the line, so it needs none".into()
    })
}

/// Returns whether an option follows at least one word of the value.
fn ends_with(words: &[&str], (option, takes_number, _): &(&str, bool, &str)) -> bool {
    match (takes_number, words) {
        (true, [_, .., word, number]) => word.eq_ignore_ascii_case(option) && number.parse::<u64>().is_ok(),
        (false, [_, .., word]) => word.eq_ignore_ascii_case(option),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::Command;
    use crate::cli::batch::line::{Line, parse};

    fn hint(line: &str, is_at_prompt: bool) -> String {
        let Ok(Some(Line::Run(command))) = parse(line) else { panic!("{line}") };
        let Command::Put(put) = *command else { panic!("{line}") };
        of_put(&put, is_at_prompt).unwrap_or_default()
    }

    #[test]
    fn habits_from_redis_get_a_hint_and_other_values_none() {
        for (line, part) in [
            ("put s alice EX 60", "--ttl"),
            ("put s alice px 500", "--ttl"),
            ("put s alice EX 60 NX", "put --ttl TIME --if-absent KEY"),
            ("put g \"hello world\"", "quotes"),
            ("put g 'hello'", "quotes"),
        ] {
            assert!(hint(line, true).contains(part), "{line}");
        }
        for line in [
            "put s EX 60",
            "put s NX",
            "put s my ex again",
            "put s \"",
            "put --value \"a NX\" s",
            "put s {\"a\":\"b\"}",
        ] {
            assert_eq!(hint(line, true), "", "{line}");
        }
        assert_eq!(hint("put name \"Alice\"", false), "");
    }
}
