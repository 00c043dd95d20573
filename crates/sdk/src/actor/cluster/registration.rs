//! One incarnation of a node: its record and lease, and the task that keeps them.
//!
//! ```text
//!   register ──► holds ◄──(renewed)──► lapsed by the own clock: virtual actors pause, global names are given up
//!      ▲           └──────────┴──(the log has ended the lease)──► lost: activations end, remote links break
//!      └─────────────────────────────────────────────────────────────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Reject;
use cairn_model::ids::ClusterId;
use cairn_model::limits::{LEASE_GRACE, LEASE_TTL_MIN};
use cairn_model::proto::v1::change_actors::Change;
use cairn_model::proto::v1::{ChangeActors, ChangeActorsReply, PutActorNode, RemoveActorNode, RenewActorNode};
use cairn_model::rules::actor::{DIRECTORY, NODES, SECRET_BYTES};

use super::activation::{Activations, balance};
use super::names::Names;
use super::publisher::Publisher;
use super::{Cluster, group, trial};
use crate::actor::lease::Lease;
use crate::actor::remote::callers::Callers;
use crate::actor::remote::peer::Peers;
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock, stuck};
use crate::client::ClientError;

/// Missed renewals after which a node is lost.
const HEARTBEATS: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long after its death a process's last renewal may still arrive.
const LAST_RENEWAL: Duration = Duration::from_millis(500);
/// How long a node that leaves waits for its callers to read its last answers.
const LAST_ANSWERS: Duration = Duration::from_millis(500);
/// How often unused routes and connections are closed.
const SWEEP_PERIOD: Duration = Duration::from_secs(30);

pub(in crate::actor) struct Registration {
    pub(in crate::actor) cluster: ClusterId,
    pub(in crate::actor) incarnation: u64,
    /// Unique in this process. A restored cluster may issue an incarnation again.
    pub(super) serial: u64,
    pub(in crate::actor) secret: Bytes,
    pub(in crate::actor) ticket_key: Bytes,
    pub(in crate::actor) lease: Arc<Lease>,
    pub(super) publisher: Publisher,
    pub(in crate::actor) names: Names,
    pub(in crate::actor) activations: Activations,
    pub(in crate::actor) peers: Peers,
    pub(in crate::actor) callers: Callers,
}

impl Registration {
    pub(super) fn end(&self) {
        self.lease.lose();
        self.callers.lose(|_, _| true);
        self.peers.lose(|_, _| true);
        self.names.give_up(&self.publisher);
        self.publisher.close();
    }
}

pub(super) fn request(core: &Core, secret: &Bytes, change: Change) -> ChangeActors {
    ChangeActors { node: core.name.to_string(), secret: secret.clone(), change: Some(change) }
}

/// The change that makes the node's record say what is so.
pub(super) fn record(cluster: &Cluster, is_update: bool) -> Change {
    let (address, certificate) = (cluster.address.to_string(), cluster.certificate.clone());
    let ttl_s = ttl(cluster).as_secs();
    Change::Put(PutActorNode {
        address,
        certificate,
        kinds: cluster.kinds.names(),
        ttl_s,
        is_update,
        task: cluster.task,
    })
}

fn ttl(cluster: &Cluster) -> Duration {
    Duration::from_secs((cluster.heartbeat * HEARTBEATS).as_millis().div_ceil(1_000) as u64).max(LEASE_TTL_MIN)
}

/// Registers the node, and keeps it registered until it halts.
pub(in crate::actor) async fn join(core: &Arc<Core>) -> Result<(), Error> {
    let (mut registration, shared) = (register(core, core.cluster()?).await?, core.clone());
    core.own("actor lease", async move {
        let (core, cluster) = (&shared, shared.joined().expect("it has registered"));
        loop {
            let why = keep(core, cluster, &registration).await;
            cluster.end_incarnation();
            if core.is_stopping() {
                return;
            }
            sometimes!("a lost actor node registered again");
            core.warn(&format!("actor node {} was lost, and registers again: {why}", core.name));
            registration = loop {
                let outcome = register(core, cluster).await;
                *lock(&cluster.denial) = outcome.as_ref().err().filter(|it| it.kind() == ErrorKind::Denied).cloned();
                cluster.registered.notify_waiters();
                match outcome {
                    Ok(registration) => break registration,
                    Err(error) => core.warn(&error.to_string()),
                }
                core.io.clock.sleep(cluster.heartbeat).await;
            };
        }
    });
    Ok(())
}

