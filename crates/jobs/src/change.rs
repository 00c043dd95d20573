//! What a new specification means for a stored job.

use std::time::Duration;

use cairn_model::error_text::Cause;
use cairn_model::proto::v1::{File, GetJobReply, Job, JobSpec, PlanJobReply, RunPhase, TaskOptions};
use cairn_model::rules::service::release::{Target, revert_target};
use cairn_model::rules::service::rollout::is_open;
use cairn_model::rules::service::{hook_command, is_alike};
use cairn_model::rules::{route, vm};

use crate::status::newest;

/// Whether two specifications differ only in what no file says.
pub fn is_same(one: &JobSpec, other: &JobSpec) -> bool {
    *one == JobSpec { images: one.images.clone(), folder: one.folder.clone(), ..other.clone() }
}

/// Gives a specification what the stored one has, and no file says: its folder, and the configurations of its images.
pub fn as_stored(spec: JobSpec, reply: &GetJobReply) -> JobSpec {
    let stored = newest(reply);
    let is_kept = spec.folder.is_empty() && reply.job.as_ref().is_some_and(|job| !job.removed);
    let folder = if is_kept { stored.folder.clone() } else { spec.folder.clone() };
    JobSpec { folder, ..if is_same(&stored, &spec) { stored } else { spec } }
}

/// Gives a service the count that it has now. Returns the version that the write must replace, so that it undoes no
/// concurrent `scale`.
pub fn keep_count(spec: &mut JobSpec, reply: &GetJobReply) -> u64 {
    if let Some((service, stored)) = spec.service.as_mut().zip(newest(reply).service.filter(|it| !it.on_all_workers)) {
        service.count = stored.count;
    }
    reply.job.as_ref().map_or(0, |job| job.version)
}

/// Whether the cluster does what a specification asks already. A job that runs once does unless its run has failed.
pub fn is_current(spec: &JobSpec, reply: &GetJobReply) -> bool {
    let runs_once = spec.service.is_none() && spec.schedule.is_empty();
    let has_failed = reply.runs.last().is_none_or(|run| matches!(run.phase(), RunPhase::Failed | RunPhase::Stopped));
    reply.job.as_ref().is_some_and(|job| !job.stopped) && is_same(spec, &newest(reply)) && !(runs_once && has_failed)
}

/// The blobs that a specification names, and the stored one does not.
pub fn new_files(spec: &JobSpec, reply: &GetJobReply) -> Vec<File> {
    let files = |spec: &JobSpec| {
        Vec::from_iter(spec.steps.iter().flat_map(|step| &step.options).flat_map(TaskOptions::files).cloned())
    };
    let known = files(&newest(reply));
    files(spec).into_iter().filter(|file| !known.contains(file)).collect()
}

/// The newest version with another count, or why there is none.
pub fn scaled(reply: &GetJobReply, count: u32) -> Result<JobSpec, String> {
    let mut spec = newest(reply);
    let name = &spec.name;
    match &mut spec.service {
        None => return Err(format!("job {name} is not a service: it has no instances")),
        Some(service) if service.on_all_workers => {
            return Err(format!("job {name} has count = \"all\"; change its features, or stop it"));
        }
        Some(service) => {
            service.count = count;
            // Replicas cannot finish.
            if count > 1 {
                service.restart = 0;
            }
        }
    }
    Ok(spec)
}

/// What a revert returns to: `version`, or else a service's previous release or another job's previous version.
pub fn reverted(job: &Job, reply: &GetJobReply, version: Option<u64>) -> Result<Target, String> {
    let name = &job.name;
    let see = format!("see: cairn job history {name}");
    let is_service = newest(reply).service.is_some();
    let wanted = version.unwrap_or(if is_service { 0 } else { job.version - 1 });
    if wanted == 0 && !is_service {
        return Err(format!("version 0 of job {name} is not in its history; {see}"));
    }
    let target = revert_target(job, &reply.versions, wanted)?;
    // After a later change the operator may mean the release that has failed, or the one before this one.
    if version.is_none() && target.version == job.version && job.gone_back_from == 0 && !is_open(job) {
        return Err(format!("job {name} was rolled back already; for another version use --version; {see}"));
    }
    Ok(target)
}

/// What kind of job a specification is, with its article.
fn kind(spec: &JobSpec) -> &'static str {
    match () {
        () if vm::of(spec).is_some() => "a VM",
        () if spec.service.is_some() => "a service",
        () if spec.schedule.is_empty() => "a job that runs once",
        () => "a scheduled job",
    }
}

/// The warnings about settings that would end a job's instances or its schedule.
pub fn harms(spec: &JobSpec, reply: &GetJobReply) -> Vec<String> {
    let mut warnings = Vec::new();
    let (name, before) = (&spec.name, newest(reply));
    let is_in_force = reply.job.as_ref().is_some_and(|job| !job.stopped);
    if before.backup.is_some() && spec.backup.is_none() {
        warnings.push(format!("{name} has backups, and this ends them; those in its repository stay"));
    }
    warnings.extend(harms_to_addresses(&before, spec));
    warnings.extend(renamed_images(&before, spec));
    let loss = match () {
        () if before.service.is_some() => Some("all its instances are stopped"),
        () => (!before.schedule.is_empty()).then_some("its schedule ends"),
    };
    if let Some(loss) = loss.filter(|_| is_in_force && kind(&before) != kind(spec)) {
        warnings.push(format!(
            "{name} is {}, and this makes it {}, so {loss}. If that is a mistake, use another name; to undo \
             it: cairn job revert {name}",
            kind(&before),
            kind(spec)
        ));
    }
    let timeout = spec.steps.iter().flat_map(|step| &step.task).map(|task| task.timeout_ms).find(|millis| *millis > 0);
    if let Some(millis) = timeout.filter(|_| spec.service.is_some()) {
        let instead =
            if hook_command(spec).is_empty() { "" } else { "; to limit only update.before, use update.before_timeout" };
        warnings.push(format!(
            "timeout ends every instance after {:?}, healthy or not, and so all at once{instead}",
            Duration::from_millis(millis)
        ));
    }
    warnings
}

