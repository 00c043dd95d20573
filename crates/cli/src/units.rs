//! Amounts on the command line. Those that job files have too are in `cairn-jobs`.

use std::ops::RangeInclusive;
use std::time::Duration;

pub use cairn_jobs::units::{Amount, bytes, cpu, memory, signal, span, span_or_off, whole};
use cairn_model::history::History;
use cairn_model::limits::{LEASE_TTL_MAX, OVERCOMMIT_MAX};
use cairn_model::rules::namespace;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// An overcommit factor such as `1.5`, in thousandths.
pub fn factor(text: &str) -> Result<u64, String> {
    let thousandths = text.parse::<f64>().ok().map(|factor| (factor * 1_000.0).round() as u64);
    let wrong = || format!("{text:?} is not an overcommit factor: write a number from 1 to {}", OVERCOMMIT_MAX / 1_000);
    thousandths.filter(|factor| (1_000..=OVERCOMMIT_MAX).contains(factor)).ok_or_else(wrong)
}

/// A range of ports: `20000-29999`.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let ends =
        text.split_once('-').and_then(|(first, last)| Some(first.trim().parse().ok()?..=last.trim().parse().ok()?));
    ends.filter(|range| *range.start() > 0 && !range.is_empty())
        .ok_or_else(|| format!("{text:?} is not a range of ports from 1 to 65535: write 20000-29999"))
}

/// The name of a namespace.
pub fn namespace(text: &str) -> Result<String, String> {
    namespace::check_name(text).map(|()| text.into()).map_err(|reject| reject.to_string())
}

/// A revision of the store.
pub fn revision(text: &str) -> Result<i64, String> {
    whole("revision", 0..=i64::MAX.cast_unsigned())(text)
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

/// Parses a time, which is local unless it has an offset, or a span before now. Returns the last millisecond of its second,
/// because times are shown without fractions.
pub fn past_time(text: &str) -> Result<u64, String> {
    let ago = span(text).ok().map(|ago| (cairn_sys::wall_ms() / 1_000).saturating_sub(ago.as_secs()).cast_signed());
    let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>().ok()?).ok();
    let second = ago.or_else(|| Some(text.parse::<Timestamp>().ok().or_else(local)?.as_second()));
    let wrong = || format!("{text:?} is not a time: write 2h, 2026-05-01 or 2026-05-01T12:00Z");
    Ok(second.ok_or_else(wrong)?.max(0).cast_unsigned() * 1_000 + 999)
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
        assert_eq!(revision("0"), Ok(0));
        assert!(revision("9223372036854775808").unwrap_err().ends_with("from 0 to 9223372036854775807"));
        assert!(revision("-1").is_err() && revision("x").is_err());
        assert!(whole::<u8>("port", 0..=1000)("256").is_err(), "it has no room");
        let lease = ttl(Duration::from_secs(2));
        assert_eq!((lease("60"), lease("5m")), (Ok(Duration::from_secs(60)), Ok(Duration::from_secs(300))));
        assert!(lease("1").is_err() && lease("2500ms").is_err() && lease("9000000001").is_err());
        assert!(history("0").is_err() && history("0s").is_err() && history("a day").is_err());
    }
}