async fn register(core: &Arc<Core>, cluster: &Cluster) -> Result<Arc<Registration>, Error> {
    let (clock, mut secret) = (&core.io.clock, vec![0; SECRET_BYTES]);
    let began = clock.now();
    core.io.rng.stream(&format!("actor node {} {} {}", core.name, began.as_nanos(), core.number())).fill(&mut secret);
    let (secret, mut holder_ends) = (Bytes::from(secret), None);
    let failed = |error: ClientError| {
        // A record that was made after all ends with its lease.
        let (error, name) = (Error::from(error.of_read()), &core.name);
        let needs =
            format!("; it needs write permission for {NODES}{name}, and read permission for the prefix {DIRECTORY}");
        let hint = if error.lacks_permission() { &needs } else { "" };
        Error::new(error.kind(), format!("register the actor node {name}: {error}{hint}"))
    };
    let (reply, asked) = loop {
        let asked = clock.now();
        let reply = cluster.client.change_actors(request(core, &secret, record(cluster, false)), false).await;
        let reply = reply.map_err(failed)?;
        if reply.incarnation > 0 {
            break (reply, asked);
        }
        // A live holder renews its lease; a killed one's runs out.
        let ChangeActorsReply { holder, holder_ends_ms, holder_ttl_s, .. } = reply;
        let waited = asked.since(began);
        let has_renewed = holder_ends.replace(holder_ends_ms).is_some_and(|before| before != holder_ends_ms);
        if has_renewed && waited > LAST_RENEWAL || waited > Duration::from_secs(holder_ttl_s) + LEASE_GRACE * 2 {
            return Err(Error::new(ErrorKind::Taken, format!("an actor node named {} runs at {holder}", core.name)));
        }
        clock.sleep(RETRY_PAUSE).await;
    };
    cluster.directory.load(&cluster.client).await.map_err(failed)?;
    let cluster_id = ClusterId(cluster.client.status().await.map_err(failed)?.cluster_id);
    let (lease, publisher, names, activations, peers, callers) = Default::default();
    let ChangeActorsReply { incarnation, ticket_key, .. } = reply;
    let registration = Arc::new(Registration {
        cluster: cluster_id,
        incarnation,
        serial: core.number(),
        secret,
        ticket_key,
        lease,
        publisher,
        names,
        activations,
        peers,
        callers,
    });
    registration.lease.renew(asked, ttl(cluster));
    // An earlier attempt may have registered other kinds.
    if !cluster.kinds.names().is_empty() {
        drop(registration.publisher.update());
    }
    let mut current = lock(&cluster.current);
    if core.is_stopping() {
        return Err(core.stopping());
    }
    Ok(current.insert(registration).clone())
}

/// Runs until the incarnation is lost, and says why.
async fn keep(core: &Arc<Core>, cluster: &Cluster, registration: &Arc<Registration>) -> String {
    tokio::select! {
        biased;
        never = give_up_names(core, registration) => never,
        why = renew(core, cluster, registration) => why,
        why = follow(core, cluster, registration) => why,
        why = registration.publisher.run(core, cluster, &registration.secret) => why,
        never = maintain(core, cluster, registration) => never,
        never = balance::run(core, cluster, registration) => never,
        never = trial::serve_reservations(core, cluster, registration) => never,
    }
}

async fn renew(core: &Core, cluster: &Cluster, registration: &Registration) -> String {
    let (clock, ttl) = (&core.io.clock, ttl(cluster));
    // A silent member must leave time to try another.
    let client = cluster.client.with_timeout(ttl / 2).with_attempt_timeout(ttl * 3 / 10);
    let mut next = clock.now() + cluster.heartbeat;
    loop {
        clock.sleep_until(next).await;
        let (asked, renewal) = (clock.now(), Change::Renew(RenewActorNode {}));
        next = asked + RETRY_PAUSE;
        match client.change_actors(request(core, &registration.secret, renewal), false).await {
            Ok(_) => {
                registration.lease.renew(asked, ttl);
                next = asked + cluster.heartbeat;
            }
            Err(ClientError::Rejected(Reject::NotFound(_))) => return "its lease has expired".into(),
            // Without its permission it would never hear the verdict.
            Err(error @ (ClientError::Rejected(_) | ClientError::Invalid(_)))
                if !registration.lease.holds(&**clock) =>
            {
                return error.to_string();
            }
            Err(error) => core.warn(&format!("actor node {} cannot renew its lease: {error}", core.name)),
        }
    }
}

/// Ends globally named actors when the lease lapses, before another node can get their names.
async fn give_up_names(core: &Core, registration: &Registration) -> String {
    let (clock, lease) = (&*core.io.clock, &registration.lease);
    loop {
        lease.lapsed(clock).await;
        registration.names.give_up(&registration.publisher);
        if !lease.wait(clock).await {
            return "it has halted".into();
        }
    }
}

/// Passes the log's verdicts on other nodes, and on this one, to their monitors.
async fn follow(core: &Core, cluster: &Cluster, registration: &Registration) -> String {
    let is_lost = |node: &str, incarnation| cluster.directory.read(|cache| cache.is_lost(node, incarnation));
    let mut watch = None;
    while !is_lost(&core.name, registration.incarnation) {
        registration.callers.lose(is_lost);
        registration.peers.lose(is_lost);
        cluster.directory.follow(&cluster.client, &mut watch).await;
    }
    "its record is gone".into()
}

async fn maintain(core: &Arc<Core>, cluster: &Cluster, registration: &Arc<Registration>) -> String {
    let mut swept = core.io.clock.now();
    loop {
        group::republish(core, cluster, registration);
        registration.publisher.retry_update();
        core.io.clock.sleep(cluster.heartbeat).await;
        if core.io.clock.now().since(swept) >= SWEEP_PERIOD {
            stuck::find_blocking(core);
            swept = core.io.clock.now();
            cluster.outboxes.sweep();
            cluster.directory.sweep(swept, core.timeout);
            cluster.turns.sweep(&cluster.directory);
            registration.peers.sweep();
        }
    }
}

/// Removes the node's records. If the cluster does not answer, they end with the lease.
pub(in crate::actor) async fn leave(core: &Core, cluster: &Cluster) {
    let Ok(registration) = cluster.registration() else { return };
    // A caller that sees the record go drops the answers that it has not read.
    let _ = core.io.clock.timeout(LAST_ANSWERS, registration.callers.have_read()).await;
    // Before others can take over.
    registration.lease.lose();
    let removal = request(core, &registration.secret, Change::Remove(RemoveActorNode {}));
    let _ = cluster.client.with_timeout(LEASE_TTL_MIN).change_actors(removal, false).await;
}
