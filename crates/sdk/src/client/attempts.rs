//! Tries the members in turn until one answers a request, or the deadline passes.
//!
//! A call has one main attempt at a time. While that is slow, a request that [may be hedged](super::hedging) also has
//! one at another member, and the first conclusive answer counts.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error_text;
use cairn_model::headers::{HEDGE, LEADER_HINT, is_not_done};
use cairn_model::io::Channel;
use cairn_model::limits::HEDGE_DELAY;
use cairn_model::time::Monotonic;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::HeaderValue;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::hedging::Hedging;
use super::outage::Outage;
use super::{Client, ClientError, RETRY_PAUSE};

/// How long a call goes unanswered before the notice callback runs.
const SILENCE: Duration = Duration::from_secs(1);

/// How an attempt at one member failed.
pub(super) enum Failure {
    NotDone(String),
    Unknown(String),
    Final(ClientError),
}

/// One attempt at one member.
pub(super) type Attempt<T> = BoxFuture<'static, Result<tonic::Response<T>, Status>>;

pub(super) fn failure(status: Status) -> Failure {
    if let Some(reject) = error_text::auth_reject(&status) {
        return Failure::Final(ClientError::Rejected(reject.into()));
    }
    // The etcd-compatible services use etcd's error messages.
    let text = status.message().trim_start_matches("etcdserver: ").trim_start_matches("not done: ").to_owned();
    match status.code() {
        Code::InvalidArgument
        | Code::Unimplemented
        | Code::OutOfRange
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::Unauthenticated => Failure::Final(ClientError::Invalid(text)),
        _ if is_not_done(&status) => Failure::NotDone(text),
        _ => Failure::Unknown(text),
    }
}

/// An attempt that is to be made.
#[derive(Clone, Copy)]
struct Try {
    endpoint: usize,
    is_hedge: bool,
    began: Monotonic,
    /// The deadline of the whole call.
    deadline: Monotonic,
    /// A busy member may need longer than an attempt to hash a password, so each retry there has more time.
    more_for_login: Duration,
}

/// An attempt that has ended.
struct Tried<T> {
    of: Try,
    result: Result<T, Failure>,
    /// The endpoint that the member has named as the leader.
    leader: Option<usize>,
}

/// The attempts of one call, apart from the type of its answer.
struct Call<'a> {
    client: &'a Client,
    began: Monotonic,
    deadline: Monotonic,
    /// `None` if the request is not hedged.
    hedge_delay: Option<Duration>,
    /// The endpoints of the attempts in flight.
    main: Option<usize>,
    hedge: Option<usize>,
    last_hedge: Option<usize>,
    /// When the next ones are due; `None` if none is.
    main_at: Option<Monotonic>,
    hedge_at: Option<Monotonic>,
    /// The last error of each endpoint: together they explain more than any single one.
    said: BTreeMap<usize, String>,
}

impl Client {
    pub(super) async fn attempts<T: Send>(
        &self,
        attempt: impl Fn(Channel, Monotonic) -> Attempt<T> + Send + Sync,
    ) -> Result<T, ClientError> {
        self.hedged_attempts(None, &mut false, attempt).await
    }

