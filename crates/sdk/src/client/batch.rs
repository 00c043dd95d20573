//! Batches key-value commands: those that arrive during a call share the next call, its log entry, and one sequence
//! number of the session.

use std::sync::OnceLock;

use cairn_model::batcher::{Batcher, Unanswered};
use cairn_model::error::{KvReject, Reject};
use cairn_model::limits::BATCH_BYTES_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Command, CommandBatch, reply};
use cairn_model::rules::command;
use cairn_model::rules::kind::{Batching, Growth, traits};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use futures_util::future::{BoxFuture, pending};

use super::{Client, ClientError, answer, unexpected};

type Answer = Result<reply::Kind, ClientError>;

/// A client's batchers. Commands that grow the store have their own, because a leader that is low on disk space rejects
/// their whole batch.
#[derive(Default)]
pub struct Batches {
    growing: OnceLock<Batcher<Command, Answer>>,
    other: OnceLock<Batcher<Command, Answer>>,
    /// Retries commands that did not fit in a shared entry, one per call.
    alone: OnceLock<Batcher<Command, Answer>>,
}

/// Whether a command can be batched: its reply is short, and it breaks no limit that would fail the whole batch.
pub(super) fn may_share(kind: &Kind) -> bool {
    let traits = traits(kind);
    traits.batching == Batching::Batched && traits.has_short_reply && command::check_kind(kind).is_ok()
}

impl Client {
    /// Executes a command exactly once, batched with other queued commands.
    pub(super) fn execute_batched(&self, kind: Kind) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            let deadline = self.io.clock.now() + self.timeout;
            let batcher =
                if traits(&kind).growth == Growth::Keys { &self.batches.growing } else { &self.batches.other };
            let command = command::plain("", kind);
            let mut passed = self.pass(batcher, Command::encoded_len, command.clone(), deadline).await;
            // The command was not applied, because the others in its entry read too much. A retry is safe.
            if let Ok(Err(ClientError::Rejected(Reject::Kv(KvReject::EntryFull)))) = passed {
                passed = self.pass(&self.batches.alone, |_| BATCH_BYTES_MAX, command, deadline).await;
            }
            match passed {
                Ok(answer) => answer,
                Err(Unanswered::Full) => {
                    Err(ClientError::Unavailable("too many queued commands; try again later".into()))
                }
                Err(Unanswered::Late | Unanswered::Moved) => {
                    Err(ClientError::Unavailable("timed out in the queue behind earlier commands".into()))
                }
                Err(Unanswered::Ended) => Err(ClientError::Unavailable("the client's runtime has shut down".into())),
                Err(Unanswered::Lost) => Err(ClientError::Unknown("no answer in time".into())),
            }
        })
    }

    async fn pass(
        &self,
        batcher: &OnceLock<Batcher<Command, Answer>>,
        bytes: fn(&Command) -> usize,
        command: Command,
        deadline: Monotonic,
    ) -> Result<Answer, Unanswered> {
        let batcher = batcher.get_or_init(|| {
            // The clone gets no batchers: a reference cycle would keep this one alive forever.
            let client = Self { batches: Default::default(), ..self.clone() };
            let carry = move |commands| Box::pin(carry(client.clone(), commands)) as BoxFuture<_>;
            Batcher::new(&*self.io.spawn, "commands", bytes, carry)
        });
        batcher.pass(&*self.io.clock, command, deadline, pending()).await
    }
}

/// Sends the commands in one call, which times out at the latest of their deadlines. After a timeout they may still
/// take effect, unless a later command of the session has been answered.
async fn carry(client: Client, commands: Vec<(Command, Monotonic)>) -> Vec<Answer> {
    let Some(deadline) = commands.iter().map(|(_, deadline)| *deadline).max() else { return Vec::new() };
    let clock = client.io.clock.clone();
    // The session is opened first. The retries then end by the deadline, and can tell that nothing was done.
    let lacks_session = client.lock().session.is_none();
    if lacks_session && let Err(error) = client.with_timeout(deadline.since(clock.now())).open_session().await {
        return vec![Err(error.of_read()); commands.len()];
    }
    let client = client.with_timeout(deadline.since(clock.now()));
    let mut commands: Vec<Command> = commands.into_iter().map(|(command, _)| command).collect();
    let count = commands.len();
    let kind = match count {
        1 => commands.pop().and_then(|command| command.kind),
        _ => None,
    };
    let kind = kind.unwrap_or_else(|| {
        sometimes!("commands of a client went together");
        Kind::Batch(CommandBatch { commands })
    });
    match clock.deadline(deadline, client.execute_alone(kind)).await {
        Ok(Ok(reply::Kind::Batch(reply))) => reply.replies.into_iter().map(answer).collect(),
        Ok(Ok(reply)) if count == 1 => vec![Ok(reply)],
        Ok(Ok(other)) => vec![Err(unexpected(&other)); count],
        Ok(Err(error)) => vec![Err(error); count],
        Err(_) => vec![Err(ClientError::Unknown("no answer in time".into())); count],
    }
}
