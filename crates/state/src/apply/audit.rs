//! The audit log: who changed jobs, VMs, users and members, and who reached into a task. A change and its record are
//! in the same entry, so neither exists without the other.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::{AUDIT_KEPT, AUDIT_SHARE, AUDIT_TEXT_BYTES_MAX, AUDIT_TOTAL_MAX};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    self, AuditRecord, Member, MemberRole, NamespaceGrant, change_access, change_auth, reply,
};
use cairn_model::rules::auth::principal;
use cairn_model::rules::format;
use cairn_model::table::Read;
use cairn_model::time::WallTime;

use crate::apply::{Apply, older};
use crate::rows::audit::entry;
use crate::rows::{calendar, task, vm};
use crate::schema::{AUDIT, AUDIT_COUNTS, AUDIT_OF_CALLERS, AuditKey};
use crate::storage::Rows;
use crate::wording::frozen;

/// Appends a record. If a bound is reached, an old one is dropped.
pub(crate) fn append(apply: &mut Apply<'_>, record: &AuditRecord) -> Result<(), Fault> {
    let now = calendar::now(&apply.head).unwrap_or_default();
    append_to(&mut apply.head, &mut apply.rows, record, now)
}

/// Like [`append`], outside an entry.
pub(super) fn append_to(
    head: &mut v1::Head,
    rows: &mut Rows<'_>,
    record: &AuditRecord,
    now: WallTime,
) -> Result<(), Fault> {
    if head.format < format::ACCESS {
        return Ok(());
    }
    let kept = crate::rows::audit::kept(head);
    head.audit_records += 1;
    let number = head.audit_records;
    let [user, action, target, detail] = [&record.user, &record.action, &record.target, &record.detail]
        .map(|text| task::cut(text, AUDIT_TEXT_BYTES_MAX).to_owned());
    let account = principal::account_of_label(&user);
    AUDIT.put(rows, number, &AuditRecord { number, at_ms: now.0, user, action, target, detail })?;
    if head.format < format::DEPLOYS {
        return older::namespace::trim_audit_log(rows, number);
    }

    let own = AUDIT_COUNTS.get(rows, account)?.unwrap_or(0);
    AUDIT_COUNTS.put(rows, account, &(own + 1))?;
    AUDIT_OF_CALLERS.put(rows, AuditKey { account, number }, &())?;
    let is_full = kept >= AUDIT_TOTAL_MAX;
    // A caller that floods the log displaces its own records.
    let dropped = if own >= AUDIT_KEPT || is_full && own >= AUDIT_SHARE {
        AUDIT_OF_CALLERS.under(account).first(rows)?.map(|row| row.key().map(|key| key.number)).transpose()?
    } else if is_full {
        AUDIT.all().first(rows)?.map(|row| row.key()).transpose()?
    } else {
        None
    };
    let has_dropped = dropped.map_or(Ok(false), |number| drop_record(rows, number))?;
    head.audit_kept = Some(kept + u64::from(!has_dropped));
    Ok(())
}

fn drop_record(rows: &mut Rows<'_>, number: u64) -> Result<bool, Fault> {
    let Some(record) = AUDIT.get(rows, number)? else { return Ok(false) };
    let account = principal::account_of_label(&record.user);
    if AUDIT_OF_CALLERS.remove(rows, AuditKey { account, number })? {
        let left = AUDIT_COUNTS.get(rows, account)?.unwrap_or(1) - 1;
        AUDIT_COUNTS.at(account).set(rows, (left > 0).then_some(&left))?;
    }
    AUDIT.remove(rows, number)
}

/// Records a command that has taken effect, if it is of a kind that is audited.
pub(crate) fn on_command(apply: &mut Apply<'_>, command: &v1::Command, reply: &v1::Reply) -> Result<(), Fault> {
    let (Some(kind), Some(reply)) = (&command.kind, &reply.kind) else { return Ok(()) };
    if !apply.has(format::ACCESS) || matches!(reply, reply::Kind::Rejection(_)) {
        return Ok(());
    }
    match describe(&apply.rows, kind, reply)? {
        Some(record) => append(apply, &AuditRecord { user: principal::label(&command.user, command.since), ..record }),
        None => Ok(()),
    }
}

/// The name of a protobuf enum's value, such as `VERB_POWER_OFF`, in words.
fn words(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase().replace('_', " ")
}

