//! VM placement on the real apply path, with workers that follow their assignments late or never. Under any concurrent
//! user requests, no disk has two guests, and none is removed while its guest runs. The workers know volumes by name
//! only, as released versions do.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_control::controller::{self, Services};
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Exit, TaskPhase, reply};
use cairn_model::rules::format::NEWEST;
use cairn_model::time::ClusterTime;
use cairn_simdisk::SimDisk;
use cairn_state::machine::State;
use cairn_state::{command, task};
use proptest::prelude::*;
use prost::Message as _;

const NAME: &str = "machine";
const WORKERS: std::ops::RangeInclusive<u64> = 1..=3;

#[derive(Clone, Debug)]
enum Step {
    Wait {
        ms: u64,
    },
    /// A user starts or changes the VM.
    Put {
        mebibytes: u64,
    },
    Stop {
        remove: bool,
        suspend: bool,
    },
    /// The leader runs its controllers.
    Lead,
    /// A worker renews its lease and acts on its assignments.
    Work {
        worker: u64,
    },
    /// A worker's attempt exits by itself or fails to start.
    End {
        worker: u64,
        reason: Reason,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let reasons = prop::sample::select(vec![Reason::Exited, Reason::NotStarted, Reason::Lost]);
    prop_oneof![
        3 => prop_oneof![1u64..3_000, Just(7_000), Just(15_000)].prop_map(|ms| Step::Wait { ms }),
        3 => (1u64..4).prop_map(|size| Step::Put { mebibytes: size * 32 }),
        2 => (prop::bool::weighted(0.3), any::<bool>()).prop_map(|(remove, suspend)| Step::Stop { remove, suspend }),
        8 => Just(Step::Lead),
        8 => WORKERS.prop_map(|worker| Step::Work { worker }),
        1 => (WORKERS, reasons).prop_map(|(worker, reason)| Step::End { worker, reason }),
    ]
}

/// A worker's actual state.
#[derive(Default)]
struct Host {
    /// The running attempts by token: each one's task and disk.
    runs: BTreeMap<u64, (u64, String)>,
    disks: BTreeSet<String>,
}

struct World {
    state: State,
    time: u64,
    hosts: BTreeMap<u64, Host>,
    /// The worker on which each disk was first used, once the replicated state has recorded it.
    homes: BTreeMap<String, u64>,
    begun: usize,
}

impl World {
    fn new(format: u32) -> Self {
        let state = State::open(SimDisk::new("disk".into()).boot(), Index(0)).unwrap();
        let hosts = WORKERS.map(|id| (id, Host::default())).collect();
        let mut world = Self { state, time: 1, hosts, homes: BTreeMap::new(), begun: 0 };
        let members = WORKERS.map(|id| v1::Member { id, role: v1::MemberRole::Voter.into(), ..v1::Member::default() });
        let change = v1::MemberChange { members: members.collect(), author: String::new() }.encode_to_vec().into();
        world.entry(Body::Members { conf_state: Bytes::new(), change });
        world.apply(Kind::RaiseFormat(v1::RaiseFormat { to: format, members: WORKERS.collect() }));
        world.apply(Kind::SetCalendar(v1::SetCalendar { now_ms: 1_700_000_000_000, ..Default::default() }));
        world
    }

    fn entry(&mut self, body: Body) -> Vec<Bytes> {
        let entry = Entry { index: self.state.applied().0.next(), term: Term(1), body };
        let outcome = self.state.apply(&[entry]).unwrap().pop().unwrap();
        outcome.replies.into_iter().map(|reply| reply.to_vec().into()).collect()
    }

    fn apply(&mut self, kind: Kind) -> Option<reply::Kind> {
        let commands = vec![command::plain("", kind).encode_to_vec().into()];
        let replies = self.entry(Body::Commands { stamp: ClusterTime(self.time), commands });
        v1::Reply::decode(&*replies[0]).unwrap().kind
    }

