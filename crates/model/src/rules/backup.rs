//! Validates the backups of volumes, and derives the task that runs restic for a policy.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::repository::address;
use super::schedule::Schedule;
use super::{format, job, namespace, service, task, vm};
use crate::error::Reject;
use crate::features::RESTIC;
use crate::limits::{FREEZE_LIMIT, FREEZE_LIMIT_MAX, JOB_SPEC_BYTES_MAX};
use crate::proto::v1::{
    BackupPolicy, BackupRetention, BackupSource, BackupVerb, BackupWork, Capture, JobSpec, RunBackup, Secret, Task,
    TaskOptions, TaskSpec,
};
use crate::rules::invalid;
use crate::time::WallTime;
use crate::wire::Wire as _;

/// The variables that give restic its password.
pub const PASSWORD_VARIABLES: [&str; 3] = ["RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND"];
/// The variable with a private key, as `ssh-keygen` writes it.
pub const SSH_KEY_VARIABLE: &str = "SSH_PRIVATE_KEY";
/// The variable with lines of a `known_hosts` file, as `ssh-keyscan` prints them.
pub const SSH_HOSTS_VARIABLE: &str = "SSH_KNOWN_HOSTS";
/// Before format 10: the exit status of a task that has stored its backup, and could not delete the old ones.
pub const NOT_PRUNED: i32 = 4;

/// What a task does with restic, if anything.
pub fn work(task: &Task) -> Option<&BackupWork> {
    task.options.as_ref()?.backup.as_ref()
}

/// Like [`work`], only for a task that stores a backup.
pub fn storing(task: &Task) -> Option<&BackupWork> {
    work(task).filter(|work| work.verb() == BackupVerb::Store)
}

/// The volumes that a task stores: its own, and then its companions.
pub fn sources(work: &BackupWork) -> Vec<BackupSource> {
    let own = BackupSource { source: work.source.clone(), volume: work.source_volume.clone() };
    [own].into_iter().chain(work.companions.iter().cloned()).collect()
}

/// Whether restic runs alike for two jobs, so that one task can store the volumes of both.
pub fn has_same_access(one: &JobSpec, other: &JobSpec) -> bool {
    let access = |spec: &JobSpec| spec.backup.clone().map(|it| (it.repository, it.env, it.secrets));
    access(one) == access(other) && run_as(one) == run_as(other)
}

/// How long a capture may freeze the writers of its volume.
pub fn freeze_limit(capture: &Capture) -> Duration {
    if capture.freeze_limit_ms == 0 { FREEZE_LIMIT } else { Duration::from_millis(capture.freeze_limit_ms) }
}

/// Whether some instance of a job has a volume of its own.
pub fn has_volumes(spec: &JobSpec) -> bool {
    vm::of(spec).is_some()
        || service::owns_volume(spec, service::lender(spec).map_or(0, |(_, place)| place))
        || spec.service.is_some()
            && super::volume::sharing::owners_of_job(spec).iter().any(|owner| job_of(owner) == spec.name)
}

/// Whether a service uses the volume of one of its places, or would if it ran. That of an instance which was scaled away
/// stays behind, and belongs to no group.
pub fn uses_place(spec: &JobSpec, place: u32) -> bool {
    let Some(service) = &spec.service else { return false };
    let has_instance = service.on_all_workers || place < service.count.max(1);
    has_instance && service::owns_volume(spec, place)
        || super::volume::sharing::owners_of_job(spec).contains(&format!("{}/{place}", spec.name))
}

/// The job of an instance such as `db/0`, or of a VM.
pub fn job_of(owner: &str) -> &str {
    service::instance_of(owner).map_or(owner, |(job, _)| job)
}

/// The name of a task that works for an instance or a VM: `db/backup-0`, or `web/backup`.
pub fn task_name(owner: &str, verb: &str) -> String {
    match service::instance_of(owner) {
        Some((job, place)) => format!("{job}/{verb}-{place}"),
        None => format!("{owner}/{verb}"),
    }
}

/// The instance or VM whose backups a request is about.
pub fn source(request: &RunBackup) -> &str {
    if request.source.is_empty() { &request.owner } else { &request.source }
}

/// The `run_as` of a job's backups. That of a container names a user of its image, whom the worker does not have.
pub fn run_as(spec: &JobSpec) -> &str {
    let options = spec.steps.first().and_then(|step| step.options.as_ref());
    options.filter(|it| it.image().is_none()).map_or("", |it| &it.run_as)
}

/// The part of a backup's task that a user specifies. It passes the same checks as any process.
pub fn process(policy: &BackupPolicy, run_as: &str) -> (TaskSpec, TaskOptions) {
    let spec = TaskSpec { command: vec![RESTIC.into()], env: policy.env.clone(), ..TaskSpec::default() };
    (spec, TaskOptions { run_as: run_as.into(), secrets: secrets(policy), ..TaskOptions::default() })
}

/// The secrets and keys that a policy's variables and its address refer to.
pub fn secrets(policy: &BackupPolicy) -> Vec<Secret> {
    [policy.secrets.clone(), address::secrets(&policy.repository)].concat()
}

/// Whether a worker before 0.6 would do this work wrongly.
pub(super) fn needs_repositories(work: &BackupWork) -> bool {
    work.verb() == BackupVerb::Maintain
        || work.accepts_repository
        || address::has_placeholders(&work.repository)
        || !work.companions.is_empty()
}

/// `BackupStatus.policy`, which is a stored format.
pub fn policy_hash(policy: Option<&BackupPolicy>) -> u64 {
    policy.map_or(0, |policy| xxh3_64(&policy.encode_to_vec()).max(1))
}

