//! The task that drives one run on a workflow host: it feeds the run's updates to its [`Execution`], sends the records,
//! reports what the handler waits for, and evicts a handler that is idle for long.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use cairn_model::limits::TICK;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{Release, Run, RunEntry, RunNews, RunRecord, Waits};
use cairn_model::rules::workflow::is_on_trial;
use cairn_model::time::Monotonic;
use tokio::sync::Notify;

use super::execution::Execution;
use super::run::{Place, Shared};
use super::serve::Session;
use super::suspects::Turn;
use super::turns::Handler;

/// How long a handler waits before its status is reported.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// How long it stays in memory after that, if it is idle.
const EVICT_AFTER: Duration = Duration::from_secs(60);

/// The update that a run's task has not read yet. The run's journal bounds its size.
#[derive(Default)]
pub(super) struct Inbox {
    state: Mutex<(Option<RunNews>, IsClosed)>,
    arrived: Notify,
}

type IsClosed = bool;

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, (Option<RunNews>, IsClosed)> {
        self.state.lock().expect("no code panics while it holds the news")
    }

    /// Merges an update into the unread one, or returns it if the inbox is closed.
    pub(super) fn push(&self, news: RunNews) -> Option<RunNews> {
        match &mut *self.lock() {
            (_, true) => return Some(news),
            (Some(unread), _) if unread.from + unread.entries.len() as u64 == news.from => {
                unread.run = news.run;
                unread.entries.extend(news.entries);
            }
            // The task fetches the entries that it lacks.
            (unread, _) => *unread = Some(news),
        }
        self.arrived.notify_one();
        None
    }

    async fn next(&self) -> RunNews {
        loop {
            if let Some(news) = self.lock().0.take() {
                return news;
            }
            self.arrived.notified().await;
        }
    }

    /// Closes the inbox if it is empty. Returns whether it is closed.
    fn close(&self) -> bool {
        let mut state = self.lock();
        state.1 = state.0.is_none();
        state.1
    }
}

/// Drives a run until it ends, leaves this host, or is evicted. If `is_kept`, it is not given back before its next step.
pub(super) async fn drive(session: &Session, run: Run, handler: Handler, inbox: &Inbox, is_kept: bool) {
    let shared = Shared::new(&run, session.io.clock.clone(), Place::Host(session.gate.clone(), Arc::default()));
    let execution = Execution::new(run, handler, shared);
    let report_at = session.io.clock.now() + REPORT_AFTER;
    let mut driver = Driver { session, inbox, execution, reported: None, report_at, turn: None, is_kept };
    if driver.execution.run().losses == 0 || driver.await_turn().await.is_ok() {
        let _ = driver.execute().await;
    }
}

/// The run is no longer this task's.
struct Gone;

struct Driver<'a> {
    session: &'a Session,
    inbox: &'a Inbox,
    execution: Execution,
    /// The status that the cluster shows.
    reported: Option<Waits>,
    report_at: Monotonic,
    /// Held by a suspect until it is cleared.
    turn: Option<Turn>,
    is_kept: bool,
}

enum Next {
    News(Box<RunNews>),
    Ended,
    /// A step has changed its activity, or the host has begun to stop.
    Changed,
    Quiet,
}

