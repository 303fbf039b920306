//! One step of a count, in a partition that this node leads. A small cluster has only one partition, so two threads read the
//! range from both ends, until they meet.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join;
use parking_lot::Mutex;

use super::deletion::{LIST_BYTES_MAX, READ_MAX, amount_of};
use super::input::{Failure, Input};
use crate::budget::Call;
use crate::error::Result;
use crate::kv::Keys;
use crate::replicas::Replicas;
use crate::request::{Amount, Grouping, Stretch, Stride};
use crate::storage::Order;

/// A thread reads this much before it adds it to the tally. At most that is read twice.
const CHUNK_MAX: Amount = Amount { keys: 64, bytes: 1024 * 1024 };

/// A key, and its size unless it is hidden.
type Found = (Bytes, Option<Amount>);

impl Replicas {
    pub(crate) async fn count_local(
        &self,
        stretch: &Stretch,
        grouping: Option<Grouping>,
        call: &Call,
    ) -> Result<Stride> {
        let inputs: Arc<[Input]> = Arc::new([self.input_of(stretch, call).await?]);
        let tally = Arc::new(Mutex::new(Tally::new(stretch.keys.clone(), grouping)));
        let from_one_end = |order| {
            let tally = tally.clone();
            self.read_on_thread(inputs.clone(), move |inputs| read(&inputs[0], order, &tally), call)
        };
        try_join(from_one_end(Order::Ascending), from_one_end(Order::Descending)).await?;
        Ok(tally.lock().take_stride(&stretch.keys))
    }
}

fn read(input: &Input, order: Order, tally: &Mutex<Tally>) -> Result<(), Failure> {
    let Some(keys) = tally.lock().wanted().cloned() else { return Ok(()) };
    let view = input.view()?;
    let (mut chunk, mut size) = (Vec::new(), Amount::default());
    for entry in input.entries(&view, &keys, order)? {
        let (key, record) = entry.map_err(|error| (input.partition, error))?;
        if size.reaches(CHUNK_MAX) {
            let mut tally = tally.lock();
            tally.add(&chunk, Some(&key), order);
            if tally.wanted().is_none() {
                return Ok(());
            }
            chunk.clear();
            size = Amount::default();
        }
        let amount = record.map(|record| amount_of(&key, &record));
        size += amount.unwrap_or(HIDDEN);
        chunk.push((key, amount));
    }
    tally.lock().add(&chunk, None, order);
    Ok(())
}

/// What it takes to pass over a key.
const HIDDEN: Amount = Amount { keys: 1, bytes: 0 };

/// What both threads have counted.
#[derive(Debug, Default)]
struct Tally {
    /// The keys between the threads, until they meet.
    rest: Option<Keys>,
    grouping: Option<Grouping>,
    read: Amount,
    counted: Amount,
    prefixes: BTreeMap<Bytes, Amount>,
    list_bytes: usize,
}

impl Tally {
    fn new(keys: Keys, grouping: Option<Grouping>) -> Tally {
        Tally { rest: Some(keys), grouping, ..Tally::default() }
    }

    /// Returns the keys that are left, unless the step is over.
    fn wanted(&self) -> Option<&Keys> {
        self.rest.as_ref().filter(|_| !self.read.reaches(READ_MAX) && self.list_bytes < LIST_BYTES_MAX)
    }

    /// Counts the keys of a chunk that the other thread has not reached. `following` is the key after the chunk.
    fn add(&mut self, chunk: &[Found], following: Option<&Bytes>, order: Order) {
        let Some(rest) = self.wanted().cloned() else { return };
        let own = &chunk[..chunk.partition_point(|(key, _)| rest.contains(key))];
        own.iter().for_each(|(key, amount)| self.add_key(key, *amount));
        // A slice would keep the block of the engine allocated.
        self.rest =
            following.filter(|key| rest.contains(key)).zip(own.last()).map(|(following, (last, _))| {
                match order {
                    Order::Ascending => Keys { start: Bytes::copy_from_slice(following), ..rest },
                    Order::Descending => Keys { end: Bytes::copy_from_slice(last), ..rest },
                }
            });
    }

    fn add_key(&mut self, key: &[u8], amount: Option<Amount>) {
        self.read += amount.unwrap_or(HIDDEN);
        let Some(amount) = amount else { return };
        self.counted += amount;
        let Some(prefix) = self.grouping.as_ref().map(|grouping| grouping.prefix_of(key)) else { return };
        match self.prefixes.get_mut(prefix) {
            Some(sum) => *sum += amount,
            None => {
                self.prefixes.insert(Bytes::copy_from_slice(prefix), amount);
                self.list_bytes += prefix.len() + size_of::<(Bytes, Amount)>();
            }
        }
    }

    fn take_stride(&mut self, keys: &Keys) -> Stride {
        let Tally { rest, counted, prefixes, .. } = std::mem::take(self);
        let (next, end) = rest.map(|rest| (rest.start, rest.end)).unzip();
        let end = end.filter(|end| *end != keys.end);
        Stride { amount: counted, prefixes: prefixes.into_iter().collect(), next, end, is_logged: false }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_key_is_counted_once_however_the_threads_take_turns(
            count in 0u8..24,
            turns in prop::collection::vec((any::<bool>(), 1usize..6), 25),
        ) {
            let sized = |number: u8| (Bytes::from(vec![number]), Some(Amount { keys: 1, bytes: 1 << number }));
            let (front, back) = (Vec::from_iter((0..count).map(sized)), Vec::from_iter((0..count).rev().map(sized)));
            let mut threads = [(&front[..], Order::Ascending), (&back[..], Order::Descending)];
            let mut tally = Tally::new(Keys::default(), None);
            for (is_back, length) in turns {
                let (unread, order) = &mut threads[usize::from(is_back)];
                let chunk = unread.split_off(..length.min(unread.len())).unwrap();
                tally.add(chunk, unread.first().map(|(key, _)| key), *order);
            }
            let stride = tally.take_stride(&Keys::default());
            prop_assert_eq!(stride.next, None);
            prop_assert_eq!(stride.amount, Amount { keys: count.into(), bytes: (1 << count) - 1 });
        }
    }
}
