//! Stores deploys, and keeps one that has ended from changing jobs.
//!
//! ```text
//!   folder:  checking ──proceed──► running ──end──► succeeded | failed | abandoned
//!                └────────────────────┴──(a newer one of the folder proceeds)──► superseded
//!   job:     running ──(the leader ends it)──► succeeded | failed | superseded | abandoned
//! ```
//!
//! A deploy supersedes others only once its folder has passed the checks, so a broken commit does not stop a good one.

use cairn_model::error::Fault;
use cairn_model::limits::{DEPLOY_CHECK_MAX, DEPLOY_SILENCE_MAX, DEPLOY_WAIT_MAX, DEPLOYS_KEPT, OPEN_DEPLOYS_KEPT};
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{BeginDeploy, ChangeDeploy, ChangeDeployReply, Deploy, DeployState, EndDeploy, JobNeeds};
use cairn_model::rules::auth::principal;
use cairn_model::rules::deploy::{is_part_of_project, parse_id};
use cairn_model::rules::{format, namespace};
use cairn_model::time::ClusterTime;

use crate::apply::{Apply, save};
use crate::error::ApplyError;
use crate::rows::{self, calendar};
use crate::schema::{DEPLOY_COUNTS, DeployKey, ENDED_DEPLOYS, OPEN_DEPLOYS};
use crate::wording::RefusalDetail;

pub(crate) fn change(
    apply: &mut Apply<'_>,
    user: &str,
    request: &ChangeDeploy,
) -> Result<ChangeDeployReply, ApplyError> {
    let id = match &request.change {
        Some(Change::Begin(request)) => return Ok(ChangeDeployReply { deploy: Some(begin(apply, user, request)?) }),
        Some(Change::Proceed(id) | Change::End(EndDeploy { id, .. }) | Change::Needs(JobNeeds { id, .. })) => id,
        None => "",
    };
    let (Ok((namespace, number)), Some(mut deploy)) = (parse_id(id), rows::deploy::find(&apply.rows, id)?) else {
        return Err(RefusalDetail::DeployNotFound { deploy: id }.into());
    };
    let key = DeployKey { namespace, number };
    match &request.change {
        _ if deploy.state().is_final() => {}
        Some(Change::End(end)) if end.if_expired && apply.head.cluster_time_ms < deploy.expires_ms => {}
        Some(Change::End(end)) => finish(apply, key, &mut deploy, end.state(), end.result.clone())?,
        Some(Change::Proceed(_)) if !deploy.folder.is_empty() => proceed(apply, key, &mut deploy)?,
        Some(Change::Needs(request)) if deploy.state() == DeployState::Running => {
            if let Some(mut job) = rows::job::find(&apply.rows, &request.job)? {
                job.needs.clone_from(&request.needs);
                save::job(apply, &job)?;
            }
        }
        Some(Change::Begin(_) | Change::Proceed(_) | Change::Needs(_)) | None => {}
    }
    Ok(ChangeDeployReply { deploy: Some(deploy) })
}

