//! Opens the files that the tools write. They may contain data, and their directory may be writable for other users.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rushkv_protocol::private_file::PrivateFile;

/// How many links to follow in a row. A loop of links would never end.
const LINKS_MAX: usize = 8;

/// Where output goes.
#[derive(Debug)]
pub enum Output {
    /// A new file, which replaces the old one when it is complete.
    File(PrivateFile),
    /// A pipe or a device.
    Stream(File),
}

impl Output {
    /// Opens the output at `path`. If it is a symbolic link, the link is kept, and its target is written.
    ///
    /// # Errors
    /// Fails if `path` is a link, a pipe or a device of another user, who could have planted it to receive the data.
    pub fn open(path: &Path) -> io::Result<Output> {
        check_links(path, LINKS_MAX)?;
        let Some(entry) = fs::symlink_metadata(path).ok().filter(|entry| !entry.is_file()) else {
            return PrivateFile::create(path).map(Output::File);
        };
        check_owner(&entry)?;
        // A link such as /dev/stdout can lead to a pipe that has no path, and that belongs to the user who ran sudo.
        if let Ok(target) = fs::canonicalize(path)
            && entry.is_symlink()
            && (target.is_file() || !path.starts_with("/dev"))
        {
            return Output::open(&target);
        }
        let stream = File::options().write(true).open(path)?;
        let opened = stream.metadata()?;
        match entry.is_symlink() || (opened.dev(), opened.ino()) == (entry.dev(), entry.ino()) {
            true if !opened.is_file() => Ok(Output::Stream(stream)),
            _ => Err(io::Error::other("it was replaced while it was being opened")),
        }
    }

    pub fn file(&self) -> &File {
        match self {
            Output::File(new) => new.file(),
            Output::Stream(stream) => stream,
        }
    }

    /// Replaces the old file durably. If the output is dropped instead, the old file is unchanged.
    pub fn commit(self) -> io::Result<()> {
        match self {
            Output::File(new) => new.replace(),
            Output::Stream(_) => Ok(()),
        }
    }
}

/// Checks the owner of every link that leads to `path`.
fn check_links(path: &Path, links_max: usize) -> io::Result<()> {
    for link in path.ancestors() {
        let (Ok(target), Some(dir)) = (fs::read_link(link), link.parent()) else { continue };
        let left = links_max.checked_sub(1).ok_or_else(|| io::Error::other("too many links lead to it"))?;
        check_owner(&fs::symlink_metadata(link)?)?;
        check_links(&dir.join(target), left)?;
    }
    Ok(())
}

/// Reads a file that the tools have written.
///
/// # Errors
/// Fails if it is not a regular file, or belongs to another user.
pub fn read_own(path: &Path) -> io::Result<Vec<u8>> {
    let entry = fs::symlink_metadata(path)?;
    check_owner(&entry)?;
    if entry.is_file() { fs::read(path) } else { Err(io::Error::other("it is not a regular file")) }
}

fn check_owner(entry: &Metadata) -> io::Result<()> {
    if entry.is_dir() || [0, rustix::process::geteuid().as_raw()].contains(&entry.uid()) {
        return Ok(());
    }
    let message = format!(
        "it, or a link on the way to it, belongs to another user (ID {}); remove that, or choose another path",
        entry.uid()
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, message))
}

/// Replaces the file at `path` with `content`.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = Output::open(path)?;
    new.file().write_all(content)?;
    new.commit()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

    use super::*;

    #[test]
    fn a_replacement_is_private_and_changes_nothing_until_it_is_committed() {
        let root = tempfile::tempdir().unwrap();
        let (path, link) = (root.path().join("f"), root.path().join("link"));
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        symlink("f", &link).unwrap();
        let names = || fs::read_dir(root.path()).unwrap().count();

        let dropped = Output::open(&path).unwrap();
        dropped.file().write_all(b"new").unwrap();
        assert_eq!(dropped.file().metadata().unwrap().mode() & 0o777, 0o600);
        drop(dropped);
        assert_eq!((fs::read(&path).unwrap().as_slice(), names()), (&b"old"[..], 2));

        replace(&link, b"new").unwrap();
        assert_eq!((fs::read(&path).unwrap().as_slice(), names()), (&b"new"[..], 2));
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    }

    #[test]
    fn planted_links_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (victim, path) = (root.path().join("victim"), root.path().join("out"));
        fs::write(&victim, "precious").unwrap();
        symlink(&victim, root.path().join("out.partial")).unwrap();
        replace(&path, b"data").unwrap();
        let planted = root.path().join("planted");
        symlink(&victim, &planted).unwrap();
        // Only root can give the link to another user.
        if rustix::process::geteuid().is_root() {
            lchown(&planted, Some(65534), None).unwrap();
            assert_eq!(replace(&planted, b"data").unwrap_err().kind(), ErrorKind::PermissionDenied);
            symlink(&planted, root.path().join("own")).unwrap();
            replace(&root.path().join("own"), b"data").unwrap_err();
            symlink(root.path(), root.path().join("dir")).unwrap();
            lchown(root.path().join("dir"), Some(65534), None).unwrap();
            replace(&root.path().join("dir/victim"), b"data").unwrap_err();
        }
        assert_eq!(fs::read(&victim).unwrap(), b"precious");
    }

    #[test]
    fn pipes_and_devices_are_written_directly() {
        use std::io::Read as _;
        use std::os::fd::AsRawFd as _;
        let (mut reader, writer) = io::pipe().unwrap();
        replace(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd())), b"data").unwrap();
        drop(writer);
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        assert_eq!(read, "data");
        replace(Path::new("/dev/null"), b"data").unwrap();
    }
}
