//! The token of a client. If it comes from a file, the client reads that again whenever a node rejects the token. The
//! rejection then counts as temporary, so calls, watches and renewals continue as they do after any other.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_protocol::error::{Error, Reason, Result};
use rushkv_protocol::token::{self, Token, USER_HEADER};
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// How long rejections are temporary. Other calls may still carry the old token, and the file may be about to change.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Credential {
    file: Option<PathBuf>,
    current: Mutex<Current>,
    /// Whether a call has succeeded since the last rejection.
    was_accepted: AtomicBool,
    /// Request ids belong to a user. With the token of another one, a repeated write would take effect twice.
    user: OnceLock<MetadataValue<Ascii>>,
}

#[derive(Debug)]
struct Current {
    header: Option<MetadataValue<Ascii>>,
    is_replacement: bool,
    patient_until: Option<Instant>,
}

pub(crate) fn read_token(path: &Path) -> Result<Token, String> {
    let read = || -> Result<Token, Box<dyn std::error::Error>> {
        rushkv_protocol::input::check_path(path)?;
        let file = std::fs::File::open(path)?;
        Ok(rushkv_protocol::input::text(file, 4 * token::BYTES_MAX as u64)?.trim().parse()?)
    };
    read().map_err(|error| token::mask(&format!("reading the token file {}: {error}", path.display())).into())
}

fn header(token: &Token) -> MetadataValue<Ascii> {
    let text = format!("Bearer {}", token.expose());
    let mut header: MetadataValue<Ascii> = text.parse().expect("a token consists of ASCII characters");
    // Keeps the token out of debug output.
    header.set_sensitive(true);
    header
}

impl Credential {
    pub fn new(token: Option<&Token>, file: Option<PathBuf>) -> Credential {
        let current = Current { header: token.map(header), is_replacement: false, patient_until: None };
        Credential {
            file,
            current: Mutex::new(current),
            was_accepted: AtomicBool::new(false),
            user: OnceLock::new(),
        }
    }

    pub fn has_token(&self) -> bool {
        self.current.lock().header.is_some()
    }

    pub fn add_to(&self, metadata: &mut MetadataMap) {
        let current = self.current.lock();
        if let Some(header) = &current.header {
            metadata.insert("authorization", header.clone());
        }
        if let Some(user) = self.user.get().filter(|_| current.is_replacement) {
            metadata.insert(USER_HEADER, user.clone());
        }
    }

    pub fn note_success(&self) {
        self.was_accepted.store(true, Relaxed);
    }

    /// Remembers the first user that a node has reported.
    pub fn note_user(&self, name: &str) {
        if let Some(name) = name.parse().ok().filter(|_| !name.is_empty()) {
            self.user.get_or_init(|| name);
        }
    }

    /// Returns the error of a node, which becomes [`Reason::Unavailable`] if another token may help.
    pub fn review(&self, mut error: Error) -> Error {
        let Some(file) = self.file.as_ref().filter(|_| error.reason == Reason::Unauthenticated) else {
            return error;
        };
        // Read under the lock, so that an older content never replaces a newer one.
        let mut current = self.current.lock();
        let mut may_pass = self.was_accepted.swap(false, Relaxed);
        match read_token(file).map(|token| Some(header(&token))) {
            Ok(header) if header == current.header => {}
            Ok(header) => {
                current.header = header;
                current.is_replacement = true;
                may_pass = true;
                error.message =
                    format!("the token has ended; continuing with the new one in {}", file.display());
            }
            Err(why) => error.message += &format!("; {why}"),
        }
        if may_pass {
            current.patient_until = Some(Instant::now() + PATIENCE);
        }
        if current.patient_until.is_some_and(|until| Instant::now() < until) {
            error.reason = Reason::Unavailable;
        }
        error
    }
}
