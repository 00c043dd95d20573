//! Collects what the page of a seed shows: the trace's notes, the life of each attempt, and the failures.

use std::time::Duration;

use super::{Recording, Verdict};
use crate::bugs::known;
use crate::cluster::Cluster;
use crate::record::trace::{Column, Note};

impl Cluster {
    pub(crate) fn recording(&self, verdict: &Verdict, now: Duration) -> Recording {
        let world = &self.world;
        let hosts = self.members.iter().enumerate().map(|(place, member)| {
            let lost = self.condemned().into_iter().filter(|lost| lost.place == place).map(|lost| lost.id);
            (member.host.id, member.id().into_iter().chain(lost).collect())
        });
        let mut notes = world.trace.take_notes();
        let mut add = |from, to, text: String| {
            notes.extend([(from, Note::Span(text.clone(), true)), (to, Note::Span(text, false))]);
        };
        for (token, it) in &world.ledger.processes().all {
            let span = |text| Column::Tasks.span(format_args!("task {}", it.task), text);
            add(
                it.launched,
                it.ended.unwrap_or(now),
                span(format!("attempt {token} {} runs on host {}", it.name, it.host)),
            );
            if let Some(ended) = it.ended {
                add(ended, ended, span(format!("attempt {token} ends on host {}: {}", it.host, it.outcome)));
            }
        }
        for (at, span) in self.failures(verdict, now) {
            add(at, at, span);
        }
        notes.sort_by_key(|(at, _)| *at);
        Recording { hosts: hosts.collect(), notes }
    }

    /// The verdict's failures and the known ones, each with its time.
    fn failures(&self, verdict: &Verdict, now: Duration) -> Vec<(Duration, String)> {
        let mut failures = Vec::new();
        let mut add = |at, subject: &str, text: String| failures.push((at, Column::Violations.span(subject, text)));
        for list in [&self.watch.violations, &self.world.ledger.violations] {
            for violation in list.all() {
                let at = list.time_of(&violation).unwrap_or(now);
                if matches!(verdict, Verdict::Safety(all) if all.contains(&violation)) {
                    add(at, "violation", violation.to_string());
                } else if let Some(known) = known::shown_by(violation.oracle, &violation.what) {
                    add(at, "known failure", format!("{}: {violation}", known.name));
                }
            }
        }
        let stops = self.world.timed_fail_stops();
        for (at, stop) in &stops {
            if let Some(known) = known::shown_by("crash", &stop.why) {
                add(*at, "known failure", format!("{}: host {} stopped: {}", known.name, stop.host, stop.why));
            }
        }
        match verdict {
            Verdict::Passed | Verdict::Safety(_) => {}
            Verdict::Liveness(_) => add(now, "failure", verdict.to_string()),
            Verdict::Crash(_) => {
                let first = self.unexcused();
                let at = stops.iter().find(|(_, stop)| Some(stop) == first.as_ref()).map_or(now, |(at, _)| *at);
                add(at, "failure", verdict.to_string());
            }
        }
        failures
    }
}