fn begin(apply: &mut Apply<'_>, user: &str, request: &BeginDeploy) -> Result<Deploy, Fault> {
    let namespace = &*request.namespace;
    let number = DEPLOY_COUNTS.get(&apply.rows, namespace)?.unwrap_or(0) + 1;
    DEPLOY_COUNTS.put(&mut apply.rows, namespace, &number)?;
    if number > DEPLOYS_KEPT {
        let oldest = DeployKey { namespace, number: number - DEPLOYS_KEPT };
        // An `apply` can change jobs only while its deploy is stored.
        if OPEN_DEPLOYS.get(&apply.rows, oldest)?.is_some_and(|deploy| deploy.folder.is_empty()) {
            OPEN_DEPLOYS.remove(&mut apply.rows, oldest)?;
        }
        ENDED_DEPLOYS.remove(&mut apply.rows, oldest)?;
    }
    if number > OPEN_DEPLOYS_KEPT {
        let spared = DeployKey { namespace, number: number - OPEN_DEPLOYS_KEPT };
        OPEN_DEPLOYS.remove(&mut apply.rows, spared)?;
        ENDED_DEPLOYS.remove(&mut apply.rows, spared)?;
    }
    let (state, patience) = match request.change {
        Some(_) => (DeployState::Running, DEPLOY_WAIT_MAX),
        None => (DeployState::Checking, DEPLOY_CHECK_MAX),
    };
    let deploy = Deploy {
        id: namespace::qualify(namespace, &number.to_string()),
        author: principal::label(user, Some(0)),
        note: request.note.clone(),
        folder: request.folder.clone(),
        change: request.change.clone(),
        state: state.into(),
        began_ms: calendar::now(&apply.head).unwrap_or_default().0,
        expires_ms: (ClusterTime(apply.head.cluster_time_ms) + patience).0,
        ..Deploy::default()
    };
    OPEN_DEPLOYS.put(&mut apply.rows, DeployKey { namespace, number }, &deploy)?;
    Ok(deploy)
}

fn proceed(apply: &mut Apply<'_>, key: DeployKey<'_>, deploy: &mut Deploy) -> Result<(), Fault> {
    if deploy.state() == DeployState::Checking {
        let older = OPEN_DEPLOYS.between(DeployKey { number: 0, ..key }, DeployKey { number: key.number - 1, ..key });
        for (number, mut other) in older.map(&apply.rows, |row| Ok((row.key()?.number, row.value()?)))? {
            let is_part = apply.has(format::PLANNED_DEPLOYS) && is_part_of_project(&other.folder, &deploy.folder);
            if other.folder == deploy.folder || is_part {
                sometimes!("a deploy superseded an older one");
                other.superseded_by.clone_from(&deploy.id);
                finish(apply, DeployKey { number, ..key }, &mut other, DeployState::Superseded, String::new())?;
            }
        }
    }
    deploy.set_state(DeployState::Running);
    deploy.expires_ms = (ClusterTime(apply.head.cluster_time_ms) + DEPLOY_SILENCE_MAX).0;
    OPEN_DEPLOYS.put(&mut apply.rows, key, deploy)
}

fn finish(
    apply: &mut Apply<'_>,
    key: DeployKey<'_>,
    deploy: &mut Deploy,
    state: DeployState,
    result: String,
) -> Result<(), Fault> {
    deploy.set_state(state);
    deploy.result = result;
    deploy.ended_ms = calendar::now(&apply.head).unwrap_or_default().0;
    OPEN_DEPLOYS.remove(&mut apply.rows, key)?;
    ENDED_DEPLOYS.put(&mut apply.rows, key, deploy)
}

/// Refuses a change of a job or a project that belongs to a deploy which is not running.
pub(crate) fn admit(apply: &Apply<'_>, kind: &Kind) -> Result<(), ApplyError> {
    let id = match kind {
        Kind::PutJob(put) if !put.deploy.is_empty() => &put.deploy,
        Kind::StopJob(stop) if !stop.deploy.is_empty() => &stop.deploy,
        Kind::RevertJob(revert) if !revert.deploy.is_empty() => &revert.deploy,
        Kind::PutProject(put) if !put.deploy.is_empty() => &put.deploy,
        _ => return Ok(()),
    };
    let is_running = rows::deploy::find(&apply.rows, id)?.is_some_and(|it| it.state() == DeployState::Running);
    if is_running { Ok(()) } else { Err(RefusalDetail::DeployNotRunning { deploy: id }.into()) }
}

pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    // The count stays, so that a client from before cannot mistake a new deploy for its own.
    OPEN_DEPLOYS.under(namespace).clear(&mut apply.rows)?;
    ENDED_DEPLOYS.under(namespace).clear(&mut apply.rows).map(drop)
}
