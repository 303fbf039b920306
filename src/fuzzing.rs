//! Fuzz targets for all decoders of untrusted or stored data, with seed inputs.
//!
//! `make fuzz` runs the targets with libFuzzer, which searches for inputs that reach new code. The tests below need no
//! additional tools: they run each target on its seeds and on a few thousand mutations of these seeds.

use rushkv_tools::cli;

use crate::cluster::membership;
use crate::{api, config, daemon, kv, meta, raft, transport, wal};

/// A fuzz target.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub name: &'static str,
    /// Decodes any input, and panics if a check fails. Returns whether the input was valid.
    pub run: fn(&[u8]) -> bool,
    /// Returns valid inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

macro_rules! targets {
    ($($name:literal: $run:path, $seeds:path;)*) => {
        [$(Target { name: $name, run: $run, seeds: $seeds }),*]
    };
}

pub const TARGETS: [Target; 18] = targets! {
    "wal": wal::fuzzing::run, wal::fuzzing::seeds;
    "raft_message": raft::fuzzing::message, raft::fuzzing::message_seeds;
    "raft_answer": raft::fuzzing::answer, raft::fuzzing::answer_seeds;
    "raft_stored": raft::fuzzing::stored, raft::fuzzing::stored_seeds;
    "kv_command": kv::fuzzing::command, kv::fuzzing::command_seeds;
    "kv_record": kv::fuzzing::record, kv::fuzzing::record_seeds;
    "meta_history": meta::fuzzing::history, meta::fuzzing::history_seeds;
    "meta_state": meta::fuzzing::state, meta::fuzzing::state_seeds;
    "forming": membership::fuzzing::forming, membership::fuzzing::bootstrap_seeds;
    "request": api::fuzzing::run, api::fuzzing::seeds;
    "frame": transport::fuzzing::frame, transport::fuzzing::frame_seeds;
    "leader": transport::fuzzing::leader, transport::fuzzing::leader_seeds;
    "config_text": config::fuzzing::text, config::fuzzing::text_seeds;
    "config_given": config::fuzzing::given, config::fuzzing::given_seeds;
    "arguments": daemon::fuzzing::arguments, daemon::fuzzing::arguments_seeds;
    "cli_line": cli::fuzzing::line, cli::fuzzing::line_seeds;
    "cli_flags": cli::fuzzing::flags, cli::fuzzing::flags_seeds;
    "cli_record": cli::fuzzing::record, cli::fuzzing::record_seeds;
};

/// Finds a target by name.
///
/// # Panics
/// Panics if there is no such target.
pub fn find(name: &str) -> Target {
    let target = TARGETS.into_iter().find(|target| target.name == name);
    target.unwrap_or_else(|| panic!("unknown fuzz target {name}"))
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::time::{Duration, Instant};

    use rushkv_protocol::random::Random;

    use super::*;

    /// Number of mutations per target.
    const MUTATIONS: u64 = 3000;

    /// Time limit per target, so that the test also finishes quickly on slow machines.
    const TIME_MAX: Duration = Duration::from_secs(4);

    struct Rng(Random);

    impl Rng {
        fn below(&mut self, end: usize) -> usize {
            self.0.below(end.max(1) as u64) as usize
        }
    }

    /// Picks a random seed and applies one to four random changes that often break decoders, such as flipping a bit or
    /// splicing in a part of another seed.
    fn mutate(seeds: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
        let mut input = seeds[rng.below(seeds.len())].clone();
        for _ in 0..=rng.below(4) {
            let at = rng.below(input.len());
            let upto = at + rng.below(1 + (input.len() - at).min(16));
            match rng.below(8) {
                0 if !input.is_empty() => input[at] ^= 1 << rng.below(8),
                1 if !input.is_empty() => {
                    input[at] = [0, 1, 0x7F, 0x80, 0xFF, b'"', b'-', b'='][rng.below(8)]
                }
                2 => input.truncate(at),
                3 => drop(input.drain(at..upto)),
                4 => drop(input.splice(at..at, input[at..upto].to_vec())),
                5 if input.len() >= at + 4 => input[at..at + 4].fill([0, 0xFF][rng.below(2)]),
                6 => {
                    let other = &seeds[rng.below(seeds.len())];
                    let from = rng.below(other.len());
                    input.truncate(at);
                    input.extend_from_slice(&other[from..]);
                }
                _ => input.insert(at, rng.below(256) as u8),
            }
        }
        input
    }

    #[test]
    fn all_seeds_are_valid() {
        let invalid = TARGETS.iter().flat_map(|target| {
            let seeds = (target.seeds)().into_iter().filter(|seed| !(target.run)(seed));
            seeds.map(|seed| format!("{}: b\"{}\"\n", target.name, seed.escape_ascii()))
        });
        let invalid: String = invalid.collect();
        assert!(invalid.is_empty(), "{invalid}");
    }

    mod slow {
        use super::*;

        #[test]
        fn mutated_seeds_dont_panic() {
            for target in TARGETS {
                let seeds = (target.seeds)();
                let started = Instant::now();
                let mut rng = Rng(Random(1));
                let mutations = (0..MUTATIONS).map(|_| mutate(&seeds, &mut rng));
                for input in [Vec::new()].into_iter().chain(mutations) {
                    // The original panic message contains the location; this one adds the input.
                    if catch_unwind(AssertUnwindSafe(|| (target.run)(&input))).is_err() {
                        panic!("{}: b\"{}\"", target.name, input.escape_ascii());
                    }
                    if started.elapsed() > TIME_MAX {
                        break;
                    }
                }
            }
        }
    }
}
