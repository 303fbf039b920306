//! All that depends on the operating system. The portable variants are for development on macOS.

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::File;
    use std::io;
    use std::ops::Range;
    use std::path::Path;

    use nix::sys::resource::{UsageWho, getrusage};
    use rustix::fs::{
        Advice, FallocateFlags, IFlags, OFlags, fadvise, fallocate, fcntl_setfl, ioctl_getflags,
        ioctl_setflags, statfs,
    };

    /// The `statfs` types of tmpfs and ramfs.
    const VOLATILE_FILE_SYSTEMS: [rustix::fs::FsWord; 2] = [0x0102_1994, 0x8584_58f6];

    /// Returns how often this thread has given up its core. Some sandboxes don't count that, and always report 0.
    pub fn sleeps() -> Option<u64> {
        let count = getrusage(UsageWho::RUSAGE_THREAD).ok()?.voluntary_context_switches();
        u64::try_from(count).ok().filter(|count| *count > 0)
    }

    /// Starts to write the dirty pages of a file, without waiting for them.
    pub fn start_write_back(file: &File) -> io::Result<()> {
        Ok(fadvise(file, 0, None, Advice::DontNeed)?)
    }

    /// Makes the reads of this handle go to the disk. Their buffers, offsets and lengths must then be aligned to its blocks.
    pub fn bypass_cache(file: &File) -> io::Result<()> {
        Ok(fcntl_setfl(file, OFlags::DIRECT)?)
    }

    /// Sets whether all writes to a file are synchronous, or those to the new files of a directory.
    pub fn set_synchronous(file: &File, is_synchronous: bool) -> io::Result<()> {
        let mut flags = ioctl_getflags(file)?;
        flags.set(IFlags::SYNC, is_synchronous);
        Ok(ioctl_setflags(file, flags)?)
    }

    /// Frees the blocks of a part of a file, which then reads as zeros.
    pub fn punch_hole(file: &File, part: Range<u64>) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(file, mode, part.start, part.end - part.start)?)
    }

    pub fn is_synchronous(file: &File) -> io::Result<bool> {
        Ok(ioctl_getflags(file)?.contains(IFlags::SYNC))
    }

    pub fn is_in_memory(dir: &Path) -> io::Result<bool> {
        Ok(VOLATILE_FILE_SYSTEMS.contains(&statfs(dir)?.f_type))
    }
}

#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::fs::File;
    use std::io;
    use std::ops::Range;
    use std::path::Path;

    pub fn sleeps() -> Option<u64> {
        None
    }

    pub fn start_write_back(_: &File) -> io::Result<()> {
        Ok(())
    }

    pub fn bypass_cache(_: &File) -> io::Result<()> {
        Ok(())
    }

    pub fn punch_hole(_: &File, _: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    pub fn set_synchronous(_: &File, _: bool) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has this flag"))
    }

    pub fn is_synchronous(_: &File) -> io::Result<bool> {
        Ok(false)
    }

    pub fn is_in_memory(_: &Path) -> io::Result<bool> {
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::portable::*;

    /// With other results, sled would start without its protection against power losses.
    #[test]
    fn other_systems_lack_what_sled_needs_but_nothing_that_fjall_needs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(set_synchronous(file.as_file(), true).unwrap_err().to_string().contains("only Linux"));
        assert!(!is_synchronous(file.as_file()).unwrap() && !is_in_memory(file.path()).unwrap());
        start_write_back(file.as_file()).unwrap();
        bypass_cache(file.as_file()).unwrap();
        punch_hole(file.as_file(), 0..1).unwrap();
        assert_eq!(sleeps(), None);
    }
}
