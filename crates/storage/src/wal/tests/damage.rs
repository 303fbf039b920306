//! Tests for recovery: it must discard torn tails, refuse to open a corrupted log, and distinguish the two cases.

use std::path::Path;

use super::simulated_disk::Fault;
use super::*;
use crate::wal::format::{
    END_MARK_BYTES, FRAME_HEADER_BYTES, FrameHeader, SEGMENT_HEADER_BYTES, SegmentHeader,
};

/// Returns the offset of each batch in a segment, its size without padding, and its size with padding.
fn frames(sim: &Sim, path: &Path) -> Vec<(usize, usize, usize)> {
    let content = sim.read(path);
    let salt = SegmentHeader::decode(&content).unwrap().salt;
    let mut at = SEGMENT_HEADER_BYTES;
    let mut frames = Vec::new();
    while let Some(header) = FrameHeader::decode(salt, at as u64, &content[at..]) {
        let bytes = header.frame_bytes() as usize;
        frames.push((at, FRAME_HEADER_BYTES + header.body_bytes as usize, bytes));
        at += bytes;
    }
    frames
}

/// Creates a log whose last batch contains records from two groups.
fn three_batches(sim: &Arc<Sim>) -> Wal {
    let wal = open(sim);
    let (one, two) = (wal.log(key(1)), wal.log(key(2)));
    append(&one, &[entry(1, 1, "first")]);
    append(&one, &[entry(1, 2, "second")]);
    let held = sim.hold();
    // While the writer is blocked in the fsync of this batch, the next two calls are queued, so they share a batch.
    block_on(one.append(vec![entry(1, 3, "third")], Box::new(drop))).unwrap();
    while wal.writer_blocked_for().is_none() {
        std::thread::yield_now();
    }
    let (done, called) = done();
    block_on(one.append(vec![entry(1, 4, &"fourth ".repeat(100))], Box::new(drop))).unwrap();
    block_on(two.save_vote("vote".into(), done)).unwrap();
    drop(held);
    called.recv().unwrap().unwrap();
    wal
}

fn last_segment(sim: &Sim) -> std::path::PathBuf {
    sim.segments().pop().unwrap()
}

