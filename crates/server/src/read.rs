//! Reading the state: the read barrier, views, and long reads on the pool.
//!
//! ```text
//!   linearizable ──► read barrier: the leader's commit index, then wait until the own state has it ──┐
//!   serializable ────────────────────────────────────────────────────────────────────────────────────┴─► view ──► answer
//! ```

use std::sync::Arc;

use cairn_model::error::{Fault, Reject};
use cairn_model::error_text::NO_MAJORITY;
use cairn_model::ids::Index;
use cairn_model::io::Wanted;
use cairn_model::proto::v1;
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::Monotonic;
use cairn_state::kv;
use cairn_state::table::View;
use tonic::Status;

use crate::budget::Room;
use crate::query::Query;
use crate::{Caller, Server, code_of};

/// How fresh a read must be, and by when it must be answered.
#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    /// Read this member's own state, which may be behind; otherwise one with everything that was committed before the read.
    pub serializable: bool,
    /// When the caller gives up.
    pub deadline: Monotonic,
}

impl ReadOptions {
    /// A read that shows everything committed before it.
    pub fn linearizable(deadline: Monotonic) -> Self {
        Self { serializable: false, deadline }
    }
}

/// The applied index at which a query ran, and its answer or reject.
pub type Answered<T> = (u64, Result<T, Reject>);

impl Server {
    /// Waits until the state has everything committed before now.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no majority confirmed before the deadline.
    pub async fn read_barrier(&self, deadline: Monotonic) -> Result<Index, Status> {
        let began = self.io.clock.now();
        match self.io.clock.deadline(deadline, self.raft.read_barrier()).await {
            Ok(Ok(index)) => {
                self.startup.note_confirmed();
                self.metrics.reads.observe(self.io.clock.now().since(began));
                Ok(index)
            }
            Ok(Err(error)) => Err(Status::new(code_of(error), error.to_string())),
            Err(_) => {
                let follows = self.raft.status().leader.is_some_and(|leader| leader != self.identity.id);
                let or_behind = if follows { ", or this member is behind, as with a full disk" } else { "" };
                Err(Status::unavailable(format!(
                    "{NO_MAJORITY} of the members confirmed the read in time{or_behind}; see: cairn cluster status. \
                     Only serializable reads of keys and backups need no majority"
                )))
            }
        }
    }

    /// A view of the state.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no majority confirmed a linearizable read before the deadline.
    pub async fn view(&self, options: ReadOptions) -> Result<(v1::Head, View), Status> {
        self.confirm(options).await?;
        self.reader.view().map_err(internal)
    }

    /// Waits until the state may be read: at once for a serializable read.
    async fn confirm(&self, options: ReadOptions) -> Result<(), Status> {
        if !options.serializable {
            self.read_barrier(options.deadline).await?;
        }
        Ok(())
    }

    /// Answers a query from one view of the state, which also decides on the caller's rights. Long reads run on the pool, so that they
    /// do not delay Raft.
    ///
    /// # Errors
    /// The database failed; see [`Self::view`]. `RESOURCE_EXHAUSTED` if too many long reads wait.
    pub async fn read<Q: Query>(
        &self,
        options: ReadOptions,
        caller: &Caller,
        query: Q,
    ) -> Result<Answered<Q::Answer>, Status> {
        self.read_within(&mut Room::default(), options, caller, query).await
    }

    /// Like `read`, but leaves a large answer's memory reservation in `room`.
    pub async fn read_within<Q: Query>(
        &self,
        room: &mut Room,
        options: ReadOptions,
        caller: &Caller,
        query: Q,
    ) -> Result<Answered<Q::Answer>, Status> {
        let began = self.io.clock.now();
        let note = || self.metrics.history.reads.observe(self.io.clock.now().since(began), 1);
        self.confirm(options).await?;
        if query.is_brief() {
            let view = self.reader.shared_view().map_err(internal)?;
            let mut found = attempt(&view, caller, &query, Some(self.budget.small_bytes())).map_err(internal)?;
            // One large value does not queue behind long reads.
            if matches!(found, Attempt::Large(bytes) if self.budget.is_modest(bytes) && self.budget.try_grow(room, bytes))
            {
                found = attempt(&view, caller, &query, None).map_err(internal)?;
            }
            if let Attempt::Answered(answered) = found {
                note();
                return Ok(answered);
            }
        }
        Box::pin(self.read_on_pool(room, options.deadline, caller, query)).await.inspect(|_| note())
    }

    /// Runs a query on the pool. A large answer takes two jobs on one view: the first measures it, and the second reads
    /// it once its memory is reserved.
    async fn read_on_pool<Q: Query>(
        &self,
        room: &mut Room,
        deadline: Monotonic,
        caller: &Caller,
        mut query: Q,
    ) -> Result<Answered<Q::Answer>, Status> {
        // A job has no deadline of its own; it aborts when its caller drops this future.
        let here = Arc::default();
        let mut weighed = None;
        loop {
            let (caller, reader, wanted) = (caller.clone(), self.reader.clone(), Wanted::by(&here));
            let most = weighed.is_none().then(|| self.budget.small_bytes());
            let view = weighed.take();
            let look = move |_| {
                // The view is taken when the read begins, not while it waits: a view keeps old pages alive.
                let view = view.map_or_else(|| reader.view_while(wanted).map(Box::new), Ok)?;
                Ok((attempt(&view, &caller, &query, most)?, query, view))
            };
            let (found, view);
            (found, query, view) = self.readers.run(look).await?.map_err(internal)?;
            match found {
                Attempt::Answered(answered) => return Ok(answered),
                Attempt::Large(bytes) if self.budget.try_grow(room, bytes) => weighed = Some(view),
                Attempt::Large(bytes) => {
                    drop((view, std::mem::take(room)));
                    // Reserve an eighth more, because the range may grow during the wait.
                    *room = self.budget.wait(&*self.io.clock, bytes + bytes / 8, deadline).await?;
                }
                Attempt::Overtaken(index) => {
                    drop(view);
                    self.applied_beyond(index, deadline).await?;
                }
            }
        }
    }

