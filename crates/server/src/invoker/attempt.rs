//! One attempt of a run: one request, whose body is the journal and whose response is the handler's commands.
//!
//! The SDK hears of an answer only from this member's own state, so only after its commit. Commands that need no
//! answer wait a moment for others: a handler that reads, writes and returns costs one commit.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cairn_model::error::Fault;
use cairn_model::io::ChannelError;
use cairn_model::limits::{OPERATIONS_MAX, SUSPICION_SILENCE, TICK};
use cairn_model::proto::restate as wire;
use cairn_model::proto::restate::output;
use cairn_model::proto::v1::attempt_progress::{Crash, End, Failure};
use cairn_model::proto::v1::operation::Kind;
use cairn_model::proto::v1::{AttemptProgress, CallOutcome, DurableHandler, Operation, Run, run_record};
use cairn_model::rules::workflow::object::{BUILT_IN, check_operation};
use cairn_model::rules::workflow::{Bounds, is_on_trial};
use cairn_model::spans::{self, Context, Span};
use cairn_model::time::{Monotonic, WallTime};
use cairn_model::wire::Wire as _;
use cairn_state::workflow::object;
use cairn_state::{calendar, format, workflow};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use xxhash_rust::xxh3::xxh3_128;

use super::commands::{Undecoded, message};
use super::endpoint::{Connection, Endpoint, refusal, root_cause, their_time};
use super::frame::{Decoder, Frame, kind};
use super::journal::Journal;
use super::policy::{self, next_attempt, short};
use super::probe::Reach;
use super::site::Standing;
use super::{Host, Site, awaited, built_in, commands, journal};

/// The inactivity timeout while other runs are queued for the deployment.
const INACTIVITY_CROWDED: Duration = Duration::from_millis(250);
/// How long a run waits for an instance before it may move to another deployment, and how often it looks for one.
const INSTANCE_PATIENCE: Duration = Duration::from_secs(10);
const INSTANCE_POLL: Duration = Duration::from_millis(500);
/// How often a call that is on trial looks whether it is its turn.
const TRIAL_POLL: Duration = Duration::from_millis(200);
/// How long a run waits for a deployment of its service before it is stuck, and the longest pause between its looks.
const SERVICE_PATIENCE_MS: u64 = 3_600_000;
const SERVICE_POLL_MS: u64 = 8_000;
/// How often an attempt that gets no frames checks whether its instance has been given up.
const LOSS_POLL: Duration = Duration::from_secs(2);
/// How often it checks that while it waits for the head of a streaming response, which a living instance sends at once.
const RESPONSE_POLL: Duration = Duration::from_millis(200);

/// The end of a run's trouble after it has left an unhealthy instance.
const UNHEALTHY: &str = "the instance is unhealthy; does a handler block its thread?";

/// How long commands that need no answer wait for others.
const LINGER: Duration = Duration::from_millis(2);
/// The bytes of commands that are committed without waiting. A larger frame counts against the deployment's buffer.
const HELD_BYTES: usize = 64 * 1024;
/// Frames of one attempt that add nothing to the journal.
const HINTS_MAX: u32 = 100_000;

/// Why an attempt ends early.
enum Stop {
    /// This attempt has lost ownership of the run.
    Fenced,
    /// The deployment is at fault, and may recover.
    Failed(String),
    /// The request has got no response, for which this member's network may be at fault.
    Undelivered(String),
    /// The connection has broken after the request was sent, so the process may have died.
    Cut {
        why: String,
        has_responded: bool,
    },
    /// A retry would fail in the same way.
    Unsupported(String),
    /// A value exceeds its limit.
    TooLarge(String),
    Broken(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Broken(fault)
    }
}

impl From<Undecoded> for Stop {
    fn from(undecoded: Undecoded) -> Self {
        match undecoded {
            Undecoded::Malformed(why) => Self::Failed(why),
            Undecoded::Unsupported(why) => Self::Unsupported(why),
        }
    }
}

/// State shared by the request's writer and the response's reader.
struct Shared {
    journal: Journal,
    /// When a frame last went in either direction.
    active: Monotonic,
    /// The request's body has ended.
    is_closed: bool,
    /// The run is paused, or the cluster has asked for a suspension.
    wants_suspension: bool,
}

