//! Gives an empty server its cluster from a list of peers, which is the same on all servers and at every start.
//!
//! The server asks all peers, again and again, and does the first of these that applies:
//!
//! 1. A peer's cluster has this server among its founders. The server takes its place there, which needs no leader.
//! 2. A peer has a cluster, and no member's list lacks this server. The server joins, and the leader removes the member that
//!    had its address.
//! 3. All peers are empty and have the same list, and this server has the lowest address. It founds a cluster in which
//!    all of them vote. So nothing commits until a majority of the list has stored that cluster.
//!
//! Silence, an error and another list are never "empty".
//!
//! **Why is there never a second cluster?** The founder asks twice, and needs the same uuids in both rounds. A uuid never
//! loses its cluster, so all peers were empty at one instant between the rounds. An earlier cluster can then survive only
//! in a reply that is on its way. A server therefore discards the replies to what it has asked before a final inquiry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::error::{Fault, Repeats};
use cairn_model::ids::Address;
use cairn_model::io::{ChannelError, Handler, Io, Listener, Shown, TOKEN_NEEDED, handler_of, refused};
use cairn_model::limits::TICK;
use cairn_model::problems::RUNBOOKS;
use cairn_model::proto::v1::founding_server::{Founding, FoundingServer};
use cairn_model::proto::v1::{InquireReply, InquireRequest, JoinReply, JoinRequest, Member, MemberRole};
use cairn_server::forward::not_done;
use futures_util::future::join_all;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use super::join;
use super::join::Retry;
use crate::Serving;
use crate::api::grpc::founding::{INQUIRE, inquire};

const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// Servers that start together wait for each other briefly, which needs no warning.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// What each other peer has answered.
type Answers = BTreeMap<Address, Result<InquireReply, Status>>;

/// Checks a list of peers against the number of voters.
pub(crate) fn check(peers: &[Address], voters_max: usize) -> Result<(), Fault> {
    if peers.len() > voters_max {
        return Err(Fault::new(format!(
            "peers: {} addresses; at most {voters_max}, because all of them vote. Further servers can join",
            peers.len()
        )));
    }
    let mut seen = BTreeSet::new();
    for peer in peers {
        if peer.is_unspecified() || peer.port() == 0 {
            return Err(Fault::new(format!("peers: other nodes cannot reach a server at {peer}")));
        }
        if !seen.insert(peer) {
            return Err(Fault::new(format!("peers: {peer} is listed twice")));
        }
    }
    Ok(())
}

pub(crate) fn sorted(peers: &[Address]) -> Vec<String> {
    let mut list = Vec::from_iter(peers.iter().map(ToString::to_string));
    list.sort();
    list
}

/// Warns if a member's list would mislead it after the loss of its disk. It needs the list only then.
pub(crate) fn warn_of_omissions(peers: &[Address], own: &Address, servers: &[Member]) {
    let list = sorted(peers);
    let voters = servers.iter().filter(|it| it.role() == MemberRole::Voter).map(|it| it.address.clone());
    let omitted = BTreeSet::from_iter(voters.chain([own.to_string()]).filter(|address| !list.contains(address)));
    if !omitted.is_empty() {
        tracing::warn!(
            omitted = Vec::from_iter(omitted).join(","),
            "the list of peers lacks voters of this cluster. Correct it: without its disk, this server would not find its \
             cluster, or would found another"
        );
    }
}

/// Waits until this server has a place in a cluster, and answers on `listener` meanwhile. The caller stores the result.
///
/// # Errors
/// The server's address is not in the list, or the cluster has refused it.
pub(crate) async fn find_cluster(
    io: &Io,
    listener: Box<dyn Listener>,
    peers: &[Address],
    request: JoinRequest,
) -> Result<JoinReply, Fault> {
    let list = sorted(peers);
    if !list.contains(&request.address) {
        return Err(Fault::new(format!(
            "peers: {} lacks this server's address, {}. Add it, or advertise the address that the list has for this server. \
             A node that only runs tasks needs the role worker",
            list.join(","),
            request.address
        )));
    }
    let own = InquireReply {
        uuid: request.uuid.clone(),
        address: request.address.clone(),
        peers: list,
        ..Default::default()
    };
    let state = State { final_inquiries: 0, is_empty: true, waits_for: "it has just started".into() };
    let waiting = Arc::new(Waiting { own, state: Mutex::new(state) });
    let (serving, _task) = Serving::start(io, listener, handler(io, &waiting), 0);
    let others = peers.iter().filter(|peer| peer.to_string() != request.address).cloned().collect();
    let search = Search { io, waiting: &waiting, others, request: JoinRequest { replaces: true, ..request } };
    let found = search.run().await;
    let _ = serving.stop.send(());
    let _ = io.clock.timeout(TICK * 5, serving.ended).await;
    found
}

