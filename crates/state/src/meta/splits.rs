//! The steps of splits. Each split halves one partition, and can't be cancelled. `docs/decisions/splits.md` explains
//! the design.

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{NodeId, PartitionId};
use rushkv_base::version::VERSION_4;

use super::{Partition, Setting, State};
use crate::placement::{self, Route, Tally};

/// The generation with which a new partition opens. It is filled in the one before.
pub const CHILD_GENERATION: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Split {
    /// The new partition, and the end of its range.
    pub child: PartitionId,
    pub last: u64,
    /// An estimate of what moves.
    pub bytes: u64,
    pub phase: SplitPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SplitPhase {
    /// The child follows the parent, which serves all keys.
    Copying,
    /// Calls go to the child, which opens once the parent has logged its smaller range.
    Switching,
    /// The child has opened with these totals. The parent counts the records that it has handed over.
    Comparing { copied: Tally },
    /// The parent has found other records than the child has copied, and keeps them until an operator finishes the split.
    Mismatch { copied: Tally, found: Tally },
    /// A recovery has interrupted a mismatch. The surviving replica counts the records for its totals, and the mismatch
    /// then continues, whatever it finds: the child may have lost records, too.
    Recounting { copied: Tally, found: Tally },
    /// The parent removes the moved records.
    Cleaning,
    /// After a recovery, a partition removes any records outside of its range. It counts as its own child.
    Recovering,
}

impl Split {
    /// Returns the partition whose leader has to act in this phase.
    pub fn driver(&self, parent: PartitionId) -> PartitionId {
        match self.phase {
            SplitPhase::Copying | SplitPhase::Switching => self.child,
            SplitPhase::Comparing { .. }
            | SplitPhase::Mismatch { .. }
            | SplitPhase::Recounting { .. }
            | SplitPhase::Cleaning
            | SplitPhase::Recovering => parent,
        }
    }

    /// Describes a mismatch for the operator.
    pub fn mismatch(&self, parent: PartitionId) -> Option<String> {
        let (SplitPhase::Mismatch { copied, found } | SplitPhase::Recounting { copied, found }) = self.phase
        else {
            return None;
        };
        let describe = |Tally { keys, bytes, hash }| format!("{keys} keys, {bytes} bytes, hash {hash:016x}");
        Some(format!(
            "the split of partition {parent} has stopped: partition {} has copied other records ({}) than were handed \
             over ({}), and the originals are kept",
            self.child,
            describe(copied),
            describe(found)
        ))
    }
}

/// Each step names the child, so that a late one can't affect the next split of the same parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SplitCommand {
    /// Raises the number of partitions, if it is automatic.
    Grow(u32),
    Begin {
        parent: PartitionId,
        generation: u64,
        bytes: u64,
    },
    Switch(PartitionId),
    /// With the totals of the records that the child has copied.
    Opened(PartitionId, Tally),
    /// With the totals of the moved records that the parent has.
    Compared(PartitionId, Tally),
    Done(PartitionId),
}

impl State {
    /// Returns the split that fills this partition, and its parent.
    pub fn split_into(&self, child: PartitionId) -> Option<(PartitionId, Split)> {
        let found = self.splits.iter().find(|(_, split)| split.child == child);
        found.map(|(parent, split)| (*parent, *split))
    }

    pub fn is_splitting(&self) -> bool {
        !self.splits.is_empty() || self.partitions.len() < self.partitions_wanted as usize
    }

    /// Returns how many partitions the members need for `bytes` of data, if the number is automatic.
    pub fn partitions_needed(&self, bytes: u64) -> u32 {
        let members = self.candidates();
        // If each member has all data and serves reads, more partitions would only make batches smaller, and transactions slower.
        match self.version >= VERSION_4 && members.len() <= self.replicas as usize {
            true => placement::partitions_for_data(bytes, self.partitions_wanted),
            false => placement::partitions_needed(&members, self.replicas, bytes, self.partitions_wanted),
        }
    }

    /// Returns the partitions that are too wide, and take no part in a split yet.
    pub fn to_split(&self) -> Vec<Route> {
        let Some(routing) = self.is_splitting().then(|| self.routing().ok()).flatten() else {
            return Vec::new();
        };
        let is_wide = |it: &Route| it.last - it.first > u64::MAX / u64::from(self.partitions_wanted.max(1));
        let is_free =
            |it: &Route| !self.splits.contains_key(&it.partition) && self.split_into(it.partition).is_none();
        routing.routes().iter().copied().filter(|route| is_wide(route) && is_free(route)).collect()
    }

    /// Sets the number of partitions. All of them get the width of the narrowest one, at least.
    pub(super) fn want_partitions(&mut self, count: u64) -> Result<(), String> {
        let least =
            self.partitions.values().map(|it| 1u64 << (u64::BITS - it.first.trailing_zeros()).min(32)).max();
        let least = least.unwrap_or(1);
        if Setting::Partitions.check(count)? < least {
            return Err(format!(
                "the number of partitions can't fall below {least}; for fewer, restore a backup into a new cluster"
            ));
        }
        let was_splitting = self.is_splitting();
        self.partitions_wanted = count as u32;
        if was_splitting && !self.is_splitting() {
            self.place_partitions();
        }
        Ok(())
    }