struct Attempt<'a> {
    host: &'a Host,
    site: &'a Site,
    endpoint: &'a Endpoint,
    run: &'a Run,
    handler: DurableHandler,
    bounds: Bounds,
    shared: Mutex<Shared>,
}

/// The commands that have been read.
#[derive(Default)]
struct Reading {
    held: Vec<Operation>,
    bytes: usize,
    /// When the held ones are to be committed.
    due: Option<Monotonic>,
    room: Option<OwnedSemaphorePermit>,
    records: u64,
    commands: u32,
    hints: u32,
    has_progressed: bool,
    has_finished_step: bool,
    /// When the response began, and what the deployment's clock showed then.
    clock: Option<(Monotonic, WallTime)>,
    output: Option<CallOutcome>,
    /// What the last frame says, beside the end.
    last: AttemptProgress,
    /// The hash of the last value of each name of the state.
    values: BTreeMap<String, u128>,
}

/// Makes an attempt, and records its end. `changed` is notified when the run has.
pub(super) async fn run(host: &Host, site: &Site, run: &Run, changed: &Notify) -> Result<(), Fault> {
    host.lease.held(&*host.server.io.clock).await;
    let mut trial = is_on_trial(run).then(|| site.trials.enter(run));
    let endpoint = loop {
        if trial.is_some() {
            // Other suspects of the same crash may be likelier.
            host.server.io.clock.sleep(TRIAL_POLL).await;
            host.lease.held(&*host.server.io.clock).await;
        }
        let endpoint = endpoint_for(host, site, run).await?;
        let is_leaving = endpoint.is_none() || host.is_stopping();
        if trial.as_mut().is_none_or(|trial| is_leaving || trial.start(host.server.io.clock.now())) {
            break endpoint;
        }
    };
    if trial.is_some() && host.is_stopping() {
        host.say(run, (1, 0), run_record::Kind::Release(Default::default())).await;
        return Ok(());
    }
    let (name, view) = (run.invocation.as_ref().map_or("", |it| &it.handler), host.server.reader.shared_view()?);
    // The state that it begins with must be that of its journal.
    if workflow::find(&view.1, &run.workflow, &run.id)?.is_none_or(|now| now.fence != run.fence) {
        return Ok(());
    }
    let service = object::service_at(&view.1, &run.workflow, run.version)?.unwrap_or_default();
    let Ok(handler) = object::handler_of(&service, name).cloned() else {
        let why = match object::deployment(&view.1, run.version)? {
            Some(_) => format!("deployment {} has no handler {}/{name} any more", run.version, run.workflow),
            None => format!("no deployment has the service {}", run.workflow),
        };
        // Without commands, its next attempt goes to the deployment that has the service then.
        let end = match run.invocation.as_ref().is_some_and(|it| it.is_pinned) {
            true => End::Stuck(why),
            false => {
                let (retry_most_ms, attempts) = (Some(SERVICE_POLL_MS), Some(SERVICE_PATIENCE_MS / SERVICE_POLL_MS));
                next_attempt(run, &DurableHandler { retry_most_ms, attempts, ..Default::default() }, false, why)
            }
        };
        drop(view);
        host.record(run, (1, 0), AttemptProgress { end: Some(end), ..Default::default() }).await;
        return Ok(());
    };
    let Some(endpoint) = endpoint else {
        let mut why = format!("the job {} has no healthy instance of deployment {}", site.deployment.job, run.version);
        if site.must_yield() {
            let most = object::jobs::awake_max() - 1;
            why += &format!(
                "; {most} old versions run at once, and one more each minute while all are busy: see `cairn job status`"
            );
        }
        let end = Some(End::Failed(Failure { why, is_unsent: true, ..Failure::default() }));
        drop(view);
        host.record(run, (1, 0), AttemptProgress { end, ..Default::default() }).await;
        return Ok(());
    };
    // Only a call without trouble is passed on untried, so the next member does try.
    if endpoint.probe.reach() == Reach::Unreachable && run.trouble.is_empty() && view.0.format >= format::SUSPICION {
        let why = format!("member {} does not reach {}", host.server.identity.id, endpoint.url);
        let end = Some(End::Failed(Failure { why, is_unsent: true, is_undelivered: true, ..Failure::default() }));
        drop(view);
        host.record(run, (1, 0), AttemptProgress { end, ..Default::default() }).await;
        return Ok(());
    }
    let bounds = Bounds::of_format(view.0.format);
    let start = journal::start(
        &view.1,
        run,
        &handler,
        calendar::at(&view.0, host.server.raft.cluster_time()).unwrap_or_default(),
    )?;
    drop(view);
    let shared = Mutex::new(Shared {
        journal: Journal::new(run),
        active: host.server.io.clock.now(),
        is_closed: false,
        wants_suspension: false,
    });
    let (attempt, mut reading) =
        (Attempt { host, site, endpoint: &endpoint, run, handler, bounds, shared }, Reading::default());
    let began = host.server.io.clock.now();
    let (sender, frames) = mpsc::channel(1);
    let body = ReceiverStream::new(frames).map(|bytes| Ok::<_, Infallible>(http_body::Frame::data(bytes)));
    let ended = tokio::select! {
        biased;
        stop = attempt.write(start, sender, changed) => Err(stop),
        ended = attempt.read(Body::new(StreamBody::new(body)), &mut reading) => ended,
    };
    let now = host.server.io.clock.now();
    // Trials stay with one invoker, unless its network seems to be at fault.
    let may_move = trial.is_none() || now.since(began) >= SUSPICION_SILENCE;
    let undelivered = |end| match end {
        End::Failed(failure) => End::Failed(Failure { is_undelivered: may_move, ..failure }),
        end => end,
    };
    let end = match ended {
        Ok(end) => end,
        Err(Stop::Fenced) => return Ok(()),
        Err(Stop::Broken(fault)) => return Err(fault),
        Err(Stop::Failed(why)) => {
            next_attempt(run, &attempt.handler, reading.has_progressed, format!("{}: {why}", endpoint.url))
        }
        Err(Stop::Undelivered(why)) => {
            trial.iter().for_each(|trial| trial.on_undelivered());
            undelivered(next_attempt(run, &attempt.handler, false, format!("{}: {why}", endpoint.url)))
        }
        Err(Stop::Cut { why, has_responded }) => {
            let crash = trial.as_ref().map_or(Crash::AmongOthers, |trial| trial.on_cut(now));
            let mut end =
                next_attempt(run, &attempt.handler, reading.has_progressed, format!("{}: {why}", endpoint.url));
            if endpoint.probe.has_died().await {
                end = policy::after_crash(run, end, crash, reading.has_finished_step);
            }
            if has_responded { end } else { undelivered(end) }
        }
        Err(Stop::TooLarge(why)) if bounds == Bounds::LARGE => End::Result(object::failure(object::OVER_LIMIT, why)),
        Err(Stop::Unsupported(why) | Stop::TooLarge(why)) => End::Stuck(short(&why)),
    };
    if let (End::Result(outcome), Some(tracer)) = (&end, host.server.metrics.tracer.get()) {
        tracer.record(Span::of_run(run, &short(&outcome.message), host.server.io.clock.wall()));
    }
    drop(attempt.commit(&mut reading, Some(end)).await);
    Ok(())
}

