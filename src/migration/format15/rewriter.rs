//! Converts an encoded value field by field, so that no copy of its old type is needed.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};

/// Reads the fields of a value in Borsh, and writes the same or other fields.
pub(super) struct Rewriter<'a> {
    input: &'a [u8],
    output: Vec<u8>,
}

impl Rewriter<'_> {
    /// Passes `input` to `rewrite`, and copies the fields that it leaves.
    pub fn run(
        input: &[u8],
        rewrite: impl FnOnce(&mut Rewriter<'_>) -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        let mut rewriter = Rewriter { input, output: Vec::with_capacity(input.len()) };
        rewrite(&mut rewriter)?;
        rewriter.output.extend_from_slice(rewriter.input);
        Ok(rewriter.output)
    }

    /// Copies the next field, and returns it. A tuple stands for several fields.
    pub fn keep<T: BorshDeserialize>(&mut self) -> io::Result<T> {
        let before = self.input;
        let value = self.remove()?;
        self.output.extend_from_slice(&before[..before.len() - self.input.len()]);
        Ok(value)
    }

    pub fn remove<T: BorshDeserialize>(&mut self) -> io::Result<T> {
        T::deserialize(&mut self.input)
    }

    pub fn insert(&mut self, value: impl BorshSerialize) -> io::Result<()> {
        value.serialize(&mut self.output)
    }

    /// Rewrites each item of a list or a map.
    pub fn each(&mut self, mut rewrite: impl FnMut(&mut Self) -> io::Result<()>) -> io::Result<()> {
        (0..self.keep::<u32>()?).try_for_each(|_| rewrite(self))
    }

    /// Rewrites the value of an `Option`.
    pub fn optional(&mut self, rewrite: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        if self.keep::<bool>()? { rewrite(self) } else { Ok(()) }
    }
}
