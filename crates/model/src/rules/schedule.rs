//! Cron lines: when a job runs.
//!
//! The API and the leader parse them, but **never apply**: members with different time zone databases would diverge.
//! The log holds the computed time.
//!
//! Daylight saving time is handled as in Debian's cron: a fixed hour runs once, even if it is repeated or skipped; `*`
//! follows real time.

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

use super::job as past;
use crate::proto::v1::{Job, TimeSpan};
use crate::time::WallTime;

/// The bounds of `@every`.
const EVERY: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(366 * 24 * 3_600);
/// The names that are longer than the three letters which the parser knows.
const FULL_NAMES: [&str; 18] = [
    "SUNDAY",
    "MONDAY",
    "TUESDAY",
    "WEDNESDAY",
    "THURSDAY",
    "FRIDAY",
    "SATURDAY",
    "JANUARY",
    "FEBRUARY",
    "MARCH",
    "APRIL",
    "JUNE",
    "JULY",
    "AUGUST",
    "SEPTEMBER",
    "OCTOBER",
    "NOVEMBER",
    "DECEMBER",
];

/// When a job runs.
#[derive(Clone, Debug)]
pub struct Schedule {
    times: Times,
    zone: TimeZone,
}

#[derive(Clone, Debug)]
enum Times {
    Cron(Box<Cron>),
    /// A period in milliseconds, aligned to the Unix epoch.
    Every(u64),
}

/// Whether a line has syntax that members before format 7 cannot read. Apply calls this, so it does not use the parser.
pub(super) fn is_extended(line: &str) -> bool {
    let line = line.trim_start().to_uppercase();
    let has_bare_step = |item: &str| item.split_once('/').is_some_and(|(range, _)| !range.contains(['*', '-']));
    ["@EVERY", "CRON_TZ=", "TZ="].iter().any(|prefix| line.starts_with(prefix))
        || FULL_NAMES.iter().any(|name| line.contains(name))
        || line.split([' ', '\t', ',']).any(has_bare_step)
}

fn read_cron(line: &str) -> Result<Times, String> {
    let line = FULL_NAMES.iter().fold(line.to_uppercase(), |line, name| line.replace(name, &name[..3]));
    // As in Vixie cron: if either day field begins with a star, both must match. Otherwise one suffices.
    let is_starred = line.split_whitespace().skip(2).step_by(2).any(|days| days.starts_with('*'));
    let five_fields = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
    let cron = five_fields
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .sloppy_ranges(true)
        .dom_and_dow(is_starred)
        .build()
        .parse(&line);
    cron.map(|cron| Times::Cron(Box::new(cron)))
        .map_err(|error| format!("{error}; write minute, hour, day, month and day of the week, such as \"0 3 * * *\""))
}

fn read_every(text: &str) -> Result<Times, String> {
    let period = text.trim().parse::<SignedDuration>().ok().and_then(|period| Duration::try_from(period).ok());
    match period.filter(|period| EVERY.contains(period) && period.subsec_nanos() == 0) {
        Some(period) => Ok(Times::Every(period.as_millis() as u64)),
        None => Err("write whole seconds from 1s to 8784h, such as \"@every 5m\" or \"@every 1h30m\"".into()),
    }
}

impl Schedule {
    /// Reads a cron line of five fields, a name such as `@daily`, or `@every 5m`. The time zone is one of the IANA
    /// database, given here or as `CRON_TZ=` before the line; without one it is UTC.
    ///
    /// # Errors
    /// The line or the time zone is invalid.
    pub fn read(line: &str, zone: &str) -> Result<Self, String> {
        let prefixed = ["CRON_TZ=", "TZ="].iter().find_map(|prefix| line.trim_start().strip_prefix(prefix));
        let (zone, rest) = match prefixed.map(|rest| rest.split_once(char::is_whitespace).unwrap_or((rest, ""))) {
            Some((own, _)) if !["", own].contains(&zone) => {
                return Err(format!("{line:?} names another time zone than timezone = {zone:?}; keep one"));
            }
            own => own.unwrap_or((zone, line)),
        };
        let times = rest.trim_start().strip_prefix("@every").map_or_else(|| read_cron(rest), read_every);
        let times = times.map_err(|why| format!("{line:?} is no schedule: {why}"))?;
        let zone = match zone {
            "" => TimeZone::UTC,
            name => TimeZone::get(name)
                .map_err(|_| format!("{name:?} is no time zone; write one such as \"Europe/Paris\""))?,
        };
        Ok(Self { times, zone })
    }

    /// The next scheduled time after `after`; `None` if there is none, as with the 31st of February.
    pub fn next(&self, after: WallTime) -> Option<WallTime> {
        match &self.times {
            Times::Cron(cron) => of_local(&cron.find_next_occurrence(&self.local(after)?, false).ok()?),
            Times::Every(period) => (after.0 / period * period).checked_add(*period).map(WallTime),
        }
    }

    /// The times at which a job is still to run; none while it is stopped or paused.
    pub fn upcoming(&self, job: &Job) -> impl Iterator<Item = WallTime> {
        let after = |time: &WallTime| self.next_new(*time, &job.past);
        std::iter::successors(after(&WallTime(job.last_ms)).filter(|_| !job.stopped && !job.paused), after)
    }