struct Search<'a> {
    io: &'a Io,
    waiting: &'a Waiting,
    others: Vec<Address>,
    request: JoinRequest,
}

impl Search<'_> {
    async fn run(&self) -> Result<JoinReply, Fault> {
        let (clock, warnings) = (&self.io.clock, Repeats::new());
        let began = clock.now();
        loop {
            let final_inquiries = self.waiting.state().final_inquiries;
            match self.round().await {
                Ok(found) => {
                    let mut state = self.waiting.state();
                    if state.final_inquiries == final_inquiries {
                        state.is_empty = false;
                        return found;
                    }
                }
                Err(why) => {
                    if clock.now().since(began) >= WARN_AFTER && warnings.is_news(&why, clock.now()) {
                        tracing::warn!(why, "this server has no cluster yet, and waits for its peers");
                    }
                    self.waiting.state().waits_for = why;
                }
            }
            clock.sleep(ROUND_PAUSE).await;
        }
    }

    /// The outer error says why the server must wait. The inner one is the cluster's refusal.
    async fn round(&self) -> Result<Result<JoinReply, Fault>, String> {
        let answers = self.inquire_all(false).await;
        let replies = || answers.values().flatten();
        let clusters = BTreeSet::from_iter(replies().map(|reply| reply.cluster_id).filter(|id| *id != 0));
        if clusters.len() > 1 {
            return Err("its peers belong to different clusters; reset those that are in the wrong one".into());
        }
        for InquireReply { cluster_id, founders, .. } in replies() {
            if let Some(own) = founders.iter().find(|founder| founder.uuid == self.request.uuid) {
                return Ok(Ok(founding(*cluster_id, own.id, founders.clone())));
            }
        }
        // A member of an earlier release does not know the call.
        let is_member = |answer: &Result<InquireReply, Status>| match answer {
            Ok(reply) => reply.cluster_id != 0,
            Err(status) => status.code() == Code::Unimplemented,
        };
        let members = Vec::from_iter(answers.iter().filter(|(_, answer)| is_member(answer)).map(|(peer, _)| peer));
        // A server asks only its own peers, so one that is wiped would not find the others that are added now.
        for (peer, reply) in answers.iter().filter_map(|(peer, answer)| Some((peer, answer.as_ref().ok()?))) {
            if reply.cluster_id != 0 && !reply.peers.is_empty() && !reply.peers.contains(&self.request.address) {
                return Err(format!("the list of {peer} lacks this server; restart {peer} with this server's list"));
            }
        }
        if members.is_empty() { self.found(&answers).await.map(Ok) } else { self.join(&members).await }
    }

    async fn inquire_all(&self, is_final: bool) -> Answers {
        let answers = join_all(self.others.iter().map(|peer| inquire(self.io, peer, is_final))).await;
        self.others.iter().cloned().zip(answers).collect()
    }

    async fn join(&self, members: &[&Address]) -> Result<Result<JoinReply, Fault>, String> {
        let mut last = String::new();
        for member in members {
            let mut answer = join::ask_once(self.io, member, &self.request).await;
            if let Err(Retry { leader: Some(leader), .. }) = answer {
                answer = join::ask_once(self.io, &leader, &self.request).await;
            }
            match answer {
                Ok(Ok(joined)) => {
                    let member = joined.id;
                    tracing::warn!(member, "this server was empty, and has joined its peers' cluster as a new member");
                    return Ok(Ok(joined));
                }
                Ok(Err(refusal)) => return Ok(Err(refusal)),
                Err(retry) => last = retry.why,
            }
        }
        Err(format!(
            "the cluster needs a quorum to add this server ({last}). If a majority has lost its data, see {RUNBOOKS}#lost-quorum"
        ))
    }

    async fn found(&self, answers: &Answers) -> Result<JoinReply, String> {
        let founders = self.founders(answers)?;
        if founders[0].uuid != self.request.uuid {
            return Err(format!(
                "{} is to found the cluster, and must reach all peers; see its log",
                founders[0].address
            ));
        }
        if self.founders(&self.inquire_all(true).await)? != founders {
            return Err("a peer has just been replaced".into());
        }
        if founders.len().is_multiple_of(2) {
            let count = founders.len();
            tracing::warn!("{count} servers survive no more failures than {}; list an odd number of peers", count - 1);
        }
        sometimes!(founders.len() > 1, "peers have founded a cluster");
        Ok(founding(self.io.rng.stream("cluster").bits() | 1, founders[0].id, founders))
    }

    /// All peers as voters, in the order of their addresses, if each is empty and has this server's list.
    fn founders(&self, answers: &Answers) -> Result<Vec<Member>, String> {
        let own = &self.waiting.own;
        let mut empty = vec![own];
        for (peer, answer) in answers {
            match answer {
                Err(status) if status.code() == Code::Unauthenticated => {
                    return Err(format!("{peer} refuses this server; all peers need the same token"));
                }
                Err(status) => {
                    let why = ChannelError::explain(status);
                    return Err(format!("a new cluster needs all peers, and {peer} does not answer: {why}"));
                }
                Ok(reply) if reply.cluster_id != 0 => return Err(format!("{peer} has joined a cluster meanwhile")),
                Ok(reply) if reply.peers != own.peers => {
                    return Err(format!("{peer} has another list of peers: {:.1000}", reply.peers.join(",")));
                }
                Ok(reply) if reply.address != peer.to_string() => {
                    return Err(format!("{peer} leads to the server that advertises {:.300}", reply.address));
                }
                Ok(reply) if empty.iter().any(|other| other.uuid == reply.uuid) => {
                    return Err(format!("{peer} has a copy of another peer's data directory; give it an empty one"));
                }
                Ok(reply) => empty.push(reply),
            }
        }
        empty.sort_by_key(|reply| &reply.address);
        let voter = |(id, reply): (u64, &InquireReply)| Member {
            id,
            uuid: reply.uuid.clone(),
            address: reply.address.clone(),
            role: MemberRole::Voter.into(),
            ..Member::default()
        };
        Ok((1..).zip(empty).map(voter).collect())
    }
}

