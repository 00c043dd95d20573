//! Which time the voters' wall clocks agree on.

use cairn_model::time::WallTime;

/// The time that calendar time should follow, given the `heard` clocks of a cluster with this many `voters`.
///
/// With an odd number of voters, all heard, that is their median. Otherwise the median is only known to lie in a range,
/// and the result is the point of that range closest to `current`. So it takes a majority of the voters to move the
/// calendar, and without a majority heard the result is `None`.
pub fn agreed_time(mut heard: Vec<WallTime>, voters: usize, current: WallTime) -> Option<WallTime> {
    let majority = voters.max(heard.len()) / 2 + 1;
    heard.sort_unstable();
    let earliest = heard[heard.len().checked_sub(majority)?];
    Some(current.clamp(earliest, heard[majority - 1]))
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
