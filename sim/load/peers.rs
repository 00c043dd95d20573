//! Load and oracle: in some runs, servers with one list of peers are started, killed, wiped and cut off in any order.
//!
//! - No server starts in one cluster while another server's disk belongs to a different one, however many are wiped.
//! - If less than half of them were wiped since all have voted, all vote again by themselves, and no write is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Io, RngStream};
use cairn_model::proto::v1::MemberRole;
use cairn_node::{Identity, NodeBuilder, Role};
use cairn_sdk::client::Client;

use super::Load;
use crate::host::timer::sleep;
use crate::host::world::{CLEAN_CUT, Down, Host, World};
use crate::oracle::jobs::Patience;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const STEPS: usize = 40;
const CALL_MAX: Duration = Duration::from_secs(2);
const SETTLED_MAX: Duration = Duration::from_secs(120);

pub(crate) struct Peers;

#[async_trait(?Send)]
impl Load for Peers {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Peers) {
            return Ok(());
        }
        let world = run.cluster.world.clone();
        let mut rng = run.rng("operator of peers");
        let hosts = Vec::from_iter((0..*rng.pick(&[3, 3, 5])).map(|_| world.host()));
        let (io, node) = world.host().boot();
        let mut drill = Drill {
            world,
            io,
            peers: hosts.iter().map(|host| host.address(0)).collect(),
            hosts: hosts.clone(),
            is_reckless: rng.chance(300),
            rng,
            members: Arc::default(),
            running: BTreeSet::new(),
            isolated: BTreeSet::new(),
            ever_started: BTreeSet::new(),
            wiped: BTreeSet::new(),
            written: Vec::new(),
        };
        let operate = async move {
            let result = drill.run().await.map_err(|why| format!("peers do not keep one cluster: {why}"));
            drill.hosts.iter().for_each(|host| host.down(Down::Power(CLEAN_CUT)));
            result
        };
        run.cluster.drill_under_brief_faults(&hosts, run.ask(node.spawn(operate))).await
    }
}

/// Servers are named by their place in `hosts`.
struct Drill {
    world: Arc<World>,
    io: Io,
    hosts: Vec<Arc<Host>>,
    peers: Vec<Address>,
    /// The operator may wipe a majority, after which only the first rule holds.
    is_reckless: bool,
    rng: RngStream,
    /// What each server has started as, since it was last wiped.
    members: Arc<Mutex<BTreeMap<usize, Identity>>>,
    running: BTreeSet<usize>,
    isolated: BTreeSet<usize>,
    ever_started: BTreeSet<usize>,
    /// The servers that may have lost a vote since all have voted.
    wiped: BTreeSet<usize>,
    /// The keys of acknowledged writes.
    written: Vec<String>,
}

impl Drill {
    async fn run(&mut self) -> Result<(), BoxError> {
        for step in 0..STEPS {
            let server = self.rng.range(0, self.hosts.len() as u64) as usize;
            match self.rng.range(0, 20) {
                0..=4 => self.start(server),
                5..=7 => (0..self.hosts.len()).for_each(|server| self.start(server)),
                8 => self.stop(server, Down::Kill),
                9 => self.stop(server, Down::Power(CLEAN_CUT)),
                10..=12 => self.wipe(server),
                13 => self.set_isolated(server, true),
                14 | 15 => self.set_isolated(server, false),
                16..=18 => self.write(format!("key {step}")).await,
                _ => self.settle().await?,
            }
            let millis_max = *self.rng.pick(&[5, 300, 3_000]);
            sleep(Duration::from_millis(self.rng.range(0, millis_max))).await;
        }
        self.settle().await
    }

    fn start(&mut self, server: usize) {
        if !self.running.insert(server) {
            return;
        }
        self.ever_started.insert(server);
        let (io, node) = self.hosts[server].boot();
        let builder = NodeBuilder::new(io, self.peers[server].clone()).peers(self.peers.clone()).role(Role::Server);
        let (members, world) = (self.members.clone(), self.world.clone());
        node.spawn(async move {
            let violations = &world.ledger.violations;
            let node = match builder.start().await {
                Ok(node) => node,
                Err(fault) => return violations.add("a peer always starts", fault.to_string()),
            };
            let own = node.identity();
            let clusters = {
                let mut members = members.lock().unwrap();
                members.insert(server, own);
                BTreeSet::from_iter(members.values().map(|member| member.cluster))
            };
            if clusters.len() > 1 {
                violations
                    .add("peers found no second cluster", format!("server {server} is {own:?}, among {clusters:?}"));
            }
            std::future::pending::<()>().await;
        });
    }

    fn stop(&mut self, server: usize, how: Down) {
        if self.running.remove(&server) {
            self.hosts[server].down(how);
        }
    }

    fn wipe(&mut self, server: usize) {
        // A cluster cannot exist before all servers have run.
        if self.ever_started.len() == self.hosts.len() {
            let count = self.wiped.len() + usize::from(!self.wiped.contains(&server));
            if count > self.hosts.len() / 2 && !self.is_reckless {
                return;
            }
            self.wiped.insert(server);
        }
        self.stop(server, Down::Power(CLEAN_CUT));
        self.hosts[server].disk.wipe();
        self.members.lock().unwrap().remove(&server);
        if self.rng.chance(500) {
            self.start(server);
        }
    }

    fn set_isolated(&mut self, server: usize, is_cut: bool) {
        // The network counts the cuts of a link.
        let has_changed = if is_cut { self.isolated.insert(server) } else { self.isolated.remove(&server) };
        if !has_changed {
            return;
        }
        let id = self.hosts[server].id;
        for other in self.hosts.iter().filter(|other| other.id != id) {
            self.world.network.set_cut(id, other.id, is_cut);
            self.world.network.set_cut(other.id, id, is_cut);
        }
    }

    /// A new client for each call, because the peers may have had another cluster before.
    fn client(&self) -> Client {
        Client::new(self.io.clone(), &self.peers, CALL_MAX)
    }

    async fn write(&mut self, key: String) {
        if self.client().put(&key, "", None).await.is_ok() {
            self.written.push(key);
        }
    }

    /// Ends all faults, and checks that the cluster becomes whole.
    async fn settle(&mut self) -> Result<(), BoxError> {
        for server in 0..self.hosts.len() {
            self.set_isolated(server, false);
            self.start(server);
        }
        if self.wiped.len() > self.hosts.len() / 2 {
            // A second cluster would have appeared by then.
            sleep(Duration::from_secs(10)).await;
            return Ok(());
        }
        let patience = Patience::begin(SETTLED_MAX);
        while !self.do_all_vote().await {
            patience.pause("not all peers vote").await?;
        }
        self.wiped.clear();
        let client = self.client().with_timeout(SETTLED_MAX);
        let found = client.list("key ").await?;
        match self.written.iter().find(|key| found.iter().all(|it| it.key != key.as_bytes())) {
            Some(lost) => Err(format!("the write of {lost:?} is lost").into()),
            None => Ok(()),
        }
    }

    async fn do_all_vote(&self) -> bool {
        let Ok(status) = self.client().status().await else { return false };
        let voters = status.members.iter().flat_map(|row| &row.member).filter(|it| it.role() == MemberRole::Voter);
        let started = BTreeSet::from_iter(self.members.lock().unwrap().values().map(|member| member.id.0));
        started.len() == self.hosts.len() && !status.joint && BTreeSet::from_iter(voters.map(|it| it.id)) == started
    }
}