    pub(super) fn apply_split(&mut self, command: SplitCommand) -> Result<(), String> {
        use SplitPhase::{Cleaning, Comparing, Copying, Mismatch, Recounting, Recovering, Switching};
        let child = match command {
            SplitCommand::Grow(count)
                if self.setting(Setting::Partitions) == Some(0) && count > self.partitions_wanted =>
            {
                return self.want_partitions(count.into()).map(|()| self.epoch.0 += 1);
            }
            SplitCommand::Grow(_) => return Ok(()),
            SplitCommand::Begin { parent, generation, bytes } => {
                return self.begin_split(parent, generation, bytes);
            }
            SplitCommand::Switch(child)
            | SplitCommand::Opened(child, _)
            | SplitCommand::Compared(child, _)
            | SplitCommand::Done(child) => child,
        };
        let Some((parent, split)) = self.split_into(child) else { return Ok(()) };
        match (command, split.phase) {
            (SplitCommand::Switch(_), Copying) => {
                self.check_not_paused()?;
                for (_, partition) in
                    self.partitions.iter_mut().filter(|(id, _)| [parent, child].contains(id))
                {
                    (partition.generation, partition.is_serving) = (partition.generation + 1, true);
                }
                self.splits.insert(parent, Split { phase: Switching, ..split });
            }
            (SplitCommand::Opened(_, copied), Switching) => {
                self.splits
                    .insert(parent, Split { phase: Comparing { copied }, bytes: copied.bytes, ..split });
            }
            (SplitCommand::Compared(_, found), Comparing { copied }) => {
                let phase = if found == copied { Cleaning } else { Mismatch { copied, found } };
                self.splits.insert(parent, Split { phase, ..split });
            }
            (SplitCommand::Compared(..), Recounting { copied, found }) => {
                self.splits.insert(parent, Split { phase: Mismatch { copied, found }, ..split });
            }
            (SplitCommand::Done(_), Cleaning | Recovering) => {
                self.splits.remove(&parent);
                if !self.is_splitting() {
                    self.place_partitions();
                }
            }
            _ => return Ok(()),
        }
        self.epoch.0 += 1;
        Ok(())
    }

    /// Lets a parent remove the moved records in spite of a mismatch. Like each step, this names the child, so a repeated
    /// command can't approve the parent's next split.
    pub(super) fn finish_split(&mut self, child: PartitionId) -> Result<(), String> {
        match self.split_into(child) {
            Some((parent, split @ Split { phase: SplitPhase::Mismatch { .. }, .. })) => {
                self.splits.insert(parent, Split { phase: SplitPhase::Cleaning, ..split });
                self.epoch.0 += 1;
                Ok(())
            }
            Some((parent, Split { phase: SplitPhase::Recounting { .. }, .. })) => Err(format!(
                "partition {parent} is still counting its records after the recovery; try again later, and resume the moves \
                 if they are paused"
            )),
            // The command was repeated.
            Some((_, Split { phase: SplitPhase::Cleaning, .. })) => Ok(()),
            _ => Err(format!(
                "no split into partition {child} has stopped; name the new partition, as in rushkvctl cluster health"
            )),
        }
    }

    fn begin_split(&mut self, parent: PartitionId, generation: u64, bytes: u64) -> Result<(), String> {
        let route = self.to_split().into_iter().find(|route| route.partition == parent);
        let Some(route) = route.filter(|_| self.partitions[&parent].generation == generation) else {
            return Ok(());
        };
        self.check_not_paused()?;
        if self.sealed.is_some() || self.backups.is_closed() {
            return Err("the cluster is being dissolved or restored".into());
        }
        let child = self.add_child(&route, false);
        self.splits.insert(parent, Split { child, last: route.last, bytes, phase: SplitPhase::Copying });
        self.epoch.0 += 1;
        Ok(())
    }

    /// Halves partitions without records until there are `count`. The new ones need no copy, so they are created where they belong.
    pub(super) fn divide_empty(&mut self, count: u32) -> Result<(), String> {
        if count as usize <= self.partitions.len() {
            return Ok(());
        }
        self.want_partitions(count.max(self.partitions_wanted).into())?;
        let first_child = self.next_partition;
        self.partitions.values_mut().for_each(|partition| partition.generation += 1);
        while let wide @ [_, ..] = &self.to_split()[..] {
            for route in wide {
                self.add_child(route, true);
            }
        }
        let placement = self.balanced_placement();
        for (id, child) in self.partitions.range_mut(first_child..) {
            if let Some(nodes) = placement.get(id) {
                *child = Partition::new(child.first, nodes);
            }
        }
        self.move_to(&placement);
        Ok(())
    }

    /// Adds a partition for the upper half of a range, on the nodes that hold the range now.
    fn add_child(&mut self, parent: &Route, is_serving: bool) -> PartitionId {
        let replicas = &self.partitions[&parent.partition].replicas;
        let nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node()).collect();
        let child = self.next_partition;
        let first = parent.first.midpoint(parent.last) + 1;
        self.partitions.insert(child, Partition { is_serving, ..Partition::new(first, &nodes) });
        self.next_partition.0 += 1;
        // The earlier placement lacks the child.
        (self.undo, self.was_split) = (None, true);
        child
    }

    /// A replica that has survived may be from before any split, so each partition looks for records of others.
    pub(super) fn recover_splits(&mut self) {
        self.splits.retain(|_, split| match split.phase {
            SplitPhase::Copying | SplitPhase::Switching => true,
            SplitPhase::Mismatch { copied, found } | SplitPhase::Recounting { copied, found } => {
                split.phase = SplitPhase::Recounting { copied, found };
                true
            }
            // The survivors may be from different times, so their totals can't be compared.
            SplitPhase::Comparing { .. } | SplitPhase::Cleaning | SplitPhase::Recovering => false,
        });
        for id in self.partitions.keys().filter(|_| self.was_split) {
            if self.split_into(*id).is_none() {
                self.splits.entry(*id).or_insert(Split {
                    child: *id,
                    last: 0,
                    bytes: 0,
                    phase: SplitPhase::Recovering,
                });
            }
        }
    }
}
