//! A state that records its log, with a leader and workers that behave well.

use std::sync::Arc;

use cairn_control::controller::{self, Schedules, Services};
use cairn_harness::needed_format;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::*;
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::command::{check, plain};
use cairn_model::rules::format::{CALENDAR, FIRST};
use cairn_model::rules::kind::{Sender, traits};
use cairn_model::table::Table;
use cairn_model::time::ClusterTime;
use cairn_state::machine::State;
use cairn_state::table::View;
use cairn_state::task;
use prost::Message;

use crate::log::{self, Commands, Input, Log, LostRow, Members, Step};

pub const DAY_MS: u64 = 86_400_000;

pub struct Cluster {
    pub state: State,
    pub log: Log,
    /// The time that has passed since the last entry with commands.
    pub waited_ms: u64,
}

impl Cluster {
    pub fn empty(name: String, entry_reads: Option<u64>) -> Self {
        let log = Log { name, steps: Vec::new(), entry_reads };
        Self { state: log.open(Arc::default()), log, waited_ms: 0 }
    }

    /// Adds the server 1 and the workers 2 and 3, and activates a format.
    pub fn found(&mut self, format: u32) {
        self.elect();
        for (id, role) in [(1, MemberRole::Voter), (2, MemberRole::Worker), (3, MemberRole::Worker)] {
            self.set_member(id, role);
        }
        self.raise(format);
    }

    pub fn elect(&mut self) {
        self.append(Input::Term(self.head().applied_term + 1));
    }

    pub fn set_member(&mut self, id: u64, role: MemberRole) {
        let member = Member { id, address: format!("node{id}:1"), role: role.into(), ..Member::default() };
        self.change_members(&MemberChange { members: vec![member], ..MemberChange::default() });
    }

    pub fn change_members(&mut self, change: &MemberChange) {
        self.append(Input::Members(Members { conf_state: "voters".into(), change: change.encode_to_vec().into() }));
    }

    pub fn raise(&mut self, to: u32) {
        if to > FIRST {
            let servers = cairn_state::member::servers(&self.view().1).unwrap();
            let members = servers.iter().map(|member| member.id).collect();
            self.propose_own(vec![Kind::RaiseFormat(RaiseFormat { to, members })]);
        }
        if to >= CALENDAR && self.head().calendar_ms == 0 {
            self.propose_own(vec![Kind::SetCalendar(SetCalendar { now_ms: 20_000 * DAY_MS, ..Default::default() })]);
        }
    }

    /// Proposes what the leader's controllers find due.
    pub fn lead(&mut self) {
        let (head, rows) = self.view();
        let now = ClusterTime(head.cluster_time_ms + self.waited_ms);
        let mut due = controller::expire(&head, &rows, now, false).unwrap();
        due.extend(controller::assign(&head, &rows).unwrap());
        due.extend(controller::turn_runs(&head, &rows, now).unwrap());
        due.extend(controller::sweep(&head));
        due.extend(Schedules::default().due(&head, &rows, now).unwrap());
        due.extend(Services::default().due(&head, &rows, now).unwrap());
        self.propose_own(due.into_iter().filter_map(|command| command.kind).collect());
    }

    /// Renews the leases of all workers that are not offline.
    pub fn renew(&mut self) {
        let mut renewals = Vec::new();
        for worker in self.rows::<Worker>(Table::Workers) {
            if worker.status() != WorkerStatus::Offline {
                let renewal = RenewWorker { worker: worker.id, epoch: worker.epoch, ..RenewWorker::default() };
                renewals.push(Kind::RenewWorker(renewal));
            }
        }
        self.propose_own(renewals);
    }

