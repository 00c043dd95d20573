//! Measures real processes on one node: the latency from submission to start, and the time for many short tasks.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cairn::client::Client;
use cairn::proto::v1::get_task::By;
use cairn::proto::v1::{Resources, TaskPhase, TaskSpec};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::cluster::free;
use super::program::Process;
use super::{client, median_ms, until};

fn task(command: &[&str]) -> TaskSpec {
    let resources = Some(Resources { cpu_milli: 1, memory_bytes: 10 << 20, disk_bytes: 0 });
    TaskSpec { command: command.iter().map(|word| (*word).into()).collect(), resources, ..TaskSpec::default() }
}

pub async fn measure(dir: &Path, count: usize, nomad: Option<&Path>) {
    let address = free(1);
    let mut command = super::program::cairn();
    command.args(["start", "--bootstrap", "--listen", &address[0], "--data-dir"]).arg(dir.join("cairn"));
    let node = Process::start(command);
    let client = client(&address);
    client.run_task(task(&["/bin/true"])).await.unwrap();
    let mut times = Vec::new();
    for _ in 0..51 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        times.push(until_process(&client, dir).await);
    }
    println!("submit to process on an idle node: {:.1} ms", median_ms(times));

    let began = Instant::now();
    let submitted = join_all((0..count).map(|_| client.submit_task(task(&["/bin/true"])))).await;
    let ids: Vec<u64> = submitted.into_iter().map(|reply| reply.unwrap().id).collect();
    until_success(&client, ids.iter().copied()).await;
    let at_once = began.elapsed().as_secs_f64();
    println!("{count} short tasks: {at_once:.2} s");

    let began = Instant::now();
    let mut submit = super::program::cairn();
    submit.args(["task", "submit", "--endpoints", &address[0], "--cpu", "1m", "--memory", "10Mi", "--", "/bin/true"]);
    (0..count).for_each(|_| assert!(submit.output().unwrap().status.success()));
    until_success(&client, (ids.iter().max().unwrap() + 1..).take(count)).await;
    let one_by_one = began.elapsed().as_secs_f64();
    println!("{count} short tasks, each submitted by the command line: {one_by_one:.2} s");
    drop(node);
    if let Some(program) = nomad {
        let theirs = on_nomad(program, dir, count).await.as_secs_f64();
        let [at_once, one_by_one] = [at_once, one_by_one].map(|ours| theirs / ours);
        println!(
            "{count} short tasks as one job of Nomad: {theirs:.2} s, {at_once:.1} and {one_by_one:.1} times as long"
        );
    }
}

async fn until_success(client: &Client, ids: impl Iterator<Item = u64>) {
    for id in ids {
        let phase = async || client.get_task(By::Id(id)).await.unwrap().found.unwrap().phase();
        until("a task succeeds", async || phase().await == TaskPhase::Succeeded).await;
    }
}

/// The task is a shell that opens a FIFO.
async fn until_process(client: &Client, dir: &Path) -> Duration {
    let fifo = dir.join("started");
    assert!(fifo.exists() || Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    let spec = task(&["/bin/sh", "-c", ": > \"$0\"", fifo.to_str().unwrap()]);
    let opened = tokio::task::spawn_blocking(move || std::fs::File::open(fifo).map(|_| Instant::now()));
    let began = Instant::now();
    client.submit_task(spec).await.unwrap();
    opened.await.unwrap().unwrap() - began
}

/// Runs a batch job of `count` allocations on one Nomad agent, which is server and client and has its log on disk.
async fn on_nomad(program: &Path, dir: &Path, count: usize) -> Duration {
    let ports: Vec<u16> = free(3).iter().map(|address| address.rsplit_once(':').unwrap().1.parse().unwrap()).collect();
    let config = json!({
        "data_dir": dir.join("nomad"),
        "bind_addr": "127.0.0.1",
        "advertise": { "http": "127.0.0.1", "rpc": "127.0.0.1", "serf": "127.0.0.1" },
        "ports": { "http": ports[0], "rpc": ports[1], "serf": ports[2] },
        "disable_update_check": true,
        "consul": { "server_auto_join": false, "client_auto_join": false, "auto_advertise": false },
        "server": { "enabled": true, "bootstrap_expect": 1 },
        "client": {
            "enabled": true,
            "network_interface": "lo",
            "cpu_total_compute": 4000,
            "gc_max_allocs": 10 * count,
            "options": {
                "driver.allowlist": "raw_exec",
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
            },
        },
        "plugin": [{ "raw_exec": { "config": { "enabled": true } } }],
    });
    let file = dir.join("nomad.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let mut agent = Command::new(program);
    agent.args(["agent", "-config"]).arg(file);
    let _agent = Process::start(agent);
    let url = |path: &str| format!("http://127.0.0.1:{}/v1/{path}", ports[0]);
    let get = |path: &str| -> Option<Value> {
        serde_json::from_reader(ureq::get(url(path)).call().ok()?.into_body().into_reader()).ok()
    };
    until("Nomad's client is ready", async || get("nodes").is_some_and(|nodes| nodes[0]["Status"] == "ready")).await;
    let run = async |name: &str, count: usize| {
        let resources = json!({ "CPU": 1, "MemoryMB": 10 });
        let task = json!({ "Name": "task", "Driver": "raw_exec", "Config": { "command": "/bin/true" }, "Resources": resources });
        let group = json!({ "Name": "group", "Count": count, "Tasks": [task], "EphemeralDisk": { "SizeMB": 101 } });
        let job = json!({ "Job": { "ID": name, "Type": "batch", "TaskGroups": [group] } });
        let began = Instant::now();
        ureq::post(url("jobs")).send(job.to_string()).unwrap();
        let is_done = |job: Value| job["Summary"]["group"]["Complete"] == count;
        until("Nomad's tasks end", async || get(&format!("job/{name}/summary")).is_some_and(is_done)).await;
        began.elapsed()
    };
    run("first", 1).await;
    run("many", count).await
}
