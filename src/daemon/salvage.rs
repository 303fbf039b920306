//! Implements `rushkv salvage`. The records go to standard output, in the format of `rushkv-cli import`. What is lost goes
//! to standard error.

use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write as _};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::process::ExitCode;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use tracing::Level;

use super::args::Salvage;
use super::{EXIT_FAILED, logging, runtime};
use crate::budget::memory::Memory;
use crate::cluster::recovery::salvage::{Error, Options, Output, Report, salvage};
use crate::kv::Record;
use crate::storage::KeyRange;

const EXIT_USAGE: u8 = 2;

/// Records may be lost or outdated. The messages name them, as far as they are known.
const EXIT_INCOMPLETE: u8 = 3;

pub const HELP: &str = "\
Use this if a node is corrupted, and neither another replica nor a backup has its data. It works
even if the node does not start, and never changes the data directory. Users and settings are
not saved.

  systemctl stop rushkv
  rushkv salvage /var/lib/rushkv > saved.jsonl 2> lost.txt
  mv /var/lib/rushkv /var/lib/rushkv.old && systemctl start rushkv
  rushkvctl cluster init
  rushkv-cli import saved.jsonl

Exit codes: 0 all records were saved, 3 records may be lost or outdated, as standard error
says, 1 failure, 2 invalid usage. For details, see docs/operations/corrupted-node.md.";

pub(super) fn run(args: &Salvage) -> ExitCode {
    let fail = |problem: &dyn std::fmt::Display, code| {
        logging::write_plain(Level::ERROR, &format!("rushkv salvage: {problem}"));
        ExitCode::from(code)
    };
    if io::stdout().is_terminal() {
        return fail(&"the records go to standard output; redirect it to a file", EXIT_USAGE);
    }
    let options = Options {
        dir: &args.dir,
        scratch: &args.temp_dir,
        partitions: &args.partition,
        includes_outdated: args.include_outdated,
    };
    let mut printer =
        Printer { records: BufWriter::new(io::stdout().lock()), includes_outdated: args.include_outdated };
    let saved = match runtime(&Memory::default()) {
        Ok(runtime) => runtime.block_on(salvage(&options, &mut printer)),
        Err(error) => Err(Error::Refused(format!("can't start the runtime: {error}"))),
    };
    match saved.and_then(|is_complete| printer.records.flush().map(|()| is_complete).map_err(Error::Output)) {
        Ok(true) => {
            eprintln!("All records were saved.");
            ExitCode::SUCCESS
        }
        Ok(false) => {
            eprintln!("Some records may be lost or outdated, as the lines above say. All others were saved.");
            ExitCode::from(EXIT_INCOMPLETE)
        }
        Err(error) => fail(&error, EXIT_FAILED),
    }
}

struct Printer {
    records: BufWriter<StdoutLock<'static>>,
    includes_outdated: bool,
}

impl Output for Printer {
    fn start(&mut self, step: &str) {
        eprintln!("{step}");
    }

    fn save(&mut self, key: &[u8], record: &Record) -> io::Result<()> {
        let mut line: Map<String, Value> =
            [field("key", key), field("value", &record.value)].into_iter().collect();
        if record.expiry != 0 {
            line.insert("ttl_ms".into(), record.expiry.into());
        }
        serde_json::to_writer(&mut self.records, &line)?;
        self.records.write_all(b"\n")
    }

    fn report(&mut self, report: &Report) {
        for line in describe(report, self.includes_outdated) {
            eprintln!("{line}");
        }
    }
}

fn field(name: &str, bytes: &[u8]) -> (String, Value) {
    match str::from_utf8(bytes) {
        Ok(text) => (name.into(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }
}

fn describe(Report { partition, saved, expected, losses }: &Report, includes_outdated: bool) -> Vec<String> {
    let name = partition.map_or("a partition".into(), |number| format!("partition {number}"));
    // The total may itself be outdated, or counted again from what is left. It is only useful if it shows a loss.
    let of = expected
        .filter(|keys| keys > saved && !losses.is_empty())
        .map_or(String::new(), |keys| format!(" of {keys}"));
    let outdated = match includes_outdated {
        true => "the saved value may be outdated",
        false => "only a value that may be outdated is left (see --include-outdated)",
    };
    let mut lines = vec![format!("saved {saved}{of} records")];
    lines.extend(losses.keys.iter().map(|key| format!("lost key {}", quoted(key))));
    lines.extend(losses.outdated.iter().map(|key| format!("lost key {}: {outdated}", quoted(key))));
    lines.extend(losses.ranges.iter().map(|range| format!("keys {} may be missing", describe_range(range))));
    lines.extend(losses.unknown.iter().map(|why| format!("any key may be missing or outdated: {why}")));
    lines.into_iter().map(|line| format!("{name}: {line}")).collect()
}

fn describe_range((low, high): &KeyRange) -> String {
    let from = match low {
        Included(key) => format!("from {}", quoted(key)),
        Excluded(key) => format!("after {}", quoted(key)),
        Unbounded => "from the first".into(),
    };
    match high {
        Included(key) => format!("{from} up to {}", quoted(key)),
        Excluded(key) => format!("{from} and before {}", quoted(key)),
        Unbounded => format!("{from} up to the last"),
    }
}

/// Unlike an error message, this never shortens a key, because the operator has to find it.
fn quoted(key: &[u8]) -> String {
    str::from_utf8(key).map_or_else(|_| format!("\"{}\"", key.escape_ascii()), |text| format!("{text:?}"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::kv::salvage::Losses;

    #[test]
    fn each_loss_has_a_line() {
        let key = Bytes::from_static;
        let losses = Losses {
            keys: [key(b"a\n"), key(b"\xff")].into(),
            outdated: [key(b"m")].into(),
            ranges: vec![(Excluded(key(b"k")), Included(key(b"p"))), (Unbounded, Excluded(key(b"b")))],
            unknown: vec!["a reason".into()],
        };
        let report = Report { partition: Some(2), saved: 90, expected: Some(100), losses };
        let expected = [
            "partition 2: saved 90 of 100 records",
            r#"partition 2: lost key "a\n""#,
            r#"partition 2: lost key "\xff""#,
            r#"partition 2: lost key "m": the saved value may be outdated"#,
            r#"partition 2: keys after "k" up to "p" may be missing"#,
            r#"partition 2: keys from the first and before "b" may be missing"#,
            "partition 2: any key may be missing or outdated: a reason",
        ];
        assert_eq!(describe(&report, true), expected);
    }
}
