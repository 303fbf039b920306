//! The cluster secret: 32 random bytes in a file that is the same on every node. Nodes derive their common certificate
//! authority from it (see [`Authority`]), so whoever can read the file controls the cluster.
//!
//! While a secret is being replaced, the file contains several. The first one issues certificates, and all of them are
//! trusted. `docs/internals/formats/secret.md` describes the format, and `docs/operations/rotate-secret.md` how to
//! replace a secret.

mod authority;

use std::fmt;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

pub use authority::{Authority, Issued, PEER_NAME};

use crate::hex::{decode, encode, is_placeholder, random};
use crate::private_file::{PrivateFile, directory_of};
use crate::shell;

/// Start of each line that contains a secret. The number is the version of the format.
const PREFIX: &str = "rushkv-secret-1-";

/// Maximum size of a secret file in bytes. A file with one secret has about 200.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// How to change the permissions if the file is in a secret volume, which is read-only.
const KUBERNETES_HINT: &str = "in Kubernetes, set defaultMode: 0440 for the volume and fsGroup for the pod";

/// A secret. Its debug output does not contain the value.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Generates a secret.
    ///
    /// # Errors
    ///
    /// Fails if no random numbers are available.
    pub fn generate() -> io::Result<Secret> {
        random().map(Secret)
    }

    /// Returns a value that only someone with this secret can compute for `claim`. It reveals nothing of the secret.
    pub fn proof(&self, claim: &[u8]) -> [u8; 32] {
        let mut proof = [0; 32];
        let keys = hkdf::Hkdf::<sha2::Sha256>::new(Some(b"rushkv proof"), &self.0);
        keys.expand(claim, &mut proof).expect("HKDF can return 32 bytes");
        proof
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

/// The reason why a secret file can't be used or created. It never contains a part of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalid {
    /// What is wrong with the file, such as `contains no secret`.
    pub message: String,
    /// How to fix it.
    pub hint: String,
    /// The errno, if the operating system could not read the file.
    pub errno: Option<i32>,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.hint)
    }
}

impl std::error::Error for Invalid {}

fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Invalid {
    Invalid { message: message.into(), hint: hint.into(), errno: None }
}

/// Creates the file at `path` with a new secret.
///
/// Only the owner can read the file, unless the directory is setgid: then the directory's group can read it, too. In
/// the directory that the packages install, this is the service's group.
///
/// # Errors
///
/// Fails if the file exists already, or if it can't be written.
pub fn create(path: &Path) -> Result<(), Invalid> {
    let failed = |error: io::Error| {
        let hint = match error.kind() {
            ErrorKind::AlreadyExists => "use this file, or choose another name",
            ErrorKind::NotFound => "create its directory first",
            ErrorKind::PermissionDenied => "run the command as root, or choose another directory",
            _ => "choose another directory",
        };
        invalid(format!("can't be created: {error}"), hint)
    };
    let secret = Secret::generate().map_err(failed)?;
    write_new(path, &secret).map_err(failed)
}

fn write_new(path: &Path, secret: &Secret) -> io::Result<()> {
    let new = PrivateFile::create(path)?;
    if fs::metadata(directory_of(path))?.mode() & 0o2000 != 0 {
        new.file().set_permissions(Permissions::from_mode(0o640))?;
    }
    write(new.file(), std::slice::from_ref(secret))?;
    new.link()
}

fn write(mut file: &File, secrets: &[Secret]) -> io::Result<()> {
    let mut text = "# The secret of a RushKV cluster. Whoever can read it controls the cluster.\n\
                    # Copy this file to every node, and keep one safe copy for restores.\n"
        .to_string();
    for Secret(secret) in secrets {
        text.push_str(&encode(PREFIX, secret));
        text.push('\n');
    }
    file.write_all(text.as_bytes())
}

