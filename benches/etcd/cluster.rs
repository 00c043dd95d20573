//! Runs a three-member cluster of etcd or Cairn as child processes.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cairn::proto::etcdserverpb::cluster_client::ClusterClient;
use cairn::proto::etcdserverpb::kv_client::KvClient;
use cairn::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn::proto::etcdserverpb::{Member, MemberListRequest, RangeRequest, StatusRequest};
use tonic::transport::{Channel, Endpoint};

use super::program::Process;

/// Ten thousand workers take minutes to get their tasks.
const PATIENCE: Duration = Duration::from_secs(1_200);

/// A three-member cluster.
pub struct Cluster {
    /// The name of the system under test.
    pub name: &'static str,
    /// The members' client addresses.
    pub endpoints: Vec<String>,
    processes: Vec<Process>,
}

/// Starts a Cairn member. Without `join`, it bootstraps the cluster.
pub fn member(dir: &Path, listen: &str, join: Option<&str>, options: &[String]) -> Process {
    let mut command = super::program::cairn();
    command.args(["start", "--listen", listen, "--keys-quota", "8Gi", "--role", "server", "--data-dir"]).arg(dir);
    match join {
        None => command.arg("--bootstrap"),
        Some(address) => command.args(["--join", address]),
    };
    command.args(options);
    Process::start(command)
}

/// Returns `count` unused loopback addresses.
pub fn free(count: usize) -> Vec<String> {
    // Keep all listeners open together, or the same port may be returned twice.
    let listeners: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect()
}

fn url(address: &str) -> String {
    format!("http://{address}")
}

impl Cluster {
    /// Starts an etcd cluster.
    pub async fn etcd(dir: &Path) -> Self {
        let free = free(6);
        let member = |number: usize| [format!("e{number}"), free[number].clone(), free[number + 3].clone()];
        let members: Vec<[String; 3]> = (0..3).map(member).collect();
        let list: Vec<String> = members.iter().map(|[name, _, peer]| format!("{name}={}", url(peer))).collect();
        let start = |[name, client, peer]: &[String; 3]| {
            let mut command = Command::new(super::peer::program("etcd"));
            command.args(["--name", name, "--data-dir"]).arg(dir.join(name));
            command.args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)]);
            command.args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)]);
            command.args(["--initial-cluster", &list.join(","), "--quota-backend-bytes", "8589934592"]);
            Process::start(command)
        };
        let processes = members.iter().map(start).collect();
        let endpoints = members.into_iter().map(|[_, client, _]| client).collect();
        let mut cluster = Self { name: "etcd", endpoints, processes };
        cluster.ready().await;
        // A single client calls the first member, which in Cairn's cluster is the leader.
        for number in 1..3 {
            let status =
                MaintenanceClient::new(cluster.channel(number)).status(StatusRequest {}).await.unwrap().into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                cluster.endpoints.swap(0, number);
                cluster.processes.swap(0, number);
            }
        }
        cluster
    }

    /// Starts a Cairn cluster.
    pub async fn cairn(dir: &Path, options: &[String]) -> Self {
        Self::of_members(dir, |dir, listen, join| member(dir, listen, join, options)).await
    }

    /// Starts a Cairn cluster whose processes `start` makes, from the arguments of [`member`].
    pub async fn of_members(dir: &Path, start: impl Fn(&Path, &str, Option<&str>) -> Process) -> Self {
        let mut cluster = Self { name: "cairn", endpoints: free(3), processes: Vec::new() };
        for number in 0..3 {
            let first = (number > 0).then(|| cluster.endpoints[0].clone());
            let process = start(&dir.join(format!("n{number}")), &cluster.endpoints[number], first.as_deref());
            cluster.processes.push(process);
            until("a member answers", async || cluster.answers(number).await).await;
        }
        cluster.ready().await;
        cluster
    }

    async fn ready(&self) {
        for number in 0..3 {
            until("all members answer", async || self.answers(number).await).await;
        }
        until("all vote", async || {
            let mut client = ClusterClient::new(self.channel(0));
            let Ok(listed) = client.member_list(MemberListRequest { linearizable: true }).await else { return false };
            let votes = |member: &Member| !member.is_learner && !member.name.is_empty();
            listed.into_inner().members.iter().filter(|member| votes(member)).count() == 3
        })
        .await;
    }

    /// Whether a member answers a linearizable read.
    pub async fn answers(&self, number: usize) -> bool {
        let range = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
        let mut client = KvClient::new(self.channel(number));
        tokio::time::timeout(Duration::from_secs(2), client.range(range)).await.is_ok_and(|answer| answer.is_ok())
    }

    /// A connection to a member.
    pub fn channel(&self, number: usize) -> Channel {
        Endpoint::from_shared(url(&self.endpoints[number % self.endpoints.len()])).unwrap().connect_lazy()
    }

    /// Kills and restarts a member. Returns the time until it answers a read.
    pub async fn restart(&mut self, number: usize) -> Duration {
        let process = &mut self.processes[number];
        process.end();
        let began = Instant::now();
        process.restart();
        until("a member is back", async || self.answers(number).await).await;
        began.elapsed()
    }

    /// Total CPU time of all members, in seconds.
    pub fn processor(&self) -> f64 {
        self.processes.iter().map(|process| seconds(Path::new(&format!("/proc/{}", process.child.id())))).sum()
    }

    /// CPU time of each thread of all members, in seconds.
    pub fn threads(&self) -> BTreeMap<PathBuf, f64> {
        let listed =
            self.processes.iter().flat_map(|process| std::fs::read_dir(format!("/proc/{}/task", process.child.id())));
        listed.flatten().flatten().map(|thread| (thread.path(), seconds(&thread.path()))).collect()
    }

    /// Total resident memory of all members, in bytes.
    pub fn memory(&self) -> u64 {
        let resident = |process: &Process| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.child.id())).unwrap_or_default();
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
            line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0)
        };
        self.processes.iter().map(resident).sum::<u64>() << 10
    }
}

/// CPU time in seconds of the process or thread with this directory under `/proc`.
fn seconds(dir: &Path) -> f64 {
    let stat = std::fs::read_to_string(dir.join("stat")).unwrap_or_default();
    let after = stat.rsplit_once(')').map_or("", |(_, after)| after);
    // Linux reports these times in ticks of 1/100 s.
    after.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
}

pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