    /// Reports the next step of each attempt: it starts, becomes healthy, or stops as it was asked to.
    pub fn work(&mut self) {
        let mut reports = Vec::new();
        for task in self.rows::<Task>(Table::Tasks) {
            let Some(&Attempt { token, worker, .. }) = task::current(&task) else { continue };
            let epoch = self.epoch(worker);
            let mut report = ReportAttempt { task: task.id, token, epoch, ..ReportAttempt::default() };
            if task::is_ending(&task) {
                report.exit = Some(Exit { reason: exit::Reason::Stopped.into(), ..Exit::default() });
                reports.push(Kind::ReportAttempt(report));
            } else if task.phase() == TaskPhase::Assigned {
                report.ports = vec![Port { name: "http".into(), number: 8_000 }];
                reports.push(Kind::ReportAttempt(report));
            } else if task.instance.is_some_and(|instance| !instance.healthy) {
                let changes = vec![HealthChange { task: task.id, token, healthy: true, trouble: String::new() }];
                reports.push(Kind::ReportHealth(ReportHealth { worker, epoch, changes, ..ReportHealth::default() }));
            }
        }
        self.propose_own(reports);
    }

    /// Removes one of the rows whose keys have a prefix: that at `position`, modulo their number.
    pub fn lose_row(&mut self, table: Table, prefix: &[u8], position: usize) {
        let mut keys: Vec<_> = log::rows(&self.state, table as usize).into_keys().collect();
        keys.retain(|key| key.starts_with(prefix));
        if !keys.is_empty() {
            self.append(Input::LostRow(LostRow { table: table as u32, key: keys[position % keys.len()].clone() }));
        }
    }

    /// Checks that a member would let this command into the log.
    pub fn admit(&self, command: &Command) -> Result<(), String> {
        let kind = command.kind.as_ref().ok_or("it has no kind")?;
        if needed_format(kind) > self.head().format {
            return Err(format!("it needs format {}", needed_format(kind)));
        }
        if matches!(traits(kind).sender, Sender::Leader) {
            return Ok(());
        }
        check(command).map_err(|reject| reject.to_string())
    }

    /// Proposes those of the cluster's own commands that the format has.
    fn propose_own(&mut self, mut kinds: Vec<Kind>) {
        let format = self.head().format;
        kinds.retain(|kind| needed_format(kind) <= format);
        let commands: Vec<_> = kinds.into_iter().map(|kind| plain(ROOT, kind)).collect();
        self.propose(&commands);
    }

    /// Appends one entry, unless there are no commands.
    pub fn propose(&mut self, commands: &[Command]) {
        if commands.is_empty() {
            return;
        }
        // Time always advances, so that a row with the wrong one of two timestamps differs.
        let after_ms = std::mem::take(&mut self.waited_ms) as i64 + 1;
        let commands = commands.iter().map(|command| command.encode_to_vec().into()).collect();
        self.append(Input::Commands(Commands { after_ms, commands }));
    }

    pub fn append(&mut self, input: Input) {
        let replies = input.apply(&mut self.state).unwrap_or_else(|fault| panic!("{}: {fault}", self.log.name));
        self.log.steps.push(Step { input: Some(input), replies, ..Step::default() });
    }

    pub fn view(&self) -> (Head, View) {
        self.state.reader().view().unwrap()
    }

    pub fn head(&self) -> Head {
        self.view().0
    }

    pub fn rows<M: Message + Default>(&self, table: Table) -> Vec<M> {
        log::rows(&self.state, table as usize).values().map(|row| M::decode(&**row).unwrap()).collect()
    }

    pub fn epoch(&self, worker: u64) -> u64 {
        self.rows::<Worker>(Table::Workers).iter().find(|row| row.id == worker).map_or(0, |row| row.epoch)
    }
}

/// Makes an entry that activates the format `old` activate `new` instead.
pub fn replace_format(mut input: Input, old: u32, new: u32) -> Input {
    if let Input::Commands(entry) = &mut input {
        for encoded in &mut entry.commands {
            let mut command = Command::decode(encoded.clone()).unwrap();
            if let Some(Kind::RaiseFormat(raise)) = &mut command.kind
                && raise.to == old
            {
                raise.to = new;
                *encoded = command.encode_to_vec().into();
            }
        }
    }
    input
}
