//! Opens the files that the programs read. Each of them can be a pipe, and `-` is stdin.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;

/// Returns whether a path is a name of stdin.
pub fn is_stdin(path: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].map(Path::new).contains(&path)
}

/// Opens a file or a pipe for reading.
pub fn open(path: &Path) -> io::Result<File> {
    match is_stdin(path) {
        // Opening /dev/stdin fails for a socket, and for a pipe that another user has created.
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    }
}
