//! The backup key, and all cryptography. `docs/internals/formats/backup.md` describes the construction.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::{hkdf, hmac};
use rushkv_protocol::private_file::PrivateFile;
use rushkv_protocol::{hex, input};

use super::Result;
use super::args::KeyArgs;
use crate::terminal::Fault;

/// Start of the line that contains the key. The number is the version of the format.
const PREFIX: &str = "rushkv-backup-key-1-";

const FILE_VARIABLE: &str = "RUSHKV_BACKUP_KEY_FILE";
const DEFAULT_FILE: &str = "/etc/rushkv/backup.key";

/// A key file has about 250 bytes.
const FILE_BYTES_MAX: u64 = 4096;

/// Tells keys apart. The key can't be derived from it.
pub type KeyId = [u8; 8];

/// Random bytes that give each file a key of its own.
pub type Salt = [u8; 32];

pub struct Key {
    secret: [u8; 32],
    names: hmac::Key,
    /// Where the key is from. `None` for [`Key::public`].
    file: Option<String>,
}

impl Key {
    pub fn new(secret: [u8; 32], file: Option<String>) -> Key {
        let names = derive(&secret, &[], b"names", hmac::HMAC_SHA256);
        Key { secret, names, file }
    }

    /// Returns the key of backups without a key. Everyone knows it, so it only detects damage. In return, there is one format.
    pub fn public() -> Key {
        Key::new([0; 32], None)
    }

    /// Returns the key that the flags, the environment or the machine provide.
    ///
    /// # Errors
    /// Fails if the chosen file can't be read or holds no key. It never falls back to the public key then.
    pub fn load(args: &KeyArgs) -> Result<Key> {
        if args.no_key {
            return Ok(Key::public());
        }
        let variable = std::env::var_os(FILE_VARIABLE)
            .filter(|path| !path.as_encoded_bytes().trim_ascii().is_empty())
            .map(Into::into);
        match args.key_file.clone().or(variable) {
            Some(path) => Key::read(&path),
            // A file that exists but can't be read is an error, and so is a link to a missing one.
            None if Path::new(DEFAULT_FILE).symlink_metadata().is_ok() => Key::read(Path::new(DEFAULT_FILE)),
            None => Ok(Key::public()),
        }
    }

    fn read(path: &Path) -> Result<Key> {
        let name = path.display().to_string();
        let failed = |error| Fault::local(format!("reading the backup key {name}"), error);
        let file: File = input::open(path).map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if metadata.is_file() && metadata.mode() & 0o007 != 0 {
            return Err(Fault::Local(format!(
                "the backup key {name} can be accessed by every user of this machine; run: chmod o= {}",
                rushkv_protocol::shell::path(path)
            )));
        }
        let mut content = Vec::new();
        input::decoded(file).take(FILE_BYTES_MAX).read_to_end(&mut content).map_err(failed)?;
        let text = String::from_utf8_lossy(&content);
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        match lines.map(|line| hex::decode(PREFIX, line)).collect::<Vec<_>>()[..] {
            [Some(secret)] if secret != [0; 32] => Ok(Key::new(secret, Some(name))),
            _ => Err(Fault::Local(format!(
                "{name} is not a backup key; use the file that rushkvctl backup generate-key has created"
            ))),
        }
    }

    /// Returns the file of the key, unless it is the public one.
    pub fn file(&self) -> Option<&str> {
        self.file.as_deref()
    }

    pub fn id(&self) -> KeyId {
        // No name is empty.
        self.tag("").to_be_bytes()
    }

