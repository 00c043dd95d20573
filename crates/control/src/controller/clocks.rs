//! Which time the voters' wall clocks agree on, and whether it has jumped.

use std::time::Duration;

use cairn_model::ids::Term;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Command, Head};
use cairn_model::time::{ClusterTime, Monotonic, WallTime};
use cairn_state::{calendar, format};

/// Wall clocks that gain or lose more than this on the leader's monotonic clock at once have jumped.
const JUMP_MIN: Duration = Duration::from_secs(2);
/// How long a jump of a lone voter's clock must last before the calendar follows. No other clock can confirm it.
const LONE_PATIENCE: Duration = Duration::from_secs(60);
/// How long the voters take to answer a new leader. The agreed time moves with each, which is no jump.
const TERM_SETTLES: Duration = Duration::from_secs(1);

/// The clocks as a leader sees them at one instant.
pub struct Readings {
    /// The leader's term.
    pub term: Term,
    /// Its monotonic clock.
    pub now: Monotonic,
    /// The time that it would stamp an entry with.
    pub stamp: ClusterTime,
    /// The wall clocks of the voters that it hears, with its own.
    pub walls: Vec<WallTime>,
    /// The number of all voters.
    pub voters: usize,
}

/// Decides a leader's corrections of the calendar.
///
/// A new leader cannot tell an outage from a jump of the clocks, and trusts them. From then on, its monotonic clock tells
/// the two apart.
#[derive(Default)]
pub struct Timekeeper(Option<Trusted>);

struct Trusted {
    term: Term,
    term_began: Monotonic,
    /// The last time that the calendar was told to follow, and when the clocks showed it.
    wall: WallTime,
    at: Monotonic,
    /// A jump that the calendar has not made yet: its size in milliseconds, and when it was first seen.
    jump: Option<(i64, Monotonic)>,
}

fn is_near(difference_ms: u64) -> bool {
    u128::from(difference_ms) <= JUMP_MIN.as_millis()
}

impl Timekeeper {
    /// The time that the calendar should show, and what it would be without a jump if there is one. `None` while no
    /// majority is heard.
    pub fn time(&mut self, head: &Head, readings: Readings) -> Option<(WallTime, Option<WallTime>)> {
        let Readings { term, now, stamp, walls, voters } = readings;
        let shown = calendar::target_at(head, stamp).unwrap_or_default();
        self.0.take_if(|trusted| trusted.term != term);
        let expected = self.0.as_ref().map(|it| WallTime(it.wall.0 + now.since(it.at).as_millis() as u64));
        let wall = agreed_time(walls, voters, expected.unwrap_or(shown))?;
        let expected = expected.unwrap_or(wall);
        let trusted = self.0.get_or_insert(Trusted { term, term_began: now, wall, at: now, jump: None });
        let is_settling = voters > 1 && now.since(trusted.term_began) < TERM_SETTLES;
        if is_settling || is_near(wall.0.abs_diff(expected.0)) || is_near(wall.0.abs_diff(shown.0)) {
            trusted.jump = None;
            // Each new start loses a fraction of a millisecond, which would add up while `expected` is the agreed time.
            if wall != expected {
                trusted.wall = wall;
                trusted.at = now;
            }
            return Some((wall, None));
        }
        let size = wall.0.cast_signed() - expected.0.cast_signed();
        trusted.jump.take_if(|(earlier, _)| !is_near(earlier.abs_diff(size)));
        let (_, since) = trusted.jump.get_or_insert((size, now));
        if voters == 1 && now.since(*since) < LONE_PATIENCE {
            return Some((expected, None));
        }
        Some((wall, Some(expected)))
    }

    /// The command that must precede an entry with this stamp, so that the entry finds the calendar right.
    pub fn correction(&mut self, head: &Head, readings: Readings) -> Option<Command> {
        let stamp = readings.stamp;
        let (wall, without_jump) = self.time(head, readings)?;
        let mut command = super::set_calendar(head, stamp, wall, without_jump.is_none())?;
        if head.format >= format::STEADY_TIME
            && let Some(Kind::SetCalendar(set)) = &mut command.kind
        {
            set.without_jump_ms = without_jump.unwrap_or_default().0;
        }
        Some(command)
    }
}

/// The time that calendar time should follow, given the `heard` clocks of a cluster with this many `voters`.
///
/// With an odd number of voters, all heard, that is their median. Otherwise the median is only known to lie in a range,
/// and the result is the point of that range closest to `current`. So it takes a majority of the voters to move the
/// calendar, and without a majority heard the result is `None`.
pub fn agreed_time(mut heard: Vec<WallTime>, voters: usize, current: WallTime) -> Option<WallTime> {
    let majority = voters.max(heard.len()) / 2 + 1;
    heard.sort_unstable();
    let earliest = heard[heard.len().checked_sub(majority)?];
    let latest = heard[majority - 1];
    // The calendar is not ahead unless a majority was wrong. So a clock far behind it, as after a dead battery, is the
    // wrong one, and must not keep an outage from counting.
    let is_far_behind =
        |clock: &WallTime| u128::from(current.0.saturating_sub(clock.0)) > calendar::SLOWED_MAX.as_millis();
    let plausible = heard.into_iter().find(|clock| !is_far_behind(clock)).unwrap_or(earliest);
    Some(current.clamp(plausible.clamp(earliest, latest), latest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_the_voters_moves_the_calendar() {
        for (heard, voters, expected) in [
            (&[7][..], 1, Some(7)),
            (&[900, 7, 101], 3, Some(101)),
            (&[7], 3, None),
            (&[7, 101], 3, Some(100)),
            (&[7, 101], 2, Some(100)),
            (&[101, 900], 3, Some(101)),
            (&[7, 8], 3, Some(8)),
            (&[7, 8, 99], 5, Some(99)),
        ] {
            let clocks = heard.iter().copied().map(WallTime).collect();
            assert_eq!(agreed_time(clocks, voters, WallTime(100)), expected.map(WallTime), "{heard:?} of {voters}");
        }
    }
}
