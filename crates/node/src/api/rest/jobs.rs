//! `/v1/jobs`.

use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use cairn_jobs::change;
use cairn_jobs::file::{self, Detached, Document, Draft};
use cairn_jobs::rollout::{self, Goal};
use cairn_jobs::status::{newest, run_phase_name};
use cairn_model::error::Fault;
use cairn_model::io::Launcher;
use cairn_model::problems::exit_text;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    ControlJob, GetJob, GetJobReply, GetTask, Job, JobSpec, ListJobs, NamespacePermission, PlanJob, PutJob,
    PutJobReply, RevertJob, RunPhase, StopJob, Task, TaskPhase, reply,
};
use cairn_model::rules::job::check_put;
use cairn_model::rules::service::check_change;
use cairn_model::rules::{format, namespace, task};
use cairn_server::internal;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::blobs;
use super::route::{Empty, Outcome, Reply, Request, ask, conflict, missing};
use super::views::{JobStatus, JobSummary, if_set};
use crate::api::call::{Refusal, answer, invalid, unexpected};

const WAIT_SECONDS_MAX: u32 = 3_600;
const POLL: Duration = Duration::from_millis(250);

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
async fn admit(request: &Request, wait: Option<u32>) -> Outcome<()> {
    request.call.authorize(Some(namespace::of(&name(request))), NamespacePermission::Deploy).await?;
    wait.filter(|wait| *wait > WAIT_SECONDS_MAX)
        .map_or(Ok(()), |wait| Err(invalid(format!("wait={wait}; at most {WAIT_SECONDS_MAX} seconds"))))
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
    match launcher.filter(|_| !templates.is_empty()).and_then(|it| cairn_worker::template::find_error(it, templates)) {
        Some(error) => Err(Fault::new(error)),
        None => Ok((draft, origin.warnings.take())),
    }
}

async fn submitted(request: &Request, vars: String) -> Outcome<Submitted> {
    let server = &request.call.server;
    let (text, name, launcher) = (request.text().await?, name(request), server.io.launcher.clone());
    let parsed = server.parser.run(move |_| parse(&text, &name, &vars, launcher.as_deref())).await?;
    let (Draft { mut spec, keeps_count, .. }, mut warnings) = parsed.map_err(|fault| invalid(fault.to_string()))?;
    let before = stored(request, false).await?;
    let replaces = keeps_count.then(|| change::keep_count(&mut spec, &before));
    blobs::check_stored(request, change::new_files(&spec, &before)).await?;
    warnings.extend(change::harms(&spec, &before));
    if spec.service.as_ref().is_some_and(|service| !service.rule.is_empty()) {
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
    admit(&request, None).await?;
    let Submitted { spec, before, warnings, .. } = submitted(&request, var).await?;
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

#[derive(JsonSchema, Serialize)]
pub(super) struct Changed {
    name: String,
    version: u64,
    /// Whether that version is new.
    changed: bool,
    /// The run of a job that is no service.
    run: Option<u64>,
    /// With `wait`: how the update or the run has ended, in words.
    result: Option<String>,
    /// With `wait`: that it has failed or that the wait is over, with the cause.
    error: Option<String>,
    warnings: Vec<String>,
}

/// A change that is stored. The status tells `curl --fail` whether a wait for it has succeeded.
pub(super) struct Awaited(StatusCode, Changed);

impl Reply for Awaited {
    fn respond(self) -> Response {
        answer(self.0, &json!(self.1))
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<Changed>()
    }
}

/// Waits for a change's run, or else for the `goal` of a service, as the command line does.
async fn finish(
    request: &Request,
    before: &GetJobReply,
    done: PutJobReply,
    goal: Option<Goal>,
    wait: Option<u32>,
) -> Outcome<Awaited> {
    let PutJobReply { version, changed, run } = done;
    let reply = Changed {
        name: name(request),
        version,
        changed,
        run: if_set(run),
        result: None,
        error: None,
        warnings: Vec::new(),
    };
    let Some(seconds) = wait.filter(|seconds| *seconds > 0 && (run > 0 || goal.is_some())) else {
        return Ok(Awaited(StatusCode::OK, reply));
    };
    let earlier = if goal == Some(Goal::Update) { 0 } else { rollout::last_attempt(&before.instances) };
    let outcome = |(job, now): (Job, GetJobReply)| match goal {
        Some(goal) => rollout::outcome(&job, &now, (version, goal), earlier).map(|it| {
            (
                it.is_success,
                format!(
                    "version {version} {}{}{}",
                    cairn_jobs::status::label(it.result),
                    if it.why.is_empty() { "" } else { ": " },
                    it.why
                ),
            )
        }),
        None => {
            let phase = now.runs.iter().find(|it| it.run == run).map(|it| it.phase()).unwrap_or_default();
            (phase != RunPhase::Running)
                .then(|| (phase == RunPhase::Succeeded, format!("run {run} {}", run_phase_name(phase))))
        }
    };
    let clock = &request.call.server.io.clock;
    let until = clock.now() + Duration::from_secs(seconds.into());
    while clock.now() < until {
        match find(request, false).await.map(outcome) {
            // An election does not end the wait.
            Ok(None) | Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, _)) => clock.sleep(POLL).await,
            Ok(Some((true, text))) => return Ok(Awaited(StatusCode::OK, Changed { result: Some(text), ..reply })),
            Ok(Some((false, text))) => {
                return Ok(Awaited(
                    StatusCode::UNPROCESSABLE_ENTITY,
                    Changed { error: Some(with_cause(request, &reply, &text).await), result: Some(text), ..reply },
                ));
            }
            Err(refusal) => return Err(refusal),
        }
    }
    let error = Some(
        with_cause(request, &reply, &format!("version {version} is stored, and has no result after {seconds} s")).await,
    );
    Ok(Awaited(StatusCode::REQUEST_TIMEOUT, Changed { error, ..reply }))
}

