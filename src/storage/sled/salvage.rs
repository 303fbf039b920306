//! Reads a corrupted sled engine. A scan can't get past an unreadable page, so each space is read from both of its ends.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::Path;

use bytes::Bytes;

use super::Sled;
use crate::storage::salvage::{Loss, Sink};
use crate::storage::space::DATA;
use crate::storage::{Engine as _, KeyRange, Options, Order, Result, View};

pub(in crate::storage) fn read(dir: &Path, sink: &mut Sink<'_>) -> Result<()> {
    let engine = Sled::open(dir, &Options::default())?;
    let view = engine.view()?;
    let spaces = (0..=u8::MAX).map(|number| Bytes::from(vec![DATA, number]));
    let mut low = Unbounded;
    for end in spaces.chain([Bytes::from_static(&[DATA + 1])]).map(Some).chain([None]) {
        let range = (low, end.clone().map_or(Unbounded, Excluded));
        if let Some(rest) = read_until_error(view.as_ref(), range, Order::Ascending, sink)?
            && let Some(rest) = read_until_error(view.as_ref(), rest, Order::Descending, sink)?
        {
            sink.lose(Loss::Range(rest));
        }
        low = end.map_or(Unbounded, Included);
    }
    Ok(())
}

/// Returns the part of the range that could not be read from this end, if any.
fn read_until_error(
    view: &dyn View,
    mut rest: KeyRange,
    order: Order,
    sink: &mut Sink<'_>,
) -> Result<Option<KeyRange>> {
    loop {
        let before = rest.clone();
        let mut has_failed = false;
        for pair in view.scan(before.clone(), order) {
            has_failed = pair.is_err();
            let Ok((key, value)) = pair else { break };
            match order {
                Order::Ascending => rest.0 = Excluded(key.clone()),
                Order::Descending => rest.1 = Excluded(key.clone()),
            }
            sink.put(key, value)?;
        }
        // A scan reads ahead, and a new one starts with a smaller step. So it may get closer to the error.
        if !has_failed || rest == before {
            return Ok(has_failed.then_some(rest));
        }
    }
}