    fn lead(&mut self) {
        let (head, rows) = self.state.reader().view().unwrap();
        let mut commands = controller::expire(&head, &rows, ClusterTime(head.cluster_time_ms), true).unwrap();
        commands.extend(Services::default().due(&head, &rows, ClusterTime(self.time)).unwrap());
        commands.extend(controller::assign(&head, &rows).unwrap());
        let commands = commands.iter().map(|command| command.encode_to_vec().into()).collect();
        self.entry(Body::Commands { stamp: ClusterTime(self.time), commands });
    }

    fn report(&mut self, task: u64, token: u64, reason: Option<Reason>) {
        let exit = reason.map(|reason| Exit { reason: reason.into(), code: Some(1), ..Exit::default() });
        self.apply(Kind::ReportAttempt(v1::ReportAttempt { task, token, exit, ..v1::ReportAttempt::default() }));
    }

    fn work(&mut self, id: u64) {
        let capacity = v1::Resources { cpu_milli: 1_000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 };
        let volumes = self.hosts[&id].disks.iter().cloned().collect();
        let register =
            v1::RegisterWorker { worker: id, capacity: Some(capacity), understands: 2, volumes, ..Default::default() };
        if let Some(reply::Kind::WorkerLease(lease)) = self.apply(Kind::RegisterWorker(register)) {
            let host = self.hosts.get_mut(&id).unwrap();
            for disk in lease.discard {
                assert!(host.runs.values().all(|(_, used)| *used != disk), "{disk} is removed under its guest");
                host.disks.remove(&disk);
                self.homes.remove(&disk);
            }
        }
        let (_, rows) = self.state.reader().view().unwrap();
        for found in task::of_worker(&rows, NodeId(id)).unwrap() {
            let token = task::current(&found).unwrap().token;
            let disk = found.instance.clone().unwrap().volume;
            let runs = self.hosts[&id].runs.contains_key(&token);
            if found.stop_wanted {
                self.hosts.get_mut(&id).unwrap().runs.remove(&token);
                let reason = if found.suspend_wanted { Reason::Suspended } else { Reason::Stopped };
                self.report(found.id, token, Some(reason));
            } else if !runs && found.phase() == TaskPhase::Assigned {
                let used = self.hosts.values().flat_map(|host| host.runs.values()).any(|(_, used)| *used == disk);
                assert!(!used, "{disk} has two guests");
                assert!(self.homes.get(&disk).is_none_or(|home| *home == id), "{disk} begins anew on worker {id}");
                let host = self.hosts.get_mut(&id).unwrap();
                host.runs.insert(token, (found.id, disk.clone()));
                host.disks.insert(disk.clone());
                self.report(found.id, token, None);
                self.homes.insert(disk, id);
                self.begun += 1;
            }
        }
    }

    fn end(&mut self, id: u64, reason: Reason) {
        let host = self.hosts.get_mut(&id).unwrap();
        if let Some((token, (task, _))) = host.runs.pop_first() {
            self.report(task, token, Some(reason));
        }
    }

