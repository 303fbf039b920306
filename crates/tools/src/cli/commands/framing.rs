//! The first and the last line of an export. They show whether it is complete, and how old its times to live are:
//!
//! ```text
//! {"rushkv_export":{"start":{"time_unix_ms":1800000000000}}}
//! {"key":"k","value":"v"}
//! {"rushkv_export":{"end":{"keys":1,"crc32c":1234567890}}}
//! ```
//!
//! The checksum covers the header and the records, without the white space around each line. Exports can be concatenated,
//! and records outside of them need no trailer.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    rushkv_export: Frame,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Frame {
    Start { time_unix_ms: u64 },
    End { keys: u64, crc32c: u32 },
}

impl Frame {
    fn encode(self) -> Vec<u8> {
        let mut line =
            serde_json::to_vec(&Line { rushkv_export: self }).expect("numbers can always be serialized");
        line.push(b'\n');
        line
    }
}

/// The hint for an export that is incomplete or was changed.
const HINT: &str =
    "export again or, to import the records regardless, remove the lines with \"rushkv_export\"";

/// An export that is being written or read.
#[derive(Debug)]
pub(super) struct Export {
    /// When the export started. Its times to live count from then.
    pub time_unix_ms: u64,
    pub keys: u64,
    crc32c: u32,
}

impl Export {
    /// Starts an export, and returns its header.
    pub fn start(time_unix_ms: u64) -> (Export, Vec<u8>) {
        let header = Frame::Start { time_unix_ms }.encode();
        (Export { time_unix_ms, keys: 0, crc32c: crc32c::crc32c(header.trim_ascii()) }, header)
    }

    pub fn add(&mut self, record: &[u8]) {
        self.keys += 1;
        self.crc32c = crc32c::crc32c_append(self.crc32c, record.trim_ascii());
    }

    pub fn trailer(&self) -> Vec<u8> {
        Frame::End { keys: self.keys, crc32c: self.crc32c }.encode()
    }
}

/// Checks the lines of an input.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// The export that the next line belongs to.
    pub export: Option<Export>,
    has_lines: bool,
}

impl Checker {
    /// Returns whether a line is a record.
    pub fn accept(&mut self, line: &[u8]) -> Result<bool, String> {
        let line = line.trim_ascii();
        self.has_lines |= !line.is_empty();
        if !line
            .strip_prefix(b"{")
            .is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\"rushkv_export\""))
        {
            self.export.iter_mut().filter(|_| !line.is_empty()).for_each(|export| export.add(line));
            return Ok(!line.is_empty());
        }
        let decoded = serde_json::from_slice::<Line>(line)
            .map_err(|_| format!("the header or trailer is invalid; {HINT}"))?;
        match (decoded.rushkv_export, self.export.take()) {
            (Frame::Start { time_unix_ms }, None) => self.export = Some(Export::start(time_unix_ms).0),
            (Frame::Start { .. }, Some(_)) => {
                return Err(format!("the previous export is incomplete; {HINT}"));
            }
            (Frame::End { .. }, None) => return Err(format!("the start of the export is missing; {HINT}")),
            (Frame::End { keys, .. }, Some(read)) if keys != read.keys => {
                return Err(format!("the export has {} keys instead of {keys}; {HINT}", read.keys));
            }
            (Frame::End { crc32c, .. }, Some(read)) if crc32c != read.crc32c => {
                return Err(format!("checksum mismatch: the export was changed; {HINT}"));
            }
            (Frame::End { .. }, Some(_)) => {}
        }
        Ok(false)
    }

    /// Checks that the input may end here.
    pub fn finish(&self) -> Result<(), String> {
        match &self.export {
            Some(read) => Err(format!("the export is incomplete: it ends after {} keys; {HINT}", read.keys)),
            None if self.has_lines => Ok(()),
            None => Err("the input is empty; the command that should have written it probably failed".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &[u8]) -> Result<(), String> {
        let mut checker = Checker::default();
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            if checker.accept(line)? {
                crate::cli::commands::jsonl::decode(line)?;
            }
        }
        checker.finish()
    }

    #[tokio::test]
    async fn the_age_of_an_export_is_subtracted_unless_the_times_are_kept() {
        use crate::cli::tests::cli;
        let (mut export, mut text) = Export::start(crate::terminal::text::unix_ms() - 3_600_000);
        for (key, ttl_ms) in [("over", 3_000_000), ("left", 7_200_000)] {
            let line = format!("{{\"key\":\"{key}\",\"value\":\"\",\"ttl_ms\":{ttl_ms}}}\n");
            export.add(line.as_bytes());
            text.extend(line.bytes());
        }
        let (dir, fake) = (tempfile::tempdir().unwrap(), rushkv_fake::Fake::start().await);
        let file = dir.path().join("export").display().to_string();
        let ttls = || fake.state.records.lock().values().map(|it| it.ttl_ms).collect::<Vec<_>>();
        std::fs::write(&file, &text).unwrap();
        assert_eq!(
            (cli(&fake, &["import", &file]).await.exit, ttls()),
            (2, vec![]),
            "the trailer is missing"
        );
        std::fs::write(&file, [text, export.trailer()].concat()).unwrap();
        let output = cli(&fake, &["import", &file]).await;
        assert!(output.err.contains("1h old") && output.err.contains("1 keys have expired"), "{output:?}");
        assert!(matches!(ttls()[..], [3_000_000..=3_600_000]), "{:?}", ttls());
        cli(&fake, &["import", &file, "--keep-ttl"]).await;
        assert_eq!(ttls(), [7_200_000, 3_000_000]);
    }

    #[test]
    fn every_cut_and_every_change_is_detected() {
        let record = b"{\"key\":\"k\",\"value\":\"v\"}\n";
        let (mut export, header) = Export::start(7);
        export.add(record);
        let whole = [&header[..], record, &export.trailer()].concat();
        for valid in [&whole[..], record, &[&whole[..], record, b"\n", &whole].concat()] {
            assert_eq!(check(valid), Ok(()));
        }
        for at in 0..whole.len() - 1 {
            check(&whole[..at]).unwrap_err();
            check(&whole[at + 1..]).unwrap_err();
            let mut changed = whole.clone();
            changed[at] ^= 1;
            check(&changed).unwrap_err();
        }
        check(&[&header[..], &whole].concat()).unwrap_err();
    }
}
