//! Formats and parses human-readable bytes, sizes and durations.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, SecondsFormat, Utc};
use clap::builder::{PathBufValueParser, TypedValueParser};
pub use rushkv_protocol::units::rounded_size as size;
use rushkv_protocol::{address, input, units};
use serde_json::{Map, Value};

/// Escapes control characters and invalid UTF-8, so that a key can't move the cursor or break a line.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c if c.is_control() => out.extend(c.escape_unicode()),
                c => out.push(c),
            }
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out
}

/// Adds bytes to a JSON object: as text under `name` if they are valid UTF-8, and otherwise as base64 under
/// `{name}_base64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.into(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

/// Parses the path of something that a command may create.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| input::check_path(&path).map(|()| path))
}

/// Parses the address of a node, which the cluster checks.
pub fn address(text: &str) -> Result<String, address::Invalid> {
    address::bare(text).map(String::from)
}

/// Parses a duration that may be 0.
pub fn period(text: &str) -> Result<Duration, String> {
    match units::duration(text).map_err(|invalid| invalid.to_string())? {
        period if period.as_secs() <= 3650 * 86_400 => Ok(period),
        _ => Err("must be at most 3650d".to_string()),
    }
}

/// Parses a duration that must not be 0.
pub fn duration(text: &str) -> Result<Duration, String> {
    Some(period(text)?).filter(|it| !it.is_zero()).ok_or_else(|| "must be at least 1ms".to_string())
}

/// Formats the time until a key expires in a form that [`duration`] accepts.
pub fn format_ttl(ttl: Duration) -> String {
    match ttl.as_secs() {
        0..10 => format!("{}ms", ttl.as_millis()),
        seconds => format!("{seconds}s"),
    }
}

/// Formats a duration in its largest unit: 42s, 12m, 5h, 3d.
pub fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m", seconds / 60),
        seconds @ ..86_400 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn unix_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Formats a time in UTC, as in RFC 3339. `unix_ms` is in milliseconds since the Unix epoch.
pub fn time(unix_ms: u64) -> String {
    format_time(unix_ms, SecondsFormat::Secs)
}

/// Like [`time`], but with milliseconds, so that it can name a point of a backup exactly.
pub fn exact_time(unix_ms: u64) -> String {
    format_time(unix_ms, SecondsFormat::Millis)
}

fn format_time(unix_ms: u64, format: SecondsFormat) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(format, true)
}

/// Parses a duration for which seconds would be a dangerous guess.
pub fn with_unit(text: &str) -> Result<Duration, String> {
    match text.trim_end().ends_with(char::is_alphabetic) {
        true => duration(text),
        false => Err("the unit is missing: 7d, 12h, 10m".into()),
    }
}

/// Parses a time as in RFC 3339, or a duration before now. Returns milliseconds since the Unix epoch.
pub fn past(text: &str) -> Result<u64, String> {
    let at = match (DateTime::parse_from_rfc3339(text.trim()), with_unit(text)) {
        (Ok(time), _) => u64::try_from(time.timestamp_millis()).unwrap_or(0),
        (_, Ok(ago)) => unix_ms().saturating_sub(ago.as_millis() as u64),
        _ => {
            return Err(
                "use a time with its zone, such as 2026-12-24T18:00:00Z, or 10m for ten minutes ago".into()
            );
        }
    };
    // A time in the wrong zone would select the newest point, which may be after the accident.
    (at <= unix_ms() + 60_000)
        .then_some(at)
        .ok_or_else(|| format!("this is in the future; it is {} now", time(unix_ms())))
}

/// Returns a duration in the unit of all messages and of JSON.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_and_invalid_utf8_are_escaped() {
        assert_eq!(escape("clé\\".as_bytes()), "clé\\\\");
        assert_eq!(escape(b"a\nb\tc\x1b[2J\xff\x00"), "a\\nb\\tc\\u{1b}[2J\\xff\\u{0}");
    }

    #[test]
    fn times_are_formatted_in_utc() {
        for (unix_ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_700_000_000_999, "2023-11-14T22:13:20Z"),
            (4_107_542_399_999, "2100-02-28T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(time(unix_ms), text);
        }
    }

    #[test]
    fn durations_are_limited() {
        assert_eq!(period("0"), Ok(Duration::ZERO));
        assert_eq!(duration("3650d"), Ok(Duration::from_secs(315_360_000)));
        assert!(duration("0").is_err() && duration("0.1ms").is_err() && period("3651d").is_err());
        for ms in [500, 1500, 30_000, 7_776_000_000] {
            assert_eq!(duration(&format_ttl(Duration::from_millis(ms))), Ok(Duration::from_millis(ms)));
        }
    }
}
