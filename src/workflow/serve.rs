//! A workflow host's session: holds a lease, follows the assigned runs, and sends their records to the cluster.
//!
//! ```text
//!   register ──► lease ──(lost: all handlers are dropped)──► register with a new id
//!   follow  ◄── updates: runs and entries ──► a task for each run ──► records ──► one command at a time
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::calls::Record;
use super::turns::{Ended, Handler, Turns};
use crate::client::{Client, ClientError};
use crate::error::Reject;
use crate::ids::ClusterId;
use crate::io::{Io, TaskHandle};
use crate::limits::{BATCH_BYTES_MAX, HOST_RENEWAL, RUN_RECORDS_MAX, TICK, WATCH_PATIENCE, WORKER_ATTEMPT};
use crate::proto::v1::command::Kind;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{FollowReply, KeepHost, RecordRuns, Run, RunNews, RunRecord, RunState, Served, Waits, reply};
use crate::state::command;

/// How long a handler waits before its status is reported. Later checks use the longer interval below.
const REPORT_AFTER: Duration = Duration::from_secs(1);
const REPORT_AGAIN: Duration = Duration::from_secs(60);
/// How long a stopping host may spend flushing its records.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The registered handlers, by workflow name and version.
pub(super) type Handlers = BTreeMap<(String, u32), Handler>;

/// One registration of a workflow host, which lasts as long as its lease.
struct Session {
    io: Io,
    client: Client,
    cluster: ClusterId,
    id: u64,
    handlers: Arc<Handlers>,
    /// Records to send, in order.
    records: Mutex<VecDeque<RunRecord>>,
    recorded: Notify,
    /// The number and fencing token of each run whose task has ended.
    done: Mutex<Vec<(u64, u64)>>,
    /// Lets runs that were active when a host was lost execute only one at a time.
    suspects: Arc<tokio::sync::Mutex<()>>,
}

/// A run whose handler is in memory.
struct Active {
    fence: u64,
    inbox: Arc<Inbox>,
    _task: TaskHandle,
}

/// Updates that a run's task has not read yet; `None` once closed. The run's journal bounds their size.
struct Inbox {
    news: Mutex<Option<Vec<RunNews>>>,
    arrived: Notify,
}

impl Inbox {
    fn of(first: RunNews) -> Arc<Self> {
        Arc::new(Self { news: Mutex::new(Some(vec![first])), arrived: Notify::new() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<RunNews>>> {
        self.news.lock().expect("no code panics while it holds the news")
    }

    /// Queues an update, or returns it if the inbox is closed.
    fn push(&self, news: RunNews) -> Option<RunNews> {
        match &mut *self.lock() {
            Some(all) => all.push(news),
            None => return Some(news),
        }
        self.arrived.notify_one();
        None
    }

    async fn next(&self) -> Vec<RunNews> {
        loop {
            let news = self.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if !news.is_empty() {
                return news;
            }
            self.arrived.notified().await;
        }
    }

    /// Closes the inbox if it is empty. Returns whether it is closed.
    fn close(&self) -> bool {
        let mut news = self.lock();
        *news = news.take().filter(|news| !news.is_empty());
        news.is_none()
    }
}

/// Serves until `stop` resolves, then hands the runs over.
pub(super) async fn serve(
    io: Io,
    client: Client,
    label: String,
    handlers: Arc<Handlers>,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), ClientError> {
    let mut stop = pin!(stop);
    let mut ids = io.rng.stream("host of workflows");
    loop {
        let id = ids.bits().max(1);
        let cluster = tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            cluster = register(&io, &client, id, &label, &handlers) => match cluster {
                // An earlier attempt registered this id, and its lease has since expired.
                Err(ClientError::Rejected(Reject::Conflict(_))) => continue,
                cluster => cluster?,
            },
        };
        tracing::info!(host = format!("{id:016x}"), "workflow host registered");
        let (records, recorded, done, suspects) = Default::default();
        let session = Session {
            io: io.clone(),
            client: client.clone(),
            cluster,
            id,
            handlers: handlers.clone(),
            records,
            recorded,
            done,
            suspects,
        };
        let session = Arc::new(session);
        let is_lost = tokio::select! {
            biased;
            () = &mut stop => false,
            () = session.keep_lease() => true,
            () = session.follow() => true,
            () = session.report() => true,
        };
        if !is_lost {
            session.leave().await;
            return Ok(());
        }
        tracing::warn!(host = format!("{id:016x}"), "workflow host lost its lease; registering again");
    }
}

/// Whether the error is permanent, so that a retry cannot help.
fn is_final(error: &ClientError) -> bool {
    match error {
        ClientError::Rejected(reject) => !matches!(reject, Reject::NotFound(_)),
        ClientError::Invalid(_) | ClientError::RevisionMismatch { .. } => true,
        ClientError::Unavailable(_) | ClientError::Unknown(_) => false,
    }
}

/// Registers the workflow host, retrying transient errors. Returns the cluster's id.
async fn register(
    io: &Io,
    client: &Client,
    id: u64,
    label: &str,
    handlers: &Handlers,
) -> Result<ClusterId, ClientError> {
    let serves = handlers.keys().map(|(workflow, version)| Served { workflow: workflow.clone(), version: *version });
    let keep = KeepHost { id, label: label.into(), serves: serves.collect(), leaves: false };
    let mut told = false;
    loop {
        let registered = async {
            let cluster = ClusterId(client.status().await?.cluster_id);
            execute(client, cluster, Kind::KeepHost(keep.clone())).await.map(|_| cluster)
        };
        match registered.await {
            Ok(cluster) => return Ok(cluster),
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(%error, "workflow host cannot register yet; retrying");
                }
                io.clock.sleep(TICK).await;
            }
        }
    }
}

