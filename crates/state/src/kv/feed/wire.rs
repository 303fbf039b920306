//! Converts changes to the messages of watches and backups, which use 0 and empty for "none".

use rushkv_protocol::proto::v1::{self, EventKind};

use super::{Change, Effect};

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