/// Adds how a task of the change has failed, or why it waits.
async fn with_cause(request: &Request, change: &Changed, text: &str) -> String {
    match cause(request, change).await {
        Ok(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        _ => text.into(),
    }
}

async fn cause(request: &Request, change: &Changed) -> Outcome<String> {
    let now = stored(request, false).await?;
    let failure = |task: &Task| {
        let mut exits = task.attempts.iter().rev().filter_map(|it| it.exit.as_ref());
        exits.find(|exit| exit.reason() != Reason::Stopped).map(exit_text)
    };
    let own = now
        .instances
        .iter()
        .filter(|task| task.instance.as_ref().is_some_and(|it| it.version == change.version && !it.healthy));
    let instances = own.filter(|task| task.phase() == TaskPhase::Pending || failure(task).is_some());
    let steps = now.runs.iter().filter(|it| Some(it.run) == change.run).flat_map(|run| &run.steps);
    let steps = steps.filter(|step| step.task > 0 && matches!(step.phase(), TaskPhase::Pending | TaskPhase::Failed));
    let Some(id) = instances.map(|task| task.id).chain(steps.map(|step| step.task)).max() else {
        return Ok(String::new());
    };
    let task = ask!(request, GetTask(GetTask { by: Some(By::Id(id)), explain: true }));
    Ok(task.found.as_ref().and_then(failure).unwrap_or(task.waiting_for))
}

async fn execute(request: &Request, kind: Kind) -> Outcome<PutJobReply> {
    match request.call.execute(kind).await? {
        reply::Kind::PutJob(done) => Ok(done),
        reply::Kind::ControlJob(done) => Ok(PutJobReply { version: done.version, changed: false, run: done.run }),
        _ => Err(unexpected()),
    }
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
    wait: Option<u32>,
) -> Outcome<Awaited> {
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
                }),
            )
            .await?
        }
    };
    finish(request, before, done, is_service.then_some(Goal::of_put(done.changed, job.stopped)), wait).await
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
}

pub(super) async fn put(request: Request, asked: Put) -> Outcome<Awaited> {
    admit(&request, asked.wait).await?;
    let Submitted { spec, before, replaces, mut warnings } = submitted(&request, asked.var).await?;
    let Awaited(status, reply) = store(&request, spec, &before, asked.replaces.or(replaces), asked.wait).await?;
    // The job is stored, whether or not this advice can be given.
    warnings.extend(stored(&request, false).await.map(|after| after.warnings).unwrap_or_default());
    Ok(Awaited(status, Changed { warnings, ..reply }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Wait {
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
}

pub(super) async fn start(request: Request, Wait { wait }: Wait) -> Outcome<Awaited> {
    admit(&request, wait).await?;
    let (job, before) = find(&request, false).await?;
    store(&request, newest(&before), &before, Some(job.version), wait).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Scale {
    /// Number of instances.
    count: u32,
    /// Seconds to wait for the result.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
}

pub(super) async fn scale(request: Request, Scale { count, wait }: Scale) -> Outcome<Awaited> {
    admit(&request, wait).await?;
    let (job, before) = find(&request, false).await?;
    store(&request, change::scaled(&before, count).map_err(conflict)?, &before, Some(job.version), wait).await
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
}

pub(super) async fn revert(request: Request, Revert { version, migrate, replaces, wait }: Revert) -> Outcome<Awaited> {
    admit(&request, wait).await?;
    let (job, before) = find(&request, false).await?;
    let replaces = Some(check_version(&before, replaces)?);
    let target = change::reverted(&job, &before, version.map(u64::from)).map_err(conflict)?;
    // The workers of an update under way still have the good version.
    if target.version != job.good_version {
        blobs::check_stored(&request, change::new_files(&target.spec, &before)).await?;
    }
    let has_reverts = request.call.server.reader.shared_view().map_err(internal)?.0.format >= format::RELEASES;
    if !has_reverts || target.spec.service.is_none() || newest(&before).service.is_none() {
        return store(&request, target.spec, &before, replaces, wait).await;
    }
    let revert = RevertJob { name: job.name, version: version.map_or(0, u64::from), migrates: migrate, replaces };
    let done = execute(&request, Kind::RevertJob(revert)).await?;
    finish(&request, &before, done, Some(Goal::of_put(done.changed, job.stopped)), wait).await
}

pub(super) async fn control(request: Request, Wait { wait }: Wait, verb: Verb) -> Outcome<Awaited> {
    admit(&request, wait).await?;
    let (job, before) = find(&request, false).await?;
    let done = execute(&request, Kind::ControlJob(ControlJob { name: job.name, verb: verb.into() })).await?;
    let is_updating = newest(&before).service.is_some() && job.good_version != done.version;
    finish(&request, &before, done, Goal::of_verb(verb, is_updating), wait).await
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Stopped {
    /// Instances and runs that have yet to end.
    stopping: u64,
}

async fn end(request: Request, remove: bool) -> Outcome<Stopped> {
    admit(&request, None).await?;
    match request.call.execute(Kind::StopJob(StopJob { name: name(&request), remove, suspend: false })).await? {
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