async fn execute(client: &Client, cluster: ClusterId, kind: Kind) -> Result<reply::Kind, ClientError> {
    match client.execute_again(cluster, kind).await?.kind {
        Some(reply::Kind::Rejection(rejection)) => Err(match command::reject(&rejection) {
            Some(reject) => ClientError::Rejected(reject),
            None => ClientError::Invalid("refused for a reason that only a newer version knows".into()),
        }),
        Some(kind) => Ok(kind),
        None => Err(ClientError::Unknown("an answer from a newer version".into())),
    }
}

impl Session {
    async fn execute(&self, kind: Kind) -> Result<reply::Kind, ClientError> {
        execute(&self.client, self.cluster, kind).await
    }

    /// Renews the lease until it is lost.
    async fn keep_lease(&self) {
        let keep = KeepHost { id: self.id, ..KeepHost::default() };
        // An attempt at an unreachable member must time out before the lease expires.
        let client = self.client.clone().with_attempt_timeout(WORKER_ATTEMPT);
        loop {
            let next = self.io.clock.now() + HOST_RENEWAL;
            match execute(&client, self.cluster, Kind::KeepHost(keep.clone())).await {
                // The lease has expired, or the cluster was replaced by one restored from its backup.
                Err(error @ (ClientError::Rejected(_) | ClientError::Invalid(_))) => {
                    tracing::info!(%error, "workflow host's lease has ended");
                    return;
                }
                Err(error) => tracing::info!(%error, "failed to renew the workflow host's lease"),
                Ok(_) => {}
            }
            self.io.clock.sleep_until(next).await;
        }
    }

    /// Flushes the records and releases the lease, so that other hosts take over immediately.
    async fn leave(&self) {
        let said = async { while !self.records().is_empty() && self.report_some().await {} };
        let _ = self.io.clock.timeout(FLUSH_TIMEOUT, said).await;
        let leave = Kind::KeepHost(KeepHost { id: self.id, leaves: true, ..KeepHost::default() });
        if let Err(error) = self.execute(leave).await {
            tracing::warn!(%error, "failed to hand over runs; other workflow hosts take over when the lease expires");
        }
    }