    /// Returns the proof that a holder of this key has chosen a name. 64 bits are enough, because each guess takes a file.
    pub fn tag(&self, name: &str) -> u64 {
        let tag = hmac::sign(&self.names, name.as_bytes());
        u64::from_be_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// Encrypts `content` in place, and returns the proof that it belongs to this name. `salt` must be new.
    pub fn seal(&self, salt: &Salt, name: &str, content: &mut [u8]) -> impl AsRef<[u8]> + use<> {
        let sealed = self.cipher(salt).seal_in_place_separate_tag(nonce(), Aad::from(name), content);
        sealed.expect("a file is far below the limit of 64 GiB")
    }

    /// Decrypts content and its proof in place. Returns `None` unless it was sealed with this key and name.
    pub fn open<'a>(&self, salt: &Salt, name: &str, sealed: &'a mut [u8]) -> Option<&'a mut [u8]> {
        self.cipher(salt).open_in_place(nonce(), Aad::from(name), sealed).ok()
    }

    fn cipher(&self, salt: &Salt) -> LessSafeKey {
        LessSafeKey::new(derive(&self.secret, salt, b"file", &AES_256_GCM))
    }
}

/// Each derived key encrypts one file, so the nonce can be a constant.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn derive<Kind: hkdf::KeyType, Derived>(secret: &[u8; 32], salt: &[u8], purpose: &[u8], kind: Kind) -> Derived
where
    Derived: for<'a> From<hkdf::Okm<'a, Kind>>,
{
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    extracted.expand(&[b"rushkv backup ", purpose], kind).expect("a key is within the limit of HKDF").into()
}

/// Creates a file with a new key, which only its owner can read.
///
/// # Errors
/// `Local` if the file exists, and `Usage` for stdin.
pub fn generate(path: &Path) -> Result<()> {
    if input::is_stdin(path) {
        return Err(Fault::Usage(
            "this command writes the key file, so it needs a path instead of stdin".into(),
        ));
    }
    write_new(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Fault::Local(format!(
            "{} exists already, and backups may depend on it; use this key, or choose another name",
            path.display()
        )),
        _ => Fault::local(format!("creating {}", path.display()), error),
    })
}

fn write_new(path: &Path) -> io::Result<()> {
    let new = PrivateFile::create(path)?;
    writeln!(
        new.file(),
        "# The key of RushKV backups. Without it, they can't be restored: keep a copy away from the cluster and the target.\n{}",
        hex::encode(PREFIX, &hex::random()?)
    )?;
    new.link()
}

/// Fails if a cluster with a secret would use backups that anyone can read and forge, unless the operator has said so.
pub fn require(key: &Key, args: &KeyArgs, has_secret: bool) -> Result<()> {
    if !has_secret || args.no_key || key.file.is_some() {
        return Ok(());
    }
    Err(Fault::Usage(format!(
        "the cluster is secured, but there is no backup key; copy the key of these backups to {DEFAULT_FILE}, or add \
         --key-file FILE; for a first backup, rushkvctl backup generate-key creates one; with --no-key, whoever has \
         access to the target can read all data and forge backups"
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_generated_key_is_private_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.key");
        let other = dir.path().join("other.key");
        generate(&path).unwrap();
        generate(&other).unwrap();
        let id = Key::read(&path).unwrap().id();
        assert_ne!(id, Key::read(&other).unwrap().id());
        assert!(generate(&path).unwrap_err().to_string().contains("exists already"));
        assert_eq!(Key::read(&path).unwrap().id(), id);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o604)).unwrap();
        assert!(Key::read(&path).err().unwrap().to_string().contains("chmod o="));
    }

    #[test]
    fn other_files_are_no_keys() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (secret, public) = (hex::encode("rushkv-secret-1-", &[1; 32]), hex::encode(PREFIX, &[0; 32]));
        for content in ["", "# only a comment", &secret, &public] {
            fs::write(&file, content).unwrap();
            assert!(Key::read(file.path()).err().unwrap().to_string().contains("is not a backup key"));
        }
    }

    /// The expected values come from another implementation of HKDF, HMAC and AES-GCM.
    #[test]
    fn the_construction_never_changes() {
        let (key, mut content) = (Key::new([1; 32], None), *b"data");
        let proof = key.seal(&[2; 32], "name", &mut content);
        let sealed: String = content.iter().chain(proof.as_ref()).map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(sealed, "cdea269c14c92b2d4d6eb56ccb8487e7954927cf");
        assert_eq!(format!("{:016x}", key.tag("name")), "03333f94f18af9c6");
    }
}
