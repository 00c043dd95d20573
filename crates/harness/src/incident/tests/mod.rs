//! All pairs of actions, and the sequences that have shown a fault. `sim search` tries longer ones.
//!
//! A case is a kind of service, the room that it has, the moment that its rollout has reached, and a list of actions.
//! `SHARE=I/N` runs every Nth case of all pairs, from the Ith on. `CASE="Plain Ample Rolling ScaleUp Revert"` runs one
//! case with any number of actions, and prints its events. `KIND=Vm` runs only the cases of one kind.
//!
//! | file | owns |
//! |---|---|
//! | `cases` | single incidents with exact expectations |
//! | `containers` | those of shared ports, addresses and volumes |
//! | `projects` | those of Compose projects |

#![allow(clippy::disallowed_methods)] // tests read their environment

mod cases;
mod containers;
mod projects;

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use cairn_state::format::NEWEST;

use super::{Action, Kind, Moment, Room};
use crate::{Panics, Setup, World};

impl World {
    fn without_service(kind: Kind, room: Room) -> Self {
        Self::new(Setup { kind, room, ..Setup::empty(NEWEST, 0) }, Rc::new(Panics))
    }

    fn at(kind: Kind, room: Room, moment: Moment) -> Self {
        let mut world = Self::without_service(kind, room);
        world.reach(moment);
        world
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap())
}

fn starts() -> impl Iterator<Item = (Kind, Room, Moment)> {
    let is_chosen = |kind: &&Kind| std::env::var("KIND").ok().is_none_or(|name| name == format!("{kind:?}"));
    let rooms = Kind::ALL.iter().filter(is_chosen).flat_map(|kind| Room::ALL.iter().map(move |room| (*kind, *room)));
    let rooms = rooms.filter(|(kind, room)| kind.fits(*room));
    rooms.flat_map(|(kind, room)| Moment::ALL.iter().map(move |moment| (kind, room, *moment)))
}

/// Runs each list of actions from the same start, and returns the cases that fail.
fn failures((kind, room, moment): (Kind, Room, Moment), lists: Vec<Vec<Action>>) -> Vec<String> {
    let mut start = None;
    let failure = |actions: Vec<Action>| {
        let run = || {
            let mut incident = start.get_or_insert_with(|| World::at(kind, room, moment)).fork();
            actions.iter().for_each(|action| incident.act(*action));
            incident.conclude();
        };
        let panic = catch_unwind(AssertUnwindSafe(run)).err()?;
        let actions: Vec<_> = actions.iter().map(|action| format!("{action:?}")).collect();
        let why = panic.downcast_ref::<String>().map_or("a panic", |why| why.lines().next().unwrap_or_default());
        Some(format!("CASE='{kind:?} {room:?} {moment:?} {}': {why}", actions.join(" ")))
    };
    lists.into_iter().filter_map(failure).collect()
}

#[track_caller]
fn assert_none(failures: &[String]) {
    assert!(failures.is_empty(), "{} cases fail:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn every_pair_of_actions_at_every_moment() {
    if let Ok(case) = std::env::var("CASE") {
        return replay(&case);
    }
    // A prime, so that a share has every action in both positions.
    let share = std::env::var("SHARE").unwrap_or(format!("{}/101", number("PROPTEST_RNG_SEED").unwrap_or(0) % 101));
    let (index, count) = share.split_once('/').unwrap();
    let (index, count): (u64, u64) = (index.parse().unwrap(), count.parse().unwrap());
    let (mut numbers, mut failed) = (0.., Vec::new());
    for start in starts() {
        let pairs = Action::ALL.iter().flat_map(|one| Action::ALL.iter().map(|other| vec![*one, *other]));
        failed.extend(failures(start, pairs.filter(|_| numbers.next().unwrap() % count == index % count).collect()));
    }
    assert_none(&failed);
}

#[test]
fn no_sound_instance_is_stopped_while_another_place_is_in_doubt() {
    replay("Plain Scarce AwaitingPromotion BadKey PutCrashing DrainWithVolumes PowerOn");
    replay("Actors Ample First Restart PutHanging");
    replay("Actors Scarce Paused Resume PutHanging");
    replay("Actors Ample RollingBack PutHanging DrainWithVolumes Pause Promote PutHanging");
    replay("Actors Ample AwaitingPromotion PutHanging DrainWithVolumes Resume PowerOff PowerOff Revert BadKey");
    replay("Actors Scarce Steady PutHanging GoodKey Pause PutHanging");
    replay("Actors Scarce Paused Resume PutHanging PowerOn Pause PutHanging UrgentTask");
    replay("FixedPort Ample AwaitingPromotion BadKey Crash PutHanging BadKey");
    replay("Plain Scarce Paused Resume PutHanging QueueTask Pause Revert");
    replay("Volumes Ample Rolling PutHanging Crash QueueTask Revert");
    replay("Deployment Ample Restarting PutHanging PowerOff Revert PutHanging");
    replay("Networked Ample AwaitingPromotion PutHanging Crash Revert GoodKey");
}

#[test]
fn a_drain_does_not_prefer_a_rejected_instance_whose_service_was_scaled() {
    replay("Actors Ample Steady PutHanging Resume Crash QueueTask ScaleDown Restart DrainWithVolumes");
}

#[test]
fn an_old_canary_gets_a_new_deadline_for_its_next_trial() {
    replay("Actors Scarce AwaitingPromotion Drain GoodKey");
    replay("Actors Scarce AwaitingPromotion Crash Restart");
}

fn replay(case: &str) {
    fn parse<T: Copy + Debug>(all: &[T], word: &str) -> T {
        *all.iter().find(|it| format!("{it:?}") == word).unwrap_or_else(|| panic!("{word} is none of {all:?}"))
    }
    let words: Vec<&str> = case.split_whitespace().collect();
    let mut incident = World::at(parse(Kind::ALL, words[0]), parse(Room::ALL, words[1]), parse(Moment::ALL, words[2]));
    incident.cluster.print_events();
    words[3..].iter().for_each(|word| incident.act(parse(Action::ALL, word)));
    incident.conclude();
}
