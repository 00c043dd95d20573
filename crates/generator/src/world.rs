//! One member's state, and the log that generated commands make for it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairn_control::controller::{self, Schedules, Services};
use cairn_control::problems::Findings;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Command, MemberRole};
use cairn_model::rules::kind::{Sender, traits};
use cairn_model::time::ClusterTime;
use cairn_state::auth::ROOT;
use cairn_state::executor::Registry;
use cairn_state::machine::State;
use cairn_state::table::{ALL, Read as _, Table};
use cairn_state::{check, command, member};
use prost::Message as _;

use crate::draw::{Draw, Source, default};
use crate::kinds::{self, Area};
use crate::{edges, store};

const DAY_MS: u64 = 86_400_000;
/// Past leases, grace periods, and each retention.
const JUMPS_MS: [u64; 8] = [2_000, 6_000, 12_000, 30_000, 120_000, DAY_MS / 12, 2 * DAY_MS, 400 * DAY_MS];

/// A cluster of one server and two workers. Its methods panic at any fault.
pub struct World<'a> {
    /// The areas that commands come from.
    pub areas: &'static [Area],
    /// Whether some commands get an extreme value.
    pub has_edges: bool,
    /// Sees each command with its reply.
    pub on_command: fn(&Command, &v1::Reply),
    /// How many commands of each kind were applied, and not refused.
    pub accepted: BTreeMap<&'static str, u64>,
    draw: Draw<'a>,
    state: State,
    log: Vec<Entry>,
    /// The commands of clients and workers, which may arrive again.
    sent: Vec<Command>,
    term: Term,
    now: ClusterTime,
}

impl<'a> World<'a> {
    /// Founds a cluster in `format`. A step takes about thirty bytes of `choices`.
    pub fn new(choices: &'a [u8], format: u32) -> Self {
        use Area::{Runs, Store, Work};
        let draw = Draw::new(choices);
        let areas = draw.pick(&[&[Runs][..], &[Work], &[Store], &[Runs, Work], &[Runs, Runs, Work, Work, Store]]);
        let mut world = Self {
            areas,
            has_edges: !draw.one_in(4),
            on_command: |_, _| {},
            accepted: default(),
            draw,
            state: empty(),
            log: default(),
            sent: default(),
            term: Term(1),
            now: ClusterTime(1),
        };
        for (id, role) in [(1, MemberRole::Voter), (2, MemberRole::Worker), (3, MemberRole::Worker)] {
            world.set_member(id, role);
        }
        world.execute(Kind::RaiseFormat(v1::RaiseFormat { to: format, members: vec![1] }));
        world.execute(Kind::SetCalendar(v1::SetCalendar { now_ms: 20_000 * DAY_MS, ..Default::default() }));
        world
    }

    /// Whether all choices are used.
    pub fn is_done(&self) -> bool {
        self.draw.rest.get().is_empty()
    }

    /// Lets time pass, and applies a command or a round of the leader.
    pub fn step(&mut self) {
        let draw = &self.draw;
        self.now.0 += if draw.one_in(80) { draw.pick(&JUMPS_MS) } else { draw.below(100) };
        let (head, rows) = self.state.reader().view().unwrap();
        let commands = match draw.evenly(256) {
            255 if draw.one_in(3) && member::is_live(&rows, NodeId(3)).unwrap() => {
                return self.set_member(3, MemberRole::Removed);
            }
            254 => {
                self.term.0 += 1;
                return drop(self.append(Body::Empty));
            }
            244.. if !self.sent.is_empty() => vec![draw.pick(&self.sent[self.sent.len().saturating_sub(20)..])],
            216.. => {
                let mut due = controller::expire(&head, &rows, self.now, false).unwrap();
                due.extend(controller::assign(&head, &rows).unwrap());
                due.extend(controller::turn_runs(&head, &rows, self.now).unwrap());
                due.extend(Schedules::default().due(&head, &rows, self.now).unwrap());
                let drains = Services::default().due(&head, &rows, self.now).unwrap();
                due.extend(drains.into_iter().filter(|it| matches!(it.kind, Some(Kind::OrderVolume(_)))));
                due
            }
            _ => {
                let kind = kinds::generate(&Source { draw, head: &head, rows: &rows }, draw.pick(self.areas));
                Vec::from_iter(self.admit(kind, head.format))
            }
        };
        drop(rows);
        commands.iter().for_each(|command| drop(self.apply(command)));
    }

