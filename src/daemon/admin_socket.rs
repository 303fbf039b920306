//! The Unix socket for the administrators of this machine.
//!
//! Anyone who can open it has full access, even if the node requires tokens. Administrators use it to create the first
//! user, and to regain access after losing a token. Only its file permissions protect it.
//!
//! A service has a second socket, on which callers have only the rule `backup`. The packages create its directory, which
//! gives it the group `rushkv-backup`.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};
use tracing::{info, warn};

/// The owner and the group may connect. For the packaged service, this is the group `rushkv`.
const GROUP_MODE: u32 = 0o660;

/// Only the owner may connect, because on some systems all users have the same group.
const OWNER_MODE: u32 = 0o600;

/// The socket's path and permissions. The socket itself is created once the node can respond.
#[derive(Debug)]
pub struct AdminSocket {
    path: PathBuf,
    /// The permissions of the file.
    mode: u32,
    /// Whether the path comes from the configuration.
    is_configured: bool,
    /// The directory of the socket for backups.
    backup_dir: Option<PathBuf>,
}

impl AdminSocket {
    /// Chooses the path. `runtime_dir` contains the directories that systemd has created for the service, separated by
    /// colons.
    pub fn new(configured: Option<&Path>, runtime_dir: Option<&OsStr>, data_dir: &Path) -> AdminSocket {
        let runtime_dir = runtime_dir.and_then(|dirs| std::env::split_paths(dirs).next());
        let backup_dir = runtime_dir.as_ref().map(|dir| dir.with_file_name("rushkv-backup"));
        let (path, mode) = match (configured, runtime_dir) {
            (Some(path), _) => (path.to_path_buf(), GROUP_MODE),
            (None, Some(dir)) => (dir.join("rushkv.sock"), GROUP_MODE),
            (None, None) => (data_dir.join("admin.sock"), OWNER_MODE),
        };
        AdminSocket { path, mode, is_configured: configured.is_some(), backup_dir }
    }

    /// Creates the socket for backups if its directory exists. The node works without it.
    pub async fn listen_for_backups(&self) -> Option<UnixListener> {
        let path = self.backup_dir.as_ref().filter(|dir| dir.is_dir())?.join("rushkv.sock");
        let failed =
            |error: &io::Error| warn!(path = %path.display(), %error, "failed to listen for local backups");
        bind(&path, GROUP_MODE).await.inspect_err(failed).ok()
    }

    /// Creates the socket and starts accepting connections. If the default path can't be used, returns `None` rather
    /// than an error, because the node works without the socket.
    ///
    /// # Errors
    /// Returns an error if the configured path can't be used.
    pub async fn listen(self) -> Result<Option<UnixListener>, String> {
        let bound = bind(&self.path, self.mode).await;
        let path = self.path.display();
        match bound {
            Ok(listener) => {
                info!(%path, "listening for local administrators");
                Ok(Some(listener))
            }
            Err(error) => {
                let reason =
                    format!("security.admin_socket = \"{path}\": can't listen: {error}; choose another path");
                match self.is_configured {
                    true => Err(reason),
                    false => {
                        warn!("{reason}");
                        Ok(None)
                    }
                }
            }
        }
    }
}

/// Creates the socket, and replaces one that an earlier process left behind.
async fn bind(path: &Path, mode: u32) -> io::Result<UnixListener> {
    remove_abandoned(path).await?;
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Removes the socket at `path`, if there is one.
///
/// # Errors
/// Returns an error if a process listens on the socket, or if the file at `path` is not a socket.
async fn remove_abandoned(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.file_type().is_socket() => {}
        Ok(_) => return Err(io::Error::new(ErrorKind::AlreadyExists, "the file exists and is not a socket")),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    }
    let in_use = || io::Error::new(ErrorKind::AddrInUse, "another process listens on this socket");
    if !is_abandoned(path).await {
        return Err(in_use());
    }
    // Another process may have replaced the socket since this check. Move it to a name that only this process uses, so
    // that no other process can replace it, and check again.
    let moved = path.with_extension(std::process::id().to_string());
    fs::rename(path, &moved)?;
    if !is_abandoned(&moved).await {
        fs::rename(&moved, path)?;
        return Err(in_use());
    }
    fs::remove_file(&moved)
}

/// Returns whether no process listens on the socket at `path`.
async fn is_abandoned(path: &Path) -> bool {
    UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_and_its_permissions_depend_on_the_service() {
        let check = |configured: Option<&str>, runtime_dir: Option<&str>, path: &str, mode: u32| {
            let (configured, runtime_dir) = (configured.map(Path::new), runtime_dir.map(OsStr::new));
            let socket = AdminSocket::new(configured, runtime_dir, Path::new("/data"));
            assert_eq!((socket.path.as_path(), socket.mode), (Path::new(path), mode));
        };
        check(None, None, "/data/admin.sock", OWNER_MODE);
        check(None, Some("/run/rushkv"), "/run/rushkv/rushkv.sock", GROUP_MODE);
        check(None, Some("/run/rushkv:/run/other"), "/run/rushkv/rushkv.sock", GROUP_MODE);
        check(Some("/own"), Some("/run/rushkv"), "/own", GROUP_MODE);
    }

    #[tokio::test]
    async fn only_abandoned_sockets_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        let first = bind(&path, GROUP_MODE).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, GROUP_MODE);
        assert_eq!(bind(&path, GROUP_MODE).await.unwrap_err().kind(), ErrorKind::AddrInUse);
        UnixStream::connect(&path).await.unwrap();
        drop(first);
        let _second = bind(&path, GROUP_MODE).await.unwrap();
        UnixStream::connect(&path).await.unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        let file = dir.path().join("file");
        fs::write(&file, "data").unwrap();
        let error = AdminSocket::new(Some(&file), None, dir.path()).listen().await.unwrap_err();
        assert!(error.contains("is not a socket"), "{error}");
        assert_eq!(fs::read(&file).unwrap(), b"data");
        let too_long = dir.path().join("d".repeat(200));
        assert!(AdminSocket::new(None, None, &too_long).listen().await.unwrap().is_none());
    }
}
