//! The write path: proposes a checked command, locally or through the leader.
//!
//! ```text
//!   leader known? ──(another member)──► forward ──► wait until the own state has the result ──► reply
//!        └───────(this member)───────► admission, disk space, keys' quota ──► propose ──► committed, applied ──► reply
//! ```
//!
//! No command waits for a leader that has been replaced. Its outcome is then unknown, and it is proposed again if that
//! can have no second effect.

use bytes::Bytes;
use cairn_model::backoff::Backoff;
use cairn_model::ids::{Index, LeaseId, NodeId};
use cairn_model::limits::{CONTROL_PERIOD, SMALL_BYTES_MAX, TICK};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, reply};
use cairn_model::rules::command::is_uncached_reply;
use cairn_model::rules::kind::{Growth, Visibility, traits};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_raft::handle::{Order, ProposeError};
use cairn_state::command::Checked;
use cairn_state::{calendar, command, format, member};
use futures_util::future::BoxFuture;
use tonic::{Code, Status};

use crate::admission::{Entry, Lane, Permit};
use crate::forward::{Done, is_not_done, not_done, not_here_yet, not_leader, unknown_outcome};
use crate::{Server, code_of, internal};

/// Where a command comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A client of this member.
    Client,
    /// A follower that forwarded it alone.
    Follower,
    /// A follower that forwarded it in a call with others.
    FollowerBatch,
}

/// The maximum size of a reply that postpones a command.
const POSTPONED_BYTES_MAX: usize = 64;

/// Whether a reply says that its log entry had no room for the command, which is to be proposed again.
fn is_postponed(reply: &Bytes) -> bool {
    reply.len() <= POSTPONED_BYTES_MAX
        && v1::Reply::decode(reply.clone()).is_ok_and(|reply| command::is_put_off(&reply))
}

/// Whether a command may be in the log twice: its session filters it, or it only renews a lease.
fn is_repeatable(command: &Checked) -> bool {
    match command.kind() {
        Kind::LeaseKeepAlive(_) | Kind::KeepSession(_) | Kind::RenewWorker(_) | Kind::RenewWorkers(_) => true,
        Kind::KeepHost(keep) if !keep.leaves => true,
        _ => command.command().session.is_some(),
    }
}

/// Whether a command must not wait for the bandwidth that others use.
fn is_urgent(command: &Checked, permit: &Permit) -> bool {
    matches!(permit.lane, Lane::Urgent | Lane::Renewal) && command.encoded().len() <= SMALL_BYTES_MAX
}

/// Waits for a leader's answer. `None` if that member is `replaced` first.
async fn unless<T>(replaced: impl Future<Output = ()>, answer: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        () = replaced => {
            sometimes!("a new leader ended a wait for the old one");
            None
        }
    }
}

impl Server {
    /// Executes a command. When the reply is returned, the local state reflects the command too.
    ///
    /// # Errors
    /// `UNAVAILABLE` and `RESOURCE_EXHAUSTED`: not done. `ABORTED`: the outcome is unknown, or this member forwarded the command
    /// and its own state has not caught up in time.
    pub async fn execute(&self, command: Checked, deadline: Monotonic) -> Result<v1::Reply, Status> {
        self.execute_borrowed(&command, deadline).await
    }