    /// Completes and validates a command as a member does. `None` if it would not reach the log.
    fn admit(&mut self, mut kind: Kind, format: u32) -> Option<Command> {
        let draw = &self.draw;
        if matches!(traits(&kind).sender, Sender::Leader) {
            return (traits(&kind).format <= format).then(|| command::plain(ROOT, kind));
        }
        if self.has_edges && draw.one_in(4) {
            kind = edges::distort(draw, kind);
        }
        let seq = self.log.len() as u64;
        if let Kind::ChangeRun(v1::ChangeRun { key: id, .. }) | Kind::Invoke(v1::Invoke { id, .. }) = &mut kind {
            *id = u128::from(seq).to_be_bytes().to_vec().into();
        }
        if needed_format(&kind) > format {
            return None;
        }
        let session =
            draw.one_in(10).then(|| v1::SessionHeader { session: 1, seq, acknowledged: seq.saturating_sub(30) });
        let command = Command { session, ..command::plain(if draw.one_in(25) { "ann" } else { ROOT }, kind) };
        command::check(&command).ok()?;
        self.sent.push(command.clone());
        Some(command)
    }

    /// Applies a command of root.
    pub fn execute(&mut self, kind: Kind) -> v1::reply::Kind {
        self.execute_command(&command::plain(ROOT, kind))
    }

    /// Applies a command of any user or session.
    pub fn execute_command(&mut self, command: &Command) -> v1::reply::Kind {
        self.apply(command).kind.unwrap()
    }

    /// Lets time pass before the next command.
    pub fn wait(&mut self, span: std::time::Duration) {
        self.now = self.now + span;
    }

    /// The state as it is now.
    pub fn view(&self) -> (v1::Head, cairn_state::table::View) {
        self.state.reader().view().unwrap()
    }

    fn apply(&mut self, command: &Command) -> v1::Reply {
        let replies = self.append(Body::Commands { stamp: self.now, commands: vec![command.encode_to_vec().into()] });
        let reply = v1::Reply::decode(&*replies[0]).unwrap();
        (self.on_command)(command, &reply);
        if command::refused(&reply).is_none() {
            *self.accepted.entry(kinds::name(command.kind.as_ref().unwrap())).or_default() += 1;
        }
        reply
    }

    fn set_member(&mut self, id: u64, role: MemberRole) {
        let members = vec![v1::Member { id, address: format!("node{id}:1"), role: role.into(), ..default() }];
        self.append(Body::Members {
            conf_state: default(),
            change: v1::MemberChange { members, ..default() }.encode_to_vec().into(),
        });
    }

    fn append(&mut self, body: Body) -> Vec<bytes::Bytes> {
        self.log.push(Entry { index: Index(self.log.len() as u64 + 1), term: self.term, body });
        self.state.apply(&self.log[self.log.len() - 1..]).unwrap().remove(0).replies
    }

    /// The broken invariants of the state. It also lists the problems, which must not fail on any state.
    pub fn findings(&self) -> Vec<String> {
        let (head, rows) = self.state.reader().view().unwrap();
        Findings::of_state(&head, &rows, self.now).unwrap();
        check::run(&head, &rows).unwrap().findings
    }

    /// Removes a row of one of these tables, as a bug would. Returns that table, unless all are empty.
    pub fn lose_row(&mut self, tables: &[Table]) -> Option<Table> {
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for table in tables {
            let mut collect = |key: &[u8], _: &[u8]| {
                keys.entry(*table).or_default().push(key.to_vec());
                Ok(ControlFlow::Continue(()))
            };
            self.state.reader().view().unwrap().1.scan(*table, ALL, &mut collect).unwrap();
        }
        let (table, keys) = keys.iter().nth(self.draw.below(keys.len() as u64) as usize)?;
        self.state.lose_row(*table, &self.draw.pick(keys)).unwrap();
        Some(*table)
    }

    /// Asserts that the digest matches the rows, and that a member which applies the log in large batches agrees.
    pub fn assert_replays(&self) {
        assert_eq!(self.state.reader().full_digest().unwrap(), self.state.digest());
        let mut other = empty();
        while !other.apply(&self.log[other.applied().0.0 as usize..]).unwrap().is_empty() {}
        assert_eq!(other.digest(), self.state.digest(), "a second member has another state");
    }
}

/// The first format in which a leader proposes this command. It also holds back records whose own commands need a later
/// format.
pub fn needed_format(kind: &Kind) -> u32 {
    let Kind::RecordRuns(request) = kind else { return traits(kind).format };
    let inner = request.records.iter().filter_map(|record| match &record.kind {
        Some(v1::run_record::Kind::Change(command)) => Command::decode(command.clone()).ok()?.kind,
        _ => None,
    });
    inner.map(|kind| traits(&kind).format).fold(traits(kind).format, u32::max)
}

fn empty() -> State {
    let mut executors = Registry::default();
    executors.add(store::Numbers);
    State::open(Arc::new(MemoryDisk::default()), Index(0)).unwrap().with_executors(executors).unwrap()
}
