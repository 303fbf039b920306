//! The file of `watch --position-file`. It has one line: the position, as the HTTP API writes it.

use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use crate::terminal::Fault;

pub(super) struct PositionFile {
    path: PathBuf,
    /// The content, or `None` if the file does not exist yet.
    saved: Option<Bytes>,
}

impl PositionFile {
    pub fn open(path: PathBuf) -> Result<PositionFile, Fault> {
        let name = path.display();
        let saved = match std::fs::symlink_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            // Saving would replace a device or a link with a file.
            Ok(metadata) if !metadata.is_file() => {
                return Err(Fault::Usage(format!("{name} is not a regular file")));
            }
            _ => {
                let mut digits = Vec::new();
                std::fs::File::open(&path)
                    .and_then(|file| rushkv_protocol::input::decoded(file).read_to_end(&mut digits))
                    .map_err(|error| Fault::local(format!("reading {name}"), error))?;
                let position = URL_SAFE_NO_PAD.decode(digits.trim_ascii()).map_err(|_| {
                    Fault::Usage(format!(
                        "{name} contains no position; to start again, name a file that does not exist"
                    ))
                })?;
                Some(position.into())
            }
        };
        Ok(PositionFile { path, saved })
    }

    pub fn position(&self) -> Bytes {
        self.saved.clone().unwrap_or_default()
    }

    /// Returns whether an earlier watch has printed records, but its position is unknown. The file is not fsynced, so a
    /// power loss can leave it empty.
    pub fn is_lost(&self) -> bool {
        self.saved.as_ref().is_some_and(Bytes::is_empty)
    }

    /// Saves a position, unless the file has it already.
    pub fn save(&mut self, position: Bytes) -> Result<(), Fault> {
        if position == self.position() { Ok(()) } else { self.write(position) }
    }

    /// Makes the next watch start with a reset, unless a position is saved before.
    pub fn mark_lost(&mut self) -> Result<(), Fault> {
        if self.is_lost() { Ok(()) } else { self.write(Bytes::new()) }
    }

    /// Replaces the file in one step.
    fn write(&mut self, position: Bytes) -> Result<(), Fault> {
        let replace = || -> std::io::Result<()> {
            let dir = self.path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(format!("{}\n", URL_SAFE_NO_PAD.encode(&position)).as_bytes())?;
            Ok(file.persist(&self.path).map(drop)?)
        };
        replace().map_err(|error| {
            Fault::local(format!("saving the position in {}", self.path.display()), error)
        })?;
        self.saved = Some(position);
        Ok(())
    }
}
