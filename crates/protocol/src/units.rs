//! Durations, sizes and switches, as all programs and settings accept them. `clients/vectors/forms.txt` has the forms.

use std::time::Duration;

/// Why a text is not a duration, a size or a switch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; {hint}")]
pub struct Invalid {
    pub message: String,
    pub hint: &'static str,
}

const SECOND: u64 = 1_000_000_000;

/// The names of each unit of time, and its nanoseconds, starting with the largest.
const TIMES: [(&[&str], u64); 8] = [
    (&["w", "week", "weeks"], 604_800 * SECOND),
    (&["d", "day", "days"], 86_400 * SECOND),
    (&["h", "hr", "hrs", "hour", "hours"], 3600 * SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["ms", "msec", "msecs", "millisecond", "milliseconds"], 1_000_000),
    (&["us", "µs", "μs"], 1000),
    (&["ns"], 1),
];

/// Parses a duration such as `500ms`, `1.5s`, `1h30m` or `7 days`, and rounds it down to milliseconds. A number alone means seconds.
pub fn duration(text: &str) -> Result<Duration, Invalid> {
    const HINT: &str = "use a number with ms, s, m, h or d, such as 30s or 1h30m";
    let text = text.trim();
    let mut rest = text;
    let mut nanoseconds = 0_u128;
    loop {
        let (number, unit, after) = split(rest)?;
        if unit == "M" {
            return Err(Invalid {
                message: "has the unit \"M\", which can mean minutes or months".into(),
                hint: HINT,
            });
        }
        let known = TIMES.iter().find(|(names, _)| names.contains(&unit.to_lowercase().as_str()));
        let factor = known.map(|(_, factor)| *factor).or((number == text).then_some(SECOND));
        nanoseconds = nanoseconds.saturating_add(scale(number, unit, factor, HINT)?);
        if after.is_empty() {
            return whole(nanoseconds, 1_000_000, HINT).map(Duration::from_millis);
        }
        rest = after;
    }
}

/// Parses a number of bytes such as `128`, `1.5GiB` or `10 GB`, in upper or lower case. KB to PB are powers of
/// 1000. KiB to PiB are powers of 1024, and so are K to P.
pub fn size(text: &str) -> Result<u64, Invalid> {
    const HINT: &str = "use a number of bytes, or a size such as 128MiB or 1GB";
    let (number, unit, after) = split(text.trim())?;
    let lower = unit.to_ascii_lowercase();
    let prefixed = (1..).zip(['k', 'm', 'g', 't', 'p']).find_map(|(power, prefix)| {
        match lower.strip_prefix(prefix)? {
            "" | "i" | "ib" => Some(1024_u64.pow(power)),
            "b" => Some(1000_u64.pow(power)),
            _ => None,
        }
    });
    let factor = prefixed.or(["", "b", "byte", "bytes"].contains(&&*lower).then_some(1));
    let bytes = whole(scale(number, unit, factor, HINT)?, 1, HINT)?;
    after.is_empty().then_some(bytes).ok_or(Invalid { message: "is not a valid size".into(), hint: HINT })
}

/// Parses `true`, `on`, `yes` or `1`, or their opposites, in upper or lower case. `t` and `f` are those of Go's flags.
pub fn switch(text: &str) -> Result<bool, Invalid> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "on" | "yes" | "1" => Ok(true),
        "false" | "f" | "off" | "no" | "0" => Ok(false),
        _ => Err(Invalid { message: "is neither true nor false".into(), hint: "use true or false" }),
    }
}

/// Returns the number at the start of a text, the letters that follow it, and the rest.
fn split(text: &str) -> Result<(&str, &str, &str), Invalid> {
    let (number, rest) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    if rest.starts_with(',') {
        let message = "has a comma, which can separate thousands or decimals".into();
        return Err(Invalid { message, hint: "write 1500 or 1.5" });
    }
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    Ok((number, unit, rest.trim_start()))
}

/// Multiplies a decimal number by the factor of its unit, and rounds down.
fn scale(number: &str, unit: &str, factor: Option<u64>, hint: &'static str) -> Result<u128, Invalid> {
    let invalid = |message: &str| Invalid { message: message.into(), hint };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 =
        [whole, fraction].concat().parse().map_err(|_| invalid("does not start with a number"))?;
    let factor = factor.ok_or_else(|| invalid(&format!("has the unknown unit {unit:?}")))?;
    let divisor = u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places));
    match digits.checked_mul(factor.into()).zip(divisor).map(|(product, divisor)| product / divisor) {
        Some(0) if digits > 0 => Err(invalid("is too small")),
        scaled => scaled.ok_or_else(|| invalid("is too large")),
    }
}

/// Returns how many whole units an amount has. It is never rounded to 0, which often means "never" or "no limit".
fn whole(amount: u128, unit: u128, hint: &'static str) -> Result<u64, Invalid> {
    match u64::try_from(amount / unit) {
        Ok(0) if amount > 0 => Err(Invalid { message: "is too small".into(), hint }),
        units => units.map_err(|_| Invalid { message: "is too large".into(), hint }),
    }
}

/// Formats seconds in the largest unit up to days that divides them evenly.
pub fn show_seconds(seconds: u64) -> String {
    let units = TIMES[1..5].iter().map(|(names, nanoseconds)| (names[0], nanoseconds / SECOND));
    show(seconds, units, "s")
}

/// Formats a size in the largest binary unit that divides it evenly.
pub fn show_size(bytes: u64) -> String {
    show(bytes, [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)].into_iter(), "B")
}

/// Formats a number of bytes, using the largest unit in which the value is at least 1.
pub fn rounded_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

fn show<'a>(value: u64, mut units: impl Iterator<Item = (&'a str, u64)>, smallest: &'a str) -> String {
    let (unit, factor) =
        units.find(|(_, factor)| value > 0 && value.is_multiple_of(*factor)).unwrap_or((smallest, 1));
    format!("{}{unit}", value / factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_to_one_unit() {
        for (bytes, text) in
            [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1_048_575, "1.0 MiB"), (5 << 30, "5.0 GiB")]
        {
            assert_eq!(rounded_size(bytes), text);
        }
    }

    #[test]
    fn all_forms_are_read_as_in_the_vectors() {
        for line in include_str!("../../../clients/vectors/forms.txt").lines().skip(1) {
            let [kind, text, expected] = line.split('"').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let text = text.replace("\\r", "\r");
            let read = match kind.trim() {
                "time" => duration(&text).ok().map(|time| time.as_millis().to_string()),
                "size" => size(&text).ok().map(|bytes| bytes.to_string()),
                "switch" => switch(&text).ok().map(|is_on| is_on.to_string()),
                // The client tests these.
                "addresses" => continue,
                _ => panic!("{line}"),
            };
            assert_eq!(read.as_deref().unwrap_or("invalid"), expected.trim(), "{line}");
        }
    }

    proptest::proptest! {
        #[test]
        fn what_is_shown_can_be_parsed(value in 0..1_u64 << 40, shift in 0..12_u32, text: String) {
            assert_eq!(size(&show_size(value << shift)), Ok(value << shift));
            assert!(size(&rounded_size(value << shift)).unwrap().abs_diff(value << shift) <= (value << shift) / 16);
            assert_eq!(duration(&show_seconds(value * 60)), Ok(Duration::from_secs(value * 60)));
            let _must_not_panic = (size(&text), duration(&text));
        }
    }
}
