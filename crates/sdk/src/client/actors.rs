//! Client calls for the directory of actors, and for actors and applications from outside.

use std::time::Duration;

use cairn_model::headers::is_not_done;
use cairn_model::io::Channel;
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::actors_client::ActorsClient;
use cairn_model::proto::v1::applications_client::ApplicationsClient;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::systems_client::SystemsClient;
use cairn_model::proto::v1::{self, query_reply, query_request, reply};
use tonic::{Request, Response, Status};

use super::{Attempt, Client, ClientError, unexpected};

impl Client {
    /// A clone with a session of its own. If it sends one command at a time, none is applied after a later one.
    pub(crate) fn with_own_session(&self) -> Self {
        let (state, batches) = Default::default();
        Self { state, batches, ..self.clone() }
    }

    /// Changes a node's records, under the session if the change `is_ordered`.
    pub(crate) async fn change_actors(
        &self,
        change: v1::ChangeActors,
        is_ordered: bool,
    ) -> Result<v1::ChangeActorsReply, ClientError> {
        let kind = Kind::ChangeActors(change);
        match if is_ordered { self.execute(kind).await? } else { self.execute_plain(kind).await? } {
            reply::Kind::ChangeActors(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn locate_actor(&self, asked: v1::LocateActor) -> Result<v1::LocateActorReply, ClientError> {
        match self.query(query_request::Kind::LocateActor(asked)).await? {
            query_reply::Kind::LocateActor(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn actor_ticket(
        &self,
        asked: v1::GetActorTicket,
        serializable: bool,
    ) -> Result<v1::ActorTicket, ClientError> {
        match self.query_any(query_request::Kind::GetActorTicket(asked), serializable).await? {
            query_reply::Kind::GetActorTicket(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Makes a call that must not be repeated: it goes to another member only if it certainly had no effect.
    async fn at_most_once<M: Clone + Send + Sync + 'static, T: Send + 'static>(
        &self,
        message: M,
        call: fn(Channel, Request<M>) -> Attempt<T>,
    ) -> Result<T, ClientError> {
        // A read first, so that a silent member is passed over.
        self.query_any(query_request::Kind::WhoAmI(v1::WhoAmI {}), false).await?;
        let patient = Self { attempt_timeout: self.timeout, ..self.clone() };
        let answer = patient.attempts(|channel, deadline| {
            let mut request = Request::new(message.clone());
            request.set_timeout(deadline.since(self.io.clock.now()));
            let called = call(channel, request);
            Box::pin(async move {
                match called.await {
                    Ok(response) => Ok(response.map(Ok)),
                    Err(status) if is_not_done(&status) || !is_unknown(&status) => Err(status),
                    Err(status) => Ok(Response::new(Err(ClientError::Unknown(status.message().into())))),
                }
            })
        });
        answer.await?
    }

    /// Delivers a message through a member. With `asks`, it waits for the reply.
    #[doc(hidden)]
    pub async fn message_actor(&self, message: v1::ActorMessage, asks: bool) -> Result<v1::ActorReply, ClientError> {
        type Call = fn(Channel, Request<v1::ActorMessage>) -> Attempt<v1::ActorReply>;
        let ask: Call = |channel, request| Box::pin(async { ActorsClient::new(channel).ask(request).await });
        let tell: Call = |channel, request| Box::pin(async { ActorsClient::new(channel).tell(request).await });
        self.at_most_once(message, if asks { ask } else { tell }).await
    }

    #[doc(hidden)]
    pub async fn kill_actor(&self, address: &str) -> Result<v1::ActorReply, ClientError> {
        let asked = v1::KillActor { address: address.into() };
        self.at_most_once(asked, |channel, request| Box::pin(async { ActorsClient::new(channel).kill(request).await }))
            .await
    }

    #[doc(hidden)]
    pub async fn tie_actor(&self, asked: v1::TieActor) -> Result<v1::ActorReply, ClientError> {
        self.at_most_once(asked, |channel, request| Box::pin(async { ActorsClient::new(channel).tie(request).await }))
            .await
    }

    /// Starts or stops an application on one node.
    #[doc(hidden)]
    pub async fn control_application(
        &self,
        asked: v1::ApplicationRequest,
        starts: bool,
    ) -> Result<v1::ApplicationReply, ClientError> {
        type Call = fn(Channel, Request<v1::ApplicationRequest>) -> Attempt<v1::ApplicationReply>;
        let start: Call = |channel, request| Box::pin(async { ApplicationsClient::new(channel).start(request).await });
        let stop: Call = |channel, request| Box::pin(async { ApplicationsClient::new(channel).stop(request).await });
        self.at_most_once(asked, if starts { start } else { stop }).await
    }

    /// Reports on one actor node, or with an empty name on all that the caller may view.
    #[doc(hidden)]
    pub async fn actor_nodes(&self, node: &str) -> Result<Vec<v1::NodeReport>, ClientError> {
        let patient = Self { attempt_timeout: REPORT_TIMEOUT, ..self.clone() };
        let reports = patient.attempts(|channel, _| {
            let mut client = SystemsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let asked = v1::SelectNodes { node: node.into() };
            Box::pin(async move { client.statistics(asked).await })
        });
        Ok(reports.await.map_err(ClientError::of_read)?.nodes)
    }

    /// Lists all actors of a node.
    #[doc(hidden)]
    pub async fn list_actors(&self, node: &str) -> Result<Vec<v1::ActorStatus>, ClientError> {
        let patient = Self { attempt_timeout: REPORT_TIMEOUT, ..self.clone() };
        let mut all: Vec<v1::ActorStatus> = Vec::new();
        loop {
            let after = all.last().map(|actor| actor.name.clone()).unwrap_or_default();
            let page = patient.attempts(|channel, _| {
                let mut client = ActorsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                let asked = v1::ListActors { node: node.into(), after: after.clone() };
                Box::pin(async move { client.list(asked).await })
            });
            let page = page.await.map_err(ClientError::of_read)?;
            all.extend(page.actors);
            if !page.more {
                return Ok(all);
            }
        }
    }
}

/// How long a member may take to ask actor nodes, of which some may be silent.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

fn is_unknown(status: &Status) -> bool {
    matches!(super::failure(status.clone()), super::Failure::Unknown(_))
}
