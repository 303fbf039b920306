//! Accepts the flag syntax of Go's `flag` package: long names with a single dash, such as `-server=x`.
//!
//! Scripts for the original Go client use this syntax. clap would read `-server=x` as a group of short flags.

use std::ffi::OsString;

/// Adds the second dash to known long flags: `-server=x` becomes `--server=x`, and `-batch` becomes `--batch`.
///
/// `known` contains the long names without dashes. Names of one letter are short flags and are not changed. The first
/// argument is the name of the program, and arguments after `--` are not flags.
pub fn normalise(args: impl IntoIterator<Item = OsString>, known: &[impl AsRef<str>]) -> Vec<OsString> {
    let mut args = args.into_iter();
    let mut out: Vec<OsString> = args.next().into_iter().collect();
    let mut is_flag = true;
    for arg in args {
        is_flag &= arg != "--";
        if is_flag && is_known(&arg, known) {
            let mut long = OsString::from("-");
            long.push(&arg);
            out.push(long);
        } else {
            out.push(arg);
        }
    }
    out
}

/// Returns whether `arg` is `-name` or `-name=...` for a known name.
fn is_known(arg: &OsString, known: &[impl AsRef<str>]) -> bool {
    let Some(rest) = arg.as_encoded_bytes().strip_prefix(b"-") else { return false };
    let name = rest.split(|byte| *byte == b'=').next().unwrap_or(rest);
    name.len() > 1 && known.iter().any(|known| known.as_ref().as_bytes() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Vec<String> {
        let args = std::iter::once("prog").chain(args.iter().copied()).map(OsString::from);
        let out = normalise(args, &["server", "batch", "commands", "o"]);
        out.into_iter().skip(1).map(|arg| arg.into_string().unwrap()).collect()
    }

    #[test]
    fn a_dash_is_added_only_to_known_names() {
        for (given, want) in [
            (&["-server=localhost:8080", "-batch"][..], &["--server=localhost:8080", "--batch"][..]),
            (&["-server", "a:1"], &["--server", "a:1"]),
            (&["--server=a:1"], &["--server=a:1"]),
            (&["-commands=put k -v=1; get k"], &["--commands=put k -v=1; get k"]),
            (&["-o", "json", "-ojson", "-o=json"], &["-o", "json", "-ojson", "-o=json"]),
            (&["-serverless", "-unknown=1", "-", "server"], &["-serverless", "-unknown=1", "-", "server"]),
            (&["put", "k", "--", "-batch"], &["put", "k", "--", "-batch"]),
            (&[], &[]),
        ] {
            assert_eq!(run(given), want, "{given:?}");
        }
    }

    #[test]
    fn an_empty_command_line_is_accepted() {
        assert!(normalise([], &["server"]).is_empty());
    }

    #[cfg(unix)]
    #[test]
    fn arguments_may_contain_invalid_utf8() {
        use std::os::unix::ffi::OsStringExt as _;
        let word = OsString::from_vec(b"-commands=put k \xff".to_vec());
        let out = normalise(["prog".into(), word], &["commands"]);
        assert_eq!(out[1].as_encoded_bytes(), b"--commands=put k \xff");
    }
}
