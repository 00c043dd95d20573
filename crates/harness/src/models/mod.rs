//! Small models of the state. Each follows the commands of users with its own rules, and compares itself with the replies
//! and the rows. They hold whatever else has happened, so they also judge forged commands.

mod access;
mod deploys;
mod names;
mod resets;
mod secrets;

use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeRun, Command, Head, Reply, change_access, change_run, rejection, reply};
use cairn_state::command::refused;
use cairn_state::table::View;

pub(crate) use self::access::{DEPLOYER, STRANGER, secure};

/// A promise, and what was seen instead.
pub(crate) type Broken = (&'static str, String);

/// All models.
#[derive(Clone, Default)]
pub(crate) struct Models {
    access: access::Access,
    deploys: deploys::Deploys,
    names: names::Names,
    resets: resets::Resets,
    secrets: secrets::Secrets,
    /// The commands of sessions that were answered.
    answered: std::collections::BTreeSet<(u64, u64)>,
}

/// A command that has just been applied.
struct Done<'a> {
    user: &'a str,
    kind: &'a Kind,
    /// `None` if it was refused.
    reply: Option<&'a reply::Kind>,
    refusal: Option<&'a rejection::Kind>,
    head: &'a Head,
    rows: &'a View,
}

impl Done<'_> {
    /// The namespace that it has deleted.
    fn deleted_namespace(&self) -> Option<&str> {
        match (self.kind, self.reply) {
            (Kind::ChangeAccess(access), Some(_)) => match &access.change {
                Some(change_access::Change::DeleteNamespace(name)) => Some(name),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Models {
    /// Follows a command. `before` is the head that it has found.
    pub(crate) fn check(
        &mut self,
        command: &Command,
        reply: &Reply,
        before: &Head,
        (head, rows): (&Head, &View),
    ) -> Result<(), Broken> {
        let (Some(kind), refusal) = (&command.kind, refused(reply)) else { return Ok(()) };
        let reply = if refusal.is_none() { reply.kind.as_ref() } else { None };
        // A member draws a new id for each session, but generated commands use a closed one again.
        if let Some(reply::Kind::OpenSession(opened)) = reply {
            self.answered.retain(|(session, _)| *session != opened.session);
        }
        if let Some(header) = &command.session
            && reply.is_some()
            && !self.answered.insert((header.session, header.seq))
        {
            return demand(head.revision == before.revision, "a retry changes nothing", || "keys have changed".into());
        }
        // A session keeps the reply, the audit log notes a denial, and the passing of time does work of its own.
        let may_write = command.session.is_some()
            || head.audit_records != before.audit_records
            || head.cluster_time_ms != before.cluster_time_ms && head.events != before.events;
        // A namespace that stores too much loses ended runs first, and may be too full all the same.
        let has_evicted = matches!(refusal, Some(rejection::Kind::Limit(_))) && head.runs_ended < before.runs_ended;
        if refusal.is_some() && !may_write && !has_evicted && !catches_up(kind) {
            let is_same = (head.rows_digest, head.revision) == (before.rows_digest, before.revision);
            demand(is_same, "a refused command changes nothing", || format!("it was refused with {refusal:?}"))?;
        }

        let done = Done { user: &command.user, kind, reply, refusal, head, rows };
        self.access.check(&done, before)?;
        self.deploys.check(&done)?;
        self.names.check(&done)?;
        self.resets.check(&done, before)?;
        self.secrets.check(&done)
    }
}

/// Whether a command does some bookkeeping even if it is refused. These verbs give their run a new change number, and a
/// backup notes its job's newest policy in the volume, as the leader soon would.
fn catches_up(kind: &Kind) -> bool {
    use change_run::Change::{Pause, Resume, Retry};
    matches!(
        kind,
        Kind::ChangeRun(ChangeRun { change: Some(Pause(_) | Resume(_) | Retry(_)), .. }) | Kind::RunBackup(_)
    )
}

fn demand(holds: bool, promise: &'static str, what: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err((promise, what())) }
}
