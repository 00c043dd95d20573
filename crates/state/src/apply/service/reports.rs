//! What workers, and the watchdogs of stopped nodes, report about instances.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{FAILURES_APART, HEALTH_CHANGES_MAX, TROUBLE_BYTES_MAX};
use cairn_model::proto::v1::{self, Task, TaskPhase, TemplateStatus, Worker};
use cairn_model::rules::format;
use cairn_model::rules::service::check_away;
use cairn_model::rules::task::name;
use cairn_model::time::ClusterTime;

use super::write;
use crate::apply::{Apply, event, save, task};
use crate::error::{ApplyError, conflict};
use crate::rows::service::reports::silent_from;
use crate::rows::{self, calendar, worker};
use crate::wording::{EventDetail, frozen};

/// The task, if this attempt of it runs.
pub(super) fn running(apply: &Apply<'_>, id: u64, token: u64) -> Result<Option<Task>, Fault> {
    let runs = |task: &Task| {
        task.phase() == TaskPhase::Running && rows::task::current(task).is_some_and(|it| it.token == token)
    };
    Ok(rows::task::find(&apply.rows, TaskId(id))?.filter(runs))
}

pub(crate) fn report_health(
    apply: &mut Apply<'_>,
    report: &v1::ReportHealth,
) -> Result<v1::ReportHealthReply, ApplyError> {
    let id = NodeId(report.worker);
    if worker::find(&apply.rows, id)?.is_none_or(|worker| worker.epoch != report.epoch) {
        return conflict(frozen::task::other_lease(id));
    }
    for change in report.changes.iter().take(HEALTH_CHANGES_MAX) {
        if let Some(task) = running(apply, change.task, change.token)? {
            set_health(apply, task, id, change.healthy, &change.trouble)?;
        }
    }
    for change in report.templates.iter().take(HEALTH_CHANGES_MAX) {
        if let Some(task) = running(apply, change.task, change.token)? {
            set_templates(apply, task, change.status.clone().unwrap_or_default())?;
        }
    }
    for progress in report.progress.iter().take(HEALTH_CHANGES_MAX) {
        set_progress(apply, progress)?;
    }
    Ok(v1::ReportHealthReply {})
}

fn set_progress(apply: &mut Apply<'_>, progress: &v1::FilesProgress) -> Result<(), Fault> {
    let found = rows::task::find(&apply.rows, TaskId(progress.task))?;
    let Some(mut task) = found.filter(|task| task.phase() == TaskPhase::Assigned) else { return Ok(()) };
    let Some(attempt) = task.attempts.last_mut().filter(|it| it.token == progress.token) else { return Ok(()) };
    attempt.progress = rows::task::cut(&progress.text, TROUBLE_BYTES_MAX).into();
    write(apply, &task)
}

fn set_health(apply: &mut Apply<'_>, mut task: Task, on: NodeId, is_healthy: bool, trouble: &str) -> Result<(), Fault> {
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    let trouble = rows::task::cut(trouble, TROUBLE_BYTES_MAX);
    if instance.healthy == is_healthy {
        if is_healthy || trouble.is_empty() || instance.trouble == trouble || !apply.has(format::ROLLOUTS) {
            return Ok(());
        }
        instance.trouble = trouble.into();
        return write(apply, &task);
    }
    if apply.has(format::ROLLOUTS) {
        let now = ClusterTime(apply.head.cluster_time_ms.max(1));
        if !is_healthy && now.since(ClusterTime(instance.health_since_ms)) >= FAILURES_APART {
            task.failures = 0;
        }
        instance.health_since_ms = now.0;
    }
    instance.healthy = is_healthy;
    instance.health_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    instance.trouble = trouble.into();
    let worker = event::worker_title(apply, on)?;
    let detail = if is_healthy {
        EventDetail::InstanceHealthy { instance: name(&task), worker }
    } else {
        EventDetail::InstanceUnhealthy { instance: name(&task), worker, reason: trouble }
    };
    event::note_instance(apply, &task, detail)?;
    write(apply, &task)
}

fn set_templates(apply: &mut Apply<'_>, mut task: Task, status: TemplateStatus) -> Result<(), Fault> {
    let status = TemplateStatus { error: rows::task::cut(&status.error, TROUBLE_BYTES_MAX).into(), ..status };
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    if instance.templates.replace(status.clone()).unwrap_or_default() == status {
        return Ok(());
    }
    if !status.error.is_empty() {
        event::note_instance(
            apply,
            &task,
            EventDetail::TemplateFailed { instance: name(&task), reason: &status.error },
        )?;
    } else if status.is_outdated {
        event::note_instance(apply, &task, EventDetail::TemplateChanged { instance: name(&task) })?;
        super::trial::on_template_changed(apply, &task.job)?;
    }
    write(apply, &task)
}

/// Applies a watchdog's report. It renews no lease, so it lets nothing run longer.
pub(crate) fn report_away(apply: &mut Apply<'_>, report: &v1::ReportAway) -> Result<v1::ReportAwayReply, ApplyError> {
    check_away(report)?;
    let id = NodeId(report.worker);
    let Some(row) = worker::find(&apply.rows, id)?.filter(|worker| worker.life == report.life) else {
        return conflict(frozen::task::worker_restarted(id));
    };
    let row = Worker { watched_ms: apply.head.cluster_time_ms.max(1), ..row };
    // Past the time that its node has announced, the leader would mark its instances as silent again at once.
    let is_awaited = !apply.has(format::RELEASES) || silent_from(&row) > ClusterTime(row.watched_ms);
    let is_back = row.was_silent && is_awaited;
    save::worker(apply, &Worker { was_silent: row.was_silent && !is_back, ..row })?;
    for task in rows::task::ids_of_worker(&apply.rows, id)? {
        let Some(mut task) = rows::task::find(&apply.rows, task)?.filter(|task| task.instance.is_some()) else {
            continue;
        };
        let token = rows::task::current(&task).map(|attempt| attempt.token);
        let Some(seen) = report.attempts.iter().find(|seen| Some(seen.token) == token) else { continue };
        match &seen.exit {
            Some(exit) => {
                sometimes!("a watchdog reported the end of an instance");
                task::end_attempt(apply, &mut task, exit.clone())?;
            }
            None if task.phase() == TaskPhase::Running => set_health(apply, task, id, seen.healthy, &seen.trouble)?,
            None => {}
        }
    }
    if is_back {
        on_heard(apply, id)?;
    }
    Ok(v1::ReportAwayReply {})
}

/// Handles the return of a worker whose instances were marked as silent.
pub(crate) fn on_heard(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    for task in rows::task::ids_of_worker(&apply.rows, id)? {
        let Some(mut task) = rows::task::find(&apply.rows, task)? else { continue };
        let Some(instance) = task.instance.as_mut().filter(|instance| instance.silent) else { continue };
        sometimes!("an instance was heard of again");
        instance.silent = false;
        let worker = event::worker_title(apply, id)?;
        event::note_instance(apply, &task, EventDetail::InstanceReachable { instance: name(&task), worker })?;
        write(apply, &task)?;
    }
    Ok(())
}
