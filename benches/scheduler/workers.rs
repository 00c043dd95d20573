//! Workers that join, follow their assignments, renew their leases and report as real ones do, but start no processes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn::limits::WORKER_RENEWAL;
use cairn::proto::v1::cluster_client::ClusterClient;
use cairn::proto::v1::command::Kind;
use cairn::proto::v1::store_client::StoreClient;
use cairn::proto::v1::work_client::WorkClient;
use cairn::proto::v1::{self, Resources, Task, TaskPhase, reply, watch_reply};
use futures_util::{StreamExt, stream};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::cluster::Cluster;

/// Workers share connections, because one process has too few file descriptors for one each.
const CONNECTIONS: usize = 96;
/// Reports that are in flight at once, of all workers.
const REPORTS_MAX: usize = 512;

/// What all workers count together.
pub struct Fleet {
    channels: Vec<Channel>,
    /// Registrations. There are more than workers if leases were lost.
    pub registered: AtomicU64,
    /// Attempts that their workers have heard of.
    pub assigned: watch::Sender<u64>,
    /// Attempts whose start was recorded.
    pub started: AtomicU64,
    /// It has no permits until the programs are to start.
    reports: Semaphore,
}

impl Fleet {
    /// Joins so many workers in three zones. They stop when the set is dropped.
    pub async fn join(cluster: &Cluster, count: u64) -> (Arc<Self>, JoinSet<()>) {
        let channels = (0..CONNECTIONS).map(|number| cluster.channel(number)).collect();
        let (registered, assigned, started) = Default::default();
        let fleet = Arc::new(Self { channels, registered, assigned, started, reports: Semaphore::new(0) });
        let mut joined = stream::iter(0..count).map(|number| Worker::join(fleet.clone(), number)).buffer_unordered(16);
        let mut running = JoinSet::new();
        while let Some(worker) = joined.next().await {
            running.spawn(async move { _ = tokio::join!(worker.follow(), worker.renew()) });
        }
        drop(joined);
        (fleet, running)
    }

    /// From now on workers report that their attempts have started.
    pub fn start_programs(&self) {
        self.reports.add_permits(REPORTS_MAX);
    }
}

struct Worker {
    fleet: Arc<Fleet>,
    number: u64,
    identity: v1::WatchRequest,
    /// The index of its connection, which advances when a server fails.
    turn: AtomicU64,
    epoch: AtomicU64,
    /// For its next question, and whether the last answer has acknowledged one.
    renewal: Mutex<Option<v1::RenewWorker>>,
    is_renewed: AtomicBool,
    wants_answer: Notify,
    answered: Notify,
}

impl Worker {
    async fn join(fleet: Arc<Fleet>, number: u64) -> Arc<Self> {
        let request = v1::JoinRequest {
            wants_certificate: false,
            replaces: false,
            uuid: u128::from(number + 1).to_be_bytes().to_vec().into(),
            // Servers call a worker only for the output of its tasks.
            address: format!("127.1.{}.{}:1", number / 250, number % 250 + 1),
            role: v1::MemberRole::Worker.into(),
            standby: false,
            format: cairn_state::format::NEWEST,
            executors: Vec::new(),
        };
        for turn in 0..3_000 {
            let channel = fleet.channels[turn % 3].clone();
            let Ok(reply) = ClusterClient::new(channel).join(request.clone()).await else {
                sleep(Duration::from_millis(10)).await;
                continue;
            };
            let v1::JoinReply { cluster_id, id, .. } = reply.into_inner();
            let identity = v1::WatchRequest { cluster_id, worker: id, uuid: request.uuid, asked: 1, renewal: None };
            let (epoch, renewal, is_renewed, wants_answer, answered) = Default::default();
            return Arc::new(Self {
                fleet,
                number,
                identity,
                turn: number.into(),
                epoch,
                renewal,
                is_renewed,
                wants_answer,
                answered,
            });
        }
        panic!("worker {number} cannot join");
    }

    fn channel(&self) -> Channel {
        self.fleet.channels[self.turn.load(Ordering::Relaxed) as usize % CONNECTIONS].clone()
    }

    async fn execute(&self, kind: Kind) -> Option<reply::Kind> {
        let command = v1::Command { kind: Some(kind), ..v1::Command::default() };
        StoreClient::new(self.channel()).execute(command).await.ok()?.into_inner().kind
    }

    async fn follow(self: &Arc<Self>) {
        let mut newest_token = 0;
        loop {
            let _ = self.watch(&mut newest_token).await;
            self.turn.fetch_add(1, Ordering::Relaxed);
            sleep(Duration::from_millis(25 + self.number % 50)).await;
        }
    }