    /// Sets `unsure` if an attempt's outcome is unknown.
    pub(super) async fn hedged_attempts<T: Send>(
        &self,
        hedging: Option<Hedging<T>>,
        unsure: &mut bool,
        attempt: impl Fn(Channel, Monotonic) -> Attempt<T> + Send + Sync,
    ) -> Result<T, ClientError> {
        let clock = &self.io.clock;
        let mut call = Call::new(self, hedging.as_ref().map(|hedging| hedging.delay));
        let mut in_flight = FuturesUnordered::new();
        // A refusal holds only if the other attempt has no effect either.
        let mut refusal = None;
        loop {
            in_flight.extend(call.next_due().map(|due| self.try_member(due, &attempt)));
            let tried = match call.wakes_at() {
                Some(at) if in_flight.is_empty() => {
                    clock.sleep_until(at).await;
                    None
                }
                Some(at) => clock.deadline(at, in_flight.next()).await.ok().flatten(),
                None if in_flight.is_empty() => break,
                None => in_flight.next().await,
            };
            let Some(Tried { of, result, leader }) = tried else { continue };
            call.on_ended(of);
            let why = match result {
                Ok(answer) => {
                    sometimes!(*unsure, "a command was answered after an attempt of unknown outcome");
                    call.on_answered(of);
                    if hedging.as_ref().is_none_or(|hedging| (hedging.is_conclusive)(&answer)) {
                        return Ok(answer);
                    }
                    refusal = Some(Ok(answer));
                    None
                }
                Err(Failure::Final(error)) => {
                    refusal = Some(Err(error));
                    None
                }
                Err(Failure::NotDone(why)) => Some((why, false)),
                Err(Failure::Unknown(why)) => {
                    *unsure = true;
                    Some((why, true))
                }
            };
            match why.filter(|_| refusal.is_none()) {
                Some((why, is_unknown)) => call.on_failed(of, &why, is_unknown, leader),
                None => call.start_no_more(),
            }
        }
        let said = call.said();
        match refusal {
            Some(Ok(answer)) => Ok(answer),
            // This attempt had no effect, but another may have taken effect, or may still do so.
            Some(Err(error)) if *unsure => Err(ClientError::Unknown(error.to_string())),
            Some(Err(error)) => {
                self.lock().outage = None;
                Err(error)
            }
            None => Err(if *unsure { ClientError::Unknown(said) } else { ClientError::Unavailable(said) }),
        }
    }

    async fn try_member<T>(&self, of: Try, attempt: &(impl Fn(Channel, Monotonic) -> Attempt<T> + Sync)) -> Tried<T>
    where
        T: Send,
    {
        let clock = &self.io.clock;
        let channel = &self.endpoints[of.endpoint].1;
        let until = of.deadline.min(clock.now() + self.attempt_timeout + of.more_for_login);
        let channel = if of.is_hedge { marked_as_hedge(channel.clone()) } else { channel.clone() };
        let login =
            if of.is_hedge { self.log_in_at_once(&channel, until).await } else { self.log_in(&channel, until).await };
        if let Err(failure) = login {
            return Tried { of, result: Err(failure), leader: None };
        }
        let until = of.deadline.min(clock.now() + self.attempt_timeout);
        let token = self.token();
        let mut leader = None;
        let result = match clock.deadline(until, attempt(channel, until)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if self.is_outdated(&status, token.as_ref()) => {
                Err(Failure::NotDone(status.message().to_owned()))
            }
            Ok(Err(status)) => {
                let hint = status.metadata().get(LEADER_HINT).and_then(|value| value.to_str().ok());
                sometimes!(hint.is_some(), "a client was told who leads");
                leader = self.endpoints.iter().position(|(address, _)| Some(address.as_str()) == hint);
                self.note_outage(Outage::of(&status));
                Err(failure(status))
            }
            Err(_) => Err(Failure::Unknown("no answer in time".into())),
        };
        Tried { of, result, leader }
    }
}

fn marked_as_hedge(channel: Channel) -> Channel {
    Channel::new(channel.map_request(|mut request: http::Request<tonic::body::Body>| {
        request.headers_mut().insert(HEDGE, HeaderValue::from_static("1"));
        request
    }))
}

impl<'a> Call<'a> {
    fn new(client: &'a Client, hedge_delay: Option<Duration>) -> Self {
        let began = client.io.clock.now();
        Self {
            client,
            began,
            deadline: began + client.timeout,
            hedge_delay: hedge_delay.filter(|_| client.endpoints.len() > 1),
            main: None,
            hedge: None,
            last_hedge: None,
            main_at: Some(began),
            hedge_at: None,
            said: BTreeMap::new(),
        }
    }

