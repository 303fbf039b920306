//! The report of a torture run: one line of JSON in the ledger.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use super::faults::Fault;
use rushkv_testkit::time_limits::scaled;

/// Longest acceptable outage after a fault has ended.
const OUTAGE_MAX: Duration = Duration::from_secs(5);

pub struct RunReport {
    pub engine: &'static str,
    pub seed: u64,
    links_are_poor: bool,
    /// Each fault, its kind, and how long the cluster remained unavailable after the fault had ended.
    faults: Vec<(Fault, String, Duration)>,
}

impl RunReport {
    pub fn new(engine: &'static str, seed: u64, links_are_poor: bool) -> RunReport {
        RunReport { engine, seed, links_are_poor, faults: Vec::new() }
    }

    pub fn add(&mut self, fault: Fault, kind: String, back_after: Duration) {
        self.faults.push((fault, kind, back_after));
    }

    pub fn count(&self) -> u64 {
        self.faults.len() as u64
    }

    /// Returns the faults after which the outage was too long.
    pub fn late(&self) -> Vec<String> {
        let late = self.faults.iter().filter(|(_, _, after)| *after > scaled(OUTAGE_MAX));
        late.map(|(fault, _, after)| format!("{fault}: {after:?}")).collect()
    }

    /// Prints the report and appends it to the file named by `RUSHKV_LEDGER`.
    pub fn close(&self, check: &Value, verdict: &str) {
        let mut back_ms: BTreeMap<String, Vec<u128>> = BTreeMap::new();
        for (_, kind, after) in &self.faults {
            back_ms.entry(kind.clone()).or_default().push(after.as_millis());
        }
        let line = json!({
            "commit": std::env::var("RUSHKV_COMMIT").unwrap_or("-".into()),
            "engine": self.engine,
            "seed": self.seed,
            "links_are_poor": self.links_are_poor,
            "back_ms": back_ms,
            "operations": check["operations"],
            "unknown": check["unknown"],
            "verdict": verdict,
        });
        println!("{line}");
        if let Some(ledger) = std::env::var_os("RUSHKV_LEDGER") {
            let file = std::fs::OpenOptions::new().create(true).append(true).open(ledger);
            writeln!(file.expect("the ledger can be opened"), "{line}").expect("the ledger can be written");
        }
    }
}
