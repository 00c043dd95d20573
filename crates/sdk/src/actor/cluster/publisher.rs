//! Sends a node's changes to the directory, in batches, and in order for each key.
//!
//! One command is under way at a time, in a session of its own, so none is applied after a later one. A claim of unknown
//! outcome is followed by its release, and a release is repeated until it is done: no key outlasts its actor.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Reject;
use cairn_model::limits::ACTOR_CLAIMS_AT_ONCE;
use cairn_model::proto::v1::change_actors::Change;
use cairn_model::proto::v1::{ActorClaim, ActorClaims, actor_claim};
use tokio::sync::{Notify, oneshot};

use super::Cluster;
use super::registration::{record, request};
use crate::actor::system::Core;
use crate::actor::{Error, lock, until};
use crate::client::ClientError;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Gets the token of a claim. It runs in the publisher's task, whether or not a caller still waits.
type Done = Box<dyn FnOnce(Result<u64, Error>) + Send>;

#[derive(Default)]
pub(super) struct Publisher {
    state: Mutex<State>,
    added: Notify,
}

#[derive(Default)]
struct State {
    /// A claim, or without one an update of the node's record. Each name, member and activation has few at a time.
    queue: VecDeque<(Option<ActorClaim>, Done)>,
    has_failed_update: bool,
    is_closed: bool,
}

pub(super) fn claim_of(kind: actor_claim::Kind, name: &str, actor: &str) -> ActorClaim {
    ActorClaim { kind: kind.into(), name: name.into(), actor: actor.into(), releases: false }
}

pub(super) fn lost() -> Error {
    Error::unavailable("this node has lost its lease")
}

impl Publisher {
    pub(super) fn claim(&self, claim: ActorClaim, done: impl FnOnce(Result<u64, Error>) + Send + 'static) {
        self.push(Some(claim), Box::new(done));
    }

    pub(super) fn release(&self, claim: ActorClaim) -> impl Future<Output = Result<u64, Error>> + use<> {
        self.submit(Some(ActorClaim { releases: true, ..claim }))
    }

    pub(super) fn update(&self) -> impl Future<Output = Result<u64, Error>> + use<> {
        self.submit(None)
    }

    pub(super) fn retry_update(&self) {
        if std::mem::take(&mut lock(&self.state).has_failed_update) {
            drop(self.update());
        }
    }

    /// The change is queued at once; the future only reports.
    pub(super) fn submit(&self, claim: Option<ActorClaim>) -> impl Future<Output = Result<u64, Error>> + use<> {
        let (sender, outcome) = oneshot::channel();
        self.push(claim, Box::new(|result| drop(sender.send(result))));
        async { outcome.await.unwrap_or_else(|_| Err(lost())) }
    }

    fn push(&self, claim: Option<ActorClaim>, done: Done) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            state.queue.push_back((claim, done));
            self.added.notify_waiters();
        }
    }

    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        drop(queue);
    }

    /// Changes of one class: releases must not share the fate of claims, which a full store refuses. A change
    /// passes those of other classes, unless one of them has its key.
    fn next_batch(&self) -> Option<(Vec<Option<ActorClaim>>, Vec<Done>)> {
        let class = |(claim, _): &(Option<ActorClaim>, Done)| claim.as_ref().map(|claim| claim.releases);
        let queue = &mut lock(&self.state).queue;
        let first = class(queue.front()?);
        let (mut batch, mut passed, mut blocked) = (Vec::new(), Vec::new(), BTreeSet::new());
        while batch.len() < limit!(ACTOR_CLAIMS_AT_ONCE)
            && passed.len() < 4 * ACTOR_CLAIMS_AT_ONCE
            && let Some(change) = queue.pop_front()
        {
            let key = change.0.as_ref().map(|it| {
                (it.kind, it.name.clone(), (it.kind() == actor_claim::Kind::Member).then(|| it.actor.clone()))
            });
            if class(&change) == first && !blocked.contains(&key) {
                batch.push(change);
            } else {
                blocked.insert(key);
                passed.push(change);
            }
        }
        passed.into_iter().rev().for_each(|change| queue.push_front(change));
        Some(batch.into_iter().unzip())
    }

    /// Runs until the incarnation is lost.
    pub(super) async fn run(&self, core: &Core, cluster: &Cluster, secret: &Bytes) -> String {
        let client = cluster.client.with_own_session();
        loop {
            let (claims, waiting) = until(&self.added, || self.next_batch()).await;
            let claims: Vec<ActorClaim> = claims.into_iter().flatten().collect();
            let (is_update, releases) = (claims.is_empty(), claims.iter().any(|claim| claim.releases));
            let change =
                if is_update { record(cluster, true) } else { Change::Claims(ActorClaims { claims: claims.clone() }) };
            let result = loop {
                match client.change_actors(request(core, secret, change.clone()), true).await {
                    Err(ClientError::Rejected(Reject::NotFound(_))) => return "its lease has expired".into(),
                    Err(_) if releases => core.io.clock.sleep(RETRY_PAUSE).await,
                    result => break result,
                }
            };
            if let Err(error) = &result {
                let mut state = lock(&self.state);
                state.has_failed_update |= is_update;
                for claim in claims.into_iter().filter(|_| matches!(error, ClientError::Unknown(_))) {
                    state.queue.push_front((Some(ActorClaim { releases: true, ..claim }), Box::new(drop)));
                }
            }
            for (at, done) in waiting.into_iter().enumerate() {
                done(match result.as_ref().map(|reply| reply.claims.get(at).cloned().unwrap_or_default()) {
                    Ok(outcome) => outcome.failure.map_or(Ok(outcome.token), |failure| Err(failure.into())),
                    Err(ClientError::Unknown(why)) => {
                        Err(Error::unavailable(format!("the cluster did not answer: {why}")))
                    }
                    Err(error) => Err(error.clone().into()),
                });
            }
        }
    }
}

/// Waits for a change within the node's timeout. It stays queued after that.
pub(super) async fn within<T>(core: &Core, change: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late = |_| Err(Error::unknown(format_args!("the cluster did not answer within {:?}", core.timeout)));
    core.io.clock.timeout(core.timeout, change).await.unwrap_or_else(late)
}
