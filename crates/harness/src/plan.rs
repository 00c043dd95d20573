//! A run as data. Each step has all its choices, so a step that is added or left out changes no other's.

use std::fmt;

use cairn_model::io::{Rng, RngStream};
use cairn_state::format::NEWEST;
use serde::{Deserialize, Serialize};

use crate::commands::Area;
use crate::incident::{Action, Kind, Moment, Room};

const DAY_MS: u64 = 86_400_000;
/// Past leases, grace periods, and each retention.
const JUMPS_MS: [u64; 8] = [2_000, 6_000, 12_000, 30_000, 120_000, DAY_MS / 12, 2 * DAY_MS, 400 * DAY_MS];
/// Older formats have few of the commands. The pinned logs of the releases cover them.
const OLDEST_FORMAT: u32 = 6;
/// The choices that a command may take.
const CHOICES_BYTES: usize = 256;

/// All that decides a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The cluster before the first step.
    pub setup: Setup,
    /// In order.
    pub steps: Vec<Step>,
}

/// A cluster of one server and a few workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// The format of the state.
    pub format: u32,
    /// The workers, and the quota of the operator's namespace.
    pub room: Room,
    /// The service of the operator's [actions](Action).
    pub kind: Kind,
    /// How far its rollout is. Without one, the first action deploys it.
    pub moment: Option<Moment>,
    /// Seeds the choices that generated commands prefer, so that they repeat sequences that would otherwise be rare.
    pub favourites: u64,
}

/// Something that happens to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A verb of the operator or a fault, and four seconds after it.
    Act(Action),
    /// So many seconds pass.
    Wait(u16),
    /// A new leader begins.
    Elect,
    /// The server opens its state again, and leads.
    Restart,
    /// A generated command.
    Command(Generated),
    /// A command arrives again: the one so many before the last.
    Repeat(u8),
    /// Root enables authentication. The user ann may deploy in the namespace team, and bob may do nothing.
    Secure,
    /// The worker at this position loses its power.
    PowerOff(u8),
    /// The worker at this position is cut off from the server, and its programs go on.
    Cut(u8),
    /// All workers have their power and their links again.
    Mend,
    /// The leader decides now, and its commands reach the log after the next steps.
    DecideLate,
    /// Each repository loses its oldest backup.
    LoseBackups,
    /// So many milliseconds pass, and nothing runs meanwhile.
    Jump(u64),
    /// The last worker is removed from the cluster.
    RemoveWorker,
    /// The format is raised to the newest.
    Upgrade,
}

/// A command that is made to suit the state at its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Generated {
    /// Where its kind comes from.
    pub area: Area,
    /// They decide its kind, its fields and its user.
    pub choices: Choices,
    /// The time before it.
    pub pause_ms: u16,
    /// It may be a command of a worker or of the leader, which then need not be true.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forged: bool,
    /// One of its fields gets an extreme value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_extreme: bool,
}

/// A string of bytes, each of which makes one choice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Choices {
    /// Random ones, which follow from this number.
    Seeded(u64),
    /// A fuzzer's.
    Bytes(Vec<u8>),
}

impl Choices {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Bytes(bytes) => bytes.clone(),
            Self::Seeded(seed) => {
                let mut bytes = vec![0; CHOICES_BYTES];
                stream(*seed).fill(&mut bytes);
                bytes
            }
        }
    }
}

fn stream(seed: u64) -> RngStream {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    Rng::from_seed(bytes).stream("choices")
}

/// Which steps a plan has, and how often. A plan that leaves most kinds out gets deeper into the others.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// The areas of its generated commands. Without any, it has only the operator's actions and new leaders.
    pub areas: &'static [Area],
    /// The share of the operator's actions among the steps, in thousandths.
    pub acts_permille: u64,
    /// The share of faults.
    pub faults_permille: u64,
    /// The longest pause before a command.
    pub pause_max_ms: u64,
    /// Whether it forges commands of workers and of the leader, and lets time jump.
    pub forges: bool,
    /// Whether some commands get an extreme value.
    pub has_extremes: bool,
}