fn describe(rows: &impl Read, kind: &Kind, reply: &reply::Kind) -> Result<Option<AuditRecord>, Fault> {
    Ok(Some(match kind {
        Kind::PutJob(v1::PutJob { spec, .. }) => {
            let (Some(spec), reply::Kind::PutJob(put)) = (spec, reply) else { return Ok(None) };
            let action = if vm::of(spec).is_some() { "vm put" } else { "job put" };
            let count = spec.service.as_ref().filter(|it| !it.on_all_workers).map(|it| frozen::audit::count(it.count));
            entry(action, &spec.name, frozen::audit::version_with_count(put.version, count.unwrap_or_default()))
        }
        Kind::RevertJob(revert) => {
            let reply::Kind::PutJob(put) = reply else { return Ok(None) };
            entry("job revert", &revert.name, frozen::audit::version(put.version))
        }
        Kind::StopJob(stop) if stop.remove => entry("job remove", &stop.name, ""),
        Kind::StopJob(stop) => entry("job stop", &stop.name, if stop.suspend { "suspend" } else { "" }),
        Kind::ControlJob(it) => entry(&format!("job {}", words(it.verb().as_str_name(), "VERB_")), &it.name, ""),
        Kind::SubmitTask(_) | Kind::SubmitWith(_) => match reply {
            reply::Kind::SubmitTask(task) if task.created => {
                entry("task submit", &task.name, frozen::noun::task(task.id))
            }
            _ => return Ok(None),
        },
        Kind::StopTask(stop) => {
            let task = task::find(rows, TaskId(stop.id))?.unwrap_or_default();
            entry("task stop", task::name(&task), frozen::noun::task(stop.id))
        }
        // The drain itself has a record.
        Kind::OrderVolume(it) if it.order.as_ref().is_some_and(|order| order.is_of_drain) => return Ok(None),
        Kind::OrderVolume(v1::OrderVolume { job, order }) => {
            let order = order.clone().unwrap_or_default();
            let detail = match order.verb() {
                v1::volume_order::Verb::Move if order.to == 0 => frozen::audit::TO_ANY_WORKER.into(),
                v1::volume_order::Verb::Move => frozen::audit::to_worker(order.to),
                _ => order.snapshot.clone(),
            };
            let noun = if job.contains('/') { "volume" } else { "vm" };
            entry(&format!("{noun} {}", words(order.verb().as_str_name(), "VERB_")), job, detail)
        }
        Kind::ChangeNetwork(request) => match &request.change {
            Some(v1::change_network::Change::Create(spec)) => entry("network create", &spec.name, &spec.range),
            Some(v1::change_network::Change::Delete(name)) => entry("network delete", name, ""),
            Some(v1::change_network::Change::Release(it)) => {
                entry("network release", &it.network, std::net::Ipv4Addr::from(it.address))
            }
            None => return Ok(None),
        },
        Kind::ChangeSecret(it) => entry(&format!("secret {}", words(it.verb().as_str_name(), "VERB_")), &it.name, ""),
        Kind::PutProject(put) => {
            let verb = if put.deletes { "project forget" } else { "project remember" };
            entry(verb, put.project.as_ref().map_or("", |project| &project.name), "")
        }
        Kind::AllowPath(request) => {
            let v1::HostPath { namespace, path, is_read_only } = &request.path.clone().unwrap_or_default();
            let verb = if request.revokes { "worker revoke-path" } else { "worker allow-path" };
            let access = if *is_read_only { ", read-only" } else { "" };
            entry(verb, request.worker.to_string(), format!("{path} for {namespace}{access}"))
        }
        Kind::ChangeRoutes(request) => match &request.change {
            Some(v1::change_routes::Change::Grant(it)) => entry("route grant", &it.domain, &it.namespace),
            Some(v1::change_routes::Change::Revoke(it)) => entry("route revoke", &it.domain, &it.namespace),
            Some(v1::change_routes::Change::Retry(host)) => entry("route retry", host, ""),
            None => return Ok(None),
        },
        Kind::SetWebhook(it) if it.url.is_empty() => entry("webhook remove", "", ""),
        Kind::SetWebhook(it) => entry("webhook set", cairn_model::rules::webhook::origin(&it.url), ""),
        Kind::DeclareDead(it) => entry("worker declare-dead", it.worker.to_string(), ""),
        Kind::Repair(it) => entry("cluster repair", &it.delete, if it.delete.is_empty() { "" } else { "delete" }),
        Kind::RunBackup(it) => match it.verb() {
            v1::BackupVerb::Store if it.accepts_repository => entry("volume backup", &it.owner, "new repository"),
            v1::BackupVerb::Store => entry("volume backup", &it.owner, ""),
            v1::BackupVerb::Restore => entry("volume restore", &it.owner, format!("{} {}", it.source, it.id).trim()),
            v1::BackupVerb::List | v1::BackupVerb::Maintain | v1::BackupVerb::Unspecified => {
                entry("volume backups", &it.owner, "")
            }
        },
        Kind::MaintainRepository(it) => {
            let mode = words(it.mode().as_str_name(), "MAINTENANCE_MODE_");
            entry("volume maintain", &it.owner, if it.forgets_missing { mode + ", forget missing" } else { mode })
        }
        Kind::ChangeRestore(it) if it.verb() != v1::change_restore::Verb::Finish => {
            entry(&format!("restore {}", words(it.verb().as_str_name(), "VERB_")), &it.owner, "")
        }
        Kind::ScheduleBackup(_)
        | Kind::ScheduleMaintenance(_)
        | Kind::ReportBackup(_)
        | Kind::ChangeRestore(_)
        | Kind::ReportReturn(_)
        | Kind::PutOrder(_)
        | Kind::NoteProblems(_)
        | Kind::NoteDelivery(_)
        | Kind::ReportTrial(_)
        | Kind::ChangeDeploy(_)
        | Kind::SetSuspicions(_) => {
            return Ok(None);
        }
        Kind::DeleteVolume(delete) => entry("volume delete", &delete.name, ""),
        Kind::DecideCopy(v1::DecideCopy { worker, copy, adopts }) => {
            let action = if *adopts { "volume adopt" } else { "volume discard" };
            entry(action, copy.clone().unwrap_or_default().name, frozen::audit::on_worker(worker))
        }
        Kind::SetWorkerStatus(set) if set.wish => {
            let moves = if set.moves_volumes { frozen::audit::MOVES_VOLUMES } else { "" };
            entry("worker status", set.worker, words(set.status().as_str_name(), "WORKER_STATUS_") + moves)
        }
        Kind::ChangeAuth(change) => return Ok(change.change.as_ref().map(of_users)),
        Kind::ChangeAccess(change) => return Ok(change.change.as_ref().map(|change| of_access(change, reply))),
        Kind::ChangeDeployment(v1::ChangeDeployment {
            change: Some(v1::change_deployment::Change::DeleteObjects(it)),
        }) => entry("object delete", &it.service, it.key.as_ref().map_or("all".into(), frozen::audit::object_key)),
        Kind::ChangeDeployment(v1::ChangeDeployment { change: Some(v1::change_deployment::Change::SetState(it)) }) => {
            entry("object set", &it.service, frozen::audit::object_value(&it.key, &it.name))
        }
        Kind::ChangeDeployment(change) => {
            let reply::Kind::ChangeDeployment(v1::ChangeDeploymentReply { deployment: Some(it), .. }) = reply else {
                return Ok(None);
            };
            let is_put = matches!(change.change, Some(v1::change_deployment::Change::Put(_)));
            let role = if it.role.is_empty() { String::new() } else { frozen::audit::with_role(&it.role) };
            entry(
                if is_put { "deployment add" } else { "deployment remove" },
                it.id,
                format!("{}{}{role}", it.url, it.job),
            )
        }
        Kind::Invoke(_) | Kind::SignalInvocation(_) => return Ok(None),
        // Keys have their revisions, and runs their journals.
        Kind::Put(_) | Kind::DeleteRange(_) | Kind::Txn(_) | Kind::Batch(_) | Kind::Compact(_) | Kind::Alarm(_) => {
            return Ok(None);
        }
        Kind::LeaseGrant(_) | Kind::LeaseRevoke(_) | Kind::LeaseKeepAlive(_) => return Ok(None),
        Kind::ChangeRun(_) | Kind::ConfigureWorkflow(_) | Kind::KeepHost(_) | Kind::RecordRuns(_) => return Ok(None),
        Kind::EnableExecutor(_) | Kind::RunExecutor(_) => return Ok(None),
        Kind::ChangeActors(_) | Kind::ChangeTuples(_) | Kind::ExpireTuples(_) => return Ok(None),
        Kind::OpenSession(_) | Kind::KeepSession(_) | Kind::CloseSession(_) => return Ok(None),
        // What the cluster and its workers do by themselves.
        Kind::RegisterWorker(_) | Kind::SetWorkerStatus(_) => return Ok(None),
        Kind::RenewWorker(_) | Kind::RenewWorkers(_) => return Ok(None),
        Kind::ReportAttempt(_) | Kind::ReportHealth(_) | Kind::ReportAway(_) | Kind::ReportVolumes(_) => {
            return Ok(None);
        }
        Kind::ExpireLeases(_) | Kind::ExpireSessions(_) | Kind::ExpireWorkers(_) | Kind::SweepVersions(_) => {
            return Ok(None);
        }
        Kind::AssignTasks(_) | Kind::StartJobRun(_) | Kind::ChangeInstances(_) | Kind::TurnRuns(_) => return Ok(None),
        Kind::NoteLeader(_) | Kind::ReserveBlob(_) => return Ok(None),
        Kind::RaiseFormat(_) | Kind::SetCalendar(_) | Kind::SetCredentialKey(_) | Kind::RecordAudit(_) => {
            return Ok(None);
        }
    }))
}

