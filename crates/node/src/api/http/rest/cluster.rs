//! `/v1/workers`, `/v1/volumes`, `/v1/events` and `/v1/problems`.

use cairn_jobs::volume::{self, Row};
use cairn_jobs::worker::{self, WorkerName};
use cairn_model::ids::NodeId;
use cairn_model::limits::JOBS_PAGE_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    self, DeleteVolume, ListEvents, ListVolumes, ListWorkers, MemberRole, SetWorkerStatus, WorkerStatus,
};
use cairn_model::rules::namespace::qualify;
use cairn_server::internal;
use cairn_state::member;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::call::invalid;
use super::route::{Empty, Outcome, Request, ask, conflict, missing};
use super::views::if_set;

#[derive(JsonSchema, Serialize)]
pub(super) struct Workers {
    workers: Vec<Worker>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Worker {
    id: u64,
    name: Option<String>,
    address: String,
    /// online, draining or offline.
    status: &'static str,
    /// A drain was asked for. It lasts while the worker is offline.
    drained: bool,
    disk_full: bool,
    /// It has not answered for a moment, so it gets new tasks only if no other worker can take them.
    suspect: bool,
    /// Features and labels.
    features: Vec<String>,
    capacity: Resources,
    /// What its tasks reserve.
    used: Resources,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Resources {
    cpu_milli: u64,
    memory_bytes: u64,
    disk_bytes: u64,
}

impl Worker {
    fn new((it, address): (v1::Worker, String)) -> Self {
        let [capacity, used] = [it.capacity, it.used].map(Option::unwrap_or_default).map(
            |v1::Resources { cpu_milli, memory_bytes, disk_bytes }| Resources { cpu_milli, memory_bytes, disk_bytes },
        );
        Self {
            id: it.id,
            name: worker::name(&it).map(String::from),
            address,
            status: worker::status_name(it.status()),
            drained: it.drain_wanted,
            disk_full: it.is_disk_full,
            suspect: it.is_suspect && it.status() != WorkerStatus::Offline,
            features: it.features,
            capacity,
            used,
        }
    }
}

/// The workers that are not removed, with their addresses.
async fn all_workers(request: &Request) -> Outcome<Vec<(v1::Worker, String)>> {
    let workers = ask!(request, ListWorkers(ListWorkers {})).workers;
    let view = request.call.server.reader.shared_view().map_err(internal)?;
    let mut all = Vec::new();
    for worker in workers {
        let member = member::find(&view.1, NodeId(worker.id)).map_err(internal)?;
        all.extend(member.filter(|it| it.role() != MemberRole::Removed).map(|it| (worker, it.address)));
    }
    Ok(all)
}

async fn find_worker(request: &Request) -> Outcome<Worker> {
    let name: WorkerName = request.call.segment("worker").parse().map_err(invalid)?;
    let all = all_workers(request).await?;
    let is_ambiguous = || all.iter().any(|it| name.find([&it.0].into_iter()).is_ok());
    let id = name
        .find(all.iter().map(|it| &it.0))
        .map_err(|why| if is_ambiguous() { conflict(why) } else { missing(why) })?
        .id;
    Ok(Worker::new(all.into_iter().find(|it| it.0.id == id).unwrap_or_default()))
}

pub(super) async fn workers(request: Request, _: Empty) -> Outcome<Workers> {
    Ok(Workers { workers: all_workers(&request).await?.into_iter().map(Worker::new).collect() })
}

pub(super) async fn worker(request: Request, _: Empty) -> Outcome<Worker> {
    find_worker(&request).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Drain {
    /// Move its volumes to other workers, too.
    #[serde(default)]
    move_volumes: bool,
}

async fn set_status(request: &Request, status: WorkerStatus, moves_volumes: bool) -> Outcome<Worker> {
    let set = SetWorkerStatus {
        worker: find_worker(request).await?.id,
        status: status.into(),
        wish: true,
        moves_volumes,
        ..Default::default()
    };
    request.execute(Kind::SetWorkerStatus(set)).await?;
    find_worker(request).await
}

pub(super) async fn drain(request: Request, Drain { move_volumes }: Drain) -> Outcome<Worker> {
    set_status(&request, WorkerStatus::Draining, move_volumes).await
}

pub(super) async fn resume(request: Request, _: Empty) -> Outcome<Worker> {
    set_status(&request, WorkerStatus::Online, false).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Within {
    /// Only this namespace.
    #[serde(default)]
    namespace: String,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Volumes {
    volumes: Vec<VolumeCopy>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct VolumeCopy {
    name: String,
    /// A VM, or an instance such as db/0.
    owner: Option<String>,
    worker: Option<u64>,
    /// As `cairn volume list` shows it; "current" is the copy in use.
    state: &'static str,
    used_bytes: Option<u64>,
    /// When the volume's last backup was taken, in milliseconds since the Unix epoch.
    backed_up_ms: Option<u64>,
}

pub(super) async fn volumes(request: Request, Within { namespace }: Within) -> Outcome<Volumes> {
    let all = ask!(request, ListVolumes(ListVolumes {}), namespace: namespace);
    let copy = |row: &Row<'_>| VolumeCopy {
        name: row.name.into(),
        owner: row.volume.map(v1::Volume::owner),
        worker: if_set(row.worker),
        state: row.state(),
        used_bytes: row.used_bytes(),
        backed_up_ms: row.backed_up_ms(),
    };
    Ok(request
        .call
        .server
        .readers
        .run(move |_| Volumes { volumes: volume::rows(&all).iter().map(copy).collect() })
        .await?)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Force {
    /// Delete it although it is being moved, or its instance waits to start.
    #[serde(default)]
    force: bool,
}

pub(super) async fn delete_volume(request: Request, Force { force }: Force) -> Outcome<Empty> {
    request
        .execute(Kind::DeleteVolume(DeleteVolume { name: request.call.segment("volume"), force }))
        .await
        .map(|_| Empty {})
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EventFilter {
    /// Only this namespace.
    #[serde(default)]
    namespace: String,

    /// Only this job.
    job: Option<String>,
    /// Only events after this number. Without job and before, the answer is the next 100, and otherwise the newest 100.
    after: Option<u64>,
    /// Only events before this number.
    #[serde(default)]
    before: u64,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Events {
    events: Vec<Event>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Event {
    number: u64,
    at_ms: u64,
    kind: String,
    job: Option<String>,
    task: Option<u64>,
    worker: Option<u64>,
    /// For people. It may change with any version.
    text: String,
    /// What has happened, such as `version_activated`. Events from before format 9 have none.
    code: Option<String>,
    /// The values that belong to the code.
    fields: Option<serde_json::Map<String, serde_json::Value>>,
}

pub(super) async fn events(
    request: Request,
    EventFilter { namespace, job, after, before }: EventFilter,
) -> Outcome<Events> {
    let job = job.map(|job| qualify(&namespace, &job)).unwrap_or_default();
    let asked = ListEvents {
        job,
        after: after.unwrap_or(0),
        before,
        limit: if after.is_some() { 0 } else { JOBS_PAGE_MAX as u32 },
        ..ListEvents::default()
    };
    let event = |v1::Event { number, at_ms, kind, job, task, worker, text, detail, .. }| Event {
        number,
        at_ms,
        kind,
        job: if_set(job),
        task: if_set(task),
        worker: if_set(worker),
        text,
        fields: detail.as_ref().and_then(|detail| serde_json::from_str(&detail.fields).ok()),
        code: detail.map(|detail| detail.code),
    };
    Ok(Events {
        events: ask!(request, ListEvents(asked), namespace: namespace).events.into_iter().map(event).collect(),
    })
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Problems {
    problems: Vec<Problem>,
}

#[derive(JsonSchema, Serialize)]
pub(crate) struct Problem {
    /// It stays the same while the problem lasts.
    id: String,
    kind: String,
    critical: bool,
    /// member, worker, job, vm, task, run or application.
    subject: String,
    name: String,
    /// The cause, and often what to do.
    text: String,
    /// When it was first seen. A cluster that is not fully upgraded to 0.6 does not know.
    since_ms: Option<u64>,
    /// outage, data_at_risk, work_stalled, degraded, work_failed or none_yet: the worst of it and of those that it causes.
    impact: String,
    /// What users lose by it, as a sentence.
    effect: String,
    cause: String,
    remedy: String,
    /// The id of the problem that explains it.
    caused_by: Option<String>,
    /// The deploy just before its start.
    deploy: Option<PrecedingDeploy>,
}

#[derive(JsonSchema, Serialize)]
struct PrecedingDeploy {
    job: String,
    version: u64,
    at_ms: u64,
}

impl From<v1::Problem> for Problem {
    fn from(it: v1::Problem) -> Self {
        let deploy = |v1::PrecedingDeploy { job, version, at_ms }| PrecedingDeploy { job, version, at_ms };
        Self {
            id: it.id,
            kind: it.kind,
            critical: it.is_critical,
            subject: it.subject,
            name: it.name,
            // A recorded problem has no text.
            text: if it.text.is_empty() { it.cause.clone() } else { it.text },
            since_ms: if_set(it.since_ms),
            impact: it.impact,
            effect: it.effect,
            cause: it.cause,
            remedy: it.remedy,
            caused_by: if_set(it.caused_by),
            deploy: it.deploy.map(deploy),
        }
    }
}

pub(super) async fn problems(request: Request, _: Empty) -> Outcome<Problems> {
    let survey = request.surveyor.recent().await?;
    let auth = request.call.server.reader.auth();
    let rights = request.call.caller.rights(&auth).map_err(|reject| Status::unauthenticated(reject.to_string()))?;
    Ok(Problems { problems: survey.seen_with(rights).problems.into_iter().map(Problem::from).collect() })
}
