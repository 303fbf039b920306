//! The file `VERSION`, which names the format, the engine and the id of a data directory.

use crate::Kind;

/// The formats that this program opens, oldest first. `src/migration/` in the server has a step from each to the next.
pub const FORMATS: &[u32] = &[15, 19];

/// The format of new directories, and the oldest one on which a node serves. A later one has to wait for the cluster
/// version, because the previous release can't read it.
pub const FORMAT_VERSION: u32 = 19;

/// While a migration replaces files, `VERSION` has this number plus the new format. Earlier programs take that for a newer
/// format, and so never open a mix of two.
pub(super) const MIGRATING: u32 = 1000;

/// Returns the format that an unfinished migration leads to, if this program can finish it.
pub(super) fn migration_target(version: u32) -> Option<u32> {
    version.checked_sub(MIGRATING).filter(|target| FORMATS.contains(target))
}

pub(super) fn format_text(format: u32, engine: Kind, disk_id: &str) -> String {
    let body = format!(
        "# RushKV data directory. Do not edit.\nformat = {format}\nengine = \"{engine}\"\n\
         disk_id = \"{disk_id}\"\n"
    );
    format!("{body}crc32c = \"{:08x}\"\n", crc32c::crc32c(body.as_bytes()))
}

pub(super) struct Format {
    pub version: u32,
    pub engine: Option<String>,
    pub disk_id: Option<String>,
    pub checksum_matches: bool,
}

/// Parses the contents of `VERSION`. Ignores unknown lines, so that a file with a newer format version can still be
/// identified as such.
pub(super) fn parse(text: &str) -> Result<Format, String> {
    let value_of = |name: &str| {
        text.lines().find_map(|line| {
            let (key, value) = line.split_once('=')?;
            (key.trim() == name).then(|| value.trim().trim_matches('"').to_string())
        })
    };
    let version = value_of("format").ok_or("the line \"format = ...\" is missing")?;
    let version = version.parse().map_err(|_| format!("format = {version:?} is not a number"))?;
    let checksum_matches = text.rfind("crc32c").is_some_and(|end| {
        value_of("crc32c") == Some(format!("{:08x}", crc32c::crc32c(&text.as_bytes()[..end])))
    });
    Ok(Format { version, engine: value_of("engine"), disk_id: value_of("disk_id"), checksum_matches })
}
