//! Shows the closure of a transaction what its own writes will do. This module has no side effects.

use std::collections::BTreeMap;

use bytes::Bytes;
use rushkv_protocol::error::Result;
use rushkv_protocol::write::effect::{self, Effect, Moment};

use crate::{Precondition, Record, Write};

/// Applies writes to the records that were read. Their preconditions are left to the commit.
pub(super) fn apply<'a>(
    records: &mut BTreeMap<Bytes, Record>,
    writes: impl Iterator<Item = &'a Write>,
) -> Result<()> {
    for write in writes {
        let before = records.get(&write.key).map(as_stored);
        let unconditional = write.clone().only_if(Precondition::None);
        match unconditional.apply(before.as_ref(), Moment::default(), 0)?.1 {
            Effect::Store(after) => {
                records.insert(write.key.clone(), after.to_wire(write.key.clone()).into());
            }
            Effect::Remove => drop(records.remove(&write.key)),
            Effect::Nothing => {}
        }
    }
    Ok(())
}

/// At the time 0 of the default [`Moment`], the expiry of a record is its time to live.
fn as_stored(record: &Record) -> effect::Record {
    effect::Record {
        value: record.value.clone(),
        version: record.version,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        etag: record.etag,
        expiry: record.ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
    }
}