fn refused(sim: &Arc<Sim>, what: &str) -> String {
    match open_with(sim, options()) {
        Ok(_) => panic!("{what} was not detected"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_torn_tail_of_any_length_is_cut() {
    let sim = Sim::new();
    let wal = three_batches(&sim);
    let path = last_segment(&sim);
    let frames = frames(&sim, &path);
    assert_eq!(frames.len(), 4);
    let (start, used, _) = *frames.last().unwrap();
    for kept in 0..used {
        let torn = sim.kill();
        torn.edit(&path, |bytes| bytes[start + kept..].fill(0));
        let wal = open(&torn);
        assert_eq!(wal.log(key(1)).last(), Some(id(1, 3)), "{kept} bytes left");
        assert_eq!(wal.keys(), [key(1)]);
        // Check that the log can continue after the last valid batch, and that the discarded data does not reappear.
        append(&wal.log(key(1)), &[entry(2, 4, "other")]);
        if kept % 50 == 0 {
            let wal = open(&torn.kill());
            assert_eq!(wal.log(key(1)).last(), Some(id(2, 4)));
        }
    }
    drop(wal);
}

#[test]
fn any_damage_to_the_last_batch_is_doubtful() {
    let sim = Sim::new();
    let _wal = three_batches(&sim);
    let path = last_segment(&sim);
    let (start, used, _) = *frames(&sim, &path).last().unwrap();
    assert_eq!(open(&sim.kill()).doubtful_tails(), 0);
    for at in (0..FRAME_HEADER_BYTES).chain([FRAME_HEADER_BYTES, used - 1]) {
        let flipped = sim.kill();
        flipped.edit(&path, |bytes| bytes[start + at] ^= 1);
        assert!(open(&flipped).has_doubtful_tail(), "byte {at}");
    }
    let zeroed = sim.kill();
    zeroed.edit(&path, |bytes| bytes[SEGMENT_HEADER_BYTES..].fill(0));
    assert!(open(&zeroed).has_doubtful_tail());
    let reopened = open(&zeroed.power_loss(|| false));
    assert!(!reopened.has_doubtful_tail());
    assert_eq!(reopened.doubtful_tails(), 1, "the count outlasts the tail");
}

#[test]
fn a_process_that_ends_while_it_writes_records_leaves_no_doubt() {
    let sim = Sim::new();
    let wal = three_batches(&sim);
    let path = last_segment(&sim);
    let (start, _, bytes) = *frames(&sim, &path).last().unwrap();
    sim.fail(Fault::Write, 0);
    let log = wal.log(key(1));
    sync(|done| log.append(vec![entry(1, 5, &"fifth".repeat(1000))], done)).unwrap_err();
    let torn = sim.kill();
    assert!(torn.read(&path)[start + bytes + END_MARK_BYTES..].iter().any(|byte| *byte != 0));
    let wal = open(&torn);
    assert_eq!(wal.log(key(1)).last(), Some(id(1, 4)));
    assert_eq!(wal.doubtful_tails(), 0);
}

/// The closing batch proves that the previous batch was durable, but it may not be durable itself.
#[test]
fn an_interrupted_close_is_not_reported_as_corruption_later() {
    for failing in [true, false] {
        let sim = Sim::new();
        let wal = open(&sim);
        // The entry is too large to be copied forward, so its segment is still needed at the end.
        append(&wal.log(key(1)), &[entry(1, 1, &"a".repeat(8000))]);
        let killed = if failing {
            sim.fail(Fault::Sync, 0);
            wal.close().unwrap_err();
            sim.kill()
        } else {
            let held = sim.hold();
            let closing = std::thread::spawn({
                let wal = wal.clone();
                move || wal.close()
            });
            sim.wait_for_held();
            let killed = sim.kill();
            drop(held);
            closing.join().unwrap().unwrap();
            killed
        };
        let wal = open(&killed);
        append(&wal.log(key(1)), &[entry(1, 2, "b")]);
        let wal = open(&killed.power_loss(|| false));
        assert_eq!(wal.log(key(1)).last(), Some(id(1, 2)), "failing: {failing}");
    }
}

#[test]
fn a_last_batch_whose_pages_were_written_out_of_order_is_torn() {
    let sim = Sim::new();
    let _wal = three_batches(&sim);
    let path = last_segment(&sim);
    let (start, used, _) = *frames(&sim, &path).last().unwrap();
    // Simulate a power loss that leaves a hole in the header or in the middle of the batch. The rest of the batch,
    // including the second record, reaches the disk.
    for hole in [0, 4, FRAME_HEADER_BYTES, FRAME_HEADER_BYTES + 100, used - 30] {
        let torn = sim.kill();
        torn.edit(&path, |bytes| bytes[start + hole..start + hole + 4].fill(0xAA));
        assert_eq!(open(&torn).log(key(1)).last(), Some(id(1, 3)), "hole at {hole}");
    }
}

/// The search for a later batch skips blocks of zeros. That batch starts before, at and after the end of one.
#[test]
fn a_batch_that_has_turned_into_zeros_is_refused() {
    for bytes in (8000..8300).step_by(16) {
        let sim = Sim::new();
        let wal = open(&sim);
        append(&wal.log(key(1)), &[entry(1, 1, &"a".repeat(bytes))]);
        append(&wal.log(key(1)), &[entry(1, 2, "b")]);
        let (path, killed) = (last_segment(&sim), sim.kill());
        let (start, used, _) = frames(&sim, &path)[0];
        killed.edit(&path, |content| content[start..start + used].fill(0));
        assert!(refused(&killed, "a lost batch").contains("only written after"), "{bytes}");
    }
}

#[test]
fn any_flipped_bit_before_the_last_batch_is_refused() {
    let sim = Sim::new();
    let _wal = three_batches(&sim);
    let path = last_segment(&sim);
    let frames = frames(&sim, &path);
    for &(start, used, _) in &frames[..frames.len() - 1] {
        for at in start..start + used {
            let damaged = sim.kill();
            damaged.edit(&path, |bytes| bytes[at] ^= 1 << (at % 8));
            let error = refused(&damaged, &format!("a flipped bit at {at}"));
            assert!(error.contains(&format!("0001.wal is corrupted at offset {start}: ")), "{error}");
            assert!(error.contains("rushkv salvage"), "{error}");
        }
    }
}

#[test]
fn after_a_clean_close_corruption_of_the_last_batch_is_refused_too() {
    let sim = Sim::new();
    three_batches(&sim).close().unwrap();
    let path = last_segment(&sim);
    let frames = frames(&sim, &path);
    assert_eq!(frames.len(), 5, "the last batch marks the log as closed");
    let (start, used, _) = frames[3];
    for at in [start, start + 20, start + used - 1] {
        let damaged = sim.kill();
        damaged.edit(&path, |bytes| bytes[at] ^= 1);
        refused(&damaged, "a flipped bit");
    }
}

/// Creates a log with at least three segments that are all needed: its entries are live and too large to be copied.
fn several_segments(sim: &Arc<Sim>) -> Wal {
    let wal = open(sim);
    let log = wal.log(key(1));
    for index in 1..=12 {
        append(&log, &[entry(1, index, &"x".repeat(7000))]);
    }
    assert!(sim.segments().len() >= 3, "{:?}", sim.segments());
    wal
}

#[test]
fn corruption_in_an_earlier_segment_is_refused() {
    let sim = Sim::new();
    let _wal = several_segments(&sim);
    let first = &sim.segments()[0];
    let frames = frames(&sim, first);
    // Check the first and the last batch. Even the last one can't be torn, because the segment has a successor.
    for (start, used, _) in [frames[0], *frames.last().unwrap()] {
        let damaged = sim.kill();
        damaged.edit(first, |bytes| bytes[start + used - 1] ^= 4);
        let error = refused(&damaged, "a flipped bit");
        assert!(error.contains("later segments exist"), "{error}");
    }
    let damaged = sim.kill();
    damaged.edit(first, |bytes| bytes.truncate(frames.last().unwrap().0));
    assert!(refused(&damaged, "a file cut short").contains("the file ends here"));
}

#[test]
fn a_missing_segment_is_refused() {
    let sim = Sim::new();
    let _wal = several_segments(&sim);
    let segments = sim.segments();
    for gone in &segments[..segments.len() - 1] {
        let damaged = sim.kill();
        fs::Fs::remove(&*damaged, gone).unwrap();
        let error = refused(&damaged, "a missing file");
        assert!(error.contains(&format!("{} is missing", gone.display())), "{error}");
    }
}

#[test]
fn a_bad_segment_header_is_refused() {
    let sim = Sim::new();
    let _wal = several_segments(&sim);
    for path in sim.segments() {
        type Case = (&'static str, fn(&mut Vec<u8>));
        let cases: [Case; 5] = [
            ("is not a segment", |bytes| bytes[0] ^= 1),
            ("format version 2", |bytes| bytes[8] = 2),
            ("header's checksum does not match", |bytes| bytes[20] ^= 1),
            ("header's checksum does not match", |bytes| bytes[SEGMENT_HEADER_BYTES - 1] ^= 1),
            ("inside the segment's header", |bytes| bytes.truncate(100)),
        ];
        for (message, edit) in cases {
            let damaged = sim.kill();
            damaged.edit(&path, edit);
            let error = refused(&damaged, message);
            assert!(error.contains(message), "{error}");
        }
    }
    let damaged = sim.kill();
    let segments = sim.segments();
    let content = sim.read(&segments[0]);
    damaged.edit(&segments[1], |bytes| *bytes = content);
    assert!(refused(&damaged, "another segment").contains("does not match its name"));
    let damaged = sim.kill();
    damaged.edit(&last_segment(&sim), |bytes| bytes.truncate(20_000));
    assert!(refused(&damaged, "a truncated file").contains("the file ends here"));
}

#[test]
fn client_data_is_never_mistaken_for_a_batch() {
    // The payload of the torn batch contains copies of a valid batch. Recovery must ignore them, because their
    // checksums are only valid at the original offset.
    let sim = Sim::new();
    let wal = open(&sim);
    let log = wal.log(key(1));
    append(&log, &[entry(1, 1, "kept")]);
    let path = last_segment(&sim);
    let (start, _, bytes) = frames(&sim, &path)[0];
    let copied = sim.read(&path)[start..start + bytes].to_vec();
    let payload = Bytes::from(copied.repeat(20));
    append(&log, &[Entry { id: id(1, 2), payload }]);
    let torn = sim.kill();
    torn.edit(&path, |content| content[start + bytes] ^= 1);
    assert_eq!(open(&torn).log(key(1)).last(), Some(id(1, 1)));
}

#[test]
fn a_recovered_batch_is_durable_even_if_its_fsync_had_failed() {
    let sim = Sim::new();
    let wal = open(&sim);
    let log = wal.log(key(1));
    append(&log, &[entry(1, 1, "kept")]);
    sim.fail(super::simulated_disk::Fault::Sync, 0);
    sync(|done| log.append(vec![entry(1, 2, "unknown")], done)).unwrap_err();
    // Kill the process. The next one still reads the batch from the page cache.
    let killed = sim.kill();
    let seen = open(&killed).log(key(1)).last();
    assert_eq!(seen, Some(id(1, 2)));
    assert_eq!(open(&killed.power_loss(|| false)).log(key(1)).last(), seen);
}