impl Mix {
    /// Forged commands of these areas, in quick succession.
    pub fn forged(areas: &'static [Area]) -> Self {
        Self { areas, acts_permille: 0, faults_permille: 20, pause_max_ms: 100, forges: true, has_extremes: true }
    }

    /// Any mix.
    pub fn draw(rng: &mut RngStream) -> Self {
        use Area::{Runs, Store, Work};
        let areas = *rng.pick::<&[Area]>(&[
            &[],
            &[],
            &[Work],
            &[Work],
            &[Work],
            &[Runs],
            &[Store],
            &[Runs, Work],
            &[Work, Work, Store],
            &[Runs, Runs, Work, Work, Store],
        ]);
        if !areas.is_empty() && rng.chance(350) {
            return Self { has_extremes: rng.chance(750), ..Self::forged(areas) };
        }
        let has_work = areas.contains(&Work);
        Self {
            areas,
            acts_permille: if has_work { *rng.pick(&[0, 0, 50, 200]) } else { 0 },
            faults_permille: *rng.pick(&[0, 30, 100]),
            pause_max_ms: if has_work { *rng.pick(&[300, 1_500, 4_000]) } else { *rng.pick(&[100, 100, 1_000]) },
            forges: false,
            has_extremes: false,
        }
    }

    /// As many steps as take about the same CPU time in each mix.
    pub fn steps(&self, rng: &mut RngStream) -> Vec<Step> {
        let count = match self.areas {
            [] => rng.range(2, 9),
            _ if self.pause_max_ms > 1_000 || self.acts_permille > 0 => rng.range(30, 150),
            _ => rng.range(100, 500),
        };
        (0..count).map(|_| self.step(rng)).collect()
    }

    /// One step.
    pub fn step(&self, rng: &mut RngStream) -> Step {
        if self.areas.is_empty() {
            return match rng.range(0, 12) {
                0 => Step::Wait(*rng.pick(&[2, 6, 12])),
                1 => rng.pick(&[Step::Elect, Step::Restart]).clone(),
                _ => Step::Act(*rng.pick(Action::ALL)),
            };
        }
        if rng.chance(self.acts_permille) {
            return Step::Act(*rng.pick(Action::ALL));
        }
        if rng.chance(self.faults_permille) {
            return self.fault(rng);
        }
        if rng.chance(40) {
            return Step::Repeat(rng.range(0, 20) as u8);
        }
        Step::Command(Generated {
            area: *rng.pick(self.areas),
            choices: Choices::Seeded(rng.bits() >> 32),
            pause_ms: rng.range(0, self.pause_max_ms) as u16,
            is_forged: self.forges,
            is_extreme: self.has_extremes && rng.chance(250),
        })
    }

    fn fault(&self, rng: &mut RngStream) -> Step {
        if self.forges && rng.chance(700) {
            return if rng.chance(80) { Step::RemoveWorker } else { Step::Jump(*rng.pick(&JUMPS_MS)) };
        }
        let worker = rng.range(0, 4) as u8;
        match rng.range(0, 12) {
            0 => Step::Elect,
            1 => Step::Restart,
            2 => Step::PowerOff(worker),
            3 | 4 => Step::Cut(worker),
            5..8 => Step::Mend,
            8 => Step::DecideLate,
            9 => Step::LoseBackups,
            _ => Step::Wait(*rng.pick(&[6, 14, 70])),
        }
    }
}

impl Setup {
    /// An empty cluster in this format, with ample room.
    pub fn empty(format: u32, favourites: u64) -> Self {
        Self { format, room: Room::Ample, kind: Kind::Plain, moment: None, favourites }
    }
}

