//! Implements `--generate`, which prints files for packaging. They are generated from the program's own definitions, so
//! that they always match the program.

use std::io::{self, Write};

use clap::CommandFactory as _;
use clap_complete::Shell;
use clap_mangen::roff::{Roff, bold, roman};

use super::args::{Args, Generate};
use crate::config::keys;

/// Writes the requested file to `out`.
pub fn write(kind: Generate, out: &mut impl Write) -> io::Result<()> {
    match kind {
        Generate::Man => man(out),
        Generate::Bash => completions(Shell::Bash, out),
        Generate::Zsh => completions(Shell::Zsh, out),
        Generate::Fish => completions(Shell::Fish, out),
        Generate::Config => out.write_all(keys::packaged_file().as_bytes()),
        Generate::Protoset => out.write_all(crate::proto::DESCRIPTORS),
    }
}

fn completions(shell: Shell, out: &mut impl Write) -> io::Result<()> {
    // Without this filter, the generator would also complete hidden flags.
    let all = Args::command();
    let visible = all.get_arguments().filter(|arg| !arg.is_hide_set()).cloned();
    let mut command = clap::Command::new("rushkv").args(visible);
    // Use a buffer, because the generator panics if a pipe is closed.
    let mut buffer = Vec::new();
    clap_complete::generate(shell, &mut command, "rushkv", &mut buffer);
    out.write_all(&buffer)
}

fn man(out: &mut impl Write) -> io::Result<()> {
    clap_mangen::Man::new(Args::command()).title("rushkv").section("1").render(out)?;
    let mut roff = Roff::new();
    roff.control("SH", ["CONFIGURATION KEYS"]);
    for key in keys::KEYS {
        roff.control("TP", []);
        roff.text([bold(key.name), roman(format!(" = {}", key.default))]);
        let effect = match key.reload {
            keys::Reload::Live => "A reload applies changes.",
            keys::Reload::Restart => "Changes need a restart.",
            keys::Reload::Bootstrap => "Changes have no effect after the bootstrap.",
            keys::Reload::Cluster => "After the bootstrap, use rushkvctl cluster set.",
        };
        roff.text([roman(format!("{} {effect} Variable: {}", key.doc, key.env_name()))]);
    }
    roff.control("SH", ["FILES"]);
    for (file, description) in [
        ("/etc/rushkv/rushkv.toml", "The configuration file."),
        ("/etc/rushkv/conf.d/*.toml", "Additional configuration files, read in lexical order."),
        ("/var/lib/rushkv", "The default data directory."),
    ] {
        roff.control("TP", []);
        roff.text([bold(file)]);
        roff.text([roman(description)]);
    }
    roff.control("SH", ["SEE ALSO"]);
    roff.text([bold("rushkvctl"), roman("(1), "), bold("rushkv-cli"), roman("(1)")]);
    roff.to_writer(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generates_all_files() {
        for (kind, part) in [
            (Generate::Man, "storage.disk_reserve"),
            (Generate::Man, "RUSHKV__STORAGE__DISK_RESERVE"),
            (Generate::Man, "check\\-config"),
            (Generate::Bash, "--check-config"),
            (Generate::Zsh, "--check-config"),
            (Generate::Fish, "check-config"),
            (Generate::Config, "disk_reserve = \"512MiB\""),
        ] {
            let mut out = Vec::new();
            write(kind, &mut out).unwrap();
            let text = String::from_utf8(out).unwrap();
            assert!(text.contains(part), "{kind:?} lacks {part}:\n{text}");
            assert!(!text.contains("--generate"), "{kind:?} contains hidden flags");
        }
        let mut out = Vec::new();
        write(Generate::Protoset, &mut out).unwrap();
        assert_eq!(out, crate::proto::DESCRIPTORS);
    }
}
