//! Actors, applications and actor nodes from outside. A member checks the permission, and calls the node with a ticket.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::io::{Channel, ChannelError};
use cairn_model::limits::{ACTOR_NODES_MAX, MESSAGE_BYTES_MAX};
use cairn_model::proto::v1::actor_node_client::ActorNodeClient;
use cairn_model::proto::v1::actors_server::Actors;
use cairn_model::proto::v1::applications_server::Applications;
use cairn_model::proto::v1::node_control::Verb;
use cairn_model::proto::v1::systems_server::Systems;
use cairn_model::proto::v1::tie_actor::Tie;
use cairn_model::proto::v1::{
    ActorMessage, ActorReply, ActorTicket, ApplicationReply, ApplicationRequest, AuditRecord, KillActor, ListActors,
    ListActorsReply, LocateActorReply, NodeControl, NodeControlReply, NodeReport, NodeReports, SelectNodes, TieActor,
};
use cairn_model::rules::actor::{APPLICATIONS, ActorAddress, DIRECTORY, GROUPS, INBOXES, NODES, NodeEntry, check_name};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_model::rules::kv::prefix_end;
use cairn_model::time::Monotonic;
use cairn_sdk::actor::remote::outside::{Attempt, Outsider};
use cairn_sdk::actor::remote::placement::Placement;
use cairn_sdk::actor::{Burst, Error, ErrorKind, nowhere};
use cairn_server::forward::not_done;
use cairn_server::{Caller, Server, internal};
use cairn_state::actor;
use cairn_state::kv::Store;
use futures_util::{StreamExt as _, stream};
use tonic::{Code, Request, Response, Status};

/// How long a node may take to report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const REPORTS_AT_ONCE: usize = 128;
/// For how long after a failed connection a node gets no new activations from this member.
const AVOIDED: Duration = Duration::from_secs(30);

/// A node, and this member's ticket for it.
type Target = (NodeEntry, ActorTicket);

#[derive(Clone)]
pub(crate) struct ActorsService {
    server: Arc<Server>,
    /// By node, with the incarnation that each is for.
    channels: Arc<Mutex<BTreeMap<String, (u64, Channel)>>>,
    /// The messages that this member is delivering.
    under_way: Arc<Burst>,
    /// When the connections to nodes have last failed.
    failures: Arc<Mutex<BTreeMap<String, Monotonic>>>,
}

fn may_view(rights: Rights<'_>, node: &str) -> Result<(), Reject> {
    if rights.holds(DASHBOARD_ROLE) { Ok(()) } else { Ok(rights.read(format!("{NODES}{node}").as_bytes(), b"")?) }
}

/// A failed lookup has done nothing.
fn before_effect(status: Status) -> Status {
    if status.code() == Code::Unavailable { not_done(Code::Unavailable, status.message().into()) } else { status }
}

impl ActorsService {
    pub(crate) fn new(server: Arc<Server>) -> Self {
        Self { server, channels: Arc::default(), under_way: Arc::default(), failures: Arc::default() }
    }

