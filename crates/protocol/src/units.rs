//! Durations and sizes, as all programs and settings accept them.

use std::time::Duration;

/// Why a text is not a duration or a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; {hint}")]
pub struct Invalid {
    pub message: String,
    pub hint: &'static str,
}

/// Units of time in milliseconds, starting with the largest.
const TIMES: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Parses a duration such as `500ms`, `1.5s`, `1h30m` or `90d`. A number alone means seconds.
pub fn duration(text: &str) -> Result<Duration, Invalid> {
    const HINT: &str = "use a number with ms, s, m, h or d, such as 30s or 1h30m";
    let (text, mut total) = (text.trim(), 0_u64);
    let mut rest = text;
    loop {
        let (number, unit, after) = split(rest);
        let known = TIMES.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor);
        let factor = known.or((number == text).then_some(1000));
        total = total.saturating_add(scale(number, unit, factor, HINT)?);
        if after.is_empty() {
            return Ok(Duration::from_millis(total));
        }
        rest = after;
    }
}

/// Parses a number of bytes such as `128`, `1.5GiB` or `10 GB`, in upper or lower case. KB, MB, GB and TB are powers of
/// 1000. KiB, MiB, GiB and TiB are powers of 1024, and so are K, M, G and T.
pub fn size(text: &str) -> Result<u64, Invalid> {
    const HINT: &str = "use a number of bytes, or a size such as 128MiB or 1GB";
    let (number, unit, after) = split(text.trim());
    let lower = unit.to_ascii_lowercase();
    let prefixed =
        (1..).zip(['k', 'm', 'g', 't']).find_map(|(power, prefix)| match lower.strip_prefix(prefix)? {
            "" | "i" | "ib" => Some(1024_u64.pow(power)),
            "b" => Some(1000_u64.pow(power)),
            _ => None,
        });
    let bytes = scale(number, unit, prefixed.or(["", "b"].contains(&&*lower).then_some(1)), HINT)?;
    after.is_empty().then_some(bytes).ok_or(Invalid { message: "is not a valid size".into(), hint: HINT })
}

/// Returns the number at the start of a text, the letters that follow it, and the rest.
fn split(text: &str) -> (&str, &str, &str) {
    let (number, rest) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    (number, unit, rest.trim_start())
}

/// Multiplies a decimal number by the factor of its unit, and rounds down.
fn scale(number: &str, unit: &str, factor: Option<u64>, hint: &'static str) -> Result<u64, Invalid> {
    let invalid = |message: &str| Invalid { message: message.into(), hint };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 =
        [whole, fraction].concat().parse().map_err(|_| invalid("does not start with a number"))?;
    let factor = factor.ok_or_else(|| invalid(&format!("has the unknown unit {unit:?}")))?;
    let divisor = u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places));
    let scaled = digits.checked_mul(factor.into()).zip(divisor).map(|(product, divisor)| product / divisor);
    // Zero often means "never" or "no limit".
    if scaled == Some(0) && digits > 0 {
        return Err(invalid("is too small"));
    }
    scaled.and_then(|it| u64::try_from(it).ok()).ok_or_else(|| invalid("is too large"))
}

/// Formats seconds in the largest unit that divides them evenly.
pub fn show_seconds(seconds: u64) -> String {
    let units = TIMES[..4].iter().map(|(name, ms)| (*name, ms / 1000));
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
    fn durations_are_parsed() {
        let valid = [
            ("0", 0),
            ("3", 3000),
            ("500ms", 500),
            ("1.5s", 1500),
            ("1h30m", 5_400_000),
            (" 0.5 d", 43_200_000),
        ];
        for (text, ms) in valid {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in [
            "",
            "s",
            ".",
            "0.0001s",
            "-1s",
            "1w",
            "1M",
            "1h30",
            "1.2.3s",
            "1 2",
            "1s;",
            "99999999999999999999d",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_parsed() {
        for (text, bytes) in
            [("128", 128), ("4k", 4096), ("4KB", 4000), ("1 mib", 1 << 20), ("1.5Gi", 3 << 29)]
        {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "k", "-1", "1x", "1k2", "1kbb", "18446744073709551615k"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn what_is_shown_can_be_parsed(value in 0..1_u64 << 40, shift in 0..12, text: String) {
            assert_eq!(size(&show_size(value << shift)), Ok(value << shift));
            assert_eq!(duration(&show_seconds(value * 60)), Ok(Duration::from_secs(value * 60)));
            let _must_not_panic = (size(&text), duration(&text));
        }
    }
}
