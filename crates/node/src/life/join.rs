//! Joins a node to its cluster, detects duplicates of a member, and announces address changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::headers::LEADER_HINT;
use cairn_model::ids::{Address, ClusterId, NodeId};
use cairn_model::io::{Channel, Io};
use cairn_model::limits::{CONTROL_PERIOD, RECONNECT_PAUSE_MAX, REQUEST_TIMEOUT};
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::cluster_server::Cluster;
use cairn_model::proto::v1::{
    ExecutorVersion, HeardReply, HeardRequest, JoinReply, JoinRequest, MemberRole, MoveRequest, StatusReply,
    StatusRequest,
};
use cairn_raft::log::Identity;
use cairn_server::{Server, internal};
use cairn_state::member;
use futures_util::future::join_all;
use tonic::{Code, Request, Status};

use crate::api::ClusterService;

/// How long a node keeps trying to join.
const PATIENCE: Duration = Duration::from_secs(60);

/// The number of failed address announcements before the first warning, and between later warnings.
const WARN_FIRST: u32 = 6;
const WARN_EVERY: u32 = 64;
/// Timeout of a starting member's concurrent calls to its peers.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(500);
/// Pauses between checks whether peers receive frames under this member's id. Each spans several heartbeat responses.
const HEARD_PAUSES: [Duration; 3] = [Duration::from_millis(350), Duration::from_secs(1), Duration::from_secs(1)];

/// The role in which a node joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joins {
    /// Replicates the state, and becomes a voter unless it is a standby.
    Server {
        /// It stays a learner until it is promoted.
        standby: bool,
        /// The newest state format that the node supports.
        format: u32,
    },
    /// It runs tasks and keeps no state.
    Worker {
        /// It has no certificate of its own.
        wants_certificate: bool,
    },
}

/// Sends a join request to `seeds`, following leader hints, until one answers. The request is idempotent for a `uuid`,
/// so a retry after a lost reply is safe.
///
/// # Errors
/// The cluster refused, or no member answered in time.
pub(crate) async fn join(
    io: &Io,
    seeds: &[Address],
    uuid: &[u8; 16],
    address: &Address,
    joins: Joins,
    executors: &[ExecutorVersion],
) -> Result<JoinReply, Fault> {
    ask(io, seeds, uuid, address, joins, executors).await?
}

/// Like `join`, with the cluster's refusal as the inner error. After an outer error, the request may have taken effect.
pub(crate) async fn ask(
    io: &Io,
    seeds: &[Address],
    uuid: &[u8; 16],
    address: &Address,
    joins: Joins,
    executors: &[ExecutorVersion],
) -> Result<Result<JoinReply, Fault>, Fault> {
    let request = request(uuid, address, joins, executors);
    let seeds: Vec<&Address> = seeds.iter().filter(|seed| *seed != address).collect();
    if seeds.is_empty() {
        return Err(Fault::new(format!(
            "{address} is this node itself: to join, name a member of the cluster; to found one, run: cairn init"
        )));
    }
    let deadline = io.clock.now() + PATIENCE;
    let mut hints: VecDeque<Address> = VecDeque::new();
    let mut turn = 0;
    let (mut last, mut told) = (String::from("no member was contacted"), String::new());
    while io.clock.now() < deadline {
        let hinted = hints.pop_front();
        let target = hinted.clone().unwrap_or_else(|| {
            turn += 1;
            seeds[(turn - 1) % seeds.len()].clone()
        });
        match ask_once(io, &target, &request).await {
            Ok(answer) => return Ok(answer),
            Err(Retry { why, leader }) => {
                last = why;
                // A follower that names its leader is no reason to warn.
                if hinted.is_none()
                    && let Some(leader) = leader
                {
                    hints.push_back(leader);
                    continue;
                }
            }
        }
        if last != told {
            tracing::warn!(
                why = last,
                "could not join yet; retrying. A new cluster needs `cairn init` on one machine, and either all members use TLS or none"
            );
            told.clone_from(&last);
        }
        if hints.is_empty() {
            io.clock.sleep(RECONNECT_PAUSE_MAX / 4).await;
        }
    }
    Err(Fault::new(format!("could not join the cluster within {PATIENCE:?}; the last error: {last}")))
}

pub(crate) fn request(uuid: &[u8; 16], address: &Address, joins: Joins, executors: &[ExecutorVersion]) -> JoinRequest {
    let (role, standby, format) = match joins {
        Joins::Server { standby, format } => (MemberRole::Unspecified, standby, format),
        // A worker has no state, so it has no format.
        Joins::Worker { .. } => (MemberRole::Worker, false, 0),
    };
    JoinRequest {
        uuid: uuid.to_vec().into(),
        address: address.to_string(),
        role: role.into(),
        standby,
        format,
        executors: executors.to_vec(),
        wants_certificate: joins == Joins::Worker { wants_certificate: true },
        replaces: false,
    }
}

