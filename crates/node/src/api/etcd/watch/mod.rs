//! etcd's `Watch` service.
//!
//! ```text
//!   create ──► delivers all events from the start revision on, in order, in whole revisions
//!     │          behind: reads the history in batches, each after the client has taken the previous one
//!     │          up to date: waits for the state to change
//!     └──► canceled: on request, or because the revision that comes next was compacted
//! ```
//!
//! A stream buffers no events: it reads undelivered ones from the key history in the state. So a slow client costs one
//! batch of memory and misses nothing, and any member can resume a watch. A batch stays within the size of a small
//! answer, unless a single revision is larger; that needs a reservation in the member's memory budget.

mod events;
mod service;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use cairn_model::error::KvReject;
use cairn_model::headers::REQUIRES_LEADER;
use cairn_model::ids::Index;
use cairn_model::io::CREDENTIAL_INVALID;
use cairn_model::limits::{KEY_STREAMS_MAX, KEY_WATCHES_MAX, WATCH_PATIENCE};
use cairn_model::proto::etcdserverpb::watch_create_request::FilterType;
use cairn_model::proto::etcdserverpb::watch_request::RequestUnion;
use cairn_model::proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire;
use cairn_server::budget::Room;
use cairn_server::freshness::Freshness;
use cairn_server::{Caller, Server, internal};
use cairn_state::auth::Auth;
use cairn_state::kv::{Change, Store};
use cairn_state::table::View;
use cairn_state::{credential, kv};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Status, Streaming};

use self::events::{Batch, Watch};
pub(super) use self::service::Unsent;
pub use self::service::WatchService;
use crate::api::{Entered, etcd};

/// The watch id in responses that concern all watches of a stream, or none.
const NO_WATCH: i64 = -1;

/// A stream's responses in batches, each with its memory reservation.
pub(super) type Batches = BoxStream<'static, Result<(Vec<WatchResponse>, Room), Status>>;

/// The state of one watch stream.
struct Watching {
    server: Arc<Server>,
    caller: Caller,
    /// The auth revision at which the permissions of all watches were last checked. A new watch is checked on creation.
    auth_revision: u64,
    /// The maximum number of changes read per batch.
    events_max: usize,
    asks: Streaming<WatchRequest>,
    /// The client has closed its sending side; it may keep receiving indefinitely.
    asked_all: bool,
    requires_leader: bool,
    /// When this stream first saw that the member knows no leader.
    alone_since: Option<Monotonic>,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    /// The applied index at the last read of the state.
    seen: Index,
    /// Whether any watch has undelivered revisions in that state.
    is_behind: bool,
    /// Whether a progress request is pending.
    progress_asked: bool,
    /// The watch that was served last.
    turn: i64,
    answers: Vec<WatchResponse>,
    /// The memory reserved for `answers`, and the bytes of events for which a reservation failed.
    room: Room,
    room_wanted: Option<usize>,
    _entered: Entered,
}

impl Watching {
    fn open(server: Arc<Server>, events_max: usize, request: Request<Streaming<WatchRequest>>) -> Result<Self, Status> {
        Ok(Self {
            _entered: etcd::enter(&server.metrics.streams.watch, KEY_STREAMS_MAX)?,
            caller: Caller::of(&request),
            auth_revision: server.reader.auth().revision(),
            server,
            events_max,
            requires_leader: request.metadata().get(REQUIRES_LEADER).is_some_and(|value| value == "true"),
            asks: request.into_inner(),
            asked_all: false,
            alone_since: None,
            watches: BTreeMap::new(),
            next_id: 0,
            seen: Index(0),
            is_behind: false,
            progress_asked: false,
            turn: NO_WATCH,
            answers: Vec::new(),
            room: Room::default(),
            room_wanted: None,
        })
    }

    fn batches(self) -> Batches {
        Box::pin(stream::try_unfold(self, |mut watching| async move { Ok(Some((watching.next().await?, watching))) }))
    }

    async fn next(&mut self) -> Result<(Vec<WatchResponse>, Room), Status> {
        while self.answers.is_empty() {
            self.room = Room::default();
            let Some(bytes) = self.room_wanted.take() else {
                self.go_on().await?;
                continue;
            };
            self.room = self.server.budget.wait_for_events(bytes).await;
            self.tell()?;
        }
        Ok((std::mem::take(&mut self.answers), std::mem::take(&mut self.room)))
    }

