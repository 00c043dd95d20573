//! The time that a worker takes to prepare a package does not count against an update's deadline.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cairn_control::controller::{self, Services};
use cairn_harness::Cluster;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Task};
use cairn_model::time::ClusterTime;
use cairn_state::{format, job, task, worker};

const WORKER: u64 = 2;
const DEADLINE_MS: u64 = 12_000;

/// An exclusive service, whose instance stops before its successor starts. A file's hash consists of one digit.
fn put(cluster: &mut Cluster, digit: &str) {
    let file = v1::File { hash: digit.repeat(64), bytes: 1, ..Default::default() };
    let artifact = v1::Artifact { name: "program".into(), file: Some(file), ..Default::default() };
    let package = v1::Package { artifacts: vec![artifact], ..Default::default() };
    let step = v1::JobStep {
        task: Some(v1::TaskSpec { command: vec!["program".into()], ..Default::default() }),
        options: Some(v1::TaskOptions { package: Some(package), ..Default::default() }),
        ..Default::default()
    };
    let update = v1::Update { deadline_ms: DEADLINE_MS, ..Default::default() };
    let service = v1::Service { count: 1, exclusive: true, update: Some(update), ..Default::default() };
    let spec = v1::JobSpec { name: "web".into(), steps: vec![step], service: Some(service), ..Default::default() };
    cluster.execute(Kind::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() }));
}

fn live(cluster: &Cluster) -> Vec<Task> {
    let mut tasks = Vec::new();
    task::each_live(&cluster.view().1, |task| tasks.push(task)).unwrap();
    tasks
}

/// The worker renews its lease, and reports its attempts as running and healthy, or as stopped if that is wanted.
fn report(cluster: &mut Cluster) {
    let capacity = Some(v1::Resources { cpu_milli: 4_000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    let offer = v1::RegisterWorker { worker: WORKER, life: 1, understands: 100, capacity, ..Default::default() };
    cluster.execute(match worker::find(&cluster.view().1, NodeId(WORKER)).unwrap() {
        Some(row) => Kind::RenewWorker(v1::RenewWorker { worker: WORKER, epoch: row.epoch, ..Default::default() }),
        None => Kind::RegisterWorker(offer),
    });
    let epoch = worker::find(&cluster.view().1, NodeId(WORKER)).unwrap().unwrap().epoch;
    for task in live(cluster) {
        let Some(token) = task::current(&task).map(|attempt| attempt.token) else { continue };
        let stopped = v1::Exit { reason: v1::exit::Reason::Stopped.into(), ..Default::default() };
        let exit = task.stop_wanted.then_some(stopped);
        let report = v1::ReportAttempt { task: task.id, token, exit, ..Default::default() };
        cluster.execute(Kind::ReportAttempt(report));
        if task.instance.is_some_and(|instance| !instance.healthy) {
            let changes = vec![v1::HealthChange { task: task.id, token, healthy: true, trouble: String::new() }];
            let report = v1::ReportHealth { worker: WORKER, epoch, changes, ..Default::default() };
            cluster.execute(Kind::ReportHealth(report));
        }
    }
}

fn run(cluster: &mut Cluster, seconds: u64, is_heard: bool) {
    for _ in 0..seconds {
        cluster.wait(Duration::from_secs(1));
        if is_heard {
            report(cluster);
        }
        let (head, rows) = cluster.view();
        let mut due = Services::default().due(&head, &rows, ClusterTime(cluster.now_ms)).unwrap();
        due.extend(controller::assign(&head, &rows).unwrap());
        due.iter().for_each(|command| drop(cluster.execute_command(command)));
    }
}

#[test]
fn a_worker_that_falls_silent_during_a_long_download_rolls_no_update_back() {
    let mut cluster = Cluster::new(format::NEWEST);
    put(&mut cluster, "1");
    run(&mut cluster, 15, true);
    put(&mut cluster, "2");
    run(&mut cluster, 2 * DEADLINE_MS / 1_000, true);
    let preparation = |cluster: &Cluster| live(cluster).into_iter().find(|task| task.prepares_on == WORKER).unwrap();
    let first = preparation(&cluster).id;

    // The worker is heard again at once, so the update never halts, which would start a new deadline too.
    for _ in 0..10 {
        if !preparation(&cluster).stop_wanted {
            run(&mut cluster, 1, false);
        }
    }
    run(&mut cluster, 5, true);

    let job = job::find(&cluster.view().1, "web").unwrap().unwrap();
    assert_eq!((job.good_version, job.version), (1, 2));
    assert_ne!(preparation(&cluster).id, first, "the silence was too short to end the preparation");
}
