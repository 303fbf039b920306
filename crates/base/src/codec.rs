//! Reads and writes RushKV's own binary formats, which are little-endian and length-prefixed.
//!
//! Commands, their outcomes and the state of group 0 change with almost every feature, so their encoding is derived from
//! their types: see [`encode`]. The write-ahead log, stored records and Raft messages have fixed layouts, which
//! [`Reader`] reads without copying. Decoding never panics, and its memory is proportional to the size of the input.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Error for input that is incomplete or that no writer could have produced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what}: {problem}")]
pub struct Malformed {
    pub what: &'static str,
    pub problem: String,
}

impl Malformed {
    pub fn new(what: &'static str, problem: impl Into<String>) -> Malformed {
        Malformed { what, problem: problem.into() }
    }
}

/// Encodes a value with Borsh. Equal values have equal bytes. Fields and variants are identified by their position.
///
/// # Panics
/// Panics if a list has 2^32 or more items. All length limits are far below that.
pub fn encode(value: &(impl BorshSerialize + ?Sized)) -> Bytes {
    let encoded = borsh::object_length(value).and_then(|length| {
        let mut out = Vec::with_capacity(length);
        value.serialize(&mut out).map(|()| out)
    });
    encoded.expect("limits keep every list short").into()
}

/// Decodes the result of [`encode`]. `what` is the name of the format in error messages.
///
/// # Errors
/// Returns an error if `bytes` has an unknown variant, or more or fewer fields than `T`.
pub fn decode<T: BorshDeserialize>(what: &'static str, bytes: &[u8]) -> Result<T, Malformed> {
    borsh::from_slice(bytes).map_err(|error| Malformed::new(what, error.to_string()))
}

/// Appends the CRC32C of `body` to it.
pub fn with_checksum(body: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut content = body.into();
    content.extend(crc32c::crc32c(&content).to_le_bytes());
    content
}

/// Returns the body of the result of [`with_checksum`], or `None` if the checksum is missing or does not match.
pub fn verified(content: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = content.split_last_chunk()?;
    (crc32c::crc32c(body).to_le_bytes() == *checksum).then_some(body)
}

/// Reads fields from the start of `input`. `what` is the name of the format in error messages.
#[derive(Debug)]
pub struct Reader {
    what: &'static str,
    input: Bytes,
}

impl Reader {
    pub fn new(what: &'static str, input: Bytes) -> Reader {
        Reader { what, input }
    }

    pub fn error(&self, problem: impl Into<String>) -> Malformed {
        Malformed::new(self.what, problem)
    }

    fn need(&self, bytes: usize) -> Result<(), Malformed> {
        if self.input.remaining() < bytes {
            return Err(self.error(format!("expected {bytes} more bytes, found {}", self.input.remaining())));
        }
        Ok(())
    }

    pub fn u8(&mut self) -> Result<u8, Malformed> {
        self.need(1)?;
        Ok(self.input.get_u8())
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        self.need(4)?;
        Ok(self.input.get_u32_le())
    }

    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.need(8)?;
        Ok(self.input.get_u64_le())
    }

    pub fn u128(&mut self) -> Result<u128, Malformed> {
        Ok(u128::from(self.u64()?) | u128::from(self.u64()?) << 64)
    }

    /// Reads a `u32` length and that many bytes, without copying them.
    pub fn bytes(&mut self) -> Result<Bytes, Malformed> {
        let len = self.u32()? as usize;
        self.need(len)?;
        Ok(self.input.split_to(len))
    }

    pub fn string(&mut self) -> Result<String, Malformed> {
        let bytes = self.bytes()?;
        String::from_utf8(bytes.to_vec()).map_err(|_| self.error("text is not UTF-8"))
    }

    /// Returns the rest of the input.
    pub fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.input)
    }

    pub fn remaining(&self) -> usize {
        self.input.remaining()
    }

    /// Returns an error unless the whole input has been read.
    pub fn end(self) -> Result<(), Malformed> {
        if self.input.has_remaining() {
            return Err(self.error(format!("{} unexpected bytes at the end", self.input.remaining())));
        }
        Ok(())
    }
}

/// Writes fields in the format that [`Reader`] reads.
pub trait Writer {
    fn write_bytes(&mut self, bytes: &[u8]);
}

impl Writer for BytesMut {
    /// # Panics
    /// Panics if `bytes` is 4 GiB or longer. All length limits are far below that.
    fn write_bytes(&mut self, bytes: &[u8]) {
        let len = u32::try_from(bytes.len()).expect("limits keep every field under 4 GiB");
        self.put_u32_le(len);
        self.put_slice(bytes);
    }
}

/// Formats encoded values for a snapshot.
#[cfg(feature = "testing")]
pub fn hex_lines(values: &[Vec<u8>]) -> String {
    values
        .iter()
        .map(|value| value.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n")
        .collect()
}

/// Checks that `values` contain each variant of an enum, so that a snapshot of their bytes can't miss a new one.
#[cfg(feature = "testing")]
pub fn assert_each_variant<'a, T>(values: impl IntoIterator<Item = &'a T>)
where
    T: borsh::BorshSerialize + borsh::de::EnumExt + 'a,
{
    let tags: Vec<u8> = values.into_iter().map(|value| encode(value)[0]).collect();
    let is_variant = |tag: u8| {
        let decoded = T::deserialize_variant(&mut std::io::empty(), tag);
        !decoded.is_err_and(|error| error.to_string().contains("Unexpected variant tag"))
    };
    for tag in (0..=u8::MAX).filter(|tag| is_variant(*tag)) {
        assert!(tags.contains(&tag), "add an example of variant {tag} of {}", std::any::type_name::<T>());
    }
}
