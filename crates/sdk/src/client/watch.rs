//! Client watches on keys, which resume after a failover.

use std::time::Duration;

use cairn_model::error::{AuthReject, KvReject, Reject};
use cairn_model::error_text;
use cairn_model::headers::REQUIRES_LEADER;
use cairn_model::limits::{ANSWER_BYTES_MAX, RECONNECT_PAUSE_MIN};
use cairn_model::proto::etcdserverpb::watch_client::WatchClient;
use cairn_model::proto::etcdserverpb::watch_request::RequestUnion;
use cairn_model::proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse as Told};
use cairn_model::proto::mvccpb::Event;
use cairn_model::time::Monotonic;
use http::HeaderValue;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use super::outage::Outage;
use super::{Client, ClientError, Failure};

/// How long a stream may be idle before the client probes it with a progress request.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a member may take to answer a progress request or to open a stream.
const PATIENCE: Duration = Duration::from_secs(3);

/// A batch of watch events: complete revisions, in order.
#[derive(Clone, Debug)]
pub struct Changes {
    /// All events up to and including this revision have been delivered.
    pub revision: u64,
    /// The events since the previous batch. Empty only in the first batch, which marks where the watch starts, and on
    /// reconnecting after a reported outage; see [`KeyWatch::patience`].
    pub events: Vec<Event>,
}

/// A watch that resumes at any reachable member, without missing or repeating events.
pub struct KeyWatch {
    client: Client,
    create: WatchCreateRequest,
    stream: Option<Stream>,
    begun: bool,
    patience: Option<Duration>,
    /// When the current outage began.
    alone_since: Option<Monotonic>,
    /// Whether an outage was reported to the caller.
    gave_up: bool,
}

struct Stream {
    asks: mpsc::Sender<WatchRequest>,
    answers: Streaming<Told>,
    /// The auth token with which the stream was opened.
    token: Option<HeaderValue>,
    /// When the last message arrived; `asked` is whether a progress request was sent since.
    heard: Monotonic,
    asked: bool,
}

