//! The kinds that a node serves, and whether it should take their next activation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::limits::ACTOR_KINDS_MAX;
use cairn_model::rules::actor::{STATES, check_name};
use cairn_model::time::Monotonic;

use super::Kind;
use crate::actor::cluster::publisher;
use crate::actor::scope::Part;
use crate::actor::scope::Scope;
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock};

/// How long a node declines a kind after activations have failed in a row.
const QUARANTINE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// A node also declines a kind if activations have been under way for this long, and none has succeeded.
const STALLED_AFTER: Duration = Duration::from_millis(500);

/// A kind on this node.
pub(super) struct Served {
    pub(super) kind: Arc<dyn Kind>,
    /// Of the application that serves it.
    pub(super) scope: Option<Arc<Scope>>,
    health: Mutex<Health>,
}

#[derive(Default)]
struct Health {
    /// The node is about to stop serving it, and has taken it out of its record.
    is_withdrawn: bool,
    starting: usize,
    /// The last success, or when `starting` left 0.
    progressed: Monotonic,
    failures: u32,
    has_succeeded: bool,
    /// The first actor that has started from a state older than this node. It makes a trial needless.
    first_restored: Option<String>,
    /// One actor may fail for its own state, and two suggest that the kind cannot start.
    first_failed: Option<String>,
    quarantined_until: Monotonic,
}

impl Served {
    pub(super) fn new(kind: Arc<dyn Kind>, scope: Option<Arc<Scope>>) -> Arc<Self> {
        Arc::new(Self { kind, scope, health: Mutex::default() })
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        lock(&self.health).is_withdrawn
    }

    /// Why another node would be a better place for an activation. Callers come back sooner after `Full`, whose cause
    /// may be one actor or a slow factory.
    pub(super) fn decline(&self, core: &Core) -> Option<Error> {
        let (is_ready, now) = (core.troubles().is_empty(), core.io.clock.now());
        let health = lock(&self.health);
        let is_stalled = health.starting > 0 && (health.failures > 0 || now.since(health.progressed) > STALLED_AFTER);
        if !is_ready || health.is_withdrawn {
            return Some(Error::unavailable(format!("node {} is not ready", core.name)));
        }
        let slow = || Error::new(ErrorKind::Full, format!("activations on node {} fail or are slow", core.name));
        (is_stalled || now < health.quarantined_until).then(slow)
    }

