//! Measures how long the disk takes to read a block of an engine. The reads of clients can't show that: their time depends
//! on what they ask for, and they stop when the node no longer leads.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rushkv_protocol::random::Random;

use crate::{engine_dir, os};

/// The size and the alignment of a read.
const BLOCK_BYTES: usize = 4096;

/// A block that takes this long is read again next time, because only a part of the disk may be slow.
const REPEAT_FROM: Duration = Duration::from_millis(10);

/// Reads random blocks of the files in a directory.
#[derive(Debug)]
pub struct ReadProbe {
    dir: PathBuf,
    random: Random,
    /// The file and the offset of the last read, if it was slow.
    slow_block: Option<(PathBuf, u64)>,
}

impl ReadProbe {
    pub fn new(dir: PathBuf, seed: u64) -> ReadProbe {
        ReadProbe { dir, random: Random::new(seed), slow_block: None }
    }

    /// Reads one block, and returns how long that took. Blocks as long as the disk does.
    ///
    /// # Errors
    /// Returns the errors of the file system. They are normal, because the engine deletes files at any time.
    pub fn measure(&mut self) -> io::Result<Duration> {
        let (path, offset) = match self.slow_block.take() {
            Some(block) => block,
            None => self.choose_block()?,
        };
        let mut memory = vec![0; 2 * BLOCK_BYTES];
        let start = memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        let started = Instant::now();
        let file = File::open(&path)?;
        // Some file systems don't support this. Then only the blocks that are not in the page cache can be slow.
        let _ = os::bypass_cache(&file);
        file.read_at(&mut memory[start..start + BLOCK_BYTES], offset)?;
        let took = started.elapsed();
        self.slow_block = (took >= REPEAT_FROM).then_some((path, offset));
        Ok(took)
    }

    /// Chooses each block with the same probability, because most files of an engine are small and rarely read.
    fn choose_block(&mut self) -> io::Result<(PathBuf, u64)> {
        let blocks = |bytes: u64| bytes.div_ceil(BLOCK_BYTES as u64);
        let mut files = engine_dir::files(&self.dir)?;
        // fjall reads its journals only at a start.
        files.retain(|(path, _)| path.extension().is_none_or(|extension| extension != "jnl"));
        let total: u64 = files.iter().map(|(_, bytes)| blocks(*bytes)).sum();
        let mut block = self.random.below(total.max(1));
        for (path, bytes) in files {
            match block.checked_sub(blocks(bytes)) {
                Some(rest) => block = rest,
                None => return Ok((path, block * BLOCK_BYTES as u64)),
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    #[test]
    fn all_blocks_can_be_chosen_and_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut probe = ReadProbe::new(dir.path().into(), 1);
        assert!(probe.measure().is_err());
        fs::create_dir(dir.path().join("tables")).unwrap();
        for (name, bytes) in [("empty", 0), ("short", 5), ("0.jnl", 5), ("tables/1", 2 * BLOCK_BYTES + 1)] {
            fs::write(dir.path().join(name), vec![7; bytes]).unwrap();
        }
        File::create(dir.path().join("sparse")).unwrap().set_len(1 << 26).unwrap();
        let blocks: BTreeSet<_> = (0..200).map(|_| probe.choose_block().unwrap()).collect();
        assert_eq!(blocks.len(), 4, "{blocks:?}");
        for block in blocks {
            probe.slow_block = Some(block);
            probe.measure().unwrap();
        }
    }
}
