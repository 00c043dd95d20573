//! The invoker: a workflow host in each member, which executes runs by calling deployments over Restate's service
//! protocol. It has the lease and the fencing tokens of any host, so a change of leader breaks no stream.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | the lease's renewals, and the commands that the invoker sends |
//! | `runs` | which runs have an attempt, and how many more the invoker takes |
//! | `trials` | which call is to blame when a deployment's process dies |
//! | `lease` | whether the lease is certain to hold |
//! | `attempt` | one attempt: its stream, its timeouts and its records |
//! | `policy`, `awaited` | timeouts and retries; what a suspension waits for |
//! | `journal` | a journal as frames |
//! | `commands`, `frame` | commands as operations; the framing |
//! | `built_in` | the service `cairn` |
//! | `site` | what the attempts at one deployment share, and which instance each goes to |
//! | `endpoint`, `discovery` | signed requests; a deployment's manifest |
//! | `probe` | whether an endpoint answers this member |
//! | `registrar` | the leader's requests for the manifests of jobs |

mod attempt;
mod awaited;
mod built_in;
pub mod commands;
pub mod discovery;
pub mod endpoint;
pub mod frame;
mod journal;
mod lease;
pub mod policy;
mod probe;
mod registrar;
mod runs;
mod site;
mod trials;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::ids::Index;
use cairn_model::io::{RngStream, TaskHandle};
use cairn_model::limits::{
    CONTROL_PERIOD, DEPLOYMENTS_MAX, HOST_LEASE, HOST_RENEWAL, REQUEST_TIMEOUT_MAX, SMALL_BYTES_MAX, TICK,
    WORKER_ATTEMPT,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AttemptProgress, KeepHost, RecordRuns, Run, RunName, RunRecord, reply, run_record};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_state::command::Checked;
use cairn_state::workflow::object;
use cairn_state::{command, workflow};
use tokio::sync::{Notify, oneshot};

use self::endpoint::Signer;
pub use self::registrar::Registrar;
use self::runs::{Runs, needs_attempt};
use self::site::Site;
use crate::Server;

const _: () = assert!(frame::VALUE_BYTES_MAX == cairn_model::limits::RUN_VALUE_BYTES_MAX);
/// How long a deployment counts as called after its last attempt, and so keeps an instance.
const CALLED_FOR: Duration = Duration::from_secs(5);

/// A member's running invoker.
pub struct Invoker {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
    _task: TaskHandle,
}

impl Invoker {
    /// Spawns the invoker's task; a fault in it, other than a corruption, stops the member.
    /// [`Self::stop`] waits up to `grace` for steps.
    pub fn start(server: &Arc<Server>, grace: Duration) -> Self {
        let ((stop, mut stopping), (end, ended), shared) = (oneshot::channel(), oneshot::channel(), server.clone());
        let work = async move {
            let mut ids = shared.io.rng.stream(&format!("invoker {:?}", shared.io.clock.wall()));
            while let Err(fault) = serve(&shared, &mut ids, &mut stopping, grace).await {
                tokio::select! {
                    biased;
                    survives = shared.survives(fault) => if !survives { break },
                    _ = &mut stopping => break,
                }
            }
            let _ = end.send(());
        };
        Self { stop, ended, _task: server.io.spawn.spawn("invoker", Box::pin(work)) }
    }

    /// Lets handlers finish their steps, and hands the runs to other members.
    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.ended.await;
    }
}

async fn serve(
    server: &Arc<Server>,
    ids: &mut RngStream,
    mut stop: &mut oneshot::Receiver<()>,
    grace: Duration,
) -> Result<(), Fault> {
    loop {
        let host = Arc::new(Host {
            server: server.clone(),
            id: ids.bits().max(1),
            signer: Mutex::default(),
            is_stopping: false.into(),
            lease: lease::Lease::default(),
            called: Mutex::default(),
        });
        tokio::select! {
            biased;
            _ = &mut stop => return Ok(()),
            registered = host.register() => registered?,
        }
        let mut runs = Runs::new(host.clone());
        tokio::select! {
            biased;
            _ = &mut stop => {}
            () = host.keep_lease() => continue,
            failed = runs.follow() => return failed,
        }
        host.is_stopping.store(true, Ordering::Relaxed);
        runs.notify_all();
        tokio::select! {
            biased;
            followed = runs.follow() => if let Err(fault) = followed && !fault.is_corruption() {
                server.io.spawn.fail_stop(fault);
            },
            () = host.keep_lease() => {}
            () = server.io.clock.sleep(grace) => {}
        }
        if runs.count() > 0 {
            tracing::warn!(
                calls = runs.count(),
                ?grace,
                "steps of deployments have not ended, and will be repeated; see --stop-grace"
            );
        }
        drop(runs);
        host.execute(Kind::KeepHost(KeepHost { id: host.id, leaves: true, ..KeepHost::default() })).await;
        return Ok(());
    }
}

/// One registration of the invoker, which lasts as long as its lease.
struct Host {
    server: Arc<Server>,
    id: u64,
    /// The cached signer, with the key from which it was derived.
    signer: Mutex<(Bytes, Option<Arc<Signer>>)>,
    is_stopping: AtomicBool,
    lease: lease::Lease,
    /// The deployments of jobs that have had attempts, and when their last one has ended; `None` while one is under way.
    called: Mutex<BTreeMap<u32, Option<Monotonic>>>,
}

