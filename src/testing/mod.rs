//! Clusters for a program's tests.
//!
//! [`MemoryCluster`] runs real nodes on the test's tokio runtime, in real time, without sockets or files. With the
//! feature `sim`, `Test` runs them and your whole program in virtual time, under faults. `docs/guides/testing.md` teaches it.

mod network;

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::Address;
use cairn_model::io::{Io, MemoryDisk};
use cairn_model::limits::{MEMBERS_MAX, TICK};
use cairn_node::{Node, NodeBuilder, Origin};
use cairn_sdk::client::Client;
#[cfg(feature = "sim")]
pub use cairn_sim::kit::Simulation;
#[cfg(feature = "sim")]
pub use cairn_sim::kit::simulate_with;
#[cfg(feature = "sim")]
pub use cairn_sim::testing::{Sim, SimMachine, Test};

pub use self::network::MemoryNetwork;

/// The timeout of calls, and of the wait for a new cluster's voters.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Members in this process, numbered from 0. Dropping the cluster ends them. [`executor`](crate::executor) has an example.
///
/// A node that cannot continue safely exits the process, as [every node](NodeBuilder::start) does.
pub struct MemoryCluster {
    io: Io,
    members: Vec<Member>,
}

#[derive(Default)]
struct Member {
    disk: Arc<MemoryDisk>,
    node: Option<Node>,
}

fn address(member: usize) -> Address {
    format!("node{member}:7400").parse().expect("a name and a port")
}

impl MemoryCluster {
    /// Starts `count` members with the settings of `configure`, and waits until all of them vote.
    ///
    /// # Errors
    /// `count` is not from 1 to [`MEMBERS_MAX`], or a node does not start.
    pub async fn start(count: usize, configure: impl Fn(NodeBuilder) -> NodeBuilder) -> Result<Self, Fault> {
        if !(1..=MEMBERS_MAX).contains(&count) {
            return Err(Fault::new(format!("number of members {count}: must be from 1 to {MEMBERS_MAX}")));
        }
        let io = Io { network: Arc::new(MemoryNetwork::default()), ..cairn_sys::client_io(None)? };
        let mut cluster = Self { io, members: Vec::new() };
        for member in 0..count {
            cluster.start_node(member, &configure).await?;
            let promoted = async {
                let node = cluster.node(member);
                while !node.status().is_some_and(|it| it.voters.len() > member && it.leader.is_some() && !it.joint) {
                    let _ = cluster.client().promote_member(node.identity().id).await;
                    cluster.io.clock.sleep(TICK / 10).await;
                }
            };
            let late = |_| Fault::new(format!("node {member} has no vote after {TIMEOUT:?}"));
            cluster.io.clock.timeout(TIMEOUT, promoted).await.map_err(late)?;
        }
        Ok(cluster)
    }

    /// A client of all current members, which tries another when one is down.
    pub fn client(&self) -> Client {
        Client::new(self.io.clone(), &self.addresses(), TIMEOUT)
    }

    /// A running member.
    ///
    /// # Panics
    /// If it does not run.
    pub fn node(&self, member: usize) -> &Node {
        let node = self.members.get(member).and_then(|it| it.node.as_ref());
        node.unwrap_or_else(|| panic!("node {member} does not run"))
    }

    /// Stops a member gracefully, if it runs. It keeps its data.
    pub async fn stop_node(&mut self, member: usize) {
        if let Some(node) = self.members.get_mut(member).and_then(|it| it.node.take()) {
            node.stop().await;
        }
    }

    /// Starts or restarts a member on its data, with these settings. The next unused number joins as a new member.
    ///
    /// # Errors
    /// The number is higher than that, or [`NodeBuilder::start`] fails.
    pub async fn start_node(
        &mut self,
        member: usize,
        configure: impl FnOnce(NodeBuilder) -> NodeBuilder,
    ) -> Result<(), Fault> {
        match self.members.len() {
            next if member > next => return Err(Fault::new(format!("node {member}: must be from 0 to {next}"))),
            next if member == next => self.members.push(Member::default()),
            _ => self.stop_node(member).await,
        }
        let disk = Arc::new(self.members[member].disk.copy());
        self.members[member].disk = disk.clone();
        let io = Io { disk, network: self.io.network.clone(), ..cairn_sys::client_io(None)? };
        let origin = if member == 0 { Origin::Bootstrap } else { Origin::Join(self.addresses()) };
        self.members[member].node =
            Some(configure(NodeBuilder::new(io, address(member)).origin(origin)).start().await?);
        Ok(())
    }

    fn addresses(&self) -> Vec<Address> {
        (0..self.members.len()).map(address).collect()
    }
}