    /// Starts the attempt that is due, if one is.
    fn next_due(&mut self) -> Option<Try> {
        let now = self.client.io.clock.now();
        if self.wakes_at().is_none_or(|at| now < at) {
            return None;
        }
        let endpoint = match self.main {
            None => self.start_main(now),
            Some(slow) => self.start_hedge(slow, now)?,
        };
        let more_for_login = if self.said.contains_key(&endpoint) { now.since(self.began) } else { Duration::ZERO };
        let is_hedge = self.hedge == Some(endpoint);
        Some(Try { endpoint, is_hedge, began: now, deadline: self.deadline, more_for_login })
    }

    fn start_main(&mut self, now: Monotonic) -> usize {
        let endpoint = self.other_than(self.hedge, self.client.lock().preferred);
        self.main = Some(endpoint);
        self.main_at = None;
        self.hedge_at = self.hedge_delay.map(|delay| now + delay);
        endpoint
    }

    fn start_hedge(&mut self, slow: usize, now: Monotonic) -> Option<usize> {
        // An attempt that the deadline cuts short would turn a refusal into an unknown outcome.
        self.hedge_at = Some(now + HEDGE_DELAY).filter(|next| *next < self.deadline);
        let mut state = self.client.lock();
        if self.hedge_at.is_none() || !state.hedges.take(slow) {
            return None;
        }
        sometimes!("a client hedged a request");
        self.hedge = Some(self.other_than(Some(slow), self.last_hedge.map_or(state.preferred, |last| last + 1)));
        self.last_hedge = self.hedge;
        self.hedge
    }

    /// The endpoint `wanted`, or the next if the call's other attempt has that one.
    fn other_than(&self, taken: Option<usize>, wanted: usize) -> usize {
        let count = self.client.endpoints.len();
        (wanted + usize::from(Some(wanted % count) == taken)) % count
    }

    /// When the next attempt is due.
    fn wakes_at(&self) -> Option<Monotonic> {
        if self.main.is_none() { self.main_at } else { self.hedge_at.filter(|_| self.hedge.is_none()) }
    }

    fn on_ended(&mut self, tried: Try) {
        if tried.is_hedge {
            self.hedge = None;
        } else {
            self.main = None;
        }
    }

    fn on_answered(&self, tried: Try) {
        let mut state = self.client.lock();
        state.is_silent = false;
        state.outage = None;
        state.hedges.on_answer(tried.endpoint, self.client.io.clock.now().since(tried.began));
        if tried.is_hedge {
            sometimes!("a hedged request was answered first");
            state.preferred = tried.endpoint;
            self.main.into_iter().for_each(|slow| state.hedges.on_won(slow));
        }
    }

    fn on_failed(&mut self, tried: Try, why: &str, is_unknown: bool, leader: Option<usize>) {
        let Self { client, began, deadline, .. } = *self;
        let now = client.io.clock.now();
        // Keep an earlier error that says more: the deadline cut this attempt short, or a TLS server closed the
        // connection before its alert was read.
        let is_tls = client.lock().outage == Some(Outage::Connection(cairn_sys::ConnectionFailure::NotPlain));
        let says_less = is_unknown && (now >= deadline || is_tls);
        if !says_less || !self.said.contains_key(&tried.endpoint) {
            self.said.insert(tried.endpoint, format!("{}: {why}", client.endpoints[tried.endpoint].0));
        }
        if tried.is_hedge {
            return;
        }
        client.lock().preferred = leader.unwrap_or(tried.endpoint + 1);
        // An attempt that the deadline cuts short would turn a refusal into an unknown outcome.
        if now + 2 * RETRY_PAUSE >= deadline {
            return;
        }
        self.main_at = Some(now + RETRY_PAUSE);
        if let Some(notice) = client.notice.filter(|_| now.since(began) >= SILENCE)
            && !std::mem::replace(&mut client.lock().is_silent, true)
        {
            notice(&self.said());
        }
    }

    fn start_no_more(&mut self) {
        self.main_at = None;
        self.hedge_at = None;
    }

    fn said(&self) -> String {
        self.said.values().map(String::as_str).collect::<Vec<_>>().join(", ")
    }
}