/// The warnings about pinned images whose tag was replaced all through an export, as `sed` does. A pull never gives
/// that result, because a job keeps its tag for the same content.
fn renamed_images(before: &JobSpec, spec: &JobSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for (old, new) in before.steps.iter().zip(&spec.steps) {
        let old = old.options.as_ref().and_then(TaskOptions::image);
        let new = new.options.as_ref().and_then(TaskOptions::image);
        let Some((old, new)) = old.zip(new) else { continue };
        let was_pulled = spec.images.iter().any(|config| config.digest == new.digest);
        if !was_pulled && old.digest == new.digest && old.name != new.name {
            warnings.push(format!(
                "{0} still has the content of {1}; if you have edited an export, remove image.pinned to pull {0}",
                new.name, old.name
            ));
        }
    }
    warnings
}

/// The warnings about changes after which clients would not find a service.
fn harms_to_addresses(before: &JobSpec, spec: &JobSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let kept = Vec::from_iter(route::claims(spec).iter().map(|claim| claim.name()));
    let lost = Vec::from_iter(route::claims(before).iter().map(|claim| claim.name()).filter(|it| !kept.contains(it)));
    if !lost.is_empty() {
        warnings.push(format!("{} serves {}, and this ends that", spec.name, lost.join(", ")));
    }
    if let Some(rule) = spec.service.as_ref().and_then(|service| route::rule::parse(&service.rule).ok()) {
        let names = rule.hosts.iter().filter(|host| host.parse::<std::net::IpAddr>().is_err());
        warnings.extend(names.filter_map(|host| Some(route::check_domain("rule", host).err()?.to_string())));
        warnings.extend(
            rule.of_version_2
                .map(|it| format!("rule: only Traefik 2 takes {it} in this form; Traefik 3 drops the route")),
        );
    }
    warnings
}

/// A user who may only view a job gets its backups' address without the password. This takes that of `spec` for it, so that a
/// comparison shows no change that the user cannot confirm.
pub fn assume_password(stored: &mut GetJobReply, spec: &JobSpec) {
    use cairn_model::rules::repository::address::{is_redacted, redacted};
    let Some(given) = &spec.backup else { return };
    for policy in stored.versions.iter_mut().filter_map(|version| version.spec.as_mut()?.backup.as_mut()) {
        if is_redacted(&policy.repository) && policy.repository == redacted(&given.repository) {
            policy.repository.clone_from(&given.repository);
        }
    }
}

/// Describes the effect of putting a specification, in one sentence.
pub fn effect(before: Option<&JobSpec>, spec: &JobSpec, reply: &GetJobReply, placed: Option<&PlanJobReply>) -> String {
    let count = |spec: &JobSpec| spec.service.as_ref().map_or(0, |service| service.count);
    let is_stopped = reply.job.as_ref().is_some_and(|job| job.stopped);
    let Some(before) = before else { return format!("job {} is new", spec.name) };
    match () {
        () if is_stopped => format!("job {} is stopped, and begins again", spec.name),
        () if before.service.is_some() && spec.service.is_none() => {
            format!("all instances are stopped, and it becomes {}", kind(spec))
        }
        () if before == spec && spec.service.is_some() => "nothing changes".into(),
        () if spec.service.is_none() && spec.schedule.is_empty() => "it runs again".into(),
        () if before == spec => "nothing changes".into(),
        () if spec.service.is_none() => "it begins with its next moment".into(),
        () if is_alike(before, spec) && count(before) != count(spec) => {
            format!("from {} instances to {}; those that stay go on", count(before), count(spec))
        }
        () if is_alike(before, spec) => "all instances go on".into(),
        () => placed.map_or("the instances are replaced".into(), |placed| replacement(spec, placed)),
    }
}

fn replacement(spec: &JobSpec, placed: &PlanJobReply) -> String {
    if placed.unplaceable.iter().any(|it| it.is_permanent) {
        return "the update would fail at once, and the running instances would stay".into();
    }
    let update = spec.service.as_ref().and_then(|service| service.update.clone()).unwrap_or_default();
    let hook = if hook_command(spec).is_empty() { "" } else { "update.before runs first; then " };
    let pace =
        if update.parallel > 1 { format!("{} at a time", update.parallel) } else { "one after the other".into() };
    let what = match placed.wanted {
        1 => "the instance is replaced".into(),
        count => format!("{count} instances are replaced, {pace}"),
    };
    let gap = match placed.stopped_first {
        _ if !placed.unplaceable.is_empty() => "an old one stays until its successor has room".into(),
        0 => "each new one is healthy before its predecessor ends".into(),
        all if all == placed.wanted => "each old one ends before its successor begins, so there is a gap".into(),
        1 => "one old instance ends before its successor begins, so there is a gap".into(),
        some => format!("{some} old ones end before their successors begin, so there is a gap"),
    };
    let canary =
        if update.canary > 0 { format!("; after {} it waits for promotion", update.canary) } else { String::new() };
    format!("{hook}{what}; {gap}{canary}")
}

/// Adds the remedy to a refusal of a job's role. The refusal's own words are a stored format.
pub fn with_remedy(refusal: String) -> String {
    if Cause::of_refusal(&refusal) != Some(Cause::RoleNotHeld) {
        return refusal;
    }
    refusal + "; root can let deployers give it to jobs: cairn namespace grant NAMESPACE ROLE assignable"
}
