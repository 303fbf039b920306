//! Orders the responses of all partitions into segments and points, so that exactly the changes up to a cut come before its
//! point. This module has no side effects.

use std::collections::BTreeMap;
use std::mem::take;

use rushkv_protocol::proto::v1::{CopyPosition, Cut, PartitionState, ReadChangesResponse};

use super::format::{Frame, Point, SEGMENT_BYTES, Segment};

/// A cut is abandoned if this many bytes wait for it.
const HELD_BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub enum Output {
    Segment(Segment),
    Point(Box<Point>),
}

#[derive(Debug)]
pub struct Reader {
    pub position: CopyPosition,
    pub copy: u32,
}

#[derive(Debug, Default)]
pub struct Recorder {
    pub readers: BTreeMap<u32, Reader>,
    copies: u32,
    frames: Vec<Frame>,
    bytes: usize,
    /// Whether a cut was requested. Frames are then held back, because they may come after it.
    is_cutting: bool,
    cut: Option<Cut>,
}

impl Recorder {
    pub fn new(cluster: &Cut) -> Recorder {
        let reader = |(state, copy): (&PartitionState, u32)| {
            let position = CopyPosition::start(&cluster.cluster_id, state);
            (state.partition, Reader { position, copy })
        };
        let readers: BTreeMap<_, _> = cluster.partitions.iter().zip(1..).map(reader).collect();
        Recorder { copies: readers.len() as u32, readers, ..Recorder::default() }
    }

    /// Adds the response to a request that was made for this copy.
    pub fn add(&mut self, partition: u32, copy: u32, response: ReadChangesResponse) {
        let ReadChangesResponse { changes, page, next, .. } = response;
        if self.readers.get(&partition).is_none_or(|reader| reader.copy != copy) {
            return;
        }
        if next.is_empty() {
            // After a split, the partitions share the earlier frames of their copy.
            for reader in self.readers.values_mut().filter(|reader| reader.copy == copy) {
                self.copies += 1;
                reader.copy = self.copies;
                reader.position.revision = None;
                reader.position.cursor = Default::default();
            }
            return self.abandon_cut();
        }
        self.readers.extend(next.into_iter().map(|position| (position.partition, Reader { position, copy })));
        self.push(Frame { copy, partition, changes, page });
        if self.bytes > HELD_BYTES_MAX {
            self.abandon_cut();
        }
    }

    fn push(&mut self, frame: Frame) {
        if frame.all().next().is_some() {
            self.bytes += frame.memory();
            self.frames.push(frame);
        }
    }

    /// Returns whether to request a cut now. It must be newer than all pages, because they can't be divided.
    pub fn begin_cut(&mut self) -> bool {
        let begins = !self.is_cutting && self.readers.values().all(|reader| reader.position.is_complete());
        self.is_cutting |= begins;
        begins
    }

    pub fn set_cut(&mut self, cut: Cut) {
        self.cut = self.is_cutting.then_some(cut);
    }

    pub fn abandon_cut(&mut self) {
        self.is_cutting = false;
        self.cut = None;
    }

    /// Returns what can be stored now.
    pub fn take(&mut self) -> Vec<Output> {
        let is_reached = |state: &PartitionState| {
            self.readers
                .get(&state.partition)
                .is_some_and(|reader| reader.position.revision >= Some(state.revision))
        };
        let Some(cut) = self.cut.take_if(|cut| cut.partitions.iter().all(is_reached)) else {
            return if self.is_cutting || self.bytes < SEGMENT_BYTES { Vec::new() } else { self.segments() };
        };
        let revisions: BTreeMap<_, _> =
            cut.partitions.iter().map(|state| (state.partition, state.revision)).collect();
        let split = |frame: &mut Frame| {
            let at = frame
                .changes
                .partition_point(|change| Some(&change.revision) <= revisions.get(&frame.partition));
            Frame { changes: frame.changes.split_off(at), page: Vec::new(), ..*frame }
        };
        let later: Vec<Frame> = self.frames.iter_mut().map(split).collect();
        let mut outputs = self.segments();
        later.into_iter().for_each(|frame| self.push(frame));
        let copies = cut.partitions.iter().map(|state| self.readers[&state.partition].copy).collect();
        outputs.push(Output::Point(Box::new(Point { cut, copies })));
        self.is_cutting = false;
        outputs
    }

    fn segments(&mut self) -> Vec<Output> {
        let mut outputs = Vec::new();
        let mut frames = Vec::new();
        let mut bytes = 0;
        for frame in take(&mut self.frames) {
            if bytes >= SEGMENT_BYTES {
                outputs.push(Output::Segment(Segment { frames: take(&mut frames) }));
                bytes = 0;
            }
            bytes += frame.memory();
            frames.push(frame);
        }
        self.bytes = 0;
        outputs.extend((bytes > 0).then_some(Output::Segment(Segment { frames })));
        outputs
    }
}