/// Replaces the secrets in the file at `path`. The file keeps its owner and its permissions. Readers find either the
/// old or the new secrets.
///
/// # Errors
///
/// Fails if the file can't be replaced, or if the replacement may not survive a power loss.
pub fn replace(path: &Path, secrets: &[Secret]) -> Result<(), Invalid> {
    let replaced = fs::canonicalize(path).and_then(|path| write_replacement(&path, secrets));
    replaced.map_err(|error| {
        invalid(format!("can't be replaced: {error}"), "run the command as the owner of the file, or as root")
    })
}

fn write_replacement(path: &Path, secrets: &[Secret]) -> io::Result<()> {
    let (old, new) = (fs::metadata(path)?, PrivateFile::create(path)?);
    fchown(new.file(), Some(old.uid()), Some(old.gid()))?;
    new.file().set_permissions(Permissions::from_mode(old.mode() & 0o777))?;
    write(new.file(), secrets)?;
    new.replace()
}

/// Reads the secrets in the file at `path`. Returns `None` if there is no such file, and otherwise at least one secret.
///
/// # Errors
///
/// Fails if the file exists but can't be used. In that case, the caller must not fall back to connections without TLS.
pub fn read(path: &Path) -> Result<Option<Vec<Secret>>, Invalid> {
    let failed = |error: io::Error| unreadable(path, &error);
    let file = match crate::input::open(path) {
        Ok(file) => file,
        // A link to a missing file shows that a secret is expected, so it is an error.
        Err(error) if error.kind() == ErrorKind::NotFound && path.symlink_metadata().is_err() => {
            return Ok(None);
        }
        Err(error) => return Err(failed(error)),
    };
    if file.metadata().map_err(failed)?.mode() & 0o007 != 0 {
        return Err(invalid(
            "can be accessed by every user of this machine",
            format!("run: chmod o= {}; {KUBERNETES_HINT}", shell::path(path)),
        ));
    }
    let mut content = Vec::new();
    crate::input::decoded(file).take(FILE_BYTES_MAX + 1).read_to_end(&mut content).map_err(failed)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(format!("is larger than {FILE_BYTES_MAX} bytes"), "specify a secret file"));
    }
    let secrets = parse(&content)?;
    if secrets.iter().any(|Secret(bytes)| is_placeholder(bytes)) {
        return Err(invalid(
            "contains a secret that is not random",
            "generate its digits with openssl rand -hex 32",
        ));
    }
    Ok(Some(secrets))
}

fn unreadable(path: &Path, error: &io::Error) -> Invalid {
    let user = rustix::process::geteuid().as_raw();
    let hint = match error.kind() {
        ErrorKind::PermissionDenied if path.symlink_metadata().is_ok() => {
            format!("run: chown {user} {}; {KUBERNETES_HINT}", shell::path(path))
        }
        ErrorKind::PermissionDenied => format!("let the user {user} access its directory"),
        ErrorKind::NotFound => "it is a link to a missing file; replace it".to_string(),
        ErrorKind::InvalidInput => "specify a secret file".to_string(),
        _ => "copy it from another node".to_string(),
    };
    Invalid { message: format!("can't be read: {error}"), hint, errno: error.raw_os_error() }
}

