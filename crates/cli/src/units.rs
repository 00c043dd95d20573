//! Amounts on the command line and in files: CPUs, bytes, durations, revisions.

use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::history::History;
use cairn_model::ids::NodeId;
use cairn_model::limits::{LEASE_TTL_MAX, OVERCOMMIT_MAX};
use cairn_model::rules::namespace;
use cairn_model::rules::task::SIGNALS;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::Deserialize;

/// An amount in a file: a text as on the command line, or a bare number.
#[derive(Clone, Debug, Deserialize, PartialEq)]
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

/// An overcommit factor such as `1.5`, in thousandths.
pub fn factor(text: &str) -> Result<u64, String> {
    let thousandths = text.parse::<f64>().ok().map(|factor| (factor * 1_000.0).round() as u64);
    let wrong = || format!("{text:?} is not an overcommit factor: write a number from 1 to {}", OVERCOMMIT_MAX / 1_000);
    thousandths.filter(|factor| (1_000..=OVERCOMMIT_MAX).contains(factor)).ok_or_else(wrong)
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

/// A range of ports: `20000-29999`.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let ends =
        text.split_once('-').and_then(|(first, last)| Some(first.trim().parse().ok()?..=last.trim().parse().ok()?));
    ends.filter(|range| *range.start() > 0 && !range.is_empty())
        .ok_or_else(|| format!("{text:?} is not a range of ports from 1 to 65535: write 20000-29999"))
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

/// The name of a namespace.
pub fn namespace(text: &str) -> Result<String, String> {
    namespace::check_name(text).map(|()| text.into()).map_err(|reject| reject.to_string())
}

/// A revision of the store.
pub fn revision(text: &str) -> Result<i64, String> {
    whole("revision", 0..=i64::MAX.cast_unsigned())(text)
}

/// The id of a member or a worker.
pub fn member(text: &str) -> Result<NodeId, String> {
    whole("member id", 1..=u64::MAX)(text).map(NodeId)
}

/// Returns a parser for a lease TTL: whole seconds, from `least` to `LEASE_TTL_MAX`.
pub fn ttl(least: Duration) -> impl Fn(&str) -> Result<Duration, String> + Clone + Send + Sync + 'static {
    move |text| {
        let given = span(text).ok().filter(|ttl| ttl.subsec_nanos() == 0 && (least..=LEASE_TTL_MAX).contains(ttl));
        let (from, to) = (least.as_secs(), LEASE_TTL_MAX.as_secs());
        given.ok_or_else(|| {
            format!(
                "{text:?} is not a lease TTL: write 60, 90s, 5m or 2h; from {from} to {to} seconds, \
                 without fractions"
            )
        })
    }
}

/// The quota for keys: a positive size, or `none` for no limit.
pub fn quota(text: &str) -> Result<u64, String> {
    match (text, bytes(text)) {
        ("none", _) => Ok(u64::MAX),
        (_, Ok(0)) => Err("a quota of 0 bytes refuses every put: write 2Gi, or none for no limit".into()),
        (_, amount) => amount,
    }
}

/// The history retention: `all`, `10000` revisions, or `24h`.
pub fn history(text: &str) -> Result<History, String> {
    // Reject 0: the user probably means "keep everything", as in etcd.
    let revisions = || text.parse().ok().filter(|count| *count > 0).map(History::Revisions);
    let age = || span(text).ok().map(History::Age);
    let all = (text == "all").then_some(History::All);
    all.or_else(revisions)
        .or_else(age)
        .ok_or_else(|| format!("{text:?} is not a history retention: write all, 10000 (revisions) or 24h"))
}

/// Formats a size with a binary unit, such as `64Mi`.
pub fn bytes_text(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes}"),
        1024..1_048_576 => format!("{}Ki", bytes >> 10),
        1_048_576..1_073_741_824 => format!("{}Mi", bytes >> 20),
        _ => format!("{:.1}Gi", bytes as f64 / 1_073_741_824.0),
    }
}

/// Formats milliseconds since the Unix epoch in the local time zone; `-` for 0.
pub fn time_text(millis: u64) -> String {
    let time = i64::try_from(millis)
        .ok()
        .filter(|millis| *millis > 0)
        .and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let local = time.map(|time| time.to_zoned_datetime(TimeZone::system()));
    local.map_or_else(|| "-".into(), |time| time.strftime("%Y-%m-%d %H:%M:%S").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_write() {
        assert_eq!((cpu("2"), cpu("0.5"), cpu("250m")), (Ok(2000), Ok(500), Ok(250)));
        assert_eq!((bytes("7"), bytes("64Mi"), bytes("1Ti")), (Ok(7), Ok(64 << 20), Ok(1 << 40)));
        assert_eq!((span("9"), span("250ms")), (Ok(Duration::from_secs(9)), Ok(Duration::from_millis(250))));
        assert_eq!((span("5m"), span("2h")), (Ok(Duration::from_secs(300)), Ok(Duration::from_secs(7200))));
        assert!(span("0s").is_err());
        for text in ["", "m", "x", "-1", "1e400", "1.5.2"] {
            assert!(cpu(text).is_err() && bytes(text).is_err() && span(text).is_err(), "{text:?}");
        }
        assert!(bytes("99999999Ti").is_err(), "more than there can be");
        assert_eq!((bytes("1.5Gi"), bytes("64M")), (Ok(3 << 29), Ok(64_000_000)));
        assert!(bytes("1.5").is_err());
        assert_eq!((memory("0"), memory("1048576")), (Ok(0), Ok(1 << 20)));
        assert!(memory("512").unwrap_err().contains("512Mi"));
        assert_eq!((span("1h30m"), span("1d")), (Ok(Duration::from_secs(5_400)), Ok(Duration::from_secs(86_400))));
        assert!(["30m1h", "1h1h", "1h30", "h"].iter().all(|text| span(text).is_err()));
        assert_eq!((quota("none"), quota("1Ki")), (Ok(u64::MAX), Ok(1024)));
        assert!(quota("0").is_err() && quota("0Mi").is_err() && quota("much").is_err());
        assert_eq!((history("all"), history("500")), (Ok(History::All), Ok(History::Revisions(500))));
        assert_eq!(history("24h"), Ok(History::Age(Duration::from_secs(86_400))));
        assert_eq!((revision("0"), member("7")), (Ok(0), Ok(NodeId(7))));
        assert!(revision("9223372036854775808").unwrap_err().ends_with("from 0 to 9223372036854775807"));
        assert!(revision("-1").is_err() && revision("x").is_err() && member("0").is_err());
        assert!(whole::<u8>("port", 0..=1000)("256").is_err(), "it has no room");
        let lease = ttl(Duration::from_secs(2));
        assert_eq!((lease("60"), lease("5m")), (Ok(Duration::from_secs(60)), Ok(Duration::from_secs(300))));
        assert!(lease("1").is_err() && lease("2500ms").is_err() && lease("9000000001").is_err());
        assert!(history("0").is_err() && history("0s").is_err() && history("a day").is_err());
    }
}
