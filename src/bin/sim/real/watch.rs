//! Polls the members' status to track the leader and to check that equal logs produce equal states. The replies feed
//! the simulator's oracles (`sim/oracle/election`, `sim/oracle/digest`).

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn::client::Client;
use cairn::ids::{Address, Index, NodeId, Term};
use cairn::io::Io;
use cairn::proto::v1::StatusReply;
use cairn::time::ClusterTime;
use cairn_sim::load::Loads;
use cairn_sim::oracle::digest::Digests;
use cairn_sim::oracle::election::Elections;
use cairn_sim::oracle::{Evidence, Oracles, Violations};
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Place;
use cairn_sim::record::history::Record;
use cairn_state::format;
use futures_util::future::{join_all, select_all};

/// The timeout of a status request, after which the member counts as unresponsive.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between status requests.
const PERIOD: Duration = Duration::from_millis(50);

/// Collects the status of all members.
pub struct Watch {
    /// The violations found so far.
    pub violations: Violations,
    clients: Vec<Client>,
    seen: Mutex<Seen>,
}

struct Seen {
    /// Only the election and digest oracles are fed from status replies.
    oracles: Oracles,
    /// The cluster time at which a member first reported the newest format.
    newest_since: Option<ClusterTime>,
    /// The last answer of each member; `None` while it gives none.
    latest: Vec<Option<StatusReply>>,
}

impl Watch {
    /// Creates a poller for the members at these addresses.
    pub fn new(io: &Io, members: &[SocketAddr]) -> Result<Arc<Self>, String> {
        let addresses = addresses(members)?;
        let clients =
            addresses.iter().map(|address| Client::new(io.clone(), std::slice::from_ref(address), ASK_TIMEOUT));
        let seen = Seen { oracles: Oracles::all(), newest_since: None, latest: vec![None; members.len()] };
        Ok(Arc::new(Self { violations: Violations::default(), clients: clients.collect(), seen: Mutex::new(seen) }))
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Polls each member independently, forever.
    pub async fn run(&self) -> Infallible {
        let each = (0..self.clients.len()).map(async |place| {
            loop {
                self.ask(place).await;
                tokio::time::sleep(PERIOD).await;
            }
        });
        select_all(each.map(Box::pin)).await.0
    }

    async fn ask(&self, place: Place) -> Option<StatusReply> {
        let status = self.clients[place].status().await.ok();
        let seen = &mut *self.seen();
        if let Some(status) = &status {
            let (id, term) = (NodeId(status.id), Term(status.term));
            if status.role == "leader" {
                seen.oracles.get_mut::<Elections>().on_leader(id, term, &self.violations);
            }
            if status.format == format::NEWEST {
                seen.newest_since.get_or_insert(ClusterTime(status.cluster_time_ms));
            }
            let digests = seen.oracles.get_mut::<Digests>();
            digests.compare(id, Index(status.applied_index), status.digest, &self.violations);
        }
        seen.latest[place].clone_from(&status);
        status
    }

    /// Requests the status of all members concurrently. Returns `None` if any does not reply.
    pub async fn ask_all(&self) -> Option<Vec<StatusReply>> {
        join_all((0..self.clients.len()).map(|place| self.ask(place))).await.into_iter().collect()
    }

    /// The leader according to the latest replies. If several claim to lead, the one with the highest term.
    pub fn leader(&self) -> Option<Place> {
        let seen = self.seen();
        let statuses = seen.latest.iter().enumerate().filter_map(|(place, status)| Some((place, status.as_ref()?)));
        let leaders = statuses.filter(|(_, status)| status.role == "leader");
        leaders.max_by_key(|(_, status)| status.term).map(|(place, _)| place)
    }

    /// The member's id, if it replied to the latest request.
    pub fn id(&self, place: Place) -> Option<NodeId> {
        self.seen().latest[place].as_ref().map(|status| NodeId(status.id))
    }

    /// The number of terms in which a leader was seen.
    pub fn leaders(&self) -> usize {
        self.seen().oracles.get::<Elections>().leaders()
    }

    /// Runs the oracles on the client history.
    pub fn judge(&self, records: &[Record], loads: &Loads) {
        let oracles = &self.seen().oracles;
        // A default plan will do: the oracles need no details of this cluster.
        let plan = Plan::quiet(self.clients.len());
        let evidence = Evidence { plan: &plan, records, loads, oracles, full_disks: &[] };
        oracles.each().for_each(|oracle| oracle.at_end(&evidence, &self.violations));
    }

    /// A cluster time by which the newest format was active, or `None` if no member has reported it.
    pub fn newest_since(&self) -> Option<ClusterTime> {
        self.seen().newest_since
    }

    /// Formats each member's latest status, one per line.
    pub fn describe(&self) -> String {
        let seen = self.seen();
        let lines = seen.latest.iter().enumerate().map(|(place, status)| match status {
            None => format!("\n  member {} is silent", place + 1),
            Some(status) => format!(
                "\n  member {} is {} in term {}, knows {} as leader, has applied {} of {} with digest {:016x}",
                place + 1,
                status.role,
                status.term,
                status.leader,
                status.applied_index,
                status.last_index,
                status.digest
            ),
        });
        lines.collect()
    }
}

/// Converts socket addresses to client endpoints.
pub fn addresses(of: &[SocketAddr]) -> Result<Vec<Address>, String> {
    of.iter().map(|address| address.to_string().parse().map_err(|error| format!("{address}: {error}"))).collect()
}
