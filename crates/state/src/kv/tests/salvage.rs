//! Tests that a salvage does not trust a partition's own keys if they may be outdated.

use rushkv_storage::Loss;

use super::*;
use crate::kv::machine::{ASSIGNMENTS, TOTALS};
use crate::kv::salvage::{Commits, Partition};

fn outdated(keys: &[&'static [u8]]) -> Vec<Loss> {
    keys.iter().map(|key| Loss::Outdated(Bytes::from_static(key))).collect()
}

#[test]
fn only_current_totals_show_that_nothing_is_lost() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    run(&mut bench, &mut machine, 1, &[put("a", "old", Precondition::None)]);
    for (found, is_lost) in [(outdated(&[b"ra"]), false), (outdated(&[b"ra", TOTALS]), true)] {
        let mut partition = Partition::open(bench.keyspace(), found).unwrap();
        partition.settle(true, &Commits::new()).unwrap();
        let losses = partition.read(|_, _, _| Ok::<(), StateError>(())).unwrap();
        assert_eq!(losses.outdated.contains(&b"a"[..]), is_lost);
    }
}

#[test]
fn a_partition_that_may_have_opened_does_not_count_as_closed() {
    let (mut bench, mut machine) = (Bench::new(Kind::Memory), Machine::new(true));
    bench.load(&mut machine, false);
    bench.apply(&mut machine, 0, encode_command(&Command::Assign(Assignment { is_open: false, ..WHOLE })));
    let is_closed = |found| Partition::open(bench.keyspace(), found).unwrap().assignment().is_some();
    assert!(is_closed(Vec::new()));
    assert!(!is_closed(outdated(&[ASSIGNMENTS])));
    assert!(!is_closed(vec![Loss::Unknown("a batch is corrupted".into())]));
}
