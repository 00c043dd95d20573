//! `/v1/jobs`.

use axum::response::{IntoResponse as _, Response};
use cairn_jobs::file::{self, Detached, Document, Draft, Origin as _};
use cairn_jobs::rollout::{self, Goal};
use cairn_jobs::status::newest;
use cairn_jobs::{change, deploy};
use cairn_model::error::Fault;
use cairn_model::io::Launcher;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{
    ControlJob, GetJob, GetJobReply, Job, JobSpec, ListJobs, NamespacePermission, PlanJob, PutJob, PutJobReply,
    RevertJob, StopJob, reply,
};
use cairn_model::rules::job::check_put;
use cairn_model::rules::service::check_change;
use cairn_model::rules::{format, namespace, task};
use cairn_server::internal;
use cairn_worker::template::trial;
use http::header::CONTENT_TYPE;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

use super::blobs;
use super::call::{invalid, unexpected};
use super::deploys::{Awaited, Changed, Tracking, WAIT_SECONDS_MAX};
use super::idempotency::Part;
use super::route::{Empty, Outcome, Reply, Request, ask, conflict, missing};
use super::unions::without_nulls;
use super::views::{JobStatus, JobSummary};

fn name(request: &Request) -> String {
    namespace::qualify("", &request.call.segment("job"))
}

async fn stored(request: &Request, is_stale: bool) -> Outcome<GetJobReply> {
    Ok(ask!(request, GetJob(GetJob { name: name(request) }), serializable: is_stale))
}

pub(super) async fn find(request: &Request, is_stale: bool) -> Outcome<(Job, GetJobReply)> {
    let reply = stored(request, is_stale).await?;
    Ok((reply.job.clone().ok_or_else(|| missing(format!("there is no job {}", name(request))))?, reply))
}

