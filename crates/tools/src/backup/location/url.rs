//! Decides what kind of target a URL names. A mistyped one must not become a local directory, where backups would be
//! verified, and lost with the machine.

use std::path::Path;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Url<'a> {
    Directory(&'a Path),
    /// `BUCKET/PREFIX`.
    S3(&'a str),
}

/// `exists` says whether there is a directory at a path. Returns the problem and its fix otherwise.
pub(super) fn parse(url: &str, exists: impl Fn(&Path) -> bool) -> Result<Url<'_>, String> {
    const FORMS: &str = "use s3://BUCKET/PREFIX, or the absolute path of a directory";
    // Backups would be split between two targets whose names look the same.
    rushkv_protocol::input::check_path(Path::new(url))?;
    match url.split_once("://") {
        Some(("s3", rest)) if rest.contains(['@', '?']) => {
            Err("use s3://BUCKET/PREFIX, and put credentials and options into the AWS_* variables".into())
        }
        Some(("s3", rest)) => Ok(Url::S3(rest)),
        Some(("file", path)) if path.starts_with('/') => Ok(Url::Directory(Path::new(path))),
        // Don't repeat the URL: it may contain a password.
        Some(_) => Err(format!("this kind of URL is not supported; {FORMS}")),
        None if url.is_empty() => Err(format!("no target is given; {FORMS}")),
        None if is_directory(url, exists) => Ok(Url::Directory(Path::new(url))),
        None => Err(format!("the target looks like a mistyped URL; {FORMS}")),
    }
}

fn is_directory(path: &str, exists: impl Fn(&Path) -> bool) -> bool {
    let first = path.split('/').find(|part| !part.is_empty()).unwrap_or_default();
    // This excludes s3:bucket, user@host:path, \\host\share, and what a shell would have expanded or unquoted.
    let is_plain = first.chars().all(|letter| letter.is_alphanumeric() || "._-+".contains(letter));
    if !is_plain || path.starts_with("//") {
        return false;
    }
    // This excludes s3//bucket, bucket/prefix, and s3.example.com.
    let is_host = first
        .rsplit_once('.')
        .is_some_and(|(name, end)| !name.is_empty() && end.chars().all(char::is_alphabetic));
    let is_name = path.trim_end_matches('/') == first && !is_host;
    path.starts_with('/') || is_name || exists(Path::new(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_become_directories() {
        let parse =
            |url| parse(url, |path| [".", "..", "old"].iter().any(|existing| path == Path::new(existing)));
        assert_eq!(parse("s3://bucket/prefix"), Ok(Url::S3("bucket/prefix")));
        assert_eq!(parse("file:///mnt/a"), Ok(Url::Directory(Path::new("/mnt/a"))));
        for path in ["/mnt/a b/12:00", "new", "new/", "old/new", "./s3:bucket", "../a"] {
            assert_eq!(parse(path), Ok(Url::Directory(Path::new(path))));
        }
        for typo in [
            "",
            "s3:bucket/a",
            "s3:/bucket/a",
            "s3//bucket/a",
            "s3;//bucket",
            "S3://bucket",
            " s3://bucket",
            "\"s3://bucket\"",
            "/s3://bucket",
            "/s3:/bucket",
            "bucket/prefix",
            "s3.example.com",
            "s3.example.com/bucket",
            "backup@nas:/srv",
            "nas:/srv",
            "//nas/share",
            r"\\nas\share",
            "~/backups",
            "$BACKUP_URL",
            "https://s3.example.com/bucket",
            "file:/mnt/a",
            "file://mnt/a",
        ] {
            assert!(parse(typo).is_err(), "{typo}");
        }
    }
}