    fn recent_failures(&self) -> MutexGuard<'_, BTreeMap<String, Monotonic>> {
        let mut failures = self.failures.lock().expect("no code panics while it holds the failures");
        failures.retain(|_, at| self.server.io.clock.now().since(*at) < AVOIDED);
        failures
    }

    fn channel(&self, node: &NodeEntry) -> Result<Channel, String> {
        let mut channels = self.channels.lock().expect("no code panics while it holds the channels");
        if let Some((_, channel)) = channels.get(&node.name).filter(|(known, _)| *known == node.incarnation) {
            return Ok(channel.clone());
        }
        if channels.len() >= ACTOR_NODES_MAX {
            channels.clear();
        }
        let address = node.record.address.parse().map_err(|error| format!("the node's address: {error}"))?;
        let channel = self.server.io.network.connect_pinned(&address, &node.record.certificate);
        let channel = cairn_model::headers::within(self.server.identity.cluster, channel);
        channels.insert(node.name.clone(), (node.incarnation, channel.clone()));
        Ok(channel)
    }

    /// Finds a node, if the caller passes `may`.
    async fn target(
        &self,
        (caller, deadline): (&Caller, Monotonic),
        name: &str,
        may: impl FnOnce(Rights<'_>) -> Result<(), Reject>,
    ) -> Result<Target, Status> {
        let found = self.server.authorize(deadline, |head, rows| {
            may(caller.rights_in(head, rows)?)?;
            let node = actor::find_node(&Store::of(head, rows), name)?;
            let node = node.ok_or_else(|| Reject::NotFound(format!("the actor node {name:?}")))?;
            Ok((node.clone(), actor::member_ticket(head, &node)))
        });
        found.await.map_err(before_effect)
    }

    pub(crate) async fn control(
        &self,
        (node, ticket): Target,
        verb: Verb,
        deadline: Monotonic,
    ) -> Result<NodeControlReply, String> {
        let mut client = ActorNodeClient::new(self.channel(&node)?).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = client.control(NodeControl { ticket: Some(ticket), verb: Some(verb) });
        let why = match self.server.io.clock.deadline(deadline, answer).await {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            Ok(Err(status)) => ChannelError::explain(&status),
            Err(_) => "no answer in time".into(),
        };
        Err(format!("node {} at {}: {why}", node.name, node.record.address))
    }

    async fn message(&self, request: Request<ActorMessage>, asks: bool) -> Result<Response<ActorReply>, Status> {
        let (caller, deadline) = (Caller::of(&request), self.server.deadline(&request));
        let ActorMessage { address, json } = request.into_inner();
        let parsed = ActorAddress::parse(&address, None).map_err(Status::invalid_argument)?;
        let outsider =
            Outsider::new(&parsed, json, asks).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (clock, mut last) = (&self.server.io.clock, None);
        let mut backoff = Outsider::BACKOFF;
        let mut placement = Placement::default();
        let _counted = self.under_way.enter();
        let deliver = async {
            loop {
                let Some(((node, ticket), found)) = self.holder(&caller, &parsed, &placement, deadline).await? else {
                    // If the holder has stopped during this call, its successor may be starting.
                    if last.is_none() || matches!(parsed, ActorAddress::Named { .. }) {
                        return Ok(Err(nowhere(&parsed).undelivered()));
                    }
                    last = Some(nowhere(&parsed));
                    clock.sleep(backoff.fail()).await;
                    continue;
                };
                let may_decline = match placement.may_decline(&found) {
                    Ok(may_decline) => may_decline,
                    Err(error) => return Ok(Err(error.undelivered())),
                };
                let channel = self.channel(&node).map_err(Status::not_found)?;
                match outsider.attempt(&node, channel, ticket, may_decline, deadline.since(clock.now())).await {
                    Attempt::Unreachable(error) => {
                        self.recent_failures().insert(node.name, clock.now());
                        last = Some(error);
                    }
                    Attempt::Closed(error) => match placement.note(&found, error) {
                        Ok(()) => continue,
                        Err(error) if error.kind() == ErrorKind::Unavailable => last = Some(error),
                        Err(error) => return Ok(Err(error.undelivered())),
                    },
                    Attempt::Ended(outcome) => return Ok::<_, Status>(outcome),
                }
                clock.sleep(backoff.fail()).await;
            }
        };
        let outcome = clock.deadline(deadline, deliver).await;
        Ok(Response::new(match outcome.unwrap_or_else(|_| Ok(Err(outsider.too_late(last))))? {
            Ok(json) => ActorReply { json: String::from_utf8_lossy(&json).into(), failure: None },
            Err(error) => ActorReply { json: String::new(), failure: Some(error.into()) },
        }))
    }

    /// The node that has an address, or would activate it, if the caller may message that node.
    async fn holder(
        &self,
        caller: &Caller,
        address: &ActorAddress,
        placement: &Placement,
        deadline: Monotonic,
    ) -> Result<Option<(Target, LocateActorReply)>, Status> {
        let burst = self.under_way.others();
        let unreachable: Vec<String> = self.recent_failures().keys().cloned().collect();
        let found = self.server.authorize(deadline, |head, rows| {
            let rights = caller.rights_in(head, rows)?;
            let serving = || actor::loads(head, rows, address).into_iter().flatten().map(|it| it.node).collect();
            let found = actor::locate(head, rows, address, burst, &placement.avoided(serving, unreachable))?;
            let name = found.node.clone();
            let named = if let ActorAddress::Named { node, .. } = address { node } else { &name };
            match named.is_empty() {
                // Only a caller that may read the directory learns that the address does not exist.
                true => rights.read(DIRECTORY.as_bytes(), &prefix_end(DIRECTORY.as_bytes()))?,
                false => rights.write(format!("{INBOXES}{named}").as_bytes(), b"")?,
            }
            Ok(actor::find_node(&Store::of(head, rows), &name)?
                .map(|node| ((node.clone(), actor::member_ticket(head, &node)), found)))
        });
        found.await.map_err(before_effect)
    }

    /// The actor's node acts with its own permissions, so the caller's are checked here, for both sides.
    async fn make_tie(
        &self,
        caller: &Caller,
        asked: TieActor,
        deadline: Monotonic,
    ) -> Result<Result<(), Error>, Status> {
        let tie = asked.tie.as_ref().ok_or_else(|| Status::invalid_argument("tie: missing"))?;
        let other =
            if let Tie::Link(other) | Tie::Monitor(other) | Tie::Unlink(other) = tie { Some(other) } else { None };
        let mut targets = Vec::new();
        for address in [&asked.address].into_iter().chain(other) {
            let address = ActorAddress::parse(address, None).map_err(Status::invalid_argument)?;
            let Some((target, _)) = self.holder(caller, &address, &Placement::default(), deadline).await? else {
                return Ok(Err(nowhere(&address)));
            };
            if let Tie::Link(_) = tie {
                self.permit_kill(caller, &address, target.clone(), deadline).await?;
            }
            targets.push(target);
        }
        let target = targets.swap_remove(0);
        if let Tie::Join(group) | Tie::Leave(group) = tie {
            check_name("group name", group).map_err(Status::invalid_argument)?;
            let prefix = format!("{GROUPS}{group}/").into_bytes();
            self.target((caller, deadline), &target.0.name, |rights| Ok(rights.write(&prefix, &prefix_end(&prefix))?))
                .await?;
        }

        Ok(match self.control(target, Verb::Tie(asked), deadline).await {
            Ok(reply) => reply.failure.map_or(Ok(()), |failure| Err(failure.into())),
            Err(why) => Err(Error::unknown(why)),
        })
    }

    /// Killing a root supervisor ends its application, so it needs the permission to stop that.
    async fn permit_kill(
        &self,
        caller: &Caller,
        address: &ActorAddress,
        target: Target,
        deadline: Monotonic,
    ) -> Result<(), Status> {
        let ActorAddress::Named { name, .. } = address else { return Ok(()) };
        let auth = self.server.reader.auth();
        let may =
            |key: &str, end: &[u8]| caller.rights(&auth).and_then(|rights| rights.write(key.as_bytes(), end)).is_ok();
        if may(APPLICATIONS, &prefix_end(APPLICATIONS.as_bytes())) {
            return Ok(());
        }
        let reply = self
            .control(target, Verb::Report(SelectNodes::default()), deadline)
            .await
            .map_err(Status::failed_precondition)?;
        let mut applications = reply.report.unwrap_or_default().applications.into_iter();
        match applications.find(|it| *it.supervisor == **name && !may(&format!("{APPLICATIONS}{}", it.name), b"")) {
            Some(it) => Err(Status::permission_denied(format!(
                "killing {name} needs write permission for {APPLICATIONS}{}",
                it.name
            ))),
            None => Ok(()),
        }
    }

    async fn reports(&self, request: Request<SelectNodes>) -> Result<Response<NodeReports>, Status> {
        let (caller, deadline, wanted) =
            (Caller::of(&request), self.server.deadline(&request), request.into_inner().node);
        let targets = match wanted.is_empty() {
            false => vec![self.target((&caller, deadline), &wanted, |rights| may_view(rights, &wanted)).await?],
            true => {
                let all = self.server.authorize(deadline, |head, rows| {
                    let (rights, nodes) = (caller.rights_in(head, rows)?, actor::nodes(&Store::of(head, rows))?);
                    let visible = nodes.iter().filter(|node| may_view(rights, &node.name).is_ok());
                    Ok(visible.map(|node| (node.clone(), actor::member_ticket(head, node))).collect())
                });
                all.await?
            }
        };
        Ok(Response::new(NodeReports { nodes: self.ask_nodes(targets, deadline).await }))
    }

    /// The reports of all nodes that this member's own state lists.
    pub(crate) async fn all_reports(&self) -> Result<Vec<NodeReport>, Status> {
        Ok(self.ask_nodes(self.known_targets()?, self.server.io.clock.now() + REPORT_TIMEOUT).await)
    }

    /// The nodes that this member's own state lists.
    pub(crate) fn known_targets(&self) -> Result<Vec<Target>, Status> {
        let (head, rows) = self.server.reader.view().map_err(internal)?;
        let nodes = actor::nodes(&Store::of(&head, &rows));
        let nodes = nodes.map_err(|_| Status::unavailable("the directory of actors cannot be read; ask again"))?;
        Ok(nodes.iter().map(|node| (node.clone(), actor::member_ticket(&head, node))).collect())
    }

    async fn ask_nodes(&self, targets: Vec<Target>, deadline: Monotonic) -> Vec<NodeReport> {
        let report = |target: Target| async move {
            let NodeEntry { name, incarnation, record, .. } = target.0.clone();
            let until = deadline.min(self.server.io.clock.now() + REPORT_TIMEOUT);
            let own = self.control(target, Verb::Report(SelectNodes::default()), until).await;
            let own = own.map(|reply| reply.report.unwrap_or_default());
            let own = own.unwrap_or_else(|unreachable| NodeReport { unreachable, ..NodeReport::default() });
            NodeReport { name, incarnation, address: record.address, kinds: record.kinds, ..own }
        };
        // Unordered, so that one unresponsive node does not delay the others.
        let mut nodes: Vec<_> = stream::iter(targets).map(report).buffer_unordered(REPORTS_AT_ONCE).collect().await;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    async fn change(
        &self,
        request: Request<ApplicationRequest>,
        starts: bool,
    ) -> Result<Response<ApplicationReply>, Status> {
        let (caller, deadline) = (Caller::of(&request), self.server.deadline(&request));
        let ApplicationRequest { node, name } = request.into_inner();
        check_name("application name", &name).map_err(Status::invalid_argument)?;
        let may = |rights: Rights<'_>| Ok(rights.write(format!("{APPLICATIONS}{name}").as_bytes(), b"")?);
        let target = self.target((&caller, deadline), &node, may).await?;
        let action = if starts { "app start" } else { "app stop" }.into();
        let record = AuditRecord { action, target: name.clone(), detail: format!("on {node}"), ..Default::default() };
        self.server.audit(&caller, record, deadline).await?;
        let reply = self.control(target, if starts { Verb::Start(name) } else { Verb::Stop(name) }, deadline).await;
        let unknown = |why| {
            let text = format!("the outcome is unknown: {why}; the node may still be at it, see: cairn app status");
            Some(Error::new(ErrorKind::Unknown, text).into())
        };
        Ok(Response::new(match reply {
            Ok(reply) => reply.application.unwrap_or_default(),
            Err(why) => ApplicationReply { changed: Vec::new(), failure: unknown(why) },
        }))
    }
}

#[tonic::async_trait]
impl Actors for ActorsService {
    async fn ask(&self, request: Request<ActorMessage>) -> Result<Response<ActorReply>, Status> {
        self.message(request, true).await
    }

    async fn tell(&self, request: Request<ActorMessage>) -> Result<Response<ActorReply>, Status> {
        self.message(request, false).await
    }

    async fn kill(&self, request: Request<KillActor>) -> Result<Response<ActorReply>, Status> {
        let (caller, deadline) = (Caller::of(&request), self.server.deadline(&request));
        let address = request.into_inner().address;
        let parsed = ActorAddress::parse(&address, None).map_err(Status::invalid_argument)?;
        let Some((target, _)) = self.holder(&caller, &parsed, &Placement::default(), deadline).await? else {
            return Ok(Response::new(ActorReply { json: String::new(), failure: Some(nowhere(&parsed).into()) }));
        };
        self.permit_kill(&caller, &parsed, target.clone(), deadline).await?;
        let record = AuditRecord { action: "actor kill".into(), target: address.clone(), ..Default::default() };
        self.server.audit(&caller, record, deadline).await?;
        let failure = match self.control(target, Verb::Kill(address), deadline).await {
            Ok(reply) => reply.failure,
            Err(why) => Some(Error::unknown(why).into()),
        };
        Ok(Response::new(ActorReply { json: String::new(), failure }))
    }

    async fn tie(&self, request: Request<TieActor>) -> Result<Response<ActorReply>, Status> {
        let (caller, deadline, asked) = (Caller::of(&request), self.server.deadline(&request), request.into_inner());
        let failure = self.make_tie(&caller, asked, deadline).await?.err().map(Into::into);
        Ok(Response::new(ActorReply { json: String::new(), failure }))
    }

    async fn list(&self, request: Request<ListActors>) -> Result<Response<ListActorsReply>, Status> {
        let (caller, deadline, list) = (Caller::of(&request), self.server.deadline(&request), request.into_inner());
        let target = self.target((&caller, deadline), &list.node, |rights| may_view(rights, &list.node)).await?;
        let until = deadline.min(self.server.io.clock.now() + REPORT_TIMEOUT);
        let reply = self.control(target, Verb::List(list), until).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(reply.list.unwrap_or_default()))
    }
}

#[tonic::async_trait]
impl Applications for ActorsService {
    async fn list(&self, request: Request<SelectNodes>) -> Result<Response<NodeReports>, Status> {
        self.reports(request).await
    }

    async fn start(&self, request: Request<ApplicationRequest>) -> Result<Response<ApplicationReply>, Status> {
        self.change(request, true).await
    }

    async fn stop(&self, request: Request<ApplicationRequest>) -> Result<Response<ApplicationReply>, Status> {
        self.change(request, false).await
    }
}

#[tonic::async_trait]
impl Systems for ActorsService {
    async fn statistics(&self, request: Request<SelectNodes>) -> Result<Response<NodeReports>, Status> {
        self.reports(request).await
    }
}
