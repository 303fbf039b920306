//! Tests that an ETag names one write of one value.

use std::collections::HashSet;
use std::time::Duration;

use super::*;

fn etags(bench: &mut Bench, machine: &mut Machine, index: u64, ops: &[Write]) -> Vec<Etag> {
    run_with_etags(bench, machine, index, ops)
        .into_iter()
        .filter_map(|outcome| outcome.unwrap().etag)
        .collect()
}

#[test]
fn a_touch_keeps_all_that_a_condition_can_test() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    bench.time = Some(1000);
    let written = etags(&mut bench, &mut machine, 1, &[Write::put("k", "v")]);
    let before = get(&bench.keyspace(), b"k").unwrap().unwrap();
    assert_eq!(written, [before.etag]);
    for (index, touch) in (2..).zip([Write::touch("k", Duration::from_secs(1)), Write::persist("k")]) {
        assert_eq!(etags(&mut bench, &mut machine, index, &[touch]), written);
        assert_eq!(Record { expiry: 0, ..get(&bench.keyspace(), b"k").unwrap().unwrap() }, before);
    }
}

/// Each cluster writes the same key at the same log indexes.
#[test]
fn no_etag_repeats_in_a_batch_another_cluster_or_a_second_recovery() {
    let mut seen = HashSet::new();
    // These clocks are behind, so both recoveries continue with the same revision.
    for (etag_seed, recovered_at) in
        [(1 << 40, None), (1 << 50, None), (1 << 40, Some(1)), (1 << 40, Some(2))]
    {
        let mut bench = Bench::new(Kind::Memory);
        let mut machine = Machine::new(true);
        bench.load(&mut machine, false);
        let assignment = Assignment { etag_seed, revision_base: 100, ..WHOLE };
        bench.apply(&mut machine, 0, encode_command(&Command::Assign(assignment)));
        if let Some(clock) = recovered_at {
            bench.apply(&mut machine, 1, encode_command(&Command::RaiseRevisions(clock)));
        }
        for index in 2..4 {
            let ops = [Write::put("k", "1"), Write::delete("k"), Write::put("k", "2"), Write::add("k", 0)];
            seen.extend(etags(&mut bench, &mut machine, index, &ops));
        }
    }
    assert_eq!(seen.len(), 4 * 2 * 3);
}

#[test]
fn a_lift_gives_new_etags_even_if_the_clock_is_behind() {
    let written = [1 << 40, 1 << 50].map(|etag_seed| {
        let mut bench = Bench::new(Kind::Memory);
        let mut machine = assigned_machine(&mut bench, true);
        bench.apply(&mut machine, 1, encode_command(&Command::Lift(Lift { revision: 0, etag_seed })));
        etags(&mut bench, &mut machine, 2, &[Write::put("k", "v")])
    });
    assert_ne!(written[0], written[1]);
}
