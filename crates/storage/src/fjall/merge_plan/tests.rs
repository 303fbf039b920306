//! Tables of shapes, with the steps that they call for. All sizes are in MiB.

use super::MergeStep::{Divide, Drain, Regular, Shallow, Whole};
use super::*;

/// Returns a tree with these sizes of level 0, of the level above the last one, and of the last one.
fn tree([first, middle, last]: [u64; 3], free: u64) -> Shape {
    let mut levels = [0; LAST + 1];
    levels[0] = first * MIB;
    levels[LAST - 1] = middle * MIB;
    levels[LAST] = last * MIB;
    let upper_entries = (first + middle) * 1000;
    let files = Files { levels, entries: upper_entries + last * 1000, upper_entries, ..Files::default() };
    Shape { files, free: free * MIB, is_pinned: false }
}

impl Shape {
    fn with_blobs(self, blobs: u64, garbage: u64) -> Shape {
        Shape { files: Files { blobs: blobs * MIB, garbage: garbage * MIB, ..self.files }, ..self }
    }

    fn with_tables(self, level0_tables: usize, table_count: usize) -> Shape {
        Shape { files: Files { level0_tables, table_count, ..self.files }, ..self }
    }

    fn pinned(self) -> Shape {
        Shape { is_pinned: true, ..self }
    }
}

#[test]
fn routine_steps_depend_on_the_garbage_and_the_free_space() {
    let (small, cramped) = (tree([4, 0, 20], 10_000), tree([4, 0, 20], 200).with_blobs(4000, 2000));
    let cases: [(&str, Shape, &[MergeStep]); 9] = [
        ("nothing special", small, &[Regular]),
        ("many small tables", small.with_tables(1, 300), &[Whole]),
        ("much garbage", small.with_blobs(1000, 400), &[Whole]),
        ("too small a share of garbage", small.with_blobs(1000, 300), &[Regular]),
        ("too few bytes of garbage", small.with_blobs(40, 30), &[Regular]),
        ("a reader keeps the files", small.with_blobs(1000, 400).pinned(), &[Regular]),
        ("too large for one step", tree([4, 0, 300], 10_000).with_blobs(1000, 400), &[Regular]),
        ("no room to copy blobs", cramped.with_tables(3, 5), &[]),
        ("no room to copy blobs, and level 0 is filling", cramped.with_tables(4, 6), &[Shallow]),
    ];
    for (name, shape, expected) in cases {
        assert_eq!(routine(&shape, 0), expected, "{name}");
    }
}

#[test]
fn a_routine_merge_that_has_freed_nothing_is_not_repeated() {
    let shape = tree([0, 0, 20], 10_000).with_blobs(1000, 400);
    assert_eq!(routine(&shape, 400 * MIB), [Regular]);
    assert_eq!(routine(&tree([0, 1, 20], 10_000).with_blobs(1000, 400), 400 * MIB), [Whole]);
}

#[test]
fn a_compaction_takes_the_largest_step_that_fits() {
    let cases: [(&str, Shape, &[MergeStep], Option<Obstacle>); 9] = [
        ("a small tree", tree([10, 0, 100], 1000), &[Whole], None),
        ("much garbage in blobs", tree([10, 0, 500], 5000).with_blobs(4000, 2000), &[Whole], None),
        ("a large tree", tree([300, 0, 1000], 1000), &[Divide], Some(Obstacle::Space)),
        (
            "a large tree that was divided",
            tree([0, 300, 1000], 1000),
            &[Drain, Divide],
            Some(Obstacle::Space),
        ),
        ("little room", tree([0, 300, 1000], 200), &[Drain], Some(Obstacle::Space)),
        ("a reader keeps the files", tree([0, 300, 1000], 1000).pinned(), &[], Some(Obstacle::Readers)),
        ("no room", tree([0, 300, 1000], 50), &[], Some(Obstacle::Space)),
        ("almost everything is in the last level", tree([0, 10, 1000], 1000), &[], None),
        (
            "no room for the garbage",
            tree([0, 0, 500], 300).with_blobs(4000, 2000),
            &[],
            Some(Obstacle::Space),
        ),
    ];
    for (name, shape, steps, obstacle) in cases {
        let decision = Compaction::new(u64::MAX, STEP_BYTES).decide(&shape);
        assert_eq!(decision, Decision { steps, obstacle }, "{name}");
    }
}

#[test]
fn a_large_tree_with_few_live_records_is_merged_in_one_step() {
    assert_eq!(Compaction::new(10 * MIB, STEP_BYTES).decide(&tree([300, 0, 1000], 200)).steps, [Whole]);
}

#[test]
fn a_compaction_ends_when_the_garbage_no_longer_shrinks() {
    let mut compaction = Compaction::new(u64::MAX, STEP_BYTES);
    let steps = [500, 400, 400]
        .map(|garbage| compaction.decide(&tree([0, 0, 10], 10_000).with_blobs(2000, garbage)).steps.len());
    assert_eq!(steps, [1, 1, 0]);
}

#[test]
fn a_compaction_ends_although_clients_keep_writing() {
    let mut compaction = Compaction::new(u64::MAX, STEP_BYTES);
    let shape = tree([0, 300, 1000], 1000);
    let last = (0..1000).map(|_| compaction.decide(&shape)).find(|decision| decision.steps.is_empty());
    assert_eq!(last.unwrap().obstacle, Some(Obstacle::Writes));
}

/// Returns blob files of 100 MiB with this much garbage each. Their ids are their garbage.
fn blob_files(garbage: &[u64]) -> Vec<BlobFile> {
    garbage.iter().map(|mib| BlobFile { id: *mib, bytes: 100 * MIB, garbage: mib * MIB }).collect()
}

#[test]
fn a_relocation_starts_with_the_most_garbage_and_leaves_files_with_hardly_any() {
    let shape = tree([0, 0, 1], 10_000);
    let mut relocation = Relocation::new(&shape.files, blob_files(&[10, 4, 60, 25, 50]));
    for expected in [&[50, 60][..], &[25], &[10], &[]] {
        assert_eq!(relocation.next_files(&shape), Ok(expected.iter().copied().collect()));
    }
}

#[test]
fn a_relocation_needs_room_and_has_to_pay_off() {
    let cases = [
        ("no room", tree([0, 0, 1], 150), Err(Obstacle::Space)),
        (
            "a reader keeps the files",
            tree([0, 0, 1], 500).with_blobs(200, 0).pinned(),
            Err(Obstacle::Readers),
        ),
        ("the tables are much larger than the garbage", tree([0, 0, 1000], 10_000), Ok(BTreeSet::new())),
    ];
    for (name, shape, expected) in cases {
        assert_eq!(Relocation::new(&shape.files, blob_files(&[25])).next_files(&shape), expected, "{name}");
    }
}