impl Driver<'_> {
    /// Waits for a suspect's turn, and until the cluster has recorded that the run executes.
    async fn await_turn(&mut self) -> Result<(), Gone> {
        if is_on_trial(self.execution.run()) || !self.execution.run().idle {
            let what = "its turn: hosts were lost while it ran".into();
            self.say(Said::Waits(Waits { what, idle: true, ..Waits::default() }));
        }
        let turn = tokio::select! {
            biased;
            () = self.session.gate.closed() => None,
            turn = self.session.suspects.await_turn(self.execution.run()) => Some(turn),
        };
        if turn.is_none() {
            return self.release();
        }
        self.turn = turn;
        self.say(Said::Waits(Waits::default()));
        while !self.execution.is_settled() {
            let RunNews { run, from, entries } = self.inbox.next().await;
            run.into_iter().for_each(|run| self.execution.update(run));
            if from <= self.execution.has() {
                self.push(from, entries);
            }
        }
        // This replays, which may be what kills hosts.
        self.fetch(self.execution.run().entries).await
    }

    async fn execute(&mut self) -> Result<(), Gone> {
        let (session, inbox) = (self.session, self.inbox);
        let mut changes = 0;
        loop {
            let is_stopping = session.gate.is_closed();
            if is_stopping && !self.execution.shared().calls().is_executing() {
                return self.release();
            }
            let quiet = session.io.clock.sleep_until(self.report_at);
            let next = tokio::select! {
                biased;
                news = inbox.next() => Next::News(Box::new(news)),
                () = session.gate.closed(), if !is_stopping => Next::Changed,
                next = std::future::poll_fn(|cx| {
                    self.execution.has_protocol = session.has_protocol();
                    let polled = self.execution.poll(cx);
                    self.flush();
                    let now = self.execution.shared().calls().changes;
                    match polled {
                        Poll::Ready(()) => Poll::Ready(Next::Ended),
                        Poll::Pending if std::mem::replace(&mut changes, now) != now => Poll::Ready(Next::Changed),
                        Poll::Pending => Poll::Pending,
                    }
                }) => next,
                () = quiet => Next::Quiet,
            };
            match next {
                Next::News(news) => self.take(*news).await?,
                Next::Ended => return Ok(()),
                Next::Changed => self.report_at = self.report_at.min(session.io.clock.now() + REPORT_AFTER),
                Next::Quiet if self.lacks_room() => return self.give_back(),
                Next::Quiet if self.report() => {}
                // The next update replays it from the journal.
                Next::Quiet if self.is_evictable() && inbox.close() => return Ok(()),
                Next::Quiet => {}
            }
        }
    }

    fn is_evictable(&self) -> bool {
        self.reported.as_ref().is_some_and(|status| status.idle && !status.has_requests) && self.execution.is_settled()
    }

    /// Whether the run only waits for this host's limits. A suspect stays, because it holds its turn.
    fn lacks_room(&self) -> bool {
        let run = self.execution.run();
        self.session.has_queue()
            && !self.is_kept
            && run.losses == 0
            && self.execution.shared().calls().is_queued()
            && self.session.gate.room(&run.workflow).free == 0
    }

    /// Lets the run wait in the cluster, from where any host with room takes it.
    fn give_back(&mut self) -> Result<(), Gone> {
        self.say(Said::Release(Release { lacks_room: true }));
        Err(Gone)
    }

    /// Hands the run to another host. Without protocol 1 it moves when this host leaves.
    fn release(&mut self) -> Result<(), Gone> {
        if self.session.has_protocol() {
            self.say(Said::Release(Release { lacks_room: false }));
        }
        Err(Gone)
    }

    /// Reports the handler's status. Returns false if the cluster has it already.
    fn report(&mut self) -> bool {
        let status = self.execution.status();
        self.report_at = self.session.io.clock.now() + EVICT_AFTER;
        let is_news = self.reported.as_ref() != Some(&status);
        if is_news {
            self.reported = Some(status.clone());
            self.say(Said::Waits(status));
        }
        is_news
    }

    fn say(&mut self, said: Said) {
        self.execution.say(said);
        self.flush();
    }

    /// Hands the queued records to the session.
    fn flush(&mut self) {
        let records = self.execution.take_records();
        let is_cleared = self.turn.is_some() && self.execution.shared().calls().is_cleared();
        let needs_record = is_cleared && !records.iter().any(|record| record.is_cleared);
        if records.iter().any(|record| !matches!(record.kind, Some(Said::Waits(_) | Said::StepFailed(_)))) {
            self.forget_status();
        }
        self.is_kept &= !records.iter().any(|record| matches!(record.kind, Some(Said::Step(_) | Said::StepFailed(_))));
        records.iter().for_each(|record| self.log(record));
        self.session.send(self.execution.run().number, records);
        // The next suspect's record follows this one's in the same queue.
        if is_cleared && self.turn.take().is_some() && needs_record {
            self.reported = None;
            self.report();
        }
    }

    /// The cluster drops a run's status with each entry, and with most records.
    fn forget_status(&mut self) {
        self.reported = None;
        self.report_at = self.session.io.clock.now() + REPORT_AFTER;
    }

    fn log(&self, record: &RunRecord) {
        let (Run { workflow, id, invocation, .. }, name) = (self.execution.run(), &record.name);
        let what = match &record.kind {
            Some(Said::StepFailed(it)) => format!("attempt {} of step {name:?} failed: {:?}", it.attempts, it.error),
            Some(Said::Step(it)) if !it.error.is_empty() => {
                format!("step {name:?} failed for good at attempt {}: {:?}", it.attempts, it.error)
            }
            Some(Said::SetAside(it)) => format!("a signal {name:?} is set aside: {:?}", it.why),
            Some(Said::End(it)) if !it.error.is_empty() && !it.cancelled && invocation.is_none() => {
                format!("it has failed: {:?}; `cairn workflow reset` starts it again", it.error)
            }
            Some(Said::Stuck(why)) => format!("it is stuck: {why:?}"),
            _ => return,
        };
        self.session.log.warn(&format!("run {workflow}/{id}: {what}"));
    }

    /// Takes an update, and fetches the entries that it lacks.
    async fn take(&mut self, news: RunNews) -> Result<(), Gone> {
        let Some(run) = news.run else { return Ok(()) };
        let (had, length) = (self.execution.has(), run.entries);
        if !run.blocked.is_empty() && run.blocked != self.execution.run().blocked {
            self.session.log.warn(&format!("run {}/{} is blocked: {}", run.workflow, run.id, run.blocked));
        }
        self.execution.update(run);
        self.fetch(news.from).await?;
        self.push(news.from, news.entries);
        self.fetch(length).await?;
        if self.execution.has() > had {
            self.forget_status();
        }
        Ok(())
    }

    /// Adds the entries that begin at position `from`, without those that it has.
    fn push(&mut self, from: u64, entries: Vec<RunEntry>) {
        let known = self.execution.has().saturating_sub(from) as usize;
        self.execution.push(entries.into_iter().skip(known));
    }

    /// Fetches entries until it has `length` of them.
    async fn fetch(&mut self, length: u64) -> Result<(), Gone> {
        while let from = self.execution.has()
            && from < length
        {
            let Run { workflow, id, fence, .. } = self.execution.run();
            match self.session.client.get_run(workflow, id, from).await {
                Ok(found) if found.run.as_ref().is_some_and(|found| found.fence == *fence) => {
                    self.push(from, found.entries.into_iter().take((length - from) as usize).collect());
                    self.execution.replay_page();
                }
                Ok(_) => return Err(Gone),
                Err(error) => {
                    tracing::info!(%error, run = id, "failed to fetch a run's journal; retrying");
                    self.session.io.clock.sleep(TICK).await;
                }
            }
        }
        Ok(())
    }
}