/// `BackupStatus.repository`, which is a stored format. A namespace cannot delay another by naming its repository.
pub fn repository_hash(job: &str, repository: &str) -> u64 {
    xxh3_64(format!("{} {}", namespace::of(job), repository.trim_end_matches('/')).as_bytes())
}

/// Whether a policy gives restic a password.
pub fn has_password(policy: &BackupPolicy) -> bool {
    let mut names = policy.env.iter().map(|it| &it.name).chain(policy.secrets.iter().map(|it| &it.variable));
    names.any(|name| PASSWORD_VARIABLES.contains(&name.as_str()))
}

fn check_freeze_limit(field: &str, millis: u64) -> Result<(), Reject> {
    let limit = Duration::from_millis(millis);
    if limit > FREEZE_LIMIT_MAX {
        return invalid(field, format!("{limit:?}; at most {FREEZE_LIMIT_MAX:?}"));
    }
    Ok(())
}

fn check_policy(policy: &BackupPolicy, run_as: &str, format: u32) -> Result<(), Reject> {
    if format < format::REPOSITORIES {
        address::check_in_format_9("backup.to", &policy.repository)?;
    } else {
        address::check("backup.to", &policy.repository)?;
    }
    check_freeze_limit("backup.freeze_limit", policy.freeze_limit_ms)?;
    if policy.keep == Some(BackupRetention::default()) {
        return invalid("backup.keep", "it keeps nothing; write { daily = 30 }, or leave it out to keep all".into());
    }
    if !has_password(policy) {
        return invalid("backup.env", "restic needs RESTIC_PASSWORD".into());
    }
    let (spec, options) = process(policy, run_as);
    let spec = TaskSpec { timeout_ms: policy.timeout_ms, ..spec };
    let checked = task::check_submitted(Some(&spec)).and_then(|()| task::check_options(Some(&options)));
    checked.or_else(|reject| invalid("backup", reject.to_string()))
}

/// Validates the options that users may give a task.
pub(super) fn check_options(options: &TaskOptions) -> Result<(), Reject> {
    if options.backup.is_some() {
        return invalid("backup", "only the cluster sets this for a task".into());
    }
    let Some(capture) = &options.capture else { return Ok(()) };
    if options.volumes_of.is_empty() {
        return invalid("capture", "it needs volumes_of, such as \"db/0\"".into());
    }
    check_freeze_limit("capture", capture.freeze_limit_ms)
}

/// Validates a job's policy and captures, without looking at the time zones.
pub(super) fn check_job(spec: &JobSpec, format: u32) -> Result<(), Reject> {
    if spec.service.is_some() && spec.steps.iter().flat_map(|step| &step.options).any(|it| it.capture.is_some()) {
        return invalid("capture", "a service would lose what it writes to a capture; it is for jobs that end".into());
    }
    let Some(policy) = &spec.backup else { return Ok(()) };
    if !has_volumes(spec) {
        return invalid("backup", "only for a VM, or a service with volumes of its own".into());
    }
    if !policy.group.is_empty() {
        if vm::of(spec).is_some() {
            return invalid("backup.group", "only for services; a VM's disk is captured alone".into());
        }
        job::check_name("backup.group", &policy.group)?;
    }
    check_policy(policy, run_as(spec), format)
}

/// Validates what `apply` does not: a policy's schedule, and that its address has not lost its password.
pub(super) fn check_new_policy(policy: &BackupPolicy) -> Result<(), Reject> {
    if address::is_redacted(&policy.repository) {
        let why =
            "its password is hidden, as in an export by a user who may not deploy; write it, or \"{secret:NAME}\"";
        return invalid("backup.to", format!("{:?}; {why}", policy.repository));
    }
    if policy.schedule.is_empty() {
        return if policy.timezone.is_empty() {
            Ok(())
        } else {
            invalid("backup.timezone", "it needs backup.run".into())
        };
    }
    let schedule = Schedule::read(&policy.schedule, &policy.timezone).or_else(|why| invalid("backup.run", why))?;
    if schedule.next(WallTime(0)).is_none() {
        return invalid("backup.run", format!("{:?}; that time never comes", policy.schedule));
    }
    Ok(())
}

/// Validates a request by the rules of a format, without reading the state.
pub fn check_request(request: &RunBackup, format: u32) -> Result<(), Reject> {
    if request.encoded_len() > JOB_SPEC_BYTES_MAX {
        return invalid("backup", format!("{} bytes; at most {JOB_SPEC_BYTES_MAX}", request.encoded_len()));
    }
    let RunBackup { owner, id, verb, .. } = request;
    for name in [owner, source(request)] {
        job::check_name("name", namespace::check_prefix(job_of(name))?)?;
    }
    if owner.contains('/') != source(request).contains('/') {
        let why = "a service's volume is restored for an instance such as db/0, and a VM's for a VM";
        return invalid("name", format!("{owner:?}; {why}"));
    }
    if id.len() > 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return invalid("id", format!("{:?}; write an id as `cairn volume backups` shows it", task::cut(id, 100)));
    }
    let plain = RunBackup { owner: owner.clone(), verb: *verb, ..RunBackup::default() };
    match request.verb() {
        BackupVerb::Unspecified | BackupVerb::Maintain => invalid("verb", verb.to_string()),
        BackupVerb::Store if *request != (RunBackup { accepts_repository: request.accepts_repository, ..plain }) => {
            invalid("backup", "a backup is stored as its job says, and takes no options".into())
        }
        BackupVerb::List | BackupVerb::Restore if request.accepts_repository => {
            invalid("accepts_repository", "only for a backup that is stored".into())
        }
        BackupVerb::Store | BackupVerb::List | BackupVerb::Restore => {
            request.policy.iter().try_for_each(|policy| check_policy(policy, &request.run_as, format))
        }
    }
}
