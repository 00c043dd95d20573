//! Logs of generated commands, with upgrades, limited users and lost rows.

use cairn_harness::Area::{self, Runs, Store, Work};
use cairn_harness::{distort_command, draw_command};
use cairn_model::io::{Rng, RngStream};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeRun, Command, Damage, Invoke, Repair, SessionHeader};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::command::plain;
use cairn_model::rules::format::{CONTAINMENT, FIRST};
use cairn_model::rules::kind::{Sender, traits};
use cairn_model::table::Table;

use crate::cluster::{Cluster, DAY_MS};
use crate::log::Log;
use crate::script;

const STEPS: usize = 300;
/// The generator takes its favourite choices from this many leading bytes, so those stay the same in a log.
const FAVOURITES: usize = 96;
/// Past leases, grace periods, and each retention.
const JUMPS_MS: [u64; 8] = [2_000, 6_000, 12_000, 30_000, 120_000, DAY_MS / 12, 2 * DAY_MS, 400 * DAY_MS];
/// The tables in which a lost row is damage, and does not stop the member.
#[rustfmt::skip]
const CONTAINED: &[Table] = {
    use Table::*;
    &[
        Tasks, TaskNames, Pending, Assigned, Ended, Inputs, TaskUsage, Packaged, Jobs, JobVersions, JobRuns, Instances,
        Runs, RunEntries, RunTimers, RunEnds, CallEnds, RunsHosted, RunsWaiting, RunHosts, Served, Workflows, RunIndexes,
        Objects, Invocations,
    ]
};

/// A log that ends in `format`. One in three begins in an earlier format.
pub fn log(format: u32, seed: u64) -> Log {
    let name = format!("{format}/random/{seed}");
    let mut random = Random::new(&name);
    let entry_reads = if random.rng.chance(100) { Some(400) } else { None };
    let formats_back = *random.rng.pick(&[0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 4]);
    let mut cluster = Cluster::empty(name, entry_reads);
    cluster.found(format.saturating_sub(formats_back).max(FIRST));
    if random.rng.chance(300) {
        script::run_procedure(&mut cluster, "users");
    }
    for step in 0..STEPS {
        if step == STEPS * 2 / 3 {
            cluster.raise(format);
        }
        random.step(&mut cluster);
    }
    cluster.log
}

/// The choices of one log.
pub struct Random {
    rng: RngStream,
    /// The input of the generator.
    choices: [u8; 400],
    areas: &'static [Area],
    has_edges: bool,
    loses_rows: bool,
    /// Commands that may arrive again.
    sent: Vec<Command>,
}

impl Random {
    pub fn new(name: &str) -> Self {
        let mut rng = Rng::from_seed([0; 32]).stream(name);
        let mut choices = [0; _];
        rng.fill(&mut choices);
        let areas = *rng.pick(&[&[Runs][..], &[Work], &[Store], &[Runs, Work], &[Runs, Runs, Work, Work, Store]]);
        Self { choices, areas, has_edges: rng.chance(500), loses_rows: rng.chance(300), sent: Vec::new(), rng }
    }

    pub fn step(&mut self, cluster: &mut Cluster) {
        cluster.waited_ms += if self.rng.chance(15) { *self.rng.pick(&JUMPS_MS) } else { 50 };
        let may_be_damaged = self.loses_rows && cluster.head().format >= CONTAINMENT;
        match self.rng.bits() % 100 {
            0 => cluster.elect(),
            1..15 => cluster.lead(),
            15..22 => cluster.work(),
            22..24 => cluster.renew(),
            24..27 if !self.sent.is_empty() => cluster.propose(std::slice::from_ref(self.rng.pick(&self.sent))),
            27..33 if may_be_damaged => cluster.lose_row(*self.rng.pick(CONTAINED), b"", self.rng.bits() as usize),
            33..36 if may_be_damaged => {
                let delete = cluster.rows::<Damage>(Table::Damage).pop().unwrap_or_default().subject;
                cluster.propose(&[plain(ROOT, Kind::Repair(Repair { delete }))]);
            }
            _ => {
                let count = *self.rng.pick(&[1, 1, 1, 2, 4]);
                let commands: Vec<_> = (0..count).filter_map(|_| self.command(cluster)).collect();
                cluster.propose(&commands);
            }
        }
    }

    /// Generates a command; `None` if it would not reach the log.
    fn command(&mut self, cluster: &Cluster) -> Option<Command> {
        let (head, rows) = cluster.view();
        let area = *self.rng.pick(self.areas);
        let mut kind = draw_command(self.next_choices(), &head, &rows, area);
        // The generator would raise the format to the newest.
        if matches!(kind, Kind::RaiseFormat(_)) {
            return None;
        }
        let is_of_leader = matches!(traits(&kind).sender, Sender::Leader);
        if !is_of_leader && self.has_edges && self.rng.chance(250) {
            kind = distort_command(self.next_choices(), kind);
        }
        let seq = self.sent.len() as u64 + 1;
        if let Kind::ChangeRun(ChangeRun { key: id, .. }) | Kind::Invoke(Invoke { id, .. }) = &mut kind {
            *id = [head.applied_index.to_be_bytes(), seq.to_be_bytes()].concat().into();
        }
        let mut command = plain(ROOT, kind);
        if !is_of_leader && self.rng.chance(if head.auth_enabled { 300 } else { 20 }) {
            command.user = "ann".into();
        }
        if !is_of_leader && head.sessions_live > 0 && self.rng.chance(100) {
            command.session = Some(SessionHeader { session: 1, seq, acknowledged: seq.saturating_sub(30) });
        }
        cluster.admit(&command).ok()?;
        self.sent.push(command.clone());
        Some(command)
    }

    fn next_choices(&mut self) -> &[u8] {
        self.rng.fill(&mut self.choices[FAVOURITES..]);
        &self.choices
    }
}