    async fn watch(self: &Arc<Self>, newest_token: &mut u64) -> Result<(), Status> {
        let (questions, outgoing) = mpsc::channel(4);
        let _ = questions.try_send(self.identity.clone());
        let mut replies = WorkClient::new(self.channel()).watch(ReceiverStream::new(outgoing)).await?.into_inner();
        let (mut asked, mut asked_at, mut period) = (1, Instant::now(), WORKER_RENEWAL);
        let mut known_before = *newest_token;
        loop {
            let reply = tokio::select! {
                reply = replies.message() => Some(reply?.and_then(|reply| reply.kind).ok_or(Status::aborted("ended"))?),
                () = self.wants_answer.notified() => None,
                () = sleep_until(asked_at + period) => None,
            };
            match reply {
                Some(watch_reply::Kind::Task(task)) => {
                    *newest_token = self.take(&task, known_before).max(*newest_token)
                }
                Some(watch_reply::Kind::End(end)) => {
                    (period, known_before) = (Duration::from_millis(end.period_ms.max(500).into()), *newest_token);
                    if end.answered >= asked {
                        self.is_renewed.store(end.renewed == asked, Ordering::Relaxed);
                        self.answered.notify_waiters();
                    }
                }
                Some(watch_reply::Kind::Gone(_)) => {}
                None => {
                    (asked, asked_at) = (asked + 1, Instant::now());
                    let renewal = self.renewal.lock().unwrap().take();
                    let _ = questions.try_send(v1::WatchRequest { asked, renewal, ..v1::WatchRequest::default() });
                }
            }
        }
    }

    /// Counts a new attempt, and reports its start. Returns its token.
    fn take(self: &Arc<Self>, task: &Task, known_before: u64) -> u64 {
        let (id, token) = (task.id, task.attempts.last().unwrap().token);
        if token > known_before && task.phase() == TaskPhase::Assigned {
            self.fleet.assigned.send_modify(|count| *count += 1);
            let worker = self.clone();
            tokio::spawn(async move {
                let Ok(_permit) = worker.fleet.reports.acquire().await else { return };
                let epoch = worker.epoch.load(Ordering::Relaxed);
                let report = v1::ReportAttempt { task: id, token, epoch, ..v1::ReportAttempt::default() };
                while worker.execute(Kind::ReportAttempt(report.clone())).await.is_none() {
                    sleep(Duration::from_millis(100)).await;
                }
                worker.fleet.started.fetch_add(1, Ordering::Relaxed);
            });
        }
        token
    }

    /// Renews on the stream, and by a command if that only confirms its view.
    async fn renew(&self) {
        let register = v1::RegisterWorker {
            worker: self.identity.worker,
            capacity: Some(Resources { cpu_milli: 4_000, memory_bytes: 16 << 30, disk_bytes: 100 << 30 }),
            features: vec!["linux".into(), format!("zone=z{}", self.number % 3)],
            life: 1,
            understands: cairn_worker::UNDERSTANDS,
            ..v1::RegisterWorker::default()
        };
        for number in 1..=u64::MAX {
            let (began, answered) = (Instant::now(), self.answered.notified());
            let kind = match self.epoch.load(Ordering::Relaxed) {
                0 => Kind::RegisterWorker(register.clone()),
                epoch => {
                    let (worker, registered) = (register.worker, Some(register.clone()));
                    let renewal = v1::RenewWorker { worker, epoch, registered, keep_ms: 0, number };
                    *self.renewal.lock().unwrap() = Some(renewal.clone());
                    Kind::RenewWorker(renewal)
                }
            };
            self.wants_answer.notify_one();
            let renewed = async {
                timeout(WORKER_RENEWAL, answered).await.ok()?;
                if self.is_renewed.load(Ordering::Relaxed) {
                    let epoch = self.epoch.load(Ordering::Relaxed);
                    return Some(reply::Kind::WorkerLease(v1::WorkerLease { epoch, ..v1::WorkerLease::default() }));
                }
                timeout(WORKER_RENEWAL, self.execute(kind)).await.ok()?
            };
            match renewed.await {
                Some(reply::Kind::WorkerLease(lease)) => {
                    let is_new = self.epoch.swap(lease.epoch, Ordering::Relaxed) != lease.epoch;
                    self.fleet.registered.fetch_add(is_new.into(), Ordering::Relaxed);
                    sleep_until(began + WORKER_RENEWAL).await;
                }
                Some(_) => self.epoch.store(0, Ordering::Relaxed),
                None => sleep(Duration::from_millis(500)).await,
            }
        }
    }
}
