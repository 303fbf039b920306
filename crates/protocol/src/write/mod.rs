//! A write has one shape, from the client through batches, pipelines and forwarding to the log: [`Write`]. The client and
//! the server validate it with the same function, and it has one kind of result: [`Outcome`].

pub mod effect;
mod wire;

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Reason, Result};
use crate::types::FIRST_VERSION;
use crate::{Etag, Precondition, PutOptions, limits};

/// A write to one key.
///
/// ```
/// # use rushkv_protocol::{Precondition, Write};
/// let create = Write::put("user:1", "Alice").only_if(Precondition::Absent);
/// assert_eq!(create.key, "user:1");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Write {
    /// 1 byte to 4 KiB.
    pub key: Bytes,
    /// The write has no effect unless this holds.
    pub precondition: Precondition,
    /// What the write does.
    pub action: Action,
}

/// What a [`Write`] does to its key.
///
/// The client does not export this type, so new actions break no application. The order of the variants is part of
/// the format of the log, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub enum Action {
    /// Sets the value. The key expires after `ttl_ms` milliseconds, or never if this is `None`.
    Put { value: Bytes, ttl_ms: Option<u64> },
    /// Deletes the key.
    Delete,
    /// Makes an existing key expire after `ttl_ms` milliseconds. Changes nothing else.
    Touch { ttl_ms: u64 },
    /// Adds a number to a value that is decimal text. A missing key counts as 0, and then expires after `ttl_ms`.
    Add { delta: i64, ttl_ms: Option<u64> },
    /// Sets the value, and keeps the time at which the key expires. A new key does not expire.
    PutKeepingTtl { value: Bytes },
    /// Removes the time to live of an existing key. Changes nothing else.
    Persist,
}

/// What limits, rights and metrics depend on. Code that is the same for all actions uses this instead of a `match`.
#[derive(Debug, Clone, Copy)]
pub struct Properties<'a> {
    /// The gRPC method for a single write.
    pub path: &'static str,
    /// The data that the write carries.
    pub value: &'a [u8],
    pub ttl_ms: Option<u64>,
    /// Whether the outcome reveals the value, so that the caller also needs the right to read.
    pub reveals_value: bool,
    /// Whether the write can increase the amount of data. Other writes are still accepted while a disk is low.
    pub adds_data: bool,
    /// Whether the old value is stored again, so that a small write can cost as much as the largest one.
    pub copies_value: bool,
    /// The lowest cluster version that allows the write.
    pub cluster_version: u32,
}

impl Action {
    #[doc(hidden)]
    pub fn properties(&self) -> Properties<'_> {
        let of = |path| Properties {
            path,
            value: &[],
            ttl_ms: None,
            reveals_value: false,
            adds_data: false,
            copies_value: false,
            cluster_version: FIRST_VERSION,
        };
        match self {
            Action::Put { value, ttl_ms } => {
                Properties { value, ttl_ms: *ttl_ms, adds_data: true, ..of("/rushkv.v1.Kv/Put") }
            }
            Action::Delete => of("/rushkv.v1.Kv/Delete"),
            Action::Touch { ttl_ms } => {
                Properties { ttl_ms: Some(*ttl_ms), copies_value: true, ..of("/rushkv.v1.Kv/Touch") }
            }
            Action::PutKeepingTtl { value } => {
                Properties { value, adds_data: true, ..of("/rushkv.v1.Kv/Put") }
            }
            Action::Persist => Properties { copies_value: true, ..of("/rushkv.v1.Kv/Touch") },
            Action::Add { ttl_ms, .. } => Properties {
                ttl_ms: *ttl_ms,
                reveals_value: true,
                adds_data: true,
                ..of("/rushkv.v1.Kv/Add")
            },
        }
    }
}

impl Write {
    /// Returns a write without a precondition.
    pub fn new(key: impl Into<Bytes>, action: Action) -> Write {
        Write { key: key.into(), precondition: Precondition::None, action }
    }