    /// The next scheduled time after `after` that is outside `spans`, the times that have already fired.
    pub fn next_new(&self, after: WallTime, spans: &[TimeSpan]) -> Option<WallTime> {
        let mut next = self.next(after)?;
        while let Some(span) = past::covering(spans, next.0) {
            next = self.next(WallTime(span.last_ms))?;
        }
        Some(next)
    }

    /// The latest scheduled time at or before `upto`.
    pub fn latest(&self, upto: WallTime) -> Option<WallTime> {
        match &self.times {
            Times::Cron(cron) => of_local(&cron.find_previous_occurrence(&self.local(upto)?, true).ok()?),
            Times::Every(period) => Some(WallTime(upto.0 / period * period)),
        }
    }

    /// The name of the time zone.
    pub fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Formats a time in the schedule's time zone.
    pub fn text(&self, moment: WallTime) -> String {
        let format = if moment.0.is_multiple_of(60_000) { "%Y-%m-%d %H:%M %Z" } else { "%Y-%m-%d %H:%M:%S %Z" };
        self.local(moment).map_or_else(|| moment.0.to_string(), |local| local.strftime(format).to_string())
    }

    fn local(&self, time: WallTime) -> Option<ZonedDateTime> {
        let time = Timestamp::from_millisecond(i64::try_from(time.0).ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }
}

fn of_local(moment: &ZonedDateTime) -> Option<WallTime> {
    u64::try_from(moment.timestamp().as_millisecond()).ok().map(WallTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> WallTime {
        WallTime(text.parse::<Timestamp>().unwrap().as_millisecond() as u64)
    }

    fn after(schedule: &Schedule, from: &str, count: usize) -> Vec<String> {
        let mut moment = at(from);
        let next = || {
            moment = schedule.next(moment)?;
            Some(schedule.text(moment))
        };
        std::iter::from_fn(next).take(count).collect()
    }

    #[test]
    fn a_fixed_hour_runs_once_when_the_clocks_change() {
        let nightly = Schedule::read("30 2 * * *", "Europe/Paris").unwrap();
        // 2026-03-29 has no 02:30, 2026-10-25 has two.
        assert_eq!(after(&nightly, "2026-03-28T12:00:00Z", 2), ["2026-03-29 03:00 CEST", "2026-03-30 02:30 CEST"],);
        assert_eq!(after(&nightly, "2026-10-24T12:00:00Z", 2), ["2026-10-25 02:30 CEST", "2026-10-26 02:30 CET"],);
        let hourly = Schedule::read("0 * * * *", "Europe/Paris").unwrap();
        assert_eq!(
            after(&hourly, "2026-10-25T00:30:00Z", 3),
            ["2026-10-25 02:00 CET", "2026-10-25 03:00 CET", "2026-10-25 04:00 CET"],
        );
    }

    #[test]
    fn the_usual_dialects_mean_what_they_mean_elsewhere() {
        for (line, wanted) in [
            ("0 0 1-7 * */7", ["2026-05-03 00:00 UTC", "2026-06-07 00:00 UTC"]),
            ("0 0 */10 * 1", ["2026-05-11 00:00 UTC", "2026-06-01 00:00 UTC"]),
            ("0 0 2 * 1", ["2026-05-02 00:00 UTC", "2026-05-04 00:00 UTC"]),
            ("5/25 * * * *", ["2026-05-01 10:30 UTC", "2026-05-01 10:55 UTC"]),
            ("0 9 * June Monday-tuesday", ["2026-06-01 09:00 UTC", "2026-06-02 09:00 UTC"]),
            ("CRON_TZ=Asia/Tokyo 0 9 * * *", ["2026-05-02 09:00 JST", "2026-05-03 09:00 JST"]),
            ("@every 1m30s", ["2026-05-01 10:16:30 UTC", "2026-05-01 10:18 UTC"]),
            ("@weekly", ["2026-05-03 00:00 UTC", "2026-05-10 00:00 UTC"]),
        ] {
            assert_eq!(after(&Schedule::read(line, "").unwrap(), "2026-05-01T10:15:00Z", 2), wanted, "{line}");
        }
    }

    #[test]
    fn the_latest_moment_may_be_now() {
        let schedule = Schedule::read("*/15 * * * *", "").unwrap();
        assert_eq!(schedule.latest(at("2026-05-01T10:15:00Z")), Some(at("2026-05-01T10:15:00Z")));
        assert_eq!(schedule.latest(at("2026-05-01T10:29:59Z")), Some(at("2026-05-01T10:15:00Z")));
    }

    #[test]
    fn a_schedule_that_makes_no_sense_is_refused() {
        for (line, zone, why) in [
            ("", "", "no schedule"),
            ("0 3 * *", "", "no schedule"),
            ("0 0 3 * * *", "", "no schedule"),
            ("61 3 * * *", "", "no schedule"),
            ("0 3 * * *", "Europe/Pari", "no time zone"),
            ("CRON_TZ=UTC 0 3 * * *", "Europe/Paris", "another time zone"),
            ("@every 0s", "", "from 1s"),
            ("@every soon", "", "from 1s"),
        ] {
            let error = Schedule::read(line, zone).unwrap_err();
            assert!(error.contains(why), "{line:?} {zone:?}: {error}");
        }
        let never = Schedule::read("0 0 31 2 *", "").unwrap();
        assert_eq!(never.next(at("2026-05-01T10:15:00Z")), None);
    }
}