fn of_users(change: &change_auth::Change) -> AuditRecord {
    use change_auth::Change;
    let keys = |key: &[u8], end: &[u8]| match end {
        [] => key.escape_ascii().to_string(),
        end => frozen::audit::key_range(key.escape_ascii(), end.escape_ascii()),
    };
    match change {
        Change::Enable(_) => entry("auth enable", "", ""),
        Change::Disable(_) => entry("auth disable", "", ""),
        Change::AddUser(add) => entry("user add", &add.name, ""),
        Change::DeleteUser(delete) => entry("user delete", &delete.name, ""),
        Change::ChangePassword(change) => entry("user passwd", &change.name, ""),
        Change::GrantRole(grant) => entry("user grant", &grant.user, &grant.role),
        Change::RevokeRole(revoke) => entry("user revoke", &revoke.name, &revoke.role),
        Change::AddRole(add) => entry("role add", &add.name, ""),
        Change::DeleteRole(delete) => entry("role delete", &delete.role, ""),
        Change::GrantPermission(grant) => {
            let it = grant.perm.clone().unwrap_or_default();
            let access = words(it.perm_type().as_str_name(), "");
            entry("role grant", &grant.name, format!("{access} {}", keys(&it.key, &it.range_end)))
        }
        Change::RevokePermission(revoke) => entry("role revoke", &revoke.role, keys(&revoke.key, &revoke.range_end)),
    }
}

