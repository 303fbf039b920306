//! Generates manual pages and shell completions from the definition of a command line.

use std::io;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Generate {
    Man,
    Bash,
    Zsh,
    Fish,
}

/// Generates the requested file for the program that `command` defines.
pub fn generate(mut command: Command, kind: Generate) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    let shell = match kind {
        Generate::Man => return man(command),
        Generate::Bash => Shell::Bash,
        Generate::Zsh => Shell::Zsh,
        Generate::Fish => Shell::Fish,
    };
    let name = command.get_name().to_string();
    clap_complete::generate(shell, &mut command, name, &mut out);
    Ok(out)
}

/// Generates one manual page for the program and all its commands.
fn man(command: Command) -> io::Result<Vec<u8>> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let page = Man::new(command.clone());
    let mut out = Vec::new();
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;
    page.render_synopsis_section(&mut out)?;
    page.render_description_section(&mut out)?;
    page.render_options_section(&mut out)?;
    for subcommand in command.get_subcommands() {
        add_sections(subcommand, subcommand.get_name(), &mut out)?;
    }
    page.render_extra_section(&mut out)?;
    page.render_version_section(&mut out)?;
    Ok(out)
}

/// Adds a section for a command. If the command has subcommands, adds a section for each of them instead.
fn add_sections(command: &Command, path: &str, out: &mut Vec<u8>) -> io::Result<()> {
    if command.is_hide_set() {
        return Ok(());
    }
    if command.has_subcommands() {
        for subcommand in command.get_subcommands() {
            add_sections(subcommand, &format!("{path} {}", subcommand.get_name()), out)?;
        }
        return Ok(());
    }
    let page = Man::new(command.clone());
    let mut body = Vec::new();
    page.render_synopsis_section(&mut body)?;
    page.render_description_section(&mut body)?;
    page.render_options_section(&mut body)?;
    page.render_extra_section(&mut body)?;
    // Turn the sections of the command's own page into subsections.
    let body = String::from_utf8_lossy(&body).replace(".SH ", ".SS ");
    out.extend(format!(".SH \"COMMAND: {}\"\n", path.to_uppercase()).into_bytes());
    out.extend(body.into_bytes());
    Ok(())
}