    /// Like `execute`, but borrows the command so that the caller can retry.
    pub fn execute_borrowed<'a>(
        &'a self,
        command: &'a Checked,
        deadline: Monotonic,
    ) -> BoxFuture<'a, Result<v1::Reply, Status>> {
        Box::pin(async move {
            let physical = match command.kind() {
                Kind::Compact(compact) if compact.physical => u64::try_from(compact.revision).ok(),
                _ => None,
            };
            let began = self.io.clock.now();
            let (reply, _) = match self.propose(command, deadline, Source::Client).await {
                Err(status) if status.code() == Code::Aborted && is_repeatable(command) => {
                    Box::pin(self.propose_again(command, deadline)).await.ok_or(status)?
                }
                result => result?,
            };
            let count = if let Kind::Batch(batch) = command.kind() { batch.commands.len() as u32 } else { 1 };
            self.metrics.history.writes.observe(self.io.clock.now().since(began), count);
            let reply =
                v1::Reply::decode(reply).map_err(|error| Status::internal(format!("decode a reply: {error}")))?;
            if let (Some(revision), Some(reply::Kind::Compact(_))) = (physical, &reply.kind) {
                Box::pin(self.swept(revision, deadline)).await?;
            }
            Ok(reply)
        })
    }

    /// Carries out a command that a follower forwarded, `alone` or with others in one call. Returns the encoded reply.
    ///
    /// # Errors
    /// See [`Self::execute`].
    pub async fn execute_forwarded(&self, command: Bytes, deadline: Monotonic, alone: bool) -> Result<Done, Status> {
        let command = Checked::decode(command).map_err(|reject| Status::invalid_argument(reject.to_string()))?;
        let source = if alone { Source::Follower } else { Source::FollowerBatch };
        self.propose(&command, deadline, source).await
    }

    /// Repeats a command whose outcome is unknown. `None` if it stays unknown: a refusal of a later copy says nothing
    /// about the first.
    async fn propose_again(&self, command: &Checked, deadline: Monotonic) -> Option<Done> {
        let clock = &self.io.clock;
        for failures in 0.. {
            let next = clock.now() + Backoff::new(TICK / 10, TICK).nth(failures);
            if next + TICK >= deadline || clock.deadline(next, self.raft.ended()).await.is_ok() {
                break;
            }
            match self.propose(command, deadline, Source::Client).await {
                Ok(done) => {
                    sometimes!("a member proposed a command of unknown outcome again");
                    let is_uncached = v1::Reply::decode(done.0.clone()).is_ok_and(|reply| is_uncached_reply(&reply));
                    return (command.command().session.is_none() || !is_uncached).then_some(done);
                }
                Err(status) if matches!(status.code(), Code::Aborted | Code::Unavailable) => {}
                Err(_) => break,
            }
        }
        None
    }

    /// Waits for an answer of `leader`. `None` if that member is replaced first.
    pub async fn unless_deposed<T>(&self, leader: NodeId, answer: impl Future<Output = T>) -> Option<T> {
        unless(self.raft.deposed(leader), answer).await
    }

    /// Proposes a command here if this member leads, and forwards it to the leader otherwise.
    async fn propose(&self, command: &Checked, deadline: Monotonic, source: Source) -> Result<Done, Status> {
        let traits = traits(command.kind());
        // A postponed command is proposed again as the first of an entry.
        let mut first = false;
        loop {
            let leader = self.await_leader(deadline).await?;
            if let Kind::RunExecutor(request) = command.kind() {
                self.check_executor(request)?;
            }
            if leader != self.identity.id {
                if source != Source::Client {
                    return Err(not_leader(self.address_of(leader)?.as_ref()));
                }
                let Some(permit) = self.admit(command, deadline).await? else { continue };
                // Renewals have a connection of their own, so that they do not wait behind large commands and blobs.
                let is_urgent = is_urgent(command, &permit);
                let forwarder = if is_urgent { &self.urgent_forwarder } else { &self.forwarder };
                let connect = |address| if is_urgent { self.connect(&address) } else { self.channel(&address) };
                let channel = || Ok(self.address_of(leader)?.map(connect));
                let shares_call =
                    (traits.has_short_reply && !first && permit.lane != Lane::Costly).then_some(permit.lane);
                let (passed, moved) = ((command.encoded(), shares_call), self.raft.other_leader(leader));
                let forwarded = forwarder.pass_in_lane(leader, channel, passed, deadline, moved);
                // A leader that has handed over may be slow to answer. The new one can repeat a short reply.
                let replaced = async {
                    if is_repeatable(command) && traits.has_short_reply {
                        self.raft.other_leader(leader).await;
                    } else {
                        self.raft.deposed(leader).await;
                    }
                };
                let answer = Box::pin(unless(replaced, forwarded)).await.ok_or_else(unknown_outcome)?;
                drop(permit);
                let answer = match answer {
                    // The leader has stepped down before it proposed the command.
                    Err(status) if is_not_done(&status) && self.raft.status().leader != Some(leader) => None,
                    answer => answer?,
                };
                match answer {
                    // Forward a postponed command again on its own, so that the rest of the batch does not wait for it.
                    Some((reply, _)) if is_postponed(&reply) && !first => first = true,
                    Some(done) => {
                        if traits.visibility == Visibility::Visible {
                            self.await_applied(done.1, deadline).await?;
                        }
                        return Ok(done);
                    }
                    None => {}
                }
                continue;
            }
            if let Kind::LeaseKeepAlive(keep) = command.kind()
                && let Some(done) = Box::pin(self.renew_from_reserve(command, LeaseId(keep.id), deadline)).await?
            {
                return Ok(done);
            }
            self.check_agreement(command.kind())?;
            match self.check_format(traits.format) {
                // Waiting would delay the other commands of a follower's call.
                Err(status) if status.code() == Code::Unavailable && source != Source::FollowerBatch => {
                    Box::pin(self.await_format(traits.format, deadline)).await?;
                }
                checked => checked?,
            }
            let Some(permit) = self.admit(command, deadline).await? else { continue };
            if self.raft.has_follower_lagging(permit.holding_lags()) {
                Box::pin(self.await_followers(&permit, deadline)).await;
            }
            let restricted = self.restrict_executor(command)?;
            let command = restricted.as_ref().unwrap_or(command);
            let growth = if restricted.is_some() { Growth::None } else { self.growth_of(command.kind())? };
            self.check_space(growth)?;
            let screened = self.screen_records(command)?;
            let command = screened.as_ref().unwrap_or(command);
            let Some(_in_flight) = self.take_space(command, growth) else {
                drop(permit);
                if self.io.clock.now() + TICK >= deadline {
                    return Err(not_done(
                        Code::Unavailable,
                        "not done: the servers' disks or the keys' quota are nearly full".into(),
                    ));
                }
                self.io.clock.sleep(TICK / 10).await;
                continue;
            };
            self.check_quota(command, deadline).await?;
            let began = self.io.clock.now();
            let proposed = async {
                let order = Order { first, is_urgent: is_urgent(command, &permit) };
                let proposed = self.raft.propose_holding(command.encoded(), order, Some(Box::new(permit)));
                self.unless_deposed(leader, proposed).await.unwrap_or(Err(ProposeError::Unknown))
            };
            match self.io.clock.deadline(deadline, proposed).await {
                Ok(Ok((reply, _))) if is_postponed(&reply) && restricted.is_some() => {
                    self.check_space(traits.growth)?
                }
                Ok(Ok((reply, _))) if is_postponed(&reply) && !first && source != Source::FollowerBatch => {
                    sometimes!("there was no room in its entry for a command");
                    sometimes!(source == Source::Follower, "there was no room in its entry for what was passed on");
                    first = true;
                }
                Ok(Ok(done)) => {
                    self.metrics.commands.observe(self.io.clock.now().since(began));
                    return Ok(done);
                }
                // The command certainly had no effect, so retry with the next leader.
                Ok(Err(ProposeError::NotLeader(_) | ProposeError::Superseded)) => {
                    self.io.clock.sleep(TICK / 10).await;
                }
                Ok(Err(ProposeError::Unknown)) | Err(_) => return Err(unknown_outcome()),
                Ok(Err(error)) => {
                    if error == ProposeError::Busy {
                        self.metrics.commands_refused.inc();
                    }
                    return Err(not_done(code_of(error), error.to_string()));
                }
            }
        }
    }

    /// Waits until a command may go to the log, for at most half of its time. `None` if another term has begun meanwhile.
    async fn admit(&self, command: &Checked, deadline: Monotonic) -> Result<Option<Permit>, Status> {
        let term = self.raft.status().term;
        let is_root = || self.reader.auth().rights(&command.command().user).is_ok_and(|rights| rights.all().is_ok());
        let mut granted = match self.admission.enter(command, term, is_root) {
            Entry::Admitted(permit) => return Ok(Some(permit)),
            Entry::Waits(granted) => Some(granted),
            Entry::Refused => None,
        };
        let clock = &self.io.clock;
        // Under a lasting flood every command would otherwise be admitted just before its deadline. The cluster would
        // do the work, and each caller would hear that the outcome is unknown.
        let deadline = clock.now() + deadline.since(clock.now()) / 2;
        while let Some(granted) = granted.as_mut().filter(|_| clock.now() < deadline) {
            sometimes!("a command waited for admission");
            self.admission.note_wait(clock.now());
            let permit = Box::pin(clock.deadline(deadline.min(clock.now() + CONTROL_PERIOD), granted)).await;
            match permit {
                _ if self.raft.status().term != term => return Ok(None),
                Ok(permit) => return Ok(permit.ok()),
                Err(_) => {}
            }
        }
        self.metrics.commands_refused.inc();
        Err(not_done(
            Code::ResourceExhausted,
            "not done: the cluster is busy with earlier commands; `cairn top` names the heaviest callers".into(),
        ))
    }

    /// Slows a flood to the pace of slower followers, whose clients and workers wait for their state machines. The wait
    /// is at most four times the lane's work, so a light load hardly waits, and a flood keeps a fifth of its throughput.
    async fn await_followers(&self, permit: &Permit, deadline: Monotonic) {
        let clock = &self.io.clock;
        let end = clock.now() + (permit.lane_work * 4).min(deadline.since(clock.now()) / 2);
        while clock.now() < end && self.raft.has_follower_lagging(permit.holding_lags()) {
            clock.sleep_until(end.min(clock.now() + TICK / 10)).await;
        }
    }

    /// Waits until this member has applied `index`, so that a client reads its own write at the member that
    /// acknowledged it.
    async fn await_applied(&self, index: Index, deadline: Monotonic) -> Result<(), Status> {
        let applied = self.raft.wait_or_end(|status| (status.applied >= index).then_some(()));
        match self.io.clock.deadline(deadline, applied).await {
            Ok(Some(())) => Ok(()),
            Ok(None) | Err(_) => Err(not_here_yet()),
        }
    }

    /// Waits up to a control period for the leader to enable a format and set the calendar. A new cluster does both
    /// within milliseconds, and a refused client would pause for longer.
    async fn await_format(&self, format: u32, deadline: Monotonic) -> Result<(), Status> {
        let deadline = deadline.min(self.io.clock.now() + CONTROL_PERIOD);
        loop {
            let seen = self.raft.status().applied;
            match self.check_format(format) {
                Err(status) if status.code() == Code::Unavailable => {
                    self.await_applied(seen.next(), deadline).await.map_err(|_| status)?;
                }
                checked => return checked,
            }
        }
    }

    /// Refuses a command whose state format is not enabled yet. A member that does not know the command would stop on
    /// it.
    pub(crate) fn check_format(&self, format: u32) -> Result<(), Status> {
        if format <= format::FIRST {
            return Ok(());
        }
        let (head, rows) = self.reader.view().map_err(internal)?;
        if head.format >= format {
            // Commands from the calendar's format on may need the calendar to be set.
            return match format >= format::CALENDAR && calendar::now(&head).is_none() {
                true => {
                    let text = "not done: the cluster's calendar time is not set yet; try again";
                    Err(not_done(Code::Unavailable, text.into()))
                }
                false => Ok(()),
            };
        }
        let members = member::servers(&rows).map_err(internal)?;
        let servers = |is_it: &dyn Fn(Option<u32>) -> bool| -> Vec<String> {
            let ids = members.iter().map(|member| NodeId(member.id));
            ids.filter(|id| is_it(self.newest_format_of(*id))).map(|id| id.to_string()).collect()
        };
        let (old, unheard) = (servers(&|newest| newest.is_some_and(|it| it < format)), servers(&|it| it.is_none()));
        let text = match &old[..] {
            [] if unheard.is_empty() => {
                let text = "not done: the cluster is about to enable the state format that this needs; try again";
                return Err(not_done(Code::Unavailable, text.into()));
            }
            // The silent member may have just joined, so a workflow host must not treat this error as permanent.
            [] => {
                let text = format!(
                    "not done: this needs format {format} of the state, and the cluster stays in {} until member {} \
                     answers or is removed",
                    head.format,
                    unheard.join(", ")
                );
                return Err(not_done(Code::Unavailable, text));
            }
            old => format!(
                "not done: this needs format {format} of the state, and the cluster is in {}: upgrade member {}, or start it without \
                 --format-max",
                head.format,
                old.join(", ")
            ),
        };
        Err(not_done(Code::FailedPrecondition, text))
    }
}
