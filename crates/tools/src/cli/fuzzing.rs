//! Fuzz targets for the parsers of batch lines, flags and JSON lines.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use super::batch::line;
use super::commands::jsonl;
use crate::terminal::go_flags;

/// Parses a batch line and all its commands. Returns whether they are valid.
pub fn line(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let mut is_valid = true;
    for command in line::split(&text) {
        assert!(!command.is_empty() && command.trim() == command);
        if let Err(fault) = line::parse(command) {
            assert!(!fault.to_string().is_empty());
            is_valid = false;
        }
    }
    is_valid
}

/// Normalises arguments that are separated by NUL bytes. No argument may be lost, and normalising them again must
/// change nothing.
pub fn flags(input: &[u8]) -> bool {
    let words = || input.split(|byte| *byte == 0).map(|word| OsString::from_vec(word.to_vec()));
    let once = go_flags::normalise(words(), &["server", "batch", "if-match"]);
    assert_eq!(once.len(), words().count());
    assert_eq!(go_flags::normalise(once.clone(), &["server", "batch", "if-match"]), once);
    true
}

/// Decodes a JSON line, and checks that the record stays the same when it is encoded and decoded again.
pub fn record(input: &[u8]) -> bool {
    let Ok((key, value, ttl)) = jsonl::decode(input) else { return false };
    let mut written = Vec::new();
    jsonl::encode(&key, &value, ttl, &mut written);
    assert_eq!(jsonl::decode(&written), Ok((key, value, ttl)));
    true
}

pub fn line_seeds() -> Vec<Vec<u8>> {
    let lines = [
        "put k v; get k; delete k; exists k",
        "put --if-match 0000000000000301 k \"a;b\"; put --if-absent -- -k \\\"",
        "put \"a b\" v; put --value='' 'a b'; scan --prefix=\"a\\nb\"",
        "scan p --limit 3 --keys-only --reverse; scan --start a --end b",
        "get --help; cluster; stats; help; q; bench -c 2 -d 1s; import f.jsonl; export -",
    ];
    lines.iter().map(|line| line.as_bytes().to_vec()).collect()
}

pub fn flags_seeds() -> Vec<Vec<u8>> {
    vec![b"rushkv-cli\0-server=a:1\0-batch\0put k v\0--\0-server".to_vec(), b"p\0-h\0-x=1\0--batch".to_vec()]
}

pub fn record_seeds() -> Vec<Vec<u8>> {
    let lines = [
        r#"{"key":"k","value":"v"}"#,
        r#"{"key_base64":"AP8=","value_base64":"","ttl_ms":1500}"#,
        r#"{"key":"\ud83d\ude00\n","value":"v"}"#,
    ];
    lines.iter().map(|line| line.as_bytes().to_vec()).collect()
}