/// A join request that was neither granted nor refused.
pub(crate) struct Retry {
    pub(crate) why: String,
    pub(crate) leader: Option<Address>,
}

/// Sends a join request to one member. The inner error is the cluster's refusal.
pub(crate) async fn ask_once(
    io: &Io,
    target: &Address,
    request: &JoinRequest,
) -> Result<Result<JoinReply, Fault>, Retry> {
    let mut client = ClusterClient::new(io.network.connect(target));
    let mut request = Request::new(request.clone());
    request.set_timeout(REQUEST_TIMEOUT);
    let status = match io.clock.timeout(REQUEST_TIMEOUT, client.join(request)).await {
        Ok(Ok(reply)) => return Ok(Ok(reply.into_inner())),
        Ok(Err(status)) => status,
        Err(_) => return Err(Retry { why: format!("{target}: no answer within {REQUEST_TIMEOUT:?}"), leader: None }),
    };
    match status.code() {
        Code::FailedPrecondition
        | Code::AlreadyExists
        | Code::InvalidArgument
        | Code::Unauthenticated
        | Code::PermissionDenied => {
            Ok(Err(Fault::new(format!("the cluster at {target} refused this node: {}", status.message()))))
        }
        _ => Err(Retry {
            why: format!("{target}: {}", cairn_model::io::ChannelError::explain(&status)),
            leader: status.metadata().get(LEADER_HINT).and_then(|value| value.to_str().ok()?.parse().ok()),
        }),
    }
}

/// The addresses that a starting member uses to detect a duplicate of itself.
pub struct Whereabouts {
    /// The member's current address.
    pub own: Address,
    /// The member's address according to its local state.
    pub known: Option<Address>,
    /// The last known addresses of its peers.
    pub others: BTreeSet<Address>,
    /// The addresses given with `--join`.
    pub seeds: Vec<Address>,
}

/// Checks that this member is not already running from another copy of its data. A duplicate would answer at the
/// member's known address, or peers would receive its frames. Also checks that the seeds belong to this member's
/// cluster, which catches a mix-up of clusters.
///
/// # Errors
/// The member runs elsewhere, or a seed belongs to another cluster.
pub(crate) async fn check_alone(io: &Io, identity: Identity, at: Whereabouts) -> Result<(), Fault> {
    let Whereabouts { own, known, mut others, seeds } = at;
    let runs = |place: &Address, how: &str| {
        Fault::new(format!(
            "member {} runs at {place} already, {how}; {} is a copy of its data. To move the member, stop it there first; to add \
             another, start with a new data directory and --join",
            identity.id,
            io.disk.describe()
        ))
    };
    others.extend(seeds.iter().cloned());
    others.remove(&own);
    let mut before = heard(io, identity.id, &others).await;
    for seed in &seeds {
        if let Some(HeardReply { cluster_id, .. }) = before.get(seed)
            && *cluster_id != identity.cluster.0
        {
            return Err(Fault::new(format!(
                "{} holds member {} of cluster {}, and {seed} is of cluster {}: choose the right one with --data-dir, or leave \
                 the old cluster with `cairn reset`, which keeps volumes",
                io.disk.describe(),
                identity.id,
                identity.cluster.hex(),
                ClusterId(*cluster_id).hex()
            )));
        }
    }
    // A peer's old address may belong to another cluster by now.
    before.retain(|_, reply| reply.cluster_id == identity.cluster.0);
    // The duplicate may be among the nodes just asked: the state of a newly joined member lacks its own address.
    if let Some((place, _)) = before.iter().find(|(_, reply)| reply.id == identity.id.0) {
        return Err(runs(place, "where it answers"));
    }
    // A duplicate without a leader sends its peers nothing, but still answers calls.
    let told = before.values().flat_map(|reply| [&reply.address, &reply.known]);
    let told = told.filter_map(|address| address.parse::<Address>().ok());
    let places: BTreeSet<Address> = told.chain(known).filter(|place| *place != own).collect();
    for place in &places {
        if who(io, place).await == Some((identity.cluster, identity.id)) {
            return Err(runs(place, "where it answers"));
        }
    }
    if before.is_empty() {
        return Ok(());
    }
    // Frames sent before this member went down may still arrive. Only continued traffic proves a duplicate.
    for pause in HEARD_PAUSES {
        io.clock.sleep(pause).await;
        let mut now = heard(io, identity.id, &others).await;
        now.retain(|_, reply| reply.cluster_id == identity.cluster.0);
        let goes_on = |(other, reply): (&Address, &HeardReply)| {
            let more = before.get(other).is_some_and(|before| reply.frames > before.frames);
            more.then(|| (other.clone(), reply.address.clone()))
        };
        match now.iter().find_map(goes_on) {
            None => return Ok(()),
            Some((other, at)) if pause == HEARD_PAUSES[HEARD_PAUSES.len() - 1] => {
                return match at.parse::<Address>() {
                    Ok(place) => Err(runs(&place, &format!("as the member at {other} reports"))),
                    Err(error) => Err(Fault::new(format!("{other} reports this member at {at}: {error}"))),
                };
            }
            Some(_) => before = now,
        }
    }
    Ok(())
}

