//! The model's network: the same [`Weather`] and partitions as on the simulated network, applied to whole messages
//! only.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::io::RngStream;

use crate::host::network::{REPLAY_MAX, Weather};
use crate::plan::fault::{Links as Cut, Place, Places};

/// A directed link: `(from, to)`.
pub type Link = (Place, Place);

/// The links between all places.
pub struct Links {
    rng: RngStream,
    weather: Weather,
    /// Per-link overrides of `weather`.
    single: BTreeMap<Link, Weather>,
    /// The number of active faults that cut each link.
    cuts: BTreeMap<Link, u32>,
    /// Extra latency on all links.
    far: Duration,
}

impl Links {
    /// Creates a fully connected network.
    pub fn new(rng: RngStream, weather: Weather) -> Self {
        Self { rng, weather, single: BTreeMap::new(), cuts: BTreeMap::new(), far: Duration::ZERO }
    }

    /// Adds or removes one cut on each of `links`.
    pub fn set_cut(&mut self, links: &[Link], cut: bool) {
        for link in links {
            let cuts = self.cuts.entry(*link).or_default();
            *cuts = if cut { *cuts + 1 } else { cuts.saturating_sub(1) };
        }
    }

    /// Sets the extra latency of all links.
    pub fn set_far(&mut self, far: Duration) {
        self.far = far;
    }

    /// Overrides a link's network conditions, or with `None` restores the common ones.
    pub fn set_weather(&mut self, link: Link, weather: Option<Weather>) {
        match weather {
            Some(weather) => self.single.insert(link, weather),
            None => self.single.remove(&link),
        };
    }

    /// Removes all cuts and restores calm network conditions.
    pub fn heal(&mut self) {
        (self.weather, self.far) = (Weather::CALM, Duration::ZERO);
        self.single.clear();
        self.cuts.clear();
    }

    /// Whether the link is cut.
    pub fn is_cut(&self, from: Place, to: Place) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|cuts| *cuts > 0)
    }

    /// Draws the latency of one message.
    pub fn delay(&mut self, from: Place, to: Place) -> Duration {
        let weather = self.weather_of(from, to);
        self.delay_in(&weather)
    }

    fn weather_of(&self, from: Place, to: Place) -> Weather {
        self.single.get(&(from, to)).copied().unwrap_or(self.weather)
    }

    fn delay_in(&mut self, weather: &Weather) -> Duration {
        let span = (weather.delay_max - weather.delay_min).as_micros() as u64;
        let mut delay = self.far + weather.delay_min + Duration::from_micros(self.rng.range(0, span + 1));
        if weather.slow_permille > 0 && self.rng.chance(weather.slow_permille) {
            delay += Duration::from_micros(self.rng.range(0, weather.delay_max.as_micros() as u64 * 10));
        }
        delay
    }

    /// Returns the delay of each delivery of a message: none if it is lost, several if it is duplicated. A corrupted
    /// message counts as lost, since the receiver would reject it.
    pub fn send(&mut self, from: Place, to: Place) -> Vec<Duration> {
        let weather = self.weather_of(from, to);
        let mut rare = |per_100k: u64| per_100k > 0 && self.rng.range(0, 100_000) < per_100k;
        let (replayed, lost) = (rare(weather.replay_per_100k), rare(weather.corrupt_per_100k + weather.reset_per_100k));
        let mut arrivals = Vec::with_capacity(1);
        if replayed {
            let most = *self.rng.pick(&[REPLAY_MAX, REPLAY_MAX / 60, REPLAY_MAX / 6]);
            arrivals.push(Duration::from_millis(self.rng.range(0, most.as_millis() as u64)));
        }
        let lost = lost || weather.lose_permille > 0 && self.rng.chance(weather.lose_permille);
        if !lost && !self.is_cut(from, to) {
            arrivals.push(self.delay_in(&weather));
            if weather.repeat_permille > 0 && self.rng.chance(weather.repeat_permille) {
                arrivals.push(self.delay_in(&weather));
            }
        }
        arrivals
    }
}

