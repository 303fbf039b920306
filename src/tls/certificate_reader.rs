//! Reads `tls.cert_file` on a thread of its own. A node can do without it, so a file system that hangs must stop neither
//! the start nor the reload of the secret.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::sign::CertifiedKey;

use super::{CertificateFiles, configs};

pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);

type Certificate = Result<Option<Arc<CertifiedKey>>, String>;

/// Holds the read that has not finished, so that a file that hangs occupies only one thread.
#[derive(Default)]
pub(super) struct CertificateReader(Mutex<Option<Receiver<Certificate>>>);

impl CertificateReader {
    /// Like [`configs::read_certificate`], but blocks for at most `timeout`.
    pub fn read(&self, files: Option<&CertificateFiles>, timeout: Duration) -> Certificate {
        let Some(files) = files else { return Ok(None) };
        let failed = |why: &dyn std::fmt::Display| {
            format!("tls.cert_file = \"{}\": {why}", files.certificate.display())
        };
        let mut unfinished = self.0.lock();
        let read = match unfinished.take() {
            Some(read) => read,
            None => start(files.clone()).map_err(|error| failed(&error))?,
        };
        read.recv_timeout(timeout).unwrap_or_else(|_| {
            *unfinished = Some(read);
            Err(failed(&"reading it or its key has not finished; check their file system"))
        })
    }
}

fn start(files: CertificateFiles) -> std::io::Result<Receiver<Certificate>> {
    let (sender, receiver) = sync_channel(1);
    // The send fails only if the node has stopped.
    let read = move || drop(sender.send(configs::read_certificate(Some(&files))));
    std::thread::Builder::new().name("certificate".into()).spawn(read).map(|_| receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_hangs_fails_in_time_and_its_result_comes_later() {
        let dir = tempfile::tempdir().unwrap();
        let files = CertificateFiles { certificate: dir.path().join("pipe"), key: dir.path().join("key") };
        assert!(std::process::Command::new("mkfifo").arg(&files.certificate).status().unwrap().success());
        let reader = CertificateReader::default();
        let read = |timeout| reader.read(Some(&files), timeout).unwrap_err();
        assert!(read(Duration::ZERO).contains("has not finished"));
        std::fs::write(&files.certificate, "").unwrap();
        assert!(read(Duration::from_secs(30)).contains("contains no certificate"));
    }
}