    /// Returns a put of a key that does not expire.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        Write::put_with(key, value, PutOptions::default())
    }

    /// Returns a put with a precondition or a time to live.
    pub fn put_with(key: impl Into<Bytes>, value: impl Into<Bytes>, options: PutOptions) -> Write {
        let put = Action::Put { value: value.into(), ttl_ms: options.ttl.map(milliseconds) };
        Write::new(key, put).only_if(options.precondition)
    }

    /// Returns a delete.
    pub fn delete(key: impl Into<Bytes>) -> Write {
        Write::new(key, Action::Delete)
    }

    /// Returns a touch. `ttl` is rounded down to milliseconds.
    pub fn touch(key: impl Into<Bytes>, ttl: Duration) -> Write {
        Write::new(key, Action::Touch { ttl_ms: milliseconds(ttl) })
    }

    /// Returns an addition.
    pub fn add(key: impl Into<Bytes>, delta: i64) -> Write {
        Write::add_with(key, delta, None)
    }

    /// Returns an addition. If it creates the key, the key expires after `ttl`, as the counter of a rate limit should.
    pub fn add_with(key: impl Into<Bytes>, delta: i64, ttl: Option<Duration>) -> Write {
        Write::new(key, Action::Add { delta, ttl_ms: ttl.map(milliseconds) })
    }

    /// Returns a put that keeps the time at which the key expires.
    pub fn put_keeping_ttl(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        Write::new(key, Action::PutKeepingTtl { value: value.into() })
    }

    /// Returns a write that removes the time to live of a key.
    pub fn persist(key: impl Into<Bytes>) -> Write {
        Write::new(key, Action::Persist)
    }

    /// Replaces the precondition.
    #[must_use]
    pub fn only_if(self, precondition: Precondition) -> Write {
        Write { precondition, ..self }
    }

    /// Returns the size of the key and the value in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.action.properties().value.len()
    }

    /// Checks whether the write is valid. The client, the node that it calls and the leader all do this.
    ///
    /// # Errors
    ///
    /// - [`TooLarge`](Reason::TooLarge): the key or the value exceeds its [limit](limits).
    /// - [`InvalidArgument`](Reason::InvalidArgument): the key is empty, the time to live is shorter than 1 ms, or the
    ///   precondition makes no sense.
    pub fn check(&self) -> Result<()> {
        let Properties { value, ttl_ms, .. } = self.action.properties();
        limits::check_key(&self.key)?;
        limits::check_value(value)?;
        let problem = match self.precondition {
            _ if ttl_ms == Some(0) => {
                "the time to live is shorter than 1 ms; set the time until the key expires"
            }
            Precondition::Version(0) => {
                "the precondition requires version 0, which no key has; use absent = true instead"
            }
            Precondition::CreateRevision(0) => {
                "the precondition requires create_revision 0, which no key has; use absent = true"
            }
            Precondition::Absent if self.action == Action::Delete => {
                "a delete with absent = true would do nothing; omit the precondition"
            }
            _ => return Ok(()),
        };
        Err(Error::new(Reason::InvalidArgument, problem))
    }

    /// Checks the size of a batch, and each of its writes.
    ///
    /// # Errors
    ///
    /// The errors of [`Write::check`], and [`TooLarge`](Reason::TooLarge) if the batch exceeds a [limit](limits).
    pub fn check_batch(writes: &[Write]) -> Result<()> {
        limits::check_batch(writes.len(), writes.iter().map(Write::bytes).sum())?;
        for (index, write) in writes.iter().enumerate() {
            write.check().map_err(|error| error.in_batch("operation", index))?;
        }
        limits::check_touches(writes.iter().filter(|write| write.action.properties().copies_value).count())
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The result of a write that was carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
#[non_exhaustive]
pub struct Outcome {
    /// The revision of the write. If it set a value, this is the key's [`mod_revision`](crate::Record::mod_revision).
    pub revision: u64,
    /// Whether the key existed before the write.
    pub existed: bool,
    /// The new [version](crate::Record::version) of the key if the write set a value, otherwise 0.
    pub version: u64,
    /// The ETag of the key after the write, or `None` if the key does not exist then.
    pub etag: Option<Etag>,
    /// The new value after an addition.
    pub sum: Option<i64>,
}

/// Identifies a write that the client may send again, so that it takes effect only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Attempt {
    pub id: [u8; 16],
    /// A revision of the partition from before the first attempt, or 0 if the client knows none.
    pub known_revision: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_at_the_limits_are_valid() {
        let put = |key: usize, value: usize| Write::put(vec![b'k'; key], vec![0; value]);
        let touch = |ttl| Write::touch("k", ttl);
        let (invalid, too_large) = (Some(Reason::InvalidArgument), Some(Reason::TooLarge));
        for (write, reason) in [
            (put(limits::KEY_BYTES_MAX, limits::VALUE_BYTES_MAX), None),
            (put(1, 0), None),
            (put(0, 0), invalid),
            (put(limits::KEY_BYTES_MAX + 1, 0), too_large),
            (put(1, limits::VALUE_BYTES_MAX + 1), too_large),
            (put(1, 1).only_if(Precondition::Absent), None),
            (put(1, 1).only_if(Precondition::CreateRevision(0)), invalid),
            (Write::delete("k").only_if(Precondition::Exists), None),
            (Write::delete("k").only_if(Precondition::Version(0)), invalid),
            (Write::delete("k").only_if(Precondition::Absent), invalid),
            (touch(Duration::from_micros(999)), invalid),
            (touch(Duration::from_millis(1)), None),
        ] {
            assert_eq!(write.check().err().map(|error| error.reason), reason, "{write:.200?}");
        }
    }

    #[test]
    fn batches_at_the_limits_are_valid() {
        let (put, touch) = (Write::put("k", "v"), Write::touch("k", Duration::from_secs(1)));
        let large = Write::put("k", vec![0; limits::VALUE_BYTES_MAX]);
        for (write, count) in
            [(put.clone(), limits::BATCH_OPERATIONS_MAX), (touch, limits::BATCH_TOUCHES_MAX), (large, 2)]
        {
            assert_eq!(Write::check_batch(&vec![write.clone(); count]), Ok(()));
            assert_eq!(Write::check_batch(&vec![write; count + 1]).unwrap_err().reason, Reason::TooLarge);
        }
        let error = Write::check_batch(&[put, Write::delete("")]).unwrap_err();
        assert!(error.message.starts_with("operation 1 of the batch: the key is empty"), "{error}");
    }
}