impl Plan {
    /// Any plan.
    pub fn draw(rng: &mut RngStream) -> Self {
        let mix = Mix::draw(rng);
        let mut setup = Setup { kind: *rng.pick(Kind::ALL), ..Setup::empty(NEWEST, rng.bits() >> 32) };
        let mut steps = mix.steps(rng);
        if setup.kind.fits(Room::Scarce) && rng.chance(if mix.areas.is_empty() { 500 } else { 200 }) {
            setup.room = Room::Scarce;
        }
        if mix.areas.is_empty() || mix.acts_permille > 0 {
            setup.moment = Some(*rng.pick(Moment::ALL));
        } else if mix.forges && rng.chance(150) {
            setup.format = *rng.pick(&[OLDEST_FORMAT, NEWEST - 1]);
            steps.insert(steps.len() / 2, Step::Upgrade);
        } else if rng.chance(250) {
            steps.insert(0, Step::Secure);
        }
        // Forged commands go furthest if no real worker contradicts them.
        if mix.forges && rng.chance(600) {
            steps.splice(0..0, (0..4).map(Step::Cut));
        }
        Self { setup, steps }
    }

    /// Checks what a user may have written into a plan.
    ///
    /// # Errors
    /// It cannot be run.
    pub fn check(&self) -> Result<(), String> {
        let Setup { format, kind, room, moment, .. } = self.setup;
        if !(OLDEST_FORMAT..=NEWEST).contains(&format) {
            return Err(format!("format is {format}, and must be from {OLDEST_FORMAT} to {NEWEST}"));
        }
        if moment.is_some() && !kind.fits(room) {
            return Err(format!("a service of the kind {kind:?} cannot be updated in the room {room:?}"));
        }
        let longest_ms = JUMPS_MS[JUMPS_MS.len() - 1];
        match self.steps.iter().find(|step| matches!(step, Step::Jump(span_ms) if *span_ms > longest_ms)) {
            Some(step) => Err(format!("{step:?} is too long: a jump has at most {longest_ms} ms")),
            None => Ok(()),
        }
    }

    /// The plan that a fuzzer's input stands for. Any bytes are a plan, and a step takes from one to 130 of them.
    pub fn from_bytes(mut bytes: &[u8]) -> Self {
        let mut take = |count: usize| {
            let (taken, rest) = bytes.split_at(count.min(bytes.len()));
            bytes = rest;
            taken
        };
        let setup = Setup::empty(NEWEST, take(1).first().copied().unwrap_or_default().into());
        let mut steps = Vec::new();
        while let [first] = *take(1) {
            let Some(area) = [Area::Store, Area::Work, Area::Runs].get(usize::from(first & 3)) else {
                let mix = Mix { acts_permille: 300, faults_permille: 1_000, ..Mix::forged(&[Area::Work]) };
                steps.push(mix.step(&mut stream(first.into())));
                continue;
            };
            let length = take(1).first().map_or(0, |length| usize::from(length & 127));
            steps.push(Step::Command(Generated {
                area: *area,
                choices: Choices::Bytes(take(length).into()),
                pause_ms: u16::from(first >> 4) * 30,
                is_forged: first & 4 != 0,
                is_extreme: first & 8 != 0,
            }));
        }
        Self { setup, steps }
    }
}

/// A generated command is known only once it runs, so a run of them is shown by its number.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Setup { format, room, kind, moment, .. } = self.setup;
        write!(f, "control plane: format {format}, room {room:?}")?;
        match moment {
            Some(moment) => writeln!(f, ", a service of the kind {kind:?} at the moment {moment:?}")?,
            None => writeln!(f)?,
        }
        let is_command = |step: &Step| matches!(step, Step::Command(_) | Step::Repeat(_));
        let mut number = 1;
        for steps in self.steps.chunk_by(|one, next| is_command(one) && is_command(next)) {
            match steps {
                [step] if !is_command(step) => writeln!(f, "{number:>5}  {step:?}")?,
                _ => writeln!(f, "{number:>5}  generated commands: {}", steps.len())?,
            }
            number += steps.len();
        }
        Ok(())
    }
}
