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
    let prefix = text.trim_ascii().strip_suffix(b"*").ok_or(no_star)?;
    if let [b'"', exact @ .., b'"'] = prefix {
        return Ok(exact);
    }
    let has = |part: &[u8]| prefix.windows(part.len()).any(|window| window == part);
    let starts_with_action =
        ["read ", "read,", "write ", "write,"].iter().any(|word| prefix.starts_with(word.as_bytes()));
    let mistake = match prefix {
        _ if has(b"*") => {
            "a \"*\" can only stand at the end, for all keys with the prefix; give each prefix separately"
        }
        _ if has(b"/ ") || has(b"/,") => {
            "this looks like two prefixes, or has a blank too many; give each prefix separately"
        }
        [.., last] if last.is_ascii_whitespace() => "there is a blank before the \"*\"; remove it",
        [b'"' | b'\'' | b',', ..] => "the prefix starts with a quote or a comma; remove it",
        _ if starts_with_action => {
            "the prefix starts with an action; join actions with a comma: read,write app/*"
        }
        _ => return Ok(prefix),
    };
    Err(format!("{mistake}; if keys really start like this, write \"PREFIX\"*"))
}

/// Returns the pattern that [`parse`] reads as this prefix.
pub fn show(prefix: &[u8]) -> Vec<u8> {
    let plain = [prefix, b"*"].concat();
    if parse(&plain) == Ok(prefix) { plain } else { [b"\"", prefix, b"\"*"].concat() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_refused() {
        for (text, prefix) in [("*", ""), (" app/* \r", "app/"), ("my app/*", "my app/"), ("\" a*\"*", " a*")]
        {
            assert_eq!(parse(text.as_bytes()), Ok(prefix.as_bytes()), "{text}");
        }
        for text in ["app/", "app/**", "a/*/b/*", "a/* b/*", "a/,b/*", "a/ b/*", "app *", "'a'*", "write a/*"]
        {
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