fn founding(cluster_id: u64, id: u64, founders: Vec<Member>) -> JoinReply {
    JoinReply { cluster_id, id, members: founders, is_founding: true, ..JoinReply::default() }
}

/// A server without a cluster, as its peers see it.
struct Waiting {
    own: InquireReply,
    state: Mutex<State>,
}

struct State {
    /// How many final inquiries it has answered.
    final_inquiries: u64,
    /// False once it has chosen a cluster, which it is about to store.
    is_empty: bool,
    waits_for: String,
}

impl Waiting {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the state")
    }
}

#[tonic::async_trait]
impl Founding for Waiting {
    async fn inquire(&self, request: Request<InquireRequest>) -> Result<Response<InquireReply>, Status> {
        let mut state = self.state();
        if !state.is_empty {
            return Err(Status::unavailable("it is starting as a member"));
        }
        state.final_inquiries += u64::from(request.get_ref().is_final);
        Ok(Response::new(self.own.clone()))
    }
}

/// Answers inquiries, and tells all other callers what the server waits for.
fn handler(io: &Io, waiting: &Arc<Waiting>) -> Handler {
    let inquiries = handler_of(Routes::new(FoundingServer::from_arc(waiting.clone())));
    let (clock, waiting) = (io.clock.clone(), waiting.clone());
    Arc::new(move |request| {
        let is_trusted = request.extensions().get() != Some(&Shown::Nothing);
        let status = match (request.uri().path() == INQUIRE, is_trusted) {
            (true, true) => return inquiries(request),
            (true, false) => Status::unauthenticated(TOKEN_NEEDED),
            (false, true) => {
                let why = &waiting.state().waits_for;
                not_done(Code::Unavailable, format!("not done: this server has no cluster yet: {why}"))
            }
            (false, false) => not_done(Code::Unavailable, "not done: this server has no cluster yet".into()),
        };
        let ((parts, body), clock) = (request.into_parts(), clock.clone());
        Box::pin(async move { refused(&*clock, &parts.headers, body, status).await })
    })
}