/// Waits a while for an instance if the deployment is a job that has none. A run without a reason gets one soon, unless
/// its deployment is an old one, whose instance may start only for this run.
async fn endpoint_for(host: &Host, site: &Site, run: &Run) -> Result<Option<Arc<Endpoint>>, Fault> {
    let (clock, failures) = (&host.server.io.clock, run.invocation.as_ref().map_or(0, |it| it.failures));
    let began = clock.now();
    loop {
        let view = host.server.reader.shared_view()?;
        let found = site.endpoint(&view.1, run.number + u64::from(failures))?;
        if found.is_some() {
            return Ok(found);
        }
        let is_old = object::service(&view.1, &run.workflow)?.is_some_and(|it| it.version != run.version);
        let is_pinned = run.invocation.as_ref().is_some_and(|it| it.is_pinned);
        let patience = if run.trouble.is_empty() && !(is_old && is_pinned) { TICK } else { INSTANCE_PATIENCE };
        if clock.now() >= began + patience {
            return Ok(None);
        }
        drop(view);
        clock.sleep(INSTANCE_POLL).await;
    }
}

impl Attempt<'_> {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("no code panics while it holds the journal")
    }

    fn now(&self) -> Monotonic {
        self.host.server.io.clock.now()
    }

    /// The headers of the request, beside the protocol's own.
    fn headers(&self) -> http::HeaderMap {
        // Only a member that sends traces has a span for the run.
        let is_traced = self.host.server.metrics.tracer.get().is_some();
        let trace =
            Context::parse(&self.run.trace).map(|caller| if is_traced { Context::of_run(self.run) } else { caller });
        let mut headers = self.site.headers.clone();
        for (name, text) in [
            ("x-restate-invocation-id", Some(object::id_of(&self.run.key))),
            (spans::HEADER, trace.map(|it| it.to_string())),
        ] {
            headers.extend(text.and_then(|text| Some((http::HeaderName::from_static(name), text.parse().ok()?))));
        }
        headers
    }

    /// Sends the journal for as long as the handler is active. It returns only to stop the attempt.
    async fn write(&self, mut out: BytesMut, sender: mpsc::Sender<Bytes>, changed: &Notify) -> Stop {
        let (clock, (inactivity, _)) = (&self.host.server.io.clock, policy::timeouts(&self.handler));
        loop {
            self.host.lease.held(&**clock).await;
            let is_replaying = match self.next_frames(&mut out) {
                Ok(is_replaying) => is_replaying,
                Err(stop) => return stop,
            };
            if !out.is_empty() {
                if sender.send(out.split().freeze()).await.is_err() {
                    break;
                }
                self.shared().active = self.now();
                continue;
            }
            let crowded = self.site.crowded.notified();
            let patience = if self.site.is_crowded() { INACTIVITY_CROWDED.min(inactivity) } else { inactivity };
            let until = self.shared().active + patience;
            // The stream stays open beside a step, because no cancellation or timeout could reach the handler otherwise.
            let must_suspend = self.host.is_stopping()
                || matches!(&*self.shared(), it if it.wants_suspension && it.journal.executing.is_empty());
            if !is_replaying && (must_suspend || !self.site.deployment.is_streaming || self.now() >= until) {
                self.shared().is_closed = true;
                break;
            }
            tokio::select! {
                biased;
                () = changed.notified() => {}
                () = crowded => {}
                () = clock.sleep_until(until) => {}
            }
        }
        // The end of the body asks the handler to suspend.
        drop(sender);
        std::future::pending().await
    }

    /// Appends the frames of entries that have not been sent. True while some of the replay is left.
    fn next_frames(&self, out: &mut BytesMut) -> Result<bool, Stop> {
        let view = self.host.server.reader.shared_view()?;
        let Shared { journal, wants_suspension, .. } = &mut *self.shared();
        let found = workflow::find(&view.1, &self.run.workflow, &self.run.id)?;
        // The attempt's own last record takes the run from it. That is for the reader to find out.
        let Some(run) = found.filter(|run| run.fence == self.run.fence && !workflow::is_ended(run)) else {
            return Ok(false);
        };
        *wants_suspension = run.is_paused || run.invocation.as_ref().is_some_and(|it| it.wants_suspension);
        let until = if self.site.deployment.is_streaming && !run.is_paused { run.entries } else { journal.replayed };
        while out.is_empty() && journal.sent < until || journal.sent == 0 {
            journal.read(&view.1, &run, until, out)?;
        }
        Ok(journal.sent < journal.replayed)
    }

    /// Reads the response up to its last frame.
    async fn read(&self, body: Body, reading: &mut Reading) -> Result<End, Stop> {
        let (endpoint, handler) = (self.endpoint, &self.handler.name);
        let signer =
            self.host.signer()?.ok_or_else(|| Stop::Failed("the cluster has no key to sign with yet".into()))?;
        let path = format!("/invoke/{}/{handler}", self.run.workflow);
        let kind = format!("application/vnd.restate.invocation.v{}", self.site.deployment.protocol);
        let (mut connection, sent) = (endpoint.connection(), self.host.server.agreed_wall());
        let request = endpoint.request((&connection, &signer), sent, (&path, &kind), self.headers(), Some(body));
        let response = tokio::select! {
            biased;
            response = self.unless_aborted(request) => match response {
                Err(Stop::Failed(why)) => return Err(Stop::Undelivered(why)),
                response => response?,
            },
            stop = self.until_unanswered(&connection) => return Err(stop),
        };
        let (parts, mut body) = match response {
            Ok(response) => response.into_parts(),
            Err(error @ ChannelError::Connect(_)) => return Err(Stop::Undelivered(root_cause(&error))),
            Err(error) => return Err(Stop::Cut { why: root_cause(&error), has_responded: false }),
        };
        connection.note_response();
        match parts.headers.get(http::header::CONTENT_TYPE) {
            _ if !parts.status.is_success() => return Err(Stop::Failed(refusal(parts.status))),
            Some(found) if *found == *kind => {}
            found => {
                return Err(Stop::Failed(format!("its content type is {:.100}, not {kind}", format!("{found:?}"))));
            }
        }
        reading.clock = Some((self.now(), their_time(&parts.headers, self.host.server.agreed_wall())));
        let mut decoder = Decoder::default();
        loop {
            while let Some(popped) = decoder.pop_within(self.bounds.value).transpose() {
                let frame = match (popped, decoder.head()) {
                    (Ok(frame), _) => frame,
                    (Err(why), Some((kind::ERROR, _))) => return Err(Stop::Failed(why)),
                    (Err(_), Some((kind::STEP_RESULT, begun))) if begun.len() < commands::STEP_ID_BYTES => break,
                    (Err(why), Some((kind::STEP_RESULT, begun))) => {
                        return self.fail_step(commands::step_id(begun), why, reading);
                    }
                    (Err(why), _) => return Err(Stop::TooLarge(why)),
                };

                if let Some(end) = self.take(&frame, reading)? {
                    // A connection of HTTP/1.1 is kept only if its response was read to the end.
                    if endpoint.is_http1 {
                        drop(self.host.server.io.clock.timeout(LINGER, body.frame()).await);
                    }
                    connection.is_reusable = true;
                    return Ok(end);
                }
                if reading.held.len() >= OPERATIONS_MAX || reading.bytes >= HELD_BYTES {
                    self.commit(reading, None).await?;
                }
            }
            if let Some(bytes) = decoder.expected().filter(|bytes| *bytes > HELD_BYTES && reading.room.is_none()) {
                self.commit(reading, None).await?;
                reading.room =
                    self.site.buffer.clone().acquire_many_owned(bytes.min(self.bounds.value) as u32).await.ok();
            }
            let due = reading.due.map(|due| self.host.server.io.clock.sleep_until(due));
            let is_due = reading.due.is_some_and(|due| due <= self.now());
            tokio::select! {
                biased;
                () = std::future::ready(()), if is_due => self.commit(reading, None).await?,
                chunk = self.unless_aborted(body.frame()) => match chunk? {
                    Some(Ok(chunk)) => decoder.push(&chunk.into_data().unwrap_or_default()),
                    Some(Err(error)) => return Err(Stop::Cut { why: root_cause(&error), has_responded: true }),
                    None => return Err(Stop::Failed("its response has ended without a result".into())),
                },
                Some(()) = futures_util::future::OptionFuture::from(due) => {}
            }
        }
    }

    async fn unless_aborted<T>(&self, work: impl Future<Output = T>) -> Result<T, Stop> {
        let (mut work, (inactivity, abort)) = (std::pin::pin!(work), policy::timeouts(&self.handler));
        loop {
            let until = self.shared().active + inactivity + abort;
            if self.now() >= until {
                return Err(Stop::Failed(format!("it has sent nothing for {:?}", inactivity + abort)));
            }
            if let Ok(done) = self.host.server.io.clock.deadline(until.min(self.now() + LOSS_POLL), &mut work).await {
                return Ok(done);
            }
            match self.site.standing(&self.host.server.reader.shared_view()?.1, self.endpoint)? {
                Standing::Lost => {
                    return Err(Stop::Failed("its worker is unreachable, or the instance has ended".into()));
                }
                // The call itself may block its instance. It must not do that to one after the other, for ever.
                Standing::Unhealthy if !self.run.trouble.ends_with(UNHEALTHY) => {
                    return Err(Stop::Failed(UNHEALTHY.into()));
                }
                Standing::Unhealthy | Standing::Serves => {}
            }
        }
    }

    /// Gives up a request that has no response yet, if its instance is on a suspect, or this member gets no new connection
    /// to it. A deployment that does not stream answers only at the end, so its silence shows nothing.
    async fn until_unanswered(&self, connection: &Connection<'_>) -> Stop {
        if !self.site.deployment.is_streaming {
            return std::future::pending().await;
        }
        let (clock, sent, probe) = (&self.host.server.io.clock, self.now(), &self.endpoint.probe);
        let mut is_overdue = false;
        loop {
            let _ = clock.timeout(RESPONSE_POLL, connection.abandoned()).await;
            let view = self.host.server.reader.shared_view();
            let is_withheld = match view.and_then(|view| self.site.is_withheld(&view.1, self.endpoint)) {
                Ok(is_withheld) => is_withheld,
                Err(fault) => return fault.into(),
            };
            if !is_overdue && self.now() >= sent + SUSPICION_SILENCE {
                is_overdue = true;
                probe.doubt(Reach::Overdue);
            }
            let is_cut_off = is_overdue && probe.is_cut_off_since(sent);
            if connection.is_abandoned() || (is_withheld || is_cut_off) && connection.abandon() {
                return match is_cut_off {
                    true => Stop::Undelivered("it neither answers nor accepts a connection".into()),
                    false => Stop::Failed("neither the instance nor its worker answers".into()),
                };
            }
        }
    }

    /// Takes a frame, and returns the attempt's end if it is the last.
    fn take(&self, frame: &Frame, reading: &mut Reading) -> Result<Option<End>, Stop> {
        match frame.kind {
            kind::AWAITING | kind::OUTPUT if reading.hints >= HINTS_MAX => {
                return Err(Stop::Failed(format!("it has sent {HINTS_MAX} frames that are no commands")));
            }
            kind::AWAITING => reading.hints += 1,
            kind::OUTPUT => {
                reading.hints += 1;
                reading.output = Some(match message::<wire::Output>(frame)?.result {
                    Some(output::Result::Value(value)) => commands::of_value(value.content),
                    Some(output::Result::Failure(failure)) => commands::of_failure(failure),
                    None => return Err(Stop::Failed("its output is empty".into())),
                });
            }
            kind::END => {
                let output =
                    reading.output.take().ok_or_else(|| Stop::Failed("it has ended without an output".into()))?;
                return Ok(Some(End::Result(output)));
            }
            kind::SUSPENSION => {
                reading.last.needed = awaited::needed(&message(frame).unwrap_or_default());
                return Ok(Some(End::Suspended(self.shared().journal.waits_for(&reading.held))));
            }
            kind::ERROR => {
                let error: wire::Error = message(frame)?;
                reading.last.stack_trace = policy::abridged(&error.stack_trace);
                // An SDK delivers a cancellation at an await, which this handler never reaches.
                let has_commands = reading.has_progressed || !reading.held.is_empty();
                if self.run.cancelled && !has_commands && self.shared().journal.has_never_waited() {
                    return Ok(Some(End::Result(object::failure(object::CANCELLED, "canceled"))));
                }
                return Ok(Some(policy::on_error(self.run, &self.handler, reading.has_progressed, &error)));
            }
            kind::STEP_RESULT
                if frame.body.len() > self.bounds.value
                    && let Err(reject) = check_operation(&commands::decode(frame, WallTime(0))?, self.bounds.value) =>
            {
                return self.fail_step(commands::step_id(&frame.body), reject.to_string(), reading).map(Some);
            }
            _ => self.hold(frame, reading)?,
        }
        Ok(None)
    }

    /// Records a failure in place of a step's oversized result. The SDK has kept that result, so only a replay can
    /// give the failure to the handler.
    fn fail_step(&self, step: Option<u64>, why: String, reading: &mut Reading) -> Result<End, Stop> {
        let Some(answer) = step.filter(|_| self.bounds == Bounds::LARGE) else { return Err(Stop::TooLarge(why)) };
        let kind = Some(Kind::StepResult(object::failure(object::OVER_LIMIT, why)));
        reading.held.push(Operation { name: String::new(), answer, kind });
        Ok(End::Suspended(String::new()))
    }

    fn hold(&self, frame: &Frame, reading: &mut Reading) -> Result<(), Stop> {
        let wall = reading.clock.map_or(0, |(at, wall)| wall.0 + self.now().since(at).as_millis() as u64);
        let mut operation = commands::decode(frame, WallTime(wall))?;
        let (mut shared, now) = (self.shared(), self.now());
        let journal = &mut shared.journal;
        let mut may_linger = !frame.wants_ack;
        match &mut operation.kind {
            Some(Kind::SawState(state)) if let Some(value) = &state.value => {
                state.is_repeat = reading.values.insert(state.name.clone(), xxh3_128(value)) == Some(xxh3_128(value));
                state.value.take_if(|_| state.is_repeat);
            }
            Some(Kind::WriteState(state) | Kind::SawState(state)) => match &state.value {
                Some(value) => drop(reading.values.insert(state.name.clone(), xxh3_128(value))),
                None => drop(reading.values.remove(&state.name)),
            },
            Some(Kind::Call(call)) => {
                let invoke = call.invoke.clone().unwrap_or_default();
                if let Some(target) = invoke.target.filter(|target| target.service == BUILT_IN) {
                    match built_in::command(&target.handler, &invoke.input, &self.site.deployment.namespace) {
                        _ if invoke.delay_ms > 0 => call.refused = format!("the service {BUILT_IN} takes no delay"),
                        _ if !invoke.idempotency_key.is_empty() => {
                            call.refused = format!("the service {BUILT_IN} takes no idempotency key");
                        }
                        Ok(command) => call.command = command,
                        Err(why) => call.refused = why,
                    }
                }
                may_linger = call.is_send;
            }
            Some(Kind::Step(_)) => drop(journal.executing.insert(operation.answer)),
            Some(Kind::StepResult(_)) => {
                reading.has_finished_step = true;
                journal.executing.remove(&operation.answer);
                journal.step_acks.extend(frame.wants_ack.then_some(operation.answer));
                may_linger = false;
            }
            Some(Kind::ClearState(_) | Kind::SawNames(_) | Kind::Signal(_) | Kind::Sleep(_)) => {}
            _ => may_linger = false,
        }
        if frame.kind != kind::STEP_RESULT {
            journal.command_acks.extend(frame.wants_ack.then_some(journal.replayed_commands + reading.commands));
            reading.commands += 1;
        }
        // Without a stream no answer can come, and the handler is about to suspend.
        let due = if may_linger || shared.is_closed { now + LINGER } else { now };
        reading.due = Some(reading.due.map_or(due, |earlier| earlier.min(due)));
        (shared.active, reading.has_progressed) = (now, true);
        reading.bytes += operation.encoded_len();
        reading.held.push(operation);
        Ok(())
    }

    async fn commit(&self, reading: &mut Reading, end: Option<End>) -> Result<(), Stop> {
        let operations = std::mem::take(&mut reading.held);
        if operations.is_empty() && end.is_none() {
            return Ok(());
        }
        // A handler that suspends by itself may have missed all that was sent after the replay.
        let seen = match &*self.shared() {
            Shared { journal, is_closed: true, .. } => journal.sent,
            Shared { journal, .. } => journal.replayed,
        };
        (reading.records, reading.bytes, reading.due) = (reading.records + 1, 0, None);
        let is_current = self
            .host
            .record(
                self.run,
                (reading.records, seen),
                AttemptProgress { operations, end, ..std::mem::take(&mut reading.last) },
            )
            .await;
        reading.room = None;
        if is_current { Ok(()) } else { Err(Stop::Fenced) }
    }
}