/// Asks each peer what it has received from member `id`. Omits peers that do not answer.
pub(crate) async fn heard(io: &Io, id: NodeId, others: &BTreeSet<Address>) -> BTreeMap<Address, HeardReply> {
    let ask = |other: &Address| {
        let mut client = ClusterClient::new(io.network.connect(other));
        async move { io.clock.timeout(OTHERS_TIMEOUT, client.heard(HeardRequest { id: id.0, digest_index: 0 })).await }
    };
    let answers = join_all(others.iter().map(ask)).await;
    let answered = |(other, answer): (&Address, _)| match answer {
        Ok(Ok(reply)) => Some((other.clone(), tonic::Response::into_inner(reply))),
        _ => None,
    };
    others.iter().zip(answers).filter_map(answered).collect()
}

/// The cluster id and node id of the node at an address.
async fn who(io: &Io, address: &Address) -> Option<(ClusterId, NodeId)> {
    status(io, io.network.connect(address)).await.map(|status| (ClusterId(status.cluster_id), NodeId(status.id)))
}

/// Fetches a node's status; `None` on an error or a timeout.
pub(crate) async fn status(io: &Io, channel: Channel) -> Option<StatusReply> {
    let mut client = ClusterClient::new(channel);
    let reply = io.clock.timeout(OTHERS_TIMEOUT, client.status(StatusRequest { servers_only: true })).await;
    Some(reply.ok()?.ok()?.into_inner())
}

/// Identifies the member at each seed, and gives the Raft transport that address.
async fn discover(server: &Server, seeds: &[Address]) {
    for seed in seeds {
        if let Some((cluster, id)) = who(&server.io, seed).await
            && cluster == server.identity.cluster
        {
            server.raft.introduce(id, seed.clone());
        }
    }
}

/// After this many rounds without a leader, a member announces its address even if its local state already has it.
const LOST_ROUNDS: u32 = 6;

/// Keeps this member's address current in the cluster. If the peers have moved too, and none is at its known address,
/// it rediscovers them through `seeds`.
pub(crate) async fn announce(server: Arc<Server>, uuid: [u8; 16], address: Address, seeds: Vec<Address>) {
    let id = server.identity.id;
    let request = MoveRequest { id: id.0, uuid: uuid.to_vec().into(), address: address.to_string() };
    let (mut failures, mut lost) = (0u32, 0u32);
    loop {
        server.io.clock.sleep(CONTROL_PERIOD).await;
        lost = if server.raft.status().leader.is_none() { lost.saturating_add(1) } else { 0 };
        // All peers may have moved while this member was down, and none will call it if it was removed. Discovery comes
        // first, because calls to stale addresses are slow to fail.
        if lost > 0 || failures > 0 {
            discover(&server, &seeds).await;
        }
        match server.address_of(id) {
            // After a long time without a leader, the address in the local state may be stale.
            Ok(known) if known.as_ref() == Some(&address) && lost < LOST_ROUNDS => {
                failures = 0;
            }
            // Also announce if the local state lacks this member: the registered address is then unknown.
            Ok(known) => {
                if let Err(status) = move_to(&server, &request, &seeds).await {
                    failures = failures.wrapping_add(1);
                    if failures % WARN_EVERY == WARN_FIRST && known.as_ref() != Some(&address) {
                        let why = status.message();
                        tracing::warn!(why, "could not announce this member's address yet; retrying");
                    }
                }
            }
            Err(_) if server.reader.check().is_err() => {}
            Err(status) => tracing::error!(why = status.message(), "the state cannot be read"),
        }
    }
}

async fn move_to(server: &Arc<Server>, request: &MoveRequest, seeds: &[Address]) -> Result<(), Status> {
    if server.leads() {
        return ClusterService(server.clone()).r#move(Request::new(request.clone())).await.map(|_| ());
    }
    let leader = server.raft.status().leader.map(|id| server.address_of(id)).transpose()?.flatten();
    // Any peer that has not moved knows the leader's current address.
    let (_, rows) = server.reader.view().map_err(internal)?;
    let others = member::servers(&rows).map_err(internal)?.into_iter();
    let others = others.filter(|member| member.id != request.id);
    let others: Vec<Address> = others.filter_map(|member| member.address.parse().ok()).collect();
    drop(rows);
    let mut last = Status::unavailable("no leader is known");
    let mut asked = BTreeSet::new();
    for target in leader.iter().chain(seeds).chain(&others).filter(|target| asked.insert((*target).clone())) {
        let mut client = ClusterClient::new(server.connect(target));
        match server.io.clock.timeout(REQUEST_TIMEOUT, client.r#move(request.clone())).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(status)) => last = status,
            Err(_) => last = Status::unavailable(format!("no answer from {target}")),
        }
    }
    Err(last)
}