    fn records(&self) -> MutexGuard<'_, VecDeque<RunRecord>> {
        self.records.lock().expect("no code panics while it holds the records")
    }

    /// Sends the runs' records, one command at a time, until the cluster rejects this host.
    async fn report(&self) {
        loop {
            let said = self.recorded.notified();
            if self.records().is_empty() {
                said.await;
            } else if !self.report_some().await {
                return;
            }
        }
    }

    /// Sends as many queued records as fit in one command. Returns false if the cluster rejects this host.
    async fn report_some(&self) -> bool {
        let mut bytes = 0;
        let records: Vec<RunRecord> = {
            let waiting = self.records();
            let fits = |record: &&RunRecord| {
                bytes += prost::Message::encoded_len(*record);
                bytes <= BATCH_BYTES_MAX
            };
            let some = waiting.iter().take(RUN_RECORDS_MAX).take_while(fits).count().max(1);
            waiting.iter().take(some).cloned().collect()
        };
        match self.execute(Kind::RecordRuns(RecordRuns { host: self.id, records })).await {
            Ok(reply::Kind::RecordRuns(reply)) => {
                self.records().drain(..reply.taken as usize);
                if reply.taken == 0 {
                    self.io.clock.sleep(TICK).await;
                }
            }
            Err(ClientError::Rejected(_)) => return false,
            other => {
                tracing::info!(?other, "failed to send run records; retrying");
                self.io.clock.sleep(TICK).await;
            }
        }
        true
    }

    /// Streams updates of this host's runs, failing over between members. Never returns.
    async fn follow(self: &Arc<Self>) {
        let (mut active, mut after) = (BTreeMap::new(), 0);
        loop {
            let ended = match self.client.follow_runs(self.id, after).await {
                Err(error) => error.to_string(),
                Ok(mut news) => loop {
                    match self.io.clock.timeout(WATCH_PATIENCE, news.message()).await {
                        Ok(Ok(Some(reply))) => {
                            after = reply.change;
                            self.take_news(reply, &mut active);
                        }
                        Ok(Ok(None)) => break "the stream has ended".into(),
                        Ok(Err(status)) => break status.message().to_owned(),
                        Err(_) => break format!("no message for {WATCH_PATIENCE:?}"),
                    }
                },
            };
            tracing::info!(why = ended, "run update stream ended; trying the next member");
            self.client.ask_another();
            self.io.clock.sleep(TICK).await;
        }
    }

    fn take_news(self: &Arc<Self>, reply: FollowReply, active: &mut BTreeMap<u64, Active>) {
        let done = std::mem::take(&mut *self.done.lock().expect("no code panics while it holds the runs"));
        for (number, fence) in done {
            if active.get(&number).is_some_and(|one| one.fence == fence) {
                active.remove(&number);
            }
        }
        for news in reply.news {
            let Some(run) = news.run.clone() else { continue };
            if run.host != self.id || run.state() != RunState::Running {
                active.remove(&run.number);
                continue;
            }
            let news = match active.get(&run.number).filter(|one| one.fence == run.fence) {
                None => news,
                Some(one) => match one.inbox.push(news) {
                    None => continue,
                    Some(news) => news,
                },
            };
            let Some(handler) = self.handlers.get(&(run.workflow.clone(), run.version)) else { continue };
            let (number, fence, inbox) = (run.number, run.fence, Inbox::of(news));
            let task = drive(self.clone(), run, handler.clone(), inbox.clone());
            let _task = self.io.spawn.spawn("run", Box::pin(task));
            active.insert(number, Active { fence, inbox, _task });
        }
    }

    /// Numbers a run's records and queues them for sending.
    fn say(&self, run: &Run, number: &mut u64, records: Vec<Record>) {
        if records.is_empty() {
            return;
        }
        let records = records.into_iter().map(|record| {
            *number += 1;
            record.numbered(run, *number)
        });
        self.records().extend(records);
        self.recorded.notify_one();
    }

    /// Reports whether the run is idle, and waits until the cluster has recorded it.
    async fn record_idle(&self, run: &Run, number: &mut u64, inbox: &Inbox, idle: bool) {
        let what = if idle { "its turn: hosts were lost while it ran" } else { "" };
        let said = Said::Waits(Waits { what: what.into(), trouble: String::new(), idle });
        self.say(run, number, vec![Record::of_run(said)]);
        let mut kept = Vec::new();
        loop {
            let news = inbox.next().await;
            let is_heard = news.iter().any(|news| news.run.as_ref().is_some_and(|run| run.recorded >= *number));
            kept.extend(news);
            if is_heard {
                // Put the updates back ahead of newer ones. This task reads them next, so it needs no wake-up.
                let mut news = inbox.lock();
                kept.extend(news.take().unwrap_or_default());
                *news = Some(kept);
                return;
            }
        }
    }

    /// Fetches the journal entries `from..to` into `turns`.
    async fn fetch(&self, run: &Run, from: u64, to: u64, turns: &mut Turns) {
        let mut at = from;
        while at < to {
            match self.client.get_run(&run.workflow, &run.id, at).await {
                Ok(found) if found.run.as_ref().is_some_and(|found| found.fence == run.fence) => {
                    let entries = found.entries.into_iter().take((to - at) as usize);
                    turns.push(entries);
                    at = turns.has();
                }
                // The run was reassigned. The update stream reports that too, which cancels this task.
                Ok(_) => return std::future::pending().await,
                Err(error) => {
                    tracing::info!(%error, run = run.id, "failed to fetch a run's journal; retrying");
                    self.io.clock.sleep(TICK).await;
                }
            }
        }
    }
}