    /// Answers a brief query from this member's own state, at once.
    ///
    /// # Errors
    /// The database failed.
    pub async fn read_here<T>(
        &self,
        caller: &Caller,
        deadline: Monotonic,
        answer: impl Fn(&v1::Head, &View, Rights<'_>) -> Result<T, NoAnswer>,
    ) -> Result<Answered<T>, Status> {
        loop {
            let found = self.reader.shared_view().and_then(|view| look_up(&view, caller, &answer));
            match found.map_err(internal)? {
                Ok(answered) => return Ok(answered),
                Err(overtaken) => self.applied_beyond(overtaken, deadline).await?,
            }
        }
    }

    /// Waits until the applied index exceeds `seen`. A read that met rows which a compaction is removing can then retry
    /// on a newer view.
    pub async fn applied_beyond(&self, seen: Index, deadline: Monotonic) -> Result<(), Status> {
        let applied = self.raft.wait_or_end(|status| (status.applied > seen).then_some(()));
        let late = |_| Status::unavailable("this member's state machine is stalled");
        let applied = self.io.clock.deadline(deadline, applied).await.map_err(late)?;
        applied.ok_or_else(|| Status::unavailable("this node is stopping"))
    }

    /// Waits until the rows that a compaction superseded are gone from this member's database.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED`: not before the deadline; the removal goes on.
    pub async fn swept(&self, revision: u64, deadline: Monotonic) -> Result<(), Status> {
        loop {
            let seen = self.raft.status().applied;
            let (head, _) = self.reader.view().map_err(internal)?;
            if head.compacted >= revision && !kv::is_sweeping(&head) {
                return Ok(());
            }
            let seen = seen.max(Index(head.applied_index));
            let changed = self.raft.wait(move |status| (status.applied > seen).then_some(()));
            let late = |_| Status::deadline_exceeded("compacted, but the superseded versions are still being deleted");
            self.io.clock.deadline(deadline, changed).await.map_err(late)?;
        }
    }
}

/// The result of one attempt at a query.
enum Attempt<T> {
    Answered(Answered<T>),
    /// The answer would take this many bytes, and was not read.
    Large(u64),
    /// A compaction is removing rows of the view at this index.
    Overtaken(Index),
}

/// Answers a query, unless the answer takes more than `most` bytes.
fn attempt<Q: Query>(
    view: &(v1::Head, View),
    caller: &Caller,
    query: &Q,
    most: Option<usize>,
) -> Result<Attempt<Q::Answer>, Fault> {
    let found = look_up(view, caller, |head, rows, rights| {
        if let Some(most) = most {
            let bytes = query.bytes(head, rows, rights)?;
            if bytes > most as u64 {
                return Ok(Err(bytes));
            }
        }
        query.answer(head, rows, rights).map(Ok)
    });
    Ok(match found? {
        Ok((index, Ok(Ok(answer)))) => Attempt::Answered((index, Ok(answer))),
        Ok((index, Err(reject))) => Attempt::Answered((index, Err(reject))),
        Ok((_, Ok(Err(bytes)))) => Attempt::Large(bytes),
        Err(index) => Attempt::Overtaken(index),
    })
}

/// Looks something up in a view, with the caller's rights in that view. If a compaction is removing the rows, returns the applied index
/// of the view as the inner error.
fn look_up<T>(
    (head, rows): &(v1::Head, View),
    caller: &Caller,
    answer: impl Fn(&v1::Head, &View, Rights<'_>) -> Result<T, NoAnswer>,
) -> Result<Result<Answered<T>, Index>, Fault> {
    let index = head.applied_index;
    let rights = caller.rights_in(head, rows);
    match rights.and_then(|rights| answer(head, rows, rights)) {
        Ok(answer) => Ok(Ok((index, Ok(answer)))),
        Err(NoAnswer::Rejected(reject)) => {
            sometimes!(matches!(reject, Reject::Auth(_)), "a user was refused a look at what it may not read");
            Ok(Ok((index, Err(reject))))
        }
        Err(NoAnswer::Fault(fault)) => Err(fault),
        Err(NoAnswer::Overtaken) => Ok(Err(Index(index))),
    }
}

/// Converts a local fault during a read into `INTERNAL`; nothing has changed. It also logs the fault: a database that
/// fails a read refuses later writes, and the node then stops with a less informative error.
///
/// A corruption becomes `UNAVAILABLE` instead, so that the client asks another member.
pub fn internal(fault: Fault) -> Status {
    if fault.is_corruption() {
        return Status::unavailable(fault.to_string());
    }
    tracing::error!(%fault, "a read failed");
    Status::internal(fault.to_string())
}