    fn step(&mut self, step: &Step) {
        // Each step takes a millisecond, because a disk is named after its VM's creation time.
        self.time += 1;
        match step {
            Step::Wait { ms } => self.time += ms,
            Step::Lead => self.lead(),
            Step::Work { worker } => self.work(*worker),
            Step::End { worker, reason } => self.end(*worker, *reason),
            Step::Stop { remove, suspend } => {
                let (name, remove, suspend) = (NAME.into(), *remove, *suspend);
                self.apply(Kind::StopJob(v1::StopJob { name, remove, suspend, deploy: String::new() }));
            }
            Step::Put { mebibytes } => {
                self.apply(Kind::PutJob(v1::PutJob { spec: Some(machine(*mebibytes << 20)), ..Default::default() }));
            }
        }
    }
}

fn machine(memory_bytes: u64) -> v1::JobSpec {
    let kernel = Some(v1::File { hash: "a".repeat(64), bytes: 1, name: "kernel".into() });
    let guest = v1::Guest { cpu: 1, memory_bytes, kernel, ..v1::Guest::default() };
    let resources = Some(v1::Resources { memory_bytes, ..v1::Resources::default() });
    let task = v1::TaskSpec { command: vec!["emulator".into()], resources, ..v1::TaskSpec::default() };
    let options = Some(v1::TaskOptions { guest: Some(guest), ..v1::TaskOptions::default() });
    let steps = vec![v1::JobStep { task: Some(task), options, ..v1::JobStep::default() }];
    let service = Some(v1::Service { count: 1, ..v1::Service::default() });
    v1::JobSpec { name: NAME.into(), steps, service, ..v1::JobSpec::default() }
}

#[test]
fn an_empty_disk_of_a_failed_start_is_never_booted() {
    // From format 7 on, the worker of a failed start stays the home.
    let mut world = World::new(6);
    let rounds = |world: &mut World, workers: &[u64], count: usize| {
        for _ in 0..count {
            workers.iter().for_each(|worker| world.work(*worker));
            world.lead();
            world.time += 2_000;
        }
    };
    world.step(&Step::Put { mebibytes: 32 });
    while world.begun == 0 {
        rounds(&mut world, &[1], 1);
    }
    world.end(1, Reason::NotStarted);
    world.homes.clear();
    world.time += 15_000;
    rounds(&mut world, &[2], 10);
    let (_, written) = world.hosts[&2].runs.values().next().expect("it runs on the other worker").clone();
    world.work(1);
    world.end(2, Reason::Exited);
    rounds(&mut world, &[1, 2], 10);
    assert_eq!(world.hosts[&2].runs.values().next().map(|(_, disk)| disk), Some(&written));
    assert_eq!(world.hosts[&1].disks, BTreeSet::new(), "the empty disk is removed");
}

#[test]
fn a_successor_follows_the_disk_that_its_predecessor_has_made_late() {
    let mut world = World::new(6);
    // One round retires an instance, and assigns it.
    let (put, work) = (|mebibytes| Step::Put { mebibytes }, || Step::Work { worker: 3 });
    [put(32), Step::Lead, put(64), work(), Step::Lead, work(), Step::Lead].iter().for_each(|step| world.step(step));
    for _ in 0..10 {
        WORKERS.for_each(|worker| world.work(worker));
        world.lead();
        world.time += 2_000;
    }
    assert_eq!((world.begun, world.hosts[&3].runs.len()), (2, 1));
}

#[test]
fn a_successor_does_not_boot_the_disk_that_a_late_failure_has_discarded() {
    let mut world = World::new(6);
    let (put, work) = (|mebibytes| Step::Put { mebibytes }, || Step::Work { worker: 1 });
    [put(32), Step::Lead, work(), put(64), Step::Lead, work()].iter().for_each(|step| world.step(step));
    world.end(1, Reason::NotStarted);
    for _ in 0..10 {
        [Step::Lead, Step::Lead, work(), Step::Wait { ms: 2_000 }].iter().for_each(|step| world.step(step));
    }
    assert_eq!(world.hosts[&1].runs.len(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn a_disk_has_one_guest(steps in prop::collection::vec(step(), 1..120), upgrade_at in 0usize..160) {
        let mut world = World::new(6);
        for (at, step) in steps.iter().enumerate() {
            if at == upgrade_at.saturating_sub(20) {
                world.apply(Kind::RaiseFormat(v1::RaiseFormat { to: NEWEST, members: WORKERS.collect() }));
            }
            world.step(step);
        }
        // After any history, the VM can run again.
        world.step(&Step::Put { mebibytes: 32 });
        let before = world.begun;
        for _ in 0..40 {
            WORKERS.for_each(|worker| world.work(worker));
            world.lead();
            world.time += 2_000;
        }
        let runs = world.hosts.values().flat_map(|host| &host.runs).count();
        assert_eq!(runs, 1, "{} have begun since", world.begun - before);
    }
}