fn ask(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

impl Client {
    /// Watches keys. Without a start revision, the watch starts when [`KeyWatch::next`] first reaches a member.
    pub fn watch(&self, create: WatchCreateRequest) -> KeyWatch {
        KeyWatch {
            client: self.clone(),
            create: WatchCreateRequest { fragment: false, ..create },
            stream: None,
            begun: false,
            patience: None,
            alone_since: None,
            gave_up: false,
        }
    }
}

impl KeyWatch {
    /// Makes [`Self::next`] fail when no member has answered for `patience`. By default it retries forever.
    pub fn patience(self, patience: Duration) -> Self {
        Self { patience: Some(patience), ..self }
    }

    /// Waits for the next changes, failing over between members. Cancel safe: dropping the future loses no events.
    ///
    /// # Errors
    /// `Unavailable` if no member has answered within [`Self::patience`]; call again to resume. `Rejected` if
    /// permission is denied, or the next events were compacted ([`KvReject::Compacted`]). `Invalid` if the request is
    /// invalid.
    pub async fn next(&mut self) -> Result<Changes, ClientError> {
        loop {
            let told = match &mut self.stream {
                Some(stream) => stream.next(&self.client).await,
                None => match self.open().await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(Failure::Final(refused)) => return Err(refused),
                    Err(Failure::NotDone(why) | Failure::Unknown(why)) => Err(Status::unavailable(why)),
                },
            };
            match told {
                Ok(told) => {
                    self.alone_since = None;
                    self.client.lock().outage = None;
                    if let Some(changes) = self.take(told)? {
                        return Ok(changes);
                    }
                }
                Err(status) if self.is_outdated(&status) => self.stream = None,
                Err(status) if matches!(status.code(), Code::Unauthenticated | Code::Unimplemented) => {
                    return Err(ClientError::Invalid(status.message().into()));
                }
                Err(status) => {
                    sometimes!(self.begun && self.stream.is_some(), "a watch went on at another member");
                    self.stream = None;
                    self.client.turn_away();
                    let now = self.client.io.clock.now();
                    let since = *self.alone_since.get_or_insert(now);
                    self.client.io.clock.sleep(RECONNECT_PAUSE_MIN).await;
                    if self.patience.is_some_and(|patience| now.since(since) >= patience) {
                        (self.alone_since, self.gave_up) = (None, true);
                        return Err(ClientError::Unavailable(status.message().into()));
                    }
                }
            }
        }
    }

    fn is_outdated(&self, status: &Status) -> bool {
        let token = self.stream.as_ref().and_then(|stream| stream.token.as_ref());
        self.client.is_outdated(status, token)
    }

    /// Opens a stream to the preferred member.
    async fn open(&self) -> Result<Stream, Failure> {
        let clock = &self.client.io.clock;
        let (asks, outgoing) = mpsc::channel(2);
        let late = |_| Failure::NotDone(format!("no answer within {PATIENCE:?}"));
        asks.try_send(ask(RequestUnion::CreateRequest(self.create.clone()))).map_err(late)?;
        let member = self.client.preferred();
        self.client.log_in(&member, clock.now() + PATIENCE).await?;
        let token = self.client.token();
        let mut watch = WatchClient::new(member).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        request.metadata_mut().insert(REQUIRES_LEADER, "true".parse().expect("plain text"));
        match clock.timeout(PATIENCE, watch.watch(request)).await {
            Ok(Ok(answers)) => {
                Ok(Stream { asks, answers: answers.into_inner(), token, heard: clock.now(), asked: false })
            }
            Ok(Err(status)) => Err(match status.code() {
                Code::Unauthenticated if !self.client.is_outdated(&status, token.as_ref()) => {
                    Failure::Final(ClientError::Invalid(status.message().into()))
                }
                _ => {
                    self.client.note_outage(Outage::of(&status));
                    Failure::NotDone(status.message().into())
                }
            }),
            Err(_) => Err(Failure::NotDone(format!("no answer within {PATIENCE:?}"))),
        }
    }

    /// Processes a response and returns the changes to deliver, if any.
    fn take(&mut self, told: Told) -> Result<Option<Changes>, ClientError> {
        let revision = super::revision(told.header.as_ref()).0;
        if told.canceled {
            let status = error_text::cancel_status(&told.cancel_reason);
            let is_outdated = self.is_outdated(&status);
            self.stream = None;
            if is_outdated {
                return Ok(None);
            }
            return Err(match told.compact_revision {
                0 if error_text::auth_reject(&status) == Some(AuthReject::Denied) => {
                    ClientError::Rejected(AuthReject::Denied.into())
                }
                0 => ClientError::Invalid(status.message().into()),
                oldest => ClientError::Rejected(Reject::Kv(KvReject::Compacted {
                    asked: self.create.start_revision.cast_unsigned(),
                    compacted: oldest.cast_unsigned(),
                })),
            });
        }
        if told.created {
            if self.create.start_revision == 0 {
                self.create.start_revision = revision.cast_signed() + 1;
            }
            let first = !std::mem::replace(&mut self.begun, true);
            let again = std::mem::take(&mut self.gave_up);
            let revision = self.create.start_revision.cast_unsigned() - 1;
            return Ok((first || again).then_some(Changes { revision, events: Vec::new() }));
        }
        let Some(last) = told.events.last().and_then(|event| event.kv.as_ref()) else {
            // A progress response confirms delivery up to its revision. Resuming after it avoids rereading history that
            // may be compacted. The watch's start revision may be later still.
            self.create.start_revision = self.create.start_revision.max(revision.cast_signed() + 1);
            return Ok(None);
        };
        self.create.start_revision = last.mod_revision + 1;
        Ok(Some(Changes { revision: last.mod_revision.cast_unsigned(), events: told.events }))
    }
}

impl Stream {
    async fn next(&mut self, client: &Client) -> Result<Told, Status> {
        let clock = &client.io.clock;
        loop {
            let until = self.heard + if self.asked { SILENCE + PATIENCE } else { SILENCE };
            match clock.deadline(until, self.answers.message()).await {
                Ok(Ok(Some(told))) => {
                    (self.heard, self.asked) = (clock.now(), false);
                    return Ok(told);
                }
                Ok(Ok(None)) => return Err(Status::unavailable("the stream has ended")),
                Ok(Err(status)) => return Err(status),
                Err(_) if self.asked => return Err(Status::unavailable("the member does not answer")),
                Err(_) => {
                    self.asked = true;
                    let progress = ask(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    if self.asks.try_send(progress).is_err() {
                        return Err(Status::unavailable("cannot send a progress request"));
                    }
                }
            }
        }
    }
}