/// Drives a run's handler until it ends, or is evicted after a long idle period.
async fn drive(session: Arc<Session>, run: Run, handler: Handler, inbox: Arc<Inbox>) {
    let clock = session.io.clock.clone();
    let mut turns = Turns::new(&run, handler, clock.clone());
    let (mut number, mut taken) = (run.recorded, run.recorded);
    let (mut told, mut pause) = ((String::new(), String::new(), false), REPORT_AFTER);
    // Suspect runs execute one at a time, so that another loss of a host identifies the run that caused it.
    let mut turn = None;
    if run.losses > 0 {
        sometimes!("a run went on alone after hosts were lost with it");
        session.record_idle(&run, &mut number, &inbox, true).await;
        turn = Some(session.suspects.clone().lock_owned().await);
        session.record_idle(&run, &mut number, &inbox, false).await;
    }
    let last = loop {
        enum Next {
            News(Vec<RunNews>),
            Ended(Ended),
            Quiet,
        }
        let next = tokio::select! {
            biased;
            news = inbox.next() => Next::News(news),
            ended = std::future::poll_fn(|cx| {
                let polled = turns.poll(cx);
                let records = std::mem::take(&mut turns.shared.calls().records);
                session.say(&run, &mut number, records);
                polled
            }) => Next::Ended(ended),
            () = clock.sleep(pause) => Next::Quiet,
        };
        match next {
            Next::News(all) => {
                for news in all {
                    if let Some(now) = &news.run {
                        taken = now.recorded;
                        turn = turn.take_if(|_| now.losses > 0 && !now.idle);
                    }
                    let has = turns.has();
                    if news.from > has {
                        session.fetch(&run, has, news.from, &mut turns).await;
                    }
                    let known = turns.has().saturating_sub(news.from) as usize;
                    if known < news.entries.len() {
                        // Every new entry clears the reported status in the cluster.
                        (told, pause) = (Default::default(), REPORT_AFTER);
                    }
                    turns.push(news.entries.into_iter().skip(known));
                }
            }
            Next::Ended(Ended::With(end)) => break Said::End(end),
            Next::Ended(Ended::Stuck(why)) => {
                tracing::error!(run = format!("{}/{}", run.workflow, run.id), why, "a run is stuck");
                break Said::Stuck(why);
            }
            Next::Quiet => {
                let waits = turns.shared.calls().waits();
                let is_idle = waits.2;
                if waits != told {
                    let (what, trouble, idle) = waits.clone();
                    let said = Said::Waits(Waits { what, trouble, idle });
                    session.say(&run, &mut number, vec![Record::of_run(said)]);
                    told = waits;
                } else if is_idle && taken == number && pause == REPORT_AGAIN && inbox.close() {
                    // Evict the handler. The next update replays it from the journal.
                    session.done.lock().expect("no code panics while it holds the runs").push((run.number, run.fence));
                    return;
                }
                pause = REPORT_AGAIN;
            }
        }
    };
    session.say(&run, &mut number, vec![Record::of_run(last)]);
    session.done.lock().expect("no code panics while it holds the runs").push((run.number, run.fence));
}
