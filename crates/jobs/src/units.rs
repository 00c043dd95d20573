//! Amounts in files and on the command line: CPUs, bytes and durations.

use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::rules::task::SIGNALS;
use schemars::JsonSchema;
use serde::Deserialize;

/// An amount in a file: a text as on the command line, or a bare number.
#[derive(Clone, Debug, Deserialize, JsonSchema, PartialEq)]
#[serde(untagged, expecting = "write a number, or a text with a unit, such as \"30s\" or \"64Mi\"")]
pub enum Amount {
    /// `2`
    Whole(u64),
    /// `0.5`
    Fraction(f64),
    /// `"500m"`
    Text(String),
}

impl Amount {
    /// Parses an optional amount with `parse`. `key` names it in errors.
    ///
    /// # Errors
    /// `parse` rejects the amount.
    pub fn read<T>(key: &str, amount: Option<&Self>, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>, Fault> {
        let text = |amount: &Self| match amount {
            Self::Whole(number) => number.to_string(),
            Self::Fraction(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        };
        amount.map(|amount| parse(&text(amount))).transpose().context(|| format!("read {key}"))
    }
}

/// Parses `2`, `0.5` or `500m` into thousandths of a CPU.
pub fn cpu(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_suffix('m') {
        Some(millis) => millis.parse().ok(),
        None => {
            text.parse::<f64>().ok().filter(|cpus| (0.0..1e6).contains(cpus)).map(|cpus| (cpus * 1000.0).round() as u64)
        }
    };
    parsed.ok_or_else(|| format!("{text:?} is not a number of CPUs: write 2, 0.5 or 500m"))
}

/// Bytes: `1048576`, `64Mi`, `1.5Gi`, `512Ki` or `1Ti`; `64M`, `2G` and the like are powers of ten.
pub fn bytes(text: &str) -> Result<u64, String> {
    let units = [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30), ("Ti", 1 << 40)];
    let units =
        units.into_iter().chain([("k", 1_000), ("M", 1_000_000), ("G", 1_000_000_000), ("T", 1_000_000_000_000)]);
    let unit = units.into_iter().find_map(|(unit, bytes)| Some((text.strip_suffix(unit)?, bytes)));
    let (digits, unit) = unit.unwrap_or((text, 1_u64));
    let whole = digits.parse::<u64>().ok().and_then(|count| count.checked_mul(unit));
    let is_decimal = unit > 1 && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let part =
        || digits.parse::<f64>().ok().filter(|count| is_decimal && *count < 1e6).map(|count| count * unit as f64);
    whole
        .or_else(|| part().map(|bytes| bytes.round() as u64))
        .ok_or_else(|| format!("{text:?} is not a size: write 1048576, 64Mi or 1.5Gi"))
}

/// Parses a memory size like [`bytes()`], but rejects a bare number from 1 to below 1 MiB, which probably lacks its unit.
pub fn memory(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        Ok(count @ 1..1_048_576) => Err(format!("{count} bytes of memory: write {count}Mi for mebibytes")),
        _ => bytes(text),
    }
}

/// A signal: `INT`, `SIGINT` or `int`. Returns the first form.
pub fn signal(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    match SIGNALS.contains(&name) {
        true => Ok(name.into()),
        false => Err(format!("{text:?} is not a signal: write one of {}", SIGNALS.join(", "))),
    }
}

/// A duration that may be zero, which is also written `off`.
pub fn span_or_off(text: &str) -> Result<Duration, String> {
    match text {
        "off" | "0" | "0s" => Ok(Duration::ZERO),
        _ => span(text).map_err(|why| format!("{why}, or \"off\"")),
    }
}

/// A positive duration: `250ms`, `30s`, `5m`, `1h30m` or `1d`; a bare number is seconds.
pub fn span(text: &str) -> Result<Duration, String> {
    let units = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let wrong = || format!("{text:?} is not a positive duration: write 250ms, 30s, 5m, 1h30m or 1d");
    if let Ok(seconds) = text.parse::<u64>() {
        return if seconds > 0 { Ok(Duration::from_secs(seconds)) } else { Err(wrong()) };
    }
    let (mut rest, mut millis, mut last) = (text, 0_u64, u64::MAX);
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let count: u64 = rest[..digits].parse().map_err(|_| wrong())?;
        rest = &rest[digits..];
        let letters = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_alphabetic()).len();
        let unit = units.iter().find(|(unit, _)| *unit == &rest[..letters]).map(|(_, millis)| *millis);
        // Units must be in descending order, without repeats.
        let unit = unit.filter(|unit| *unit < last).ok_or_else(wrong)?;
        millis = count.checked_mul(unit).and_then(|more| millis.checked_add(more)).ok_or_else(wrong)?;
        (rest, last) = (&rest[letters..], unit);
    }
    if millis > 0 { Ok(Duration::from_millis(millis)) } else { Err(wrong()) }
}

/// Returns a parser for an integer within `bounds`. `what` names the value in errors.
pub fn whole<T: TryFrom<u64>>(
    what: &'static str,
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = text.parse().ok().filter(|number| bounds.contains(number));
        let (from, to) = (bounds.start(), bounds.end());
        number
            .and_then(|number| T::try_from(number).ok())
            .ok_or_else(|| format!("{text:?} is not a valid {what}: write a whole number from {from} to {to}"))
    }
}