    /// Handles the next request or delivers changes, whichever is ready first.
    async fn go_on(&mut self) -> Result<(), Status> {
        let clock = self.server.io.clock.clone();
        let alone = self.server.raft.status().leader.is_none();
        self.alone_since = alone.then(|| self.alone_since.unwrap_or_else(|| clock.now()));
        let progress_at = self.watches.values().filter_map(|watch| watch.progress_at).min();
        let asked = {
            let Self { server, asks, asked_all, requires_leader, alone_since, watches, seen, is_behind, .. } = self;
            let changed = async {
                match (watches.is_empty(), *is_behind) {
                    (true, _) => std::future::pending().await,
                    // Yield to the node's other tasks: a scan of the whole history may find no matching event.
                    (false, true) => tokio::task::yield_now().await,
                    (false, false) => server.raft.wait(|status| (status.applied > *seen).then_some(())).await,
                }
            };
            let silent = async {
                match progress_at {
                    Some(at) => clock.sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let left_alone = async {
                if !*requires_leader {
                    return std::future::pending().await;
                }
                tokio::select! {
                    biased;
                    () = server.without_leader(*alone_since) => {}
                    () = server.await_freshness(|it| it == Freshness::Stale) => {}
                }
            };
            tokio::select! {
                biased;
                asked = asks.message(), if !*asked_all => match asked? {
                    Some(asked) => asked.request_union,
                    None => {
                        *asked_all = true;
                        return Ok(());
                    }
                },
                () = changed => None,
                () = silent => None,
                () = server.raft.ended() => return Err(etcd::stopped()),
                () = left_alone => {
                    sometimes!("a watch ended because its member knew no leader");
                    return Err(etcd::no_leader());
                }
            }
        };
        match asked {
            Some(RequestUnion::CreateRequest(create)) => self.create(create)?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id)?,
            Some(RequestUnion::ProgressRequest(_)) => {
                self.confirm().await?;
                self.progress_asked = true;
                self.tell()?;
            }
            None => self.tell()?,
        }
        Ok(())
    }

    /// Read barrier for a progress request. The client wants everything committed so far, or else an error that moves
    /// it off a lagging member.
    async fn confirm(&self) -> Result<(), Status> {
        let confirmed = self.server.read_barrier(self.server.io.clock.now() + WATCH_PATIENCE).await;
        sometimes!(confirmed.is_err(), "a watch was sent away by a member that was not up to date");
        // Report a timeout: on "no leader", clients cancel their watches instead of resuming them here or on another
        // member.
        confirmed.map(|_| ()).map_err(|_| etcd::too_late())
    }

    fn header(&self, revision: u64) -> Option<ResponseHeader> {
        etcd::header(&self.server, kv::signed(revision))
    }

    fn newest(&self) -> Result<u64, Status> {
        let (head, _) = self.server.reader.view().map_err(internal)?;
        Ok(head.revision)
    }

    /// Checks that the caller may read a key range.
    fn may(&self, auth: &Auth, key: &[u8], range_end: &[u8]) -> Result<(), String> {
        let may = self.caller.rights(auth).and_then(|rights| rights.read(key, range_end));
        may.map_err(|reject| {
            let status = etcd::rejected(&reject.into());
            format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
        })
    }

    fn create(&mut self, create: WatchCreateRequest) -> Result<(), Status> {
        let (head, rows) = self.server.reader.view().map_err(internal)?;
        let newest = head.revision;
        // Copy, because the slices may keep a large buffer allocated.
        let [key, range_end] = [&create.key, &create.range_end].map(|bytes| Bytes::copy_from_slice(bytes));
        // Keys are never empty, so an empty key means the smallest possible one.
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        let refusal = if self.watches.contains_key(&create.watch_id) && create.watch_id != 0 {
            Some("mvcc: duplicate watch ID provided on the WatchStream".to_owned())
        } else if !(range_end.is_empty() || range_end[..] == [0] || range_end > key) {
            Some("mvcc: watcher range is empty".to_owned())
        } else if create.start_revision < 0 {
            Some(etcd::rejected(&KvReject::Compacted { asked: 0, compacted: 0 }.into()).message().to_owned())
        } else if self.watches.len() >= KEY_WATCHES_MAX {
            Some(format!("etcdserver: {KEY_WATCHES_MAX} watches are on this stream already; open another"))
        } else {
            self.may(rows.auth(), &key, &range_end).err()
        };
        if let Some(cancel_reason) = refusal {
            self.answers.push(WatchResponse {
                header: self.header(newest),
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                cancel_reason,
                ..WatchResponse::default()
            });
            return Ok(());
        }
        let mut id = create.watch_id;
        if id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        }
        let filtered = |kind: FilterType| create.filters.contains(&i32::from(kind));
        let watch = Watch {
            key,
            range_end,
            next: match create.start_revision {
                0 => newest + 1,
                start => start.cast_unsigned(),
            },
            puts: !filtered(FilterType::Noput),
            deletes: !filtered(FilterType::Nodelete),
            prev_kv: create.prev_kv,
            _counted: Entered::among(&self.server.metrics.watches, usize::MAX),
            fragment: create.fragment,
            progress_at: create
                .progress_notify
                .then(|| self.server.io.clock.now() + self.server.bounds.progress_interval),
        };
        self.is_behind |= watch.next <= newest;
        self.watches.insert(id, watch);
        let header = self.header(newest);
        self.answers.push(WatchResponse { header, watch_id: id, created: true, ..WatchResponse::default() });
        Ok(())
    }

    fn cancel(&mut self, id: i64) -> Result<(), Status> {
        if self.watches.remove(&id).is_some() {
            let header = self.header(self.newest()?);
            self.answers.push(WatchResponse { header, watch_id: id, canceled: true, ..WatchResponse::default() });
        }
        Ok(())
    }