fn of_access(change: &change_access::Change, reply: &reply::Kind) -> AuditRecord {
    use change_access::Change;
    let granted = |action, grant: &NamespaceGrant| {
        let permissions: Vec<&str> = grant.permissions().map(|it| it.name()).collect();
        entry(action, &grant.namespace, frozen::audit::grant(permissions.join(","), &grant.role))
    };
    match change {
        Change::CreateNamespace(row) => entry("namespace create", &row.name, row.describe()),
        Change::UpdateNamespace(row) => entry("namespace update", &row.name, row.describe()),
        Change::DeleteNamespace(name) => entry("namespace delete", name, ""),
        Change::Grant(grant) => granted("namespace grant", grant),
        Change::Revoke(grant) => granted("namespace revoke", grant),
        Change::CreateToken(create) => {
            let id = if let reply::Kind::ChangeAccess(reply) = reply { reply.token.as_ref() } else { None };
            let kind = if create.role.is_empty() {
                frozen::audit::FOR_WORKERS.into()
            } else {
                frozen::audit::role(&create.role)
            };
            let with = if create.certifies { frozen::audit::WITH_CERTIFICATES } else { "" };
            entry("token create", id.map_or(0, |token| token.id), kind + with)
        }
        Change::RevokeToken(id) => entry("token revoke", id, ""),
        Change::RevokeWorker(id) => entry("worker revoke", id, ""),
    }
}

/// Records a change of a member's row.
pub(crate) fn on_member(
    apply: &mut Apply<'_>,
    author: &str,
    before: Option<&Member>,
    now: &Member,
) -> Result<(), Fault> {
    let action = match (before.map(Member::role), now.role()) {
        (_, MemberRole::Removed) => "member remove",
        (None, MemberRole::Expected) => "member add",
        (None, _) | (Some(MemberRole::Expected), MemberRole::Learner) => "member join",
        (Some(MemberRole::Learner), MemberRole::Voter) => "member promote",
        _ if before.is_some_and(|before| before.credential != now.credential) => "worker credential",
        _ => "member move",
    };
    let detail = frozen::audit::member(words(now.role().as_str_name(), "MEMBER_ROLE_"), &now.address);
    let user = if author.is_empty() { "(cluster)" } else { author };
    append(apply, &AuditRecord { user: user.into(), ..entry(action, now.id, detail) })
}
