//! Converts between changes and their messages. Only messages use 0 and empty for "none".

use rushkv_base::types::PartitionId;
use rushkv_protocol::Etag;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::proto::v1::{self, EventKind, FeedStatus};

use super::{Batch, Change, Child, Effect, Page, Read, Replaced, Stop, Value, Written};

fn missing(field: &str) -> Error {
    Error::new(Reason::InvalidArgument, format!("missing field: {field}"))
}

fn convert<T: Into<U>, U>(items: Vec<T>) -> Vec<U> {
    items.into_iter().map(T::into).collect()
}

fn decode_changes(changes: Vec<v1::FeedChange>) -> Result<Vec<Change>> {
    changes.into_iter().map(Change::try_from).collect()
}

impl From<Read> for v1::FeedRead {
    fn from(read: Read) -> v1::FeedRead {
        let Batch { changes, revision, stop, page } = match read {
            Read::Batch(batch) => batch,
            Read::Gap { revision } => {
                return v1::FeedRead { status: FeedStatus::Gap.into(), revision, ..Default::default() };
            }
        };
        let (status, child) = match stop {
            Stop::Current => (FeedStatus::Current, None),
            Stop::Full => (FeedStatus::Full, None),
            Stop::HandedOver => (FeedStatus::HandedOver, None),
            Stop::Split(Child { partition, first_hash }) => {
                (FeedStatus::Split, Some(v1::Child { partition: partition.0, first_hash }))
            }
        };
        let page =
            page.map(|Page { records, next_key }| v1::FeedPage { records: convert(records), next_key });
        v1::FeedRead { status: status.into(), revision, changes: convert(changes), page, child }
    }
}

impl TryFrom<v1::FeedRead> for Read {
    type Error = Error;

    fn try_from(read: v1::FeedRead) -> Result<Read> {
        let revision = read.revision;
        let stop = match read.status() {
            FeedStatus::Current => Stop::Current,
            FeedStatus::Full => Stop::Full,
            FeedStatus::HandedOver => Stop::HandedOver,
            FeedStatus::Split => {
                let v1::Child { partition, first_hash } = read.child.ok_or_else(|| missing("child"))?;
                Stop::Split(Child { partition: PartitionId(partition), first_hash })
            }
            FeedStatus::Gap => return Ok(Read::Gap { revision }),
            FeedStatus::Unspecified => return Err(missing("status")),
        };
        let page = match read.page {
            Some(v1::FeedPage { records, next_key }) => {
                Some(Page { records: decode_changes(records)?, next_key })
            }
            None => None,
        };
        Ok(Read::Batch(Batch { changes: decode_changes(read.changes)?, revision, stop, page }))
    }
}

fn kind_of(effect: &Effect) -> EventKind {
    match effect {
        Effect::Put(_) => EventKind::Put,
        Effect::Touch(_) => EventKind::Touch,
        Effect::Delete => EventKind::Delete,
        Effect::Expire => EventKind::Expire,
    }
}

impl From<Change> for v1::Change {
    fn from(change: Change) -> v1::Change {
        let replaced = change.replaced.unwrap_or_default();
        let mut message = v1::Change {
            kind: kind_of(&change.effect).into(),
            key: change.key,
            revision: change.revision,
            mod_revision: change.mod_revision,
            replaced_hash: replaced.hash,
            replaced_expiry_ms: replaced.expiry,
            ..v1::Change::default()
        };
        if let Effect::Put(written) | Effect::Touch(written) = change.effect {
            message.version = written.version;
            message.create_revision = written.create_revision;
            message.etag = written.etag.to_bits();
            message.expiry_ms = written.expiry;
            message.value = written.value.into_bytes();
        }
        message
    }
}

impl From<Change> for v1::FeedChange {
    fn from(change: Change) -> v1::FeedChange {
        let (ttl_ms, omitted_bytes) = match change.effect.written() {
            Some(Written { value: Value::Omitted { bytes }, ttl_ms, .. }) => (*ttl_ms, *bytes as u32),
            Some(written) => (written.ttl_ms, 0),
            None => (0, 0),
        };
        v1::FeedChange { change: Some(change.into()), ttl_ms, omitted_bytes }
    }
}

impl TryFrom<v1::FeedChange> for Change {
    type Error = Error;

    fn try_from(v1::FeedChange { change, ttl_ms, omitted_bytes }: v1::FeedChange) -> Result<Change> {
        let message = change.ok_or_else(|| missing("change"))?;
        let kind = message.kind();
        let v1::Change { revision, mod_revision, version, create_revision, expiry_ms: expiry, .. } = message;
        let etag = Etag::from_bits(message.etag);
        let value = match omitted_bytes {
            0 => Value::Present(message.value),
            bytes => Value::Omitted { bytes: bytes as usize },
        };
        let written = Written { value, version, create_revision, etag, expiry, ttl_ms };
        let effect = match kind {
            EventKind::Put => Effect::Put(written),
            EventKind::Touch => Effect::Touch(written),
            EventKind::Delete => Effect::Delete,
            EventKind::Expire => Effect::Expire,
            EventKind::Unspecified => return Err(missing("kind")),
        };
        let replaced = Replaced { hash: message.replaced_hash, expiry: message.replaced_expiry_ms }.if_any();
        Ok(Change { key: message.key, revision, mod_revision, effect, replaced })
    }
}

impl From<Change> for v1::Event {
    fn from(change: Change) -> v1::Event {
        let kind = kind_of(&change.effect).into();
        let mut record =
            v1::Record { key: change.key, mod_revision: change.mod_revision, ..Default::default() };
        if let Effect::Put(written) | Effect::Touch(written) = change.effect {
            record.value = written.value.into_bytes();
            record.version = written.version;
            record.create_revision = written.create_revision;
            record.etag = written.etag.to_wire();
            record.ttl_ms = written.ttl_ms;
        }
        v1::Event { kind, record: Some(record), revision: change.revision }
    }
}