/// Checks a request for a change. Apply checks the permission again.
async fn admit(request: &Request) -> Outcome<()> {
    request.call.authorize(Some(namespace::of(&name(request))), NamespacePermission::Deploy).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct List {
    /// Only this namespace.
    #[serde(default)]
    namespace: String,

    /// `next` of the previous page.
    #[serde(default)]
    after: String,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Jobs {
    jobs: Vec<JobSummary>,
    next: Option<String>,
}

pub(super) async fn list(request: Request, List { namespace, after }: List) -> Outcome<Jobs> {
    let page = ask!(request, ListJobs(ListJobs { after }), namespace: namespace);
    let jobs = Vec::from_iter(
        page.jobs
            .iter()
            .filter_map(|it| Some(JobSummary::new(it.job.as_ref()?, it.spec.as_ref()?, it.run.as_ref(), it.healthy))),
    );
    Ok(Jobs { next: jobs.last().filter(|_| page.more).map(|it| it.name.clone()), jobs })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Get {
    /// Default: the newest.
    version: Option<u64>,
    /// Answer from this member's own state, which needs no majority.
    #[serde(default)]
    stale: bool,
}

pub(super) struct Exported {
    version: u64,
    spec: JobSpec,
    is_toml: bool,
}

const TOML: &str = "application/toml";

impl Reply for Exported {
    fn respond(self) -> Response {
        let file = file::export(&self.spec);
        let (kind, text) = match self.is_toml {
            true => (TOML, file.to_string()),
            false => ("application/json", serde_json::to_string(&file).expect("a table becomes JSON") + "\n"),
        };
        ([(CONTENT_TYPE, kind)], [("cairn-version", self.version)], text).into_response()
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<Document>()
    }
}

pub(super) async fn get(request: Request, Get { version, stale }: Get) -> Outcome<Exported> {
    let (job, reply) = find(&request, stale).await?;
    let version = version.unwrap_or(job.version);
    let spec = reply.versions.into_iter().find(|it| it.version == version).and_then(|it| it.spec);
    let spec = spec.ok_or_else(|| missing(format!("version {version} of job {} is not in its history", job.name)))?;
    Ok(Exported { version, spec, is_toml: request.call.header("accept")?.is_some_and(|it| it.contains(TOML)) })
}

pub(super) async fn status(request: Request, _: Empty) -> Outcome<JobStatus> {
    find(&request, false).await.map(|(job, reply)| JobStatus::new(&job, &reply))
}

/// The file in a request, beside what is stored.
struct Submitted {
    spec: JobSpec,
    before: GetJobReply,
    replaces: Option<u64>,
    warnings: Vec<String>,
}

fn parse(text: &str, name: &str, vars: &str, launcher: Option<&dyn Launcher>) -> Result<(Draft, Vec<String>), Fault> {
    let origin = Detached::default();
    let vars: Vec<_> =
        vars.split_terminator(',').map(file::vars::parse).collect::<Result<_, _>>().map_err(Fault::new)?;
    let mut draft = file::read_job(text, &origin, &vars, Some(name))?;
    if let Some((unused, _)) = vars.iter().find(|(name, _)| draft.unknown_vars.contains(name)) {
        return Err(Fault::new(format!("the file has no {{var:{unused}}}")));
    }
    draft.qualify(namespace::of(name))?;
    if draft.spec.name != name {
        return Err(Fault::new(format!("the file is of the job {}, and the URL of {name}", draft.spec.name)));
    }
    draft.pin_stored()?;
    check_put(&PutJob { spec: Some(draft.spec.clone()), ..Default::default() })
        .map_err(|it| Fault::new(it.to_string()))?;
    let templates =
        Vec::from_iter(draft.spec.steps.iter().flat_map(|step| &step.options).flat_map(|it| it.templates.clone()));
    if let Some(launcher) = launcher.filter(|_| !templates.is_empty()) {
        if let Some(error) = cairn_worker::template::find_error(launcher, templates) {
            return Err(Fault::new(error));
        }
        for step in &draft.spec.steps {
            trial::warnings(step, &|job| launcher.render_isolated(job)).into_iter().for_each(|it| origin.warn(it));
        }
    }
    Ok((draft, origin.warnings.take()))
}

async fn submitted(request: &Request, text: String, vars: String) -> Outcome<Submitted> {
    let server = &request.call.server;
    let (name, launcher) = (name(request), server.io.launcher.clone());
    let parsed = server.parser.run(move |_| parse(&without_nulls(text), &name, &vars, launcher.as_deref())).await?;
    let (Draft { mut spec, keeps_count, .. }, mut warnings) = parsed.map_err(|fault| invalid(fault.to_string()))?;
    let mut before = stored(request, false).await?;
    change::assume_password(&mut before, &spec);
    let replaces = keeps_count.then(|| change::keep_count(&mut spec, &before));
    blobs::check_stored(request, change::new_files(&spec, &before)).await?;
    warnings.extend(change::harms(&spec, &before));
    if cairn_model::rules::route::may_conflict(&spec) {
        warnings.extend(ask!(request, PlanJob(PlanJob { spec: Some(spec.clone()) })).warnings);
    }
    Ok(Submitted { spec: change::as_stored(spec, &before), before, replaces, warnings })
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Plan {
    changed: bool,
    /// What would happen, in words.
    effect: String,
    /// Why tasks would wait for a worker.
    obstacles: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Vars {
    /// The file's variables: `tag=1.4,env=prod`.
    #[serde(default)]
    var: String,
}

pub(super) async fn plan(request: Request, Vars { var }: Vars) -> Outcome<Plan> {
    request.call.authorize(Some(namespace::of(&name(&request))), NamespacePermission::View).await?;
    let Submitted { spec, before, warnings, .. } = submitted(&request, request.text().await?, var).await?;
    let old = newest(&before);
    check_change(&old, &spec, before.instances.iter().any(|it| !task::is_ended(it))).map_err(conflict)?;
    let placed = ask!(request, PlanJob(PlanJob { spec: Some(spec.clone()) }));
    if !placed.refusal.is_empty() {
        return Err(conflict(placed.refusal));
    }
    let changed = !change::is_current(&spec, &before);
    let effect = if changed {
        change::effect(before.job.as_ref().and(Some(&old)), &spec, &before, Some(&placed))
    } else {
        "nothing changes".into()
    };
    let steps = placed.tasks.iter().filter(|it| !it.why.is_empty()).map(|it| format!("{}: {}", it.name, it.why));
    let obstacles =
        placed.unplaceable.iter().map(|it| format!("{}/{}: {}", spec.name, it.place, it.why)).chain(steps).collect();
    Ok(Plan { changed, effect, obstacles, warnings })
}

/// Makes a change, unless an earlier request with the same key has. `goal` is what follows for a service.
async fn once(
    request: &Request,
    tracking: &Tracking,
    goal: impl Fn(&GetJobReply, PutJobReply) -> Option<Goal>,
    change: impl Future<Output = Outcome<Awaited<Changed>>>,
) -> Outcome<Awaited<Changed>> {
    if let Some(answer) = repeat(request, tracking, &goal).await? {
        return Ok(answer);
    }
    match change.await {
        // The earlier request may have been on its way, and be the cause of this refusal.
        Err(refusal) if refusal.0.is_client_error() => repeat(request, tracking, &goal).await?.ok_or(refusal),
        outcome => outcome,
    }
}

/// The answer to a request that repeats an earlier one by its key.
async fn repeat(
    request: &Request,
    tracking: &Tracking,
    goal: impl Fn(&GetJobReply, PutJobReply) -> Option<Goal>,
) -> Outcome<Option<Awaited<Changed>>> {
    if let Some(answer) = tracking.repeat(request).await? {
        return Ok(Some(answer));
    }
    // The earlier request has ended between its change and its deploy.
    let Some(reply) = request.earlier(Part::Change).await? else { return Ok(None) };
    let (done, now) = (as_put(reply)?, stored(request, false).await?);
    tracking.finish(request, deploy::change(&name(request), &now, done, goal(&now, done))).await.map(Some)
}

fn goal_of_put(job: &GetJobReply, done: PutJobReply) -> Option<Goal> {
    let is_stopped = job.job.as_ref().is_some_and(|job| job.stopped);
    newest(job).service.map(|_| Goal::of_put(done.changed, is_stopped))
}

fn as_put(reply: reply::Kind) -> Outcome<PutJobReply> {
    match reply {
        reply::Kind::PutJob(done) => Ok(done),
        reply::Kind::ControlJob(done) => Ok(PutJobReply { version: done.version, changed: false, run: done.run }),
        _ => Err(unexpected()),
    }
}

async fn execute(request: &Request, kind: Kind) -> Outcome<PutJobReply> {
    as_put(request.execute(kind).await?)
}

fn check_version(before: &GetJobReply, replaces: Option<u64>) -> Outcome<u64> {
    let version = before.job.as_ref().map_or(0, |job| job.version);
    replaces
        .filter(|it| *it != version)
        .map_or(Ok(version), |it| Err(conflict(format!("the job is at version {version}, not {it}"))))
}

/// Stores a specification, unless the cluster does what it asks already. So a repeated request runs nothing twice.
async fn store(
    request: &Request,
    spec: JobSpec,
    before: &GetJobReply,
    replaces: Option<u64>,
    tracking: &Tracking,
) -> Outcome<Awaited<Changed>> {
    let version = check_version(before, replaces)?;
    if rollout::is_suspending(before) {
        return Err(conflict("the VM is being suspended; try again afterwards"));
    }
    let job = before.job.clone().unwrap_or_default();
    let is_service = spec.service.is_some();
    let done = match !is_service && change::is_current(&spec, before) {
        true => PutJobReply { version, changed: false, run: if spec.schedule.is_empty() { job.runs } else { 0 } },
        false => {
            execute(
                request,
                Kind::PutJob(PutJob {
                    spec: Some(spec),
                    replaces: replaces.or((!is_service).then_some(version)),
                    knows_format: cairn_model::rules::format::NEWEST,
                    ..PutJob::default()
                }),
            )
            .await?
        }
    };
    let goal = is_service.then_some(Goal::of_put(done.changed, job.stopped));
    tracking.finish(request, deploy::change(&name(request), before, done, goal)).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Put {
    /// The file's variables: `tag=1.4,env=prod`.
    #[serde(default)]
    var: String,
    /// Refuse unless the job is at this version, or with 0 does not exist.
    replaces: Option<u64>,
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
    /// Text that is stored with the deploy, such as a commit.
    #[serde(default)]
    note: String,
}

pub(super) async fn put(request: Request, asked: Put) -> Outcome<Awaited<Changed>> {
    admit(&request).await?;
    let tracking = Tracking::new(&request, asked.wait, asked.note).await?;
    let text = request.text().await?;
    let change = async {
        let Submitted { spec, before, replaces, warnings } = submitted(&request, text, asked.var).await?;
        let mut answer = store(&request, spec, &before, asked.replaces.or(replaces), &tracking).await?;
        answer.body.warnings.extend(warnings);
        if before.job.as_ref().is_some_and(|job| job.stopped && !job.removed) {
            answer.body.warnings.push(format!("job {} was stopped, and begins again", name(&request)));
        }
        // The job is stored, whether or not this advice can be given.
        answer.body.warnings.extend(stored(&request, false).await.map(|after| after.warnings).unwrap_or_default());
        Ok(answer)
    };
    once(&request, &tracking, goal_of_put, change).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Wait {
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
    /// Text that is stored with the deploy, such as a commit.
    #[serde(default)]
    note: String,
}

pub(super) async fn start(request: Request, Wait { wait, note }: Wait) -> Outcome<Awaited<Changed>> {
    admit(&request).await?;
    let tracking = Tracking::new(&request, wait, note).await?;
    let change = async {
        let (job, before) = find(&request, false).await?;
        store(&request, newest(&before), &before, Some(job.version), &tracking).await
    };
    once(&request, &tracking, goal_of_put, change).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Scale {
    /// Number of instances.
    count: u32,
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
    /// Text that is stored with the deploy, such as a commit.
    #[serde(default)]
    note: String,
}

pub(super) async fn scale(request: Request, Scale { count, wait, note }: Scale) -> Outcome<Awaited<Changed>> {
    admit(&request).await?;
    let tracking = Tracking::new(&request, wait, note).await?;
    let change = async {
        let (job, before) = find(&request, false).await?;
        store(&request, change::scaled(&before, count).map_err(conflict)?, &before, Some(job.version), &tracking).await
    };
    once(&request, &tracking, goal_of_put, change).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Revert {
    /// Return to this version, with its count. Default: the previous release.
    version: Option<std::num::NonZeroU64>,
    /// Run that release's update.before first.
    #[serde(default)]
    migrate: bool,
    /// Refuse unless the job is at this version, or with 0 does not exist.
    replaces: Option<u64>,
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
    /// Text that is stored with the deploy, such as a commit.
    #[serde(default)]
    note: String,
}

pub(super) async fn revert(
    request: Request,
    Revert { version, migrate, replaces, wait, note }: Revert,
) -> Outcome<Awaited<Changed>> {
    admit(&request).await?;
    let tracking = Tracking::new(&request, wait, note).await?;
    let change = async {
        let (job, before) = find(&request, false).await?;
        let replaces = Some(check_version(&before, replaces)?);
        let target = change::reverted(&job, &before, version.map(u64::from)).map_err(conflict)?;
        // The workers of an update under way still have the good version.
        if target.version != job.good_version {
            blobs::check_stored(&request, change::new_files(&target.spec, &before)).await?;
        }
        let has_reverts = request.call.server.reader.shared_view().map_err(internal)?.0.format >= format::RELEASES;
        if !has_reverts || target.spec.service.is_none() || newest(&before).service.is_none() {
            return store(&request, target.spec, &before, replaces, &tracking).await;
        }
        let revert = RevertJob {
            name: job.name,
            version: version.map_or(0, u64::from),
            migrates: migrate,
            replaces,
            deploy: String::new(),
        };
        let done = execute(&request, Kind::RevertJob(revert)).await?;
        tracking.finish(&request, deploy::change(&name(&request), &before, done, goal_of_put(&before, done))).await
    };
    once(&request, &tracking, goal_of_put, change).await
}

pub(super) async fn control(request: Request, Wait { wait, note }: Wait, verb: Verb) -> Outcome<Awaited<Changed>> {
    admit(&request).await?;
    let tracking = Tracking::new(&request, wait, note).await?;
    let goal = |job: &GetJobReply, done: PutJobReply| {
        let is_good = job.job.as_ref().is_some_and(|job| job.good_version == done.version);
        Goal::of_verb(verb, newest(job).service.is_some() && !is_good)
    };
    let change = async {
        let (job, before) = find(&request, false).await?;
        let done = execute(&request, Kind::ControlJob(ControlJob { name: job.name, verb: verb.into() })).await?;
        tracking.finish(&request, deploy::change(&name(&request), &before, done, goal(&before, done))).await
    };
    once(&request, &tracking, goal, change).await
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Stopped {
    /// Instances and runs that have yet to end.
    stopping: u64,
}

async fn end(request: Request, remove: bool) -> Outcome<Stopped> {
    admit(&request).await?;
    match request
        .execute(Kind::StopJob(StopJob { name: name(&request), remove, suspend: false, deploy: String::new() }))
        .await?
    {
        reply::Kind::StopJob(done) => Ok(Stopped { stopping: done.stopping }),
        _ => Err(unexpected()),
    }
}

pub(super) async fn stop(request: Request, _: Empty) -> Outcome<Stopped> {
    end(request, false).await
}

pub(super) async fn delete(request: Request, _: Empty) -> Outcome<Stopped> {
    end(request, true).await
}
