//! Opens the files that the programs read, and turns their bytes into text. Each can be a pipe, and `-` is stdin.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// A larger file holds no settings, and a device may never end.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// What to tell about text that can't be decoded.
pub const NOT_TEXT: &str = "not UTF-8, or UTF-16 with a byte order mark; save it as UTF-8";

/// Returns whether a path is a name of stdin.
pub fn is_stdin(path: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].map(Path::new).contains(&path)
}

/// Refuses a path with characters that an editor or a missing shell has left in it. It is not corrected, because files may
/// already exist under either name.
///
/// # Errors
/// Returns what is wrong, and the fix.
pub fn check_path(path: &Path) -> Result<(), String> {
    let text = path.to_string_lossy();
    let is_stray = |letter: &char| letter.is_whitespace() || "\"'`‘’“”\u{200b}\u{feff}".contains(*letter);
    let first = text.chars().next();
    let last = text.chars().next_back();
    if let Some(control) = text.chars().find(|letter| letter.is_control()) {
        let cause = if control == '\r' { ", which files from Windows have at the ends of lines" } else { "" };
        Err(format!("the path contains {control:?}{cause}; remove it"))
    } else if let Some(stray) = first.filter(is_stray) {
        Err(format!(
            "the path starts with {stray:?}; remove it, or put ./ in front if it belongs to the name"
        ))
    } else if let Some(stray) = last.filter(is_stray) {
        Err(format!(
            "the path ends with {stray:?}; remove it, or add / if it belongs to the name of a directory"
        ))
    } else if let Some(sign @ ('~' | '$')) = first {
        Err(format!("the path starts with {sign:?}, which only a shell expands; write out the whole path"))
    } else {
        Ok(())
    }
}

/// Opens a file or a pipe for reading.
pub fn open(path: &Path) -> io::Result<File> {
    check_path(path).map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    match is_stdin(path) {
        // Opening /dev/stdin fails for a socket, and for a pipe that another user has created.
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    }
}

/// Drops a byte order mark, and converts to UTF-8 if it is that of UTF-16. Other bytes pass unchanged, so that the caller can
/// refuse invalid ones instead of storing a replacement.
pub fn decoded<R: Read>(bytes: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes)
}

/// Reads a whole text of at most `bytes_max` bytes.
pub fn text(bytes: impl Read, bytes_max: u64) -> io::Result<String> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut content = Vec::new();
    decoded(bytes).take(bytes_max.saturating_add(1)).read_to_end(&mut content)?;
    if content.len() as u64 > bytes_max {
        return Err(invalid(format!("it is larger than {bytes_max} bytes")));
    }
    let is_text = |line: &[u8]| !line.contains(&0) && str::from_utf8(line).is_ok();
    match content.split(|byte| *byte == b'\n').position(|line| !is_text(line)) {
        Some(index) => Err(invalid(format!("line {} is {NOT_TEXT}", index + 1))),
        None => String::from_utf8(content).map_err(io::Error::other),
    }
}

/// Reads a file of text that is small, such as settings or certificates.
pub fn read_text(path: &Path) -> io::Result<String> {
    text(open(path)?, FILE_BYTES_MAX)
}

/// Reads a file of certificates or keys, whose comments can have any encoding. Their parser takes no blanks around a line, which
/// a copy from a web page can have.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    decoded(open(path)?).take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(Vec::from_iter(content.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)).join(&b'\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn each_encoding_with_a_mark_gives_the_same_text(clean in "[^\0\u{feff}]{1,40}") {
            let marked = format!("\u{feff}{clean}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for saved in [clean.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(text(saved, 1000).unwrap(), clean);
            }
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        for (saved, why) in [
            (&b"a\nZo\xeb\n"[..], "line 2 is not UTF-8"),
            (b"\xef\xbb\xbfZo\xeb", "line 1 is not UTF-8"),
            (b"a\0b\0", "line 1 is not UTF-8"),
            (b"123456789", "larger than 8 bytes"),
        ] {
            let error = text(saved, 8).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn stray_characters_of_a_path_are_named() {
        for (path, why) in [
            ("/data\r", "'\\r'"),
            ("/da\x1bta", "'\\u{1b}'"),
            ("/data ", "ends with ' '"),
            ("/data\u{a0}", "ends with '\\u{a0}'"),
            (" /data", "starts with ' '"),
            ("\"/data\"", "starts with '\"'"),
            ("~/data", "only a shell"),
            ("$HOME/data", "only a shell"),
        ] {
            let error = check_path(Path::new(path)).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
        for path in ["/my data/it's here", "./~", "./ a /", "a$b~", "-"] {
            assert_eq!(check_path(Path::new(path)), Ok(()), "{path}");
        }
    }
}
