//! The life of a restored cluster, until it runs its jobs again.
//!
//! ```text
//!   (restore --hold) ──► held ──(an operator)──► releasing ──(the leader: the workers are ready)──► no hold
//! ```
//!
//! Only a restore sets the hold, before the first entry of the new cluster. So no leader has decided anything without
//! seeing it, and apply need not check for it again.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::change_restore::Verb;
use cairn_model::proto::v1::{
    AuditRecord, ChangeRestore, ControlJob, Head, ReportReturn, RestoreHold, RestoreRecord, RestoreReply, WorkerStatus,
    control_job,
};
use cairn_model::rules::format;
use cairn_model::rules::restore::{check_change, check_return, last_token};
use cairn_model::time::{ClusterTime, WallTime};

use super::volume::guards;
use super::{Apply, audit, event, job, save};
use crate::error::{ApplyError, ignore_refusal, not_found};
use crate::rows::feed::Change;
use crate::rows::restore::{can_finish, is_held, record};
use crate::rows::{self, calendar, credential, member, task, worker};
use crate::schema::{RESTORES, RETURNS, TOKENS};
use crate::storage::Rows;
use crate::wording::{EventDetail, frozen};

/// How a backup is restored.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// The revisions to skip.
    pub skipped: u64,
    /// The cluster starts nothing until an operator releases it.
    pub holds: bool,
    /// The time of the restore.
    pub now: WallTime,
}

/// Records a restore in the state of its backup, whose members and counters are still unchanged.
pub(crate) fn on_restored(
    head: &mut Head,
    rows: &mut Rows<'_>,
    options: RestoreOptions,
) -> Result<RestoreRecord, Fault> {
    let backup_ms = calendar::now(head).unwrap_or_default().0;
    let mut tokens = TOKENS.all().values(rows)?;
    tokens.retain(|token| !token.role.is_empty() && !credential::has_expired(token, options.now));
    let mut workers = Vec::new();
    for row in worker::all(rows)? {
        // An idle worker counts too: it may have got a database after the backup.
        if row.status() != WorkerStatus::Offline || !task::ids_of_worker(rows, NodeId(row.id))?.is_empty() {
            workers.push(row.id);
        }
    }
    let last_token = head.attempts_assigned;
    let record = RestoreRecord {
        backup_ms,
        restored_ms: options.now.0,
        last_token,
        workers,
        tokens,
        released_ms: 0,
        first_member: head.members_added + 1,
        backed_up_jobs: Vec::new(),
    };

    let entry = rows::audit::entry(
        "cluster restore",
        format!("revision {}", head.revision),
        if options.holds { "hold" } else { "" },
    );
    audit::append_to(head, rows, &AuditRecord { user: "offline".into(), ..entry }, options.now)?;
    if head.format >= format::HELD_RESTORES {
        RESTORES.put(rows, 0, &record)?;
        RETURNS.all().clear(rows)?;
        guards::on_restored(head, rows)?;
        head.set_hold(if options.holds { RestoreHold::Held } else { RestoreHold::None });
    }
    if head.format >= format::REPOSITORIES {
        super::volume::catalogs::on_restored(rows)?;
    }
    Ok(RestoreRecord { backed_up_jobs: rows::restore::backed_up_jobs(rows)?, ..record })
}

/// Stores what a returning worker had, and tells it the hold.
pub(crate) fn report(apply: &mut Apply<'_>, report: &ReportReturn) -> Result<RestoreReply, ApplyError> {
    check_return(report)?;
    let id = NodeId(report.worker);
    if !member::is_live(&apply.rows, id)? {
        return not_found(frozen::noun::member(report.worker));
    }
    if let Some(work) = &report.work
        && !RETURNS.contains(&apply.rows, id)?
    {
        RETURNS.put(&mut apply.rows, id, work)?;
        // The worker may come from an earlier restore of the same backup, whose tokens were as high as this cluster's.
        apply.head.attempts_assigned = apply.head.attempts_assigned.max(last_token(work));
        if worker::find(&apply.rows, id)?.is_some() {
            on_first_registration(apply, id)?;
        }
    }
    Ok(RestoreReply { hold: apply.head.hold })
}

/// Spreads replicas again when a worker returns late: the workers that came before it have taken them all.
pub(crate) fn on_first_registration(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    if is_held(&apply.head) || !RETURNS.contains(&apply.rows, id)? {
        return Ok(());
    }
    for row in rows::job::all(&apply.rows)? {
        if rows::damage::of_job(&apply.head, &apply.rows, &row)?.is_none()
            && rows::job::spec(&apply.rows, &row)?.service.is_some_and(|service| service.count > 1)
        {
            // It is refused for a service whose instances cannot move.
            ignore_refusal(job::control(
                apply,
                &ControlJob { name: row.name, verb: control_job::Verb::Rebalance.into() },
            ))?;
        }
    }
    Ok(())
}

pub(crate) fn change(apply: &mut Apply<'_>, change: &ChangeRestore) -> Result<RestoreReply, ApplyError> {
    check_change(change)?;
    let now = apply.head.cluster_time_ms;
    match change.verb() {
        Verb::Release if apply.head.hold() == RestoreHold::Held => {
            let record = RestoreRecord { released_ms: now, ..record(&apply.rows)?.unwrap_or_default() };
            RESTORES.put(&mut apply.rows, 0, &record)?;
            apply.head.set_hold(RestoreHold::Releasing);
        }
        Verb::Finish if can_finish(&apply.head, &apply.rows, ClusterTime(now))? => finish(apply)?,
        Verb::Accept => {
            guards::accept(apply, &change.owner)?;
        }
        Verb::Release | Verb::Finish | Verb::Unspecified => {}
    }
    Ok(RestoreReply { hold: apply.head.hold })
}

/// Ends the hold. Its time counts against no update, and its scheduled times do not run: the old cluster may have run them.
fn finish(apply: &mut Apply<'_>) -> Result<(), Fault> {
    apply.head.set_hold(RestoreHold::None);
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    for mut row in rows::job::all(&apply.rows)? {
        if let Some(rollout) = &mut row.rollout {
            rollout.progress_ms = apply.head.cluster_time_ms;
        }
        let spec = rows::job::version(&apply.rows, &row.name, row.version)?.unwrap_or_default();
        if !spec.schedule.is_empty() && !row.stopped && row.last_ms < now {
            event::note_job(apply, &row.name, EventDetail::ScheduleResumed { after_ms: row.last_ms })?;
            row.last_ms = now;
        }
        save::job(apply, &row)?;
    }
    apply.changes.push(Change::Service);
    Ok(())
}