    /// Queues one batch of undelivered events for the stream's watches.
    fn tell(&mut self) -> Result<(), Status> {
        let applied = self.server.raft.status().applied;
        let view = self.server.reader.shared_view().map_err(internal)?;
        let (head, rows) = &*view;
        let store = Store::of(head, rows);
        self.seen = applied.max(Index(head.applied_index));
        if !credential::is_valid(head, rows, &self.caller.user).map_err(internal)? {
            return Err(Status::unauthenticated(CREDENTIAL_INVALID));
        }
        self.cancel_compacted(&store);
        self.cancel_forbidden(rows.auth(), store.revision());
        let first = self.watches.values().map(|watch| watch.next).min().unwrap_or(u64::MAX);
        if first <= store.revision() {
            let (changes, upto) =
                store.changes(first, self.events_max, self.server.budget.changes_bytes()).map_err(internal)?;
            self.deliver(&store, &changes, upto)?;
        }
        self.is_behind = self.watches.values().any(|watch| watch.next <= store.revision());
        self.report_progress(store.revision());
        Ok(())
    }

    fn cancel_compacted(&mut self, store: &Store<'_, View>) {
        let compacted = |watch: &Watch| watch.next < store.compacted();
        let ids: Vec<i64> = self.watches.iter().filter(|(_, watch)| compacted(watch)).map(|(id, _)| *id).collect();
        for id in ids {
            sometimes!("a watch came too late for a compacted revision");
            self.watches.remove(&id);
            self.answers.push(WatchResponse {
                // etcd sends revision 0 here.
                header: self.header(0),
                watch_id: id,
                canceled: true,
                compact_revision: kv::signed(store.compacted()),
                ..WatchResponse::default()
            });
        }
    }

    /// Cancels the watches whose user has lost read permission on any part of their range.
    fn cancel_forbidden(&mut self, auth: &Auth, newest: u64) {
        if auth.revision() == std::mem::replace(&mut self.auth_revision, auth.revision()) {
            return;
        }
        let why = |watch: &Watch| self.may(auth, &watch.key, &watch.range_end).err();
        let forbidden: Vec<(i64, String)> =
            self.watches.iter().filter_map(|(id, watch)| Some((*id, why(watch)?))).collect();
        for (watch_id, cancel_reason) in forbidden {
            sometimes!("a watch ended because its user may not read its keys any more");
            self.watches.remove(&watch_id);
            let header = self.header(newest);
            let answer = WatchResponse { header, watch_id, canceled: true, cancel_reason, ..WatchResponse::default() };
            self.answers.push(answer);
        }
    }

    /// Queues the events of one watch after the other, until a small answer is full. The next batch starts with the
    /// watch after the last, so that none starves.
    fn deliver(&mut self, store: &Store<'_, View>, changes: &[Change], upto: u64) -> Result<(), Status> {
        let next_progress = self.server.io.clock.now() + self.server.bounds.progress_interval;
        let bytes_max = self.server.budget.small_bytes() / 2;
        let mut batch = Batch::new(store, changes, upto);
        let mut queued = 0;
        let turn = self.turn;
        for ids in [(Excluded(turn), Unbounded), (Unbounded, Included(turn))] {
            for (id, watch) in self.watches.range_mut(ids) {
                let (events, upto) = batch.events(watch, bytes_max).map_err(internal)?;
                if !events.is_empty() {
                    let header = etcd::header(&self.server, kv::signed(upto));
                    let answers =
                        watch.answers(WatchResponse { header, watch_id: *id, events, ..WatchResponse::default() });
                    queued += answers.iter().map(Wire::encoded_len).sum::<usize>();
                    if !self.server.budget.try_grow_events(&mut self.room, queued) {
                        self.room_wanted = Some(queued);
                        return Ok(());
                    }
                    self.answers.extend(answers);
                    watch.progress_at = watch.progress_at.map(|_| next_progress);
                }
                watch.next = watch.next.max(upto + 1);
                self.turn = *id;
                if queued >= bytes_max {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Sends progress notifications once all watches have caught up: for a progress request, and to watches that were
    /// idle for the interval.
    fn report_progress(&mut self, newest: u64) {
        let now = self.server.io.clock.now();
        if self.is_behind {
            return;
        }
        // A client resumes after the reported revision, which must not take it before the start of a watch.
        if self.watches.values().all(|watch| watch.next <= newest + 1) && std::mem::take(&mut self.progress_asked) {
            let header = self.header(newest);
            self.answers.push(WatchResponse { header, watch_id: NO_WATCH, ..WatchResponse::default() });
        }
        let mut silent = Vec::new();
        for (id, watch) in &mut self.watches {
            if watch.progress_at.is_some_and(|at| at <= now) {
                watch.progress_at = Some(now + self.server.bounds.progress_interval);
                // Skip a watch that starts at a future revision: it has not received the earlier ones.
                silent.extend((watch.next == newest + 1).then_some(*id));
            }
        }
        for watch_id in silent {
            let header = self.header(newest);
            self.answers.push(WatchResponse { header, watch_id, ..WatchResponse::default() });
        }
    }
}