/// Parses the content of a secret file. Returns at least one secret.
///
/// # Errors
///
/// Fails if a line is neither a secret nor a comment, or if there is no secret.
pub fn parse(content: &[u8]) -> Result<Vec<Secret>, Invalid> {
    let text = String::from_utf8_lossy(content);
    let mut secrets = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let secret = decode(PREFIX, line).ok_or_else(|| {
            let message = format!("line {} is not a secret that this version supports", index + 1);
            let hint = format!("a secret consists of {PREFIX:?} and 64 random hexadecimal digits; copy the file from another node");
            invalid(message, hint)
        })?;
        secrets.push(Secret(secret));
    }
    match secrets.is_empty() {
        true => Err(invalid("contains no secret", "copy the file from another node, or delete it")),
        false => Ok(secrets),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_created_file_contains_a_new_secret_that_other_users_cannot_read() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("cluster.secret"), dir.path().join("other.secret"));
        assert!(read(&path).unwrap().is_none());
        create(&path).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
        assert_eq!(mode(&path), 0o600);
        let secrets = read(&path).unwrap().unwrap();
        assert_eq!(secrets.len(), 1);

        fs::set_permissions(dir.path(), Permissions::from_mode(0o2700)).unwrap();
        create(&other).unwrap();
        assert_eq!(mode(&other), 0o640, "the group of a setgid directory can read the file");
        assert_ne!(read(&other).unwrap().unwrap()[0].0, secrets[0].0);
    }

    #[test]
    fn an_existing_file_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.secret");
        create(&path).unwrap();
        let before = fs::read(&path).unwrap();
        let error = create(&path).unwrap_err();
        assert_eq!(error.hint, "use this file, or choose another name");
        assert_eq!(fs::read(&path).unwrap(), before);
        let error = create(&dir.path().join("missing/cluster.secret")).unwrap_err();
        assert_eq!(error.hint, "create its directory first");
    }

    #[test]
    fn a_replaced_file_keeps_its_permissions_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("cluster.secret"), dir.path().join("link"));
        create(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let secrets = [Secret::generate().unwrap(), read(&path).unwrap().unwrap().remove(0)];
        replace(&link, &secrets).unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), secrets);
        assert_eq!(mode(&path), 0o640);
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "no temporary file is left");
        let missing = replace(&dir.path().join("missing"), &secrets).unwrap_err();
        assert!(missing.message.starts_with("can't be replaced: No such file"), "{missing}");
    }

    #[test]
    fn a_file_can_contain_several_secrets() {
        let (first, second) = (encode(PREFIX, &[1; 32]), encode(PREFIX, &[0xfe; 32]));
        let text = format!("# A comment.\n\n{first}\r\n  {second}\n");
        let secrets: Vec<[u8; 32]> = parse(text.as_bytes()).unwrap().iter().map(|secret| secret.0).collect();
        assert_eq!(secrets, [[1; 32], [0xfe; 32]]);
    }

    #[test]
    fn errors_name_the_line_but_not_its_content() {
        let good = encode(PREFIX, &[7; 32]);
        let newer = good.replace("-1-", "-2-");
        for bad in
            [&good[..good.len() - 1], &format!("{good}0")[..], &newer[..], &good[PREFIX.len()..], "\u{e9}"]
        {
            let error = parse(format!("{good}\n{bad}\n").as_bytes()).unwrap_err();
            assert_eq!(error.message, "line 2 is not a secret that this version supports", "{bad}");
            assert!(!error.to_string().contains("0707"), "{error}");
        }
        for empty in ["", "\n", "# Only a comment.\n"] {
            assert_eq!(parse(empty.as_bytes()).unwrap_err().message, "contains no secret");
        }
        assert!(parse(&[0xff; 8]).is_err());
    }

    #[test]
    fn an_unusable_file_is_an_error_with_the_command_that_fixes_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.secret");
        create(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o604)).unwrap();
        let error = read(&path).unwrap_err();
        assert_eq!(error.hint, format!("run: chmod o= {}; {KUBERNETES_HINT}", path.display()));

        // Root can read every file, so construct the error directly.
        let error = unreadable(&path, &ErrorKind::PermissionDenied.into());
        let user = rustix::process::geteuid().as_raw();
        assert_eq!(error.hint, format!("run: chown {user} {}; {KUBERNETES_HINT}", path.display()));

        let link = dir.path().join("link");
        std::os::unix::fs::symlink("missing", &link).unwrap();
        assert!(read(&link).unwrap_err().hint.contains("link to a missing file"));
        fs::write(&path, vec![b'#'; FILE_BYTES_MAX as usize + 1]).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        assert_eq!(read(&path).unwrap_err().message, "is larger than 65536 bytes");
    }

    #[test]
    fn debug_output_does_not_contain_the_secret() {
        assert_eq!(format!("{:?}", Secret([7; 32])), "Secret { .. }");
    }
}
