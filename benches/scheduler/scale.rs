//! One cluster size: placements, idle cost, a backlog, and a change of leader.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairn::client::Client;
use cairn::proto::v1::{JobSpec, JobStep, Resources, Service, TaskSpec};
use futures_util::{StreamExt, stream};

use super::cluster::Cluster;
use super::workers::Fleet;
use super::{client, median_ms, until};

const SERVICE_INSTANCES: u64 = 500;
const BACKLOG: u64 = 10_000;
const IDLE: Duration = Duration::from_secs(10);

fn task(cpu_milli: u64) -> TaskSpec {
    let resources = Some(Resources { cpu_milli, memory_bytes: 64 << 20, disk_bytes: 0 });
    TaskSpec { command: vec!["true".into()], resources, ..TaskSpec::default() }
}

fn service(number: u64) -> JobSpec {
    let service = Service { count: SERVICE_INSTANCES as u32, spread: "zone".into(), ..Service::default() };
    let steps = vec![JobStep { task: Some(task(50 + number % 4 * 25)), ..JobStep::default() }];
    JobSpec { name: format!("service-{number}"), steps, service: Some(service), ..JobSpec::default() }
}

/// The CPUs that all members use while nothing changes.
async fn idle(cluster: &Cluster) -> f64 {
    tokio::time::sleep(IDLE / 2).await;
    let before = cluster.processor();
    tokio::time::sleep(IDLE).await;
    (cluster.processor() - before) / IDLE.as_secs_f64()
}

/// The time from a submission until its worker has heard of it.
async fn place_one(client: &Client, fleet: &Fleet) -> Duration {
    let (began, mut assigned) = (Instant::now(), fleet.assigned.subscribe());
    client.submit_task(task(10)).await.unwrap();
    assigned.changed().await.unwrap();
    began.elapsed()
}

async fn latency_ms(client: &Client, fleet: &Fleet) -> f64 {
    median_ms(stream::iter(0..101).then(|_| place_one(client, fleet)).collect().await)
}

/// Prints the figures, and returns the members' CPU time for one placement.
pub async fn measure(dir: &Path, workers: u64, each: u64) -> f64 {
    let mut cluster = Cluster::cairn(dir, &[]).await;
    let (client, began) = (client(&cluster.endpoints), Instant::now());
    let (fleet, _running) = Fleet::join(&cluster, workers).await;
    until("all workers register", async || fleet.registered.load(Ordering::Relaxed) >= workers).await;
    println!("{workers} workers have joined in {:.1} s", began.elapsed().as_secs_f64());
    let empty = idle(&cluster).await;
    println!("  idle without tasks: {empty:.2} CPUs and {} MiB, of three members", cluster.memory() >> 20);

    let services = (workers * each).div_ceil(SERVICE_INSTANCES);
    let (instances, began, before) = (services * SERVICE_INSTANCES, Instant::now(), cluster.processor());
    let put = |number| client.put_job(service(number), None);
    stream::iter(0..services).map(put).buffer_unordered(16).for_each(async |put| _ = put.unwrap()).await;
    until("all instances are placed", async || *fleet.assigned.borrow() >= instances).await;
    let (seconds, spent) = (began.elapsed().as_secs_f64(), cluster.processor() - before);
    let (rate, cost) = (instances as f64 / seconds, (spent - empty * seconds) / instances as f64);
    println!("  {instances} instances placed in {seconds:.1} s: {rate:.0} a second");
    let (beyond, with) = (cost * 1e6, spent * 1e6 / instances as f64);
    println!("  CPU time for each: {beyond:.0} µs beyond the idle load, {with:.0} µs with it");

    let began = Instant::now();
    fleet.start_programs();
    until("all instances start", async || fleet.started.load(Ordering::Relaxed) >= instances).await;
    println!("  starts recorded: {:.0} a second", instances as f64 / began.elapsed().as_secs_f64());
    println!("  idle with tasks: {:.2} CPUs and {} MiB", idle(&cluster).await, cluster.memory() >> 20);
    println!("  instances replaced because renewals were late: {}", *fleet.assigned.borrow() - instances);

    let alone = latency_ms(&client, &fleet).await;
    // Each has another size, so that no failure speaks for another task.
    let submit = |number| client.submit_task(task(4_000 + number));
    stream::iter(1..=BACKLOG).map(submit).buffer_unordered(128).for_each(async |it| drop(it.unwrap())).await;
    let behind = latency_ms(&client, &fleet).await;
    println!("  submit to worker: {alone:.1} ms; behind {BACKLOG} tasks that fit nowhere {behind:.1} ms");

    let status = client.status().await.unwrap();
    let leader = status.members.iter().filter_map(|it| it.member.as_ref()).find(|member| member.id == status.leader);
    let leader = cluster.endpoints.iter().position(|address| *address == leader.unwrap().address).unwrap();
    // `restart` kills before its first await, so the submission follows the kill.
    let (_, placed) = tokio::join!(cluster.restart(leader), place_one(&client, &fleet));
    println!("  from killing the leader to the next placement: {:.1} s", placed.as_secs_f64());
    println!("  leases lost: {}", fleet.registered.load(Ordering::Relaxed) - workers);
    cost
}