fn all(places: usize) -> impl Iterator<Item = Link> {
    (0..places).flat_map(move |from| (0..places).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

/// All links to and from `node`.
pub fn isolated(node: Place, places: usize) -> Vec<Link> {
    all(places).filter(|(from, to)| *from == node || *to == node).collect()
}

/// Links that are cut together, for a part of a fault's span.
pub struct Phase {
    /// The links to cut.
    pub links: Vec<Link>,
    /// The start of the cut, relative to the start of the fault.
    pub from: Duration,
    /// The end of the cut, relative to the start of the fault.
    pub until: Duration,
}

/// Expands a partition fault into the links to cut, and when.
pub fn phases(fault: Cut, span: Duration, places: usize, leader: Option<Place>) -> Vec<Phase> {
    let all = || all(places);
    let isolated = |node| isolated(node, places);
    let among = |these: Places, place: Place| these >> place & 1 == 1;
    let apart = |these: Places| all().filter(move |(from, to)| among(these, *from) != among(these, *to));
    let whole = |links| vec![Phase { links, from: Duration::ZERO, until: span }];
    match fault {
        Cut::OneWay { from, to } => whole(vec![(from, to)]),
        Cut::Isolate { node } => whole(isolated(node)),
        Cut::Leader | Cut::Candidate => whole(leader.map(isolated).unwrap_or_default()),
        Cut::LeaderDeaf => whole(all().filter(|(_, to)| Some(*to) == leader).collect()),
        Cut::Halves { these } => whole(apart(these).collect()),
        Cut::Bridge { these, middle } => {
            whole(apart(these).filter(|(from, to)| *from != middle && *to != middle).collect())
        }
        Cut::Flap { one, other, period } => {
            let period = period.max(Duration::from_millis(1));
            let periods = (0..).map(|number| 2 * number * period).take_while(|from| *from < span);
            let phase = |from| Phase { links: vec![(one, other), (other, one)], from, until: span.min(from + period) };
            periods.map(phase).collect()
        }
        Cut::Swizzle { these } => {
            let chosen: Vec<Place> = (0..places).filter(|place| among(these, *place)).collect();
            let step = span / (2 * chosen.len().max(1) as u32);
            let phase = |(number, place): (u32, &Place)| {
                let (from, until) = (step * number, span - step * number);
                Phase { links: isolated(*place), from, until }
            };
            (0..).zip(&chosen).map(phase).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPAN: Duration = Duration::from_secs(4);

    fn count(fault: Cut) -> Vec<(usize, u64, u64)> {
        let phases = phases(fault, SPAN, 4, Some(2));
        phases.iter().map(|Phase { links, from, until }| (links.len(), from.as_secs(), until.as_secs())).collect()
    }

    #[test]
    fn faults_cut_the_links_that_they_name() {
        assert_eq!(count(Cut::Leader), [(6, 0, 4)], "both ways to three others");
        assert_eq!(count(Cut::LeaderDeaf), [(3, 0, 4)]);
        assert_eq!(count(Cut::Halves { these: 0b0011 }), [(8, 0, 4)]);
        assert_eq!(count(Cut::Bridge { these: 0b0011, middle: 0 }), [(4, 0, 4)]);
        assert_eq!(count(Cut::Swizzle { these: 0b0011 }), [(6, 0, 4), (6, 1, 3)]);
        let flap = Cut::Flap { one: 0, other: 1, period: Duration::from_secs(1) };
        assert_eq!(count(flap), [(2, 0, 1), (2, 2, 3)]);
    }

    #[test]
    fn messages_meet_the_weather() {
        let weather = Weather { lose_permille: 200, repeat_permille: 200, replay_per_100k: 1_000, ..Weather::CALM };
        let mut links = Links::new(cairn_model::io::Rng::from_seed([1; 32]).stream("links"), weather);
        let fates: Vec<Vec<Duration>> = (0..10_000).map(|_| links.send(0, 1)).collect();
        let late = |fate: &&Vec<Duration>| fate.iter().any(|delay| *delay > Weather::CALM.delay_max);
        let [lost, twice, late] = [
            fates.iter().filter(|fate| fate.is_empty()).count(),
            fates.iter().filter(|fate| fate.len() > 1).count(),
            fates.iter().filter(late).count(),
        ];
        assert!((1_800..2_200).contains(&lost) && (1_400..1_900).contains(&twice) && (60..140).contains(&late));
        links.set_cut(&[(0, 1)], true);
        assert!(links.send(0, 1).len() <= 1 && links.is_cut(0, 1) && !links.is_cut(1, 0));
        links.heal();
        assert_eq!(links.send(0, 1).len(), 1);
    }
}