    /// Runs the start of an activation, and notes its outcome.
    pub(super) async fn observe<T>(
        &self,
        core: &Core,
        address: &str,
        inherits_state: bool,
        start: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        {
            let mut health = lock(&self.health);
            if health.starting == 0 {
                health.progressed = core.io.clock.now();
            }
            health.starting += 1;
        }
        let outcome = start.await;
        let (mut health, now) = (lock(&self.health), core.io.clock.now());
        health.starting -= 1;
        let all = || format!("{}/*", address.split_once('/').map_or(address, |(kind, _)| kind));
        match &outcome {
            Ok(_) => {
                (health.progressed, health.quarantined_until, health.failures) = (now, now, 0);
                if inherits_state {
                    health.first_restored.get_or_insert_with(|| address.into());
                }
                if !std::mem::replace(&mut health.has_succeeded, true) {
                    core.forget_failed_start(&all());
                }
            }
            Err(error) if error.kind() == ErrorKind::Failed => {
                health.quarantined_until = now + QUARANTINE.nth(health.failures);
                health.failures = health.failures.saturating_add(1);

                if !health.has_succeeded && health.first_failed.get_or_insert_with(|| address.into()) != address {
                    core.note_failed_start(&all(), self.scope.as_deref(), error.to_string());
                }
                core.cluster()?.kinds.failures.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        outcome
    }
}

#[derive(Default)]
pub(in crate::actor) struct Kinds {
    served: Mutex<BTreeMap<String, Arc<Served>>>,
    /// Those of the application that is starting.
    expected: Mutex<Weak<Vec<String>>>,
    failures: AtomicU64,
}

impl Kinds {
    /// Has this node's calls wait for these kinds, until the result is dropped.
    pub(in crate::actor) fn expect(&self, names: Vec<String>) -> Arc<Vec<String>> {
        let names = Arc::new(names);
        *lock(&self.expected) = Arc::downgrade(&names);
        names
    }

    /// Whether this node is about to serve a kind, or does so already. Its copy of the directory lags behind that.
    pub(in crate::actor) fn is_expected(&self, name: &str) -> bool {
        let expected = lock(&self.expected).upgrade().unwrap_or_default();
        expected.iter().any(|it| it == name) || self.get(name).is_some_and(|served| !served.is_withdrawn())
    }

    /// Those that the node offers to others.
    pub(in crate::actor) fn names(&self) -> Vec<String> {
        lock(&self.served).iter().filter(|(_, served)| !served.is_withdrawn()).map(|(name, _)| name.clone()).collect()
    }

    /// The address of the first actor of a kind that has started here from a state older than this node.
    pub(in crate::actor) fn first_restored(&self, kind: &str) -> Option<String> {
        lock(&self.get(kind)?.health).first_restored.clone()
    }

    /// The address of the first actor of a kind that has failed to start here, before any succeeded.
    pub(in crate::actor) fn first_failed(&self, kind: &str) -> Option<String> {
        lock(&self.get(kind)?.health).first_failed.clone()
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<Served>> {
        lock(&self.served).get(name).cloned()
    }

    pub(in crate::actor) fn is_withdrawn(&self, name: &str) -> bool {
        self.get(name).is_some_and(|served| served.is_withdrawn())
    }

    pub(in crate::actor) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(in crate::actor) fn remove(&self, part: Part<'_>) {
        let removed: Vec<_> =
            lock(&self.served).extract_if(.., |_, served| part.has(served.scope.as_deref())).collect();
        drop(removed);
    }
}

pub(in crate::actor) async fn register(
    core: &Arc<Core>,
    name: &str,
    kind: Arc<dyn Kind>,
    scope: Option<Arc<Scope>>,
) -> Result<(), Error> {
    check_name("kind", name).map_err(Error::invalid).and(kind.check())?;
    let cluster = core.cluster()?;
    let registration = cluster.await_registration(core).await?;
    // Otherwise its share of new activations would fail for all callers.
    cluster.check_reached(core).await.map_err(|it| Error::new(it.kind(), format!("register the kind {name}: {it}")))?;
    match &mut *lock(&cluster.kinds.served) {
        _ if core.is_stopping() => return Err(core.stopping()),
        kinds if kinds.contains_key(name) => {
            return Err(Error::new(ErrorKind::Taken, format!("node {} serves the kind {name} already", core.name)));
        }
        kinds if kinds.len() >= ACTOR_KINDS_MAX => {
            return Err(Error::new(ErrorKind::Full, format!("a node serves at most {ACTOR_KINDS_MAX} kinds")));
        }
        kinds => kinds.insert(name.into(), Served::new(kind, scope)),
    };
    publisher::within(core, registration.publisher.update()).await.map(drop).map_err(|error| {
        let removed = lock(&cluster.kinds.served).remove(name);
        drop((removed, registration.publisher.update()));
        let needs = format!("; it needs read and write permission for the prefix {STATES}{name}/");
        let hint = if error.lacks_permission() { &needs } else { "" };
        Error::new(error.kind(), format!("register the kind {name}: {error}{hint}"))
    })
}

/// Takes kinds out of the placement, and waits until the cluster has committed that.
pub(in crate::actor) async fn withdraw(core: &Core, part: Part<'_>) {
    let Some(cluster) = core.joined() else { return };
    let mut has_changed = false;
    for served in lock(&cluster.kinds.served).values().filter(|served| part.has(served.scope.as_deref())) {
        has_changed |= !std::mem::replace(&mut lock(&served.health).is_withdrawn, true);
    }
    if has_changed && let Ok(registration) = cluster.registration() {
        let _ = registration.publisher.update().await;
    }
}
