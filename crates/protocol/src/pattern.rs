//! The prefix of a rule or a quota, as people type it: `app/*`.
//!
//! A prefix can have any bytes, so a mistake would be stored as one that no key has. What looks like a mistake is therefore
//! refused. In quotes, as in `"a*b "*`, a prefix is taken as it is.

/// Returns the prefix of a pattern.
///
/// # Errors
/// Returns what is wrong or ambiguous, and the fix.
pub fn parse(text: &[u8]) -> Result<&[u8], String> {
    let no_star = "the keys don't end with \"*\"; use a prefix, such as app/*";
    match text.trim_ascii_end().strip_suffix(b"*").ok_or(no_star)? {
        [b'"', exact @ .., b'"'] if mistake(exact).is_some() => Ok(exact),
        prefix => match mistake(prefix) {
            Some(why) => Err(format!("{why}; if keys really start like this, write \"PREFIX\"*")),
            None => Ok(prefix),
        },
    }
}

/// Returns the pattern that [`parse`] reads as this prefix.
pub fn show(prefix: &[u8]) -> Vec<u8> {
    if mistake(prefix).is_some() { [b"\"", prefix, b"\"*"].concat() } else { [prefix, b"*"].concat() }
}

/// Nothing is corrected: a file of users that an earlier release has applied would then grant more than it did.
fn mistake(prefix: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(prefix);
    let is_blank = |letter: char| letter.is_whitespace() || ['\u{200b}', '\u{feff}'].contains(&letter);
    Some(match &*text {
        text if text.contains('*') => {
            "a \"*\" can only stand at the end, for all keys with the prefix; give each prefix separately"
        }
        text if text.starts_with(is_blank) => "there is a blank too many before the prefix; remove it",
        text if text.ends_with(is_blank) => "there is a blank before the \"*\"; remove it",
        text if text.contains("/ ") || text.contains("/,") => {
            "this looks like two prefixes, or has a blank too many; give each prefix separately"
        }
        text if text.starts_with(['"', '\'', '“', '”', '‘', '’', ',']) => {
            "the prefix starts with a quote or a comma; remove it"
        }
        text if text == "." || text.ends_with("/.") => {
            "a prefix is no regular expression; remove the \".\" before the \"*\""
        }
        text if ["read ", "read,", "write ", "write,"].iter().any(|word| text.starts_with(word)) => {
            "the prefix starts with an action; join actions with a comma: read,write app/*"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_refused() {
        for (text, prefix) in [("*", ""), ("app/* \r", "app/"), ("my app/*", "my app/"), ("\" a*\"*", " a*")]
        {
            assert_eq!(parse(text.as_bytes()), Ok(prefix.as_bytes()), "{text}");
        }
        for text in [
            "app/",
            "app/**",
            "a/*/b/*",
            "a/* b/*",
            "a/,b/*",
            "a/ b/*",
            "app *",
            "'a'*",
            "“a”*",
            "\"a\"*",
            " a*",
            "a/\u{a0}*",
            "a/.*",
            "write a/*",
        ] {
            parse(text.as_bytes()).unwrap_err();
        }
    }

    proptest::proptest! {
        #[test]
        fn each_prefix_can_be_typed_back(prefix in "[a/ *\"',\r]{0,6}") {
            assert_eq!(parse(&show(prefix.as_bytes())), Ok(prefix.as_bytes()));
        }
    }
}