impl Host {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn called(&self) -> MutexGuard<'_, BTreeMap<u32, Option<Monotonic>>> {
        self.called.lock().expect("no code panics while it holds the deployments")
    }

    /// `None` if the outcome is unknown.
    fn execute(&self, kind: Kind) -> impl Future<Output = Option<reply::Kind>> {
        let timeout = match &kind {
            // A renewal must leave time for another.
            Kind::KeepHost(_) => WORKER_ATTEMPT,
            // A second copy would only queue behind the first. A new leader or a broken forward ends the wait.
            Kind::RecordRuns(records) if records.encoded_len() > SMALL_BYTES_MAX => REQUEST_TIMEOUT_MAX,
            _ => HOST_LEASE,
        };
        // Outside the future, which then need not hold the large `kind`.
        let checked = Checked::new(command::plain(ROOT, kind));
        async move {
            match checked {
                Ok(command) => self.server.execute(command, self.server.io.clock.now() + timeout).await.ok()?.kind,
                Err(reject) => Some(reply::Kind::Rejection(command::rejection(&reject))),
            }
        }
    }

    /// Takes or renews the lease once this member's state is up to date. A member that lags would get runs and not see them.
    async fn renew(&self, keep: &KeepHost) -> Option<reply::Kind> {
        self.server.read_barrier(self.server.io.clock.now() + HOST_LEASE).await.ok()?;
        let asked_at = self.server.io.clock.now();
        let reply = self.execute(Kind::KeepHost(keep.clone())).await;
        if matches!(reply, Some(reply::Kind::KeepHost(_))) {
            self.lease.extend(asked_at);
        }
        reply
    }

    /// Makes an attempt, and returns when this member's own state shows its end: an earlier state would ask for it again.
    async fn attempt(&self, site: &Site, run: &Run, changed: &Notify) -> Result<(), Fault> {
        match self.is_stopping() {
            true => drop(self.say(run, (1, 0), run_record::Kind::Release(Default::default())).await),
            false => attempt::run(self, site, run, changed).await?,
        }
        loop {
            let view = self.server.reader.shared_view()?;
            let found = workflow::find(&view.1, &run.workflow, &run.id)?;
            if found.is_none_or(|now| now.fence != run.fence || !needs_attempt(&now, self.id)) {
                return Ok(());
            }
            let seen = Index(view.0.applied_index);
            drop(view);
            self.server.raft.wait(|status| (status.applied > seen).then_some(())).await;
        }
    }

    /// Registers once the cluster has a deployment: the lease costs an entry of the log each second.
    async fn register(&self) -> Result<(), Fault> {
        let (server, member) = (&self.server, self.server.identity.id.0);
        let keep = KeepHost {
            id: self.id,
            label: format!("member {member}"),
            protocol: PROTOCOL,
            member,
            ..KeepHost::default()
        };
        loop {
            if object::counters(&server.reader.shared_view()?.0).deployments_added > 0 {
                // After a conflict, the first renewal fails, and another id is drawn.
                if self.renew(&keep).await.is_some() {
                    return Ok(());
                }
                server.io.clock.sleep(TICK).await;
            } else {
                let _ = server.io.clock.timeout(CONTROL_PERIOD, server.deployed.notified()).await;
            }
        }
    }

    /// Renews the lease until it is lost.
    async fn keep_lease(&self) {
        let clock = &self.server.io.clock;
        let mut next = clock.now() + HOST_RENEWAL;
        loop {
            clock.sleep_until(next).await;
            next = clock.now() + HOST_RENEWAL;
            self.called().retain(|_, ended| ended.is_none_or(|at| clock.now().since(at) < CALLED_FOR));
            let called = self.called().keys().copied().take(DEPLOYMENTS_MAX as usize).collect();
            let keep = KeepHost { id: self.id, protocol: PROTOCOL, called, ..KeepHost::default() };
            if let Some(reply::Kind::Rejection(_)) = self.renew(&keep).await {
                return tracing::info!("the invoker has lost its lease, and registers again");
            }
        }
    }

    /// Commits a record with this number. Returns false if the attempt does not own the run afterwards.
    async fn record(&self, run: &Run, position: (u64, u64), progress: AttemptProgress) -> bool {
        self.say(run, position, run_record::Kind::Progress(progress)).await
    }

    async fn say(&self, run: &Run, position: (u64, u64), said: run_record::Kind) -> bool {
        let request = RecordRuns { host: self.id, records: vec![record_of(run, position, said)], rooms: Vec::new() };
        loop {
            match self.execute(Kind::RecordRuns(request.clone())).await {
                Some(reply::Kind::RecordRuns(reply)) => return reply.fenced.is_empty(),
                Some(_) => return false,
                None => self.server.io.clock.sleep(TICK).await,
            }
        }
    }

    fn signer(&self) -> Result<Option<Arc<Signer>>, Fault> {
        let head = &self.server.reader.shared_view()?.0;
        let mut known = self.signer.lock().expect("no code panics while it holds the key");
        if known.0 != head.credential_key {
            *known = (head.credential_key.clone(), Signer::of(head).map(Arc::new));
        }
        Ok(known.1.clone())
    }
}

/// The record with this number in an attempt.
fn record_of(run: &Run, (number, seen): (u64, u64), said: run_record::Kind) -> RunRecord {
    let name = Some(RunName { workflow: run.workflow.clone(), id: run.id.clone() });
    RunRecord {
        run: name,
        fence: run.fence,
        number: run.recorded + number,
        seen,
        kind: Some(said),
        ..RunRecord::default()
    }
}
