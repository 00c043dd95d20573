//! The HTTP API of jobs, tasks, runs, secrets, workers and volumes; docs/reference/http-api.md introduces it.
//!
//! Each route is declared once, here. Its handler's types give its parameters and its answer in `/v1/openapi.json`, and
//! the comments on their fields are the descriptions there.

mod blobs;
pub(crate) mod call;
mod cluster;
mod deploys;
mod idempotency;
mod jobs;
mod logs;
mod openapi;
mod route;
mod runs;
mod secrets;
mod tasks;
mod unions;
mod views;

use std::sync::Arc;

use axum::Router;
use cairn_model::proto::v1::control_job::Verb;
use cairn_server::Server;

pub(crate) use self::cluster::Problem as ProblemView;
use self::route::{Route, Takes};
use crate::api::problem_survey::Surveyor;

#[rustfmt::skip]
fn table() -> Vec<Route> {
    let verb = |call, name, summary, verb| Route::new(call, name, summary, move |it, wait| jobs::control(it, wait, verb));
    vec![
        Route::new("GET /v1/jobs", "listJobs", "List jobs", jobs::list),
        Route::new("GET /v1/jobs/{job}", "getJob", "Read a job as its file", jobs::get),
        Route::new("PUT /v1/jobs/{job}", "putJob", "Create or update a job", jobs::put).takes(Takes::Job),
        Route::new("DELETE /v1/jobs/{job}", "deleteJob", "Stop and delete a job, or a VM with its disk", jobs::delete),
        Route::new("GET /v1/jobs/{job}/status", "getJobStatus", "Show its instances, runs and versions", jobs::status),
        Route::new("GET /v1/jobs/{job}/logs", "getJobLogs", "Read its output", logs::of_job),
        Route::new("POST /v1/jobs/{job}/plan", "planJob", "Show what PUT would do", jobs::plan).takes(Takes::Job),
        Route::new("POST /v1/jobs/{job}/stop", "stopJob", "Stop a job", jobs::stop),
        Route::new("POST /v1/jobs/{job}/start", "startJob", "Start a stopped job", jobs::start),
        Route::new("POST /v1/jobs/{job}/scale", "scaleJob", "Change a service's count", jobs::scale),
        Route::new("POST /v1/jobs/{job}/revert", "revertJob", "Return to an earlier release", jobs::revert),
        verb("POST /v1/jobs/{job}/restart", "restartJob", "Replace all instances", Verb::Restart),
        verb("POST /v1/jobs/{job}/rebalance", "rebalanceJob", "Move instances to better workers", Verb::Rebalance),
        verb("POST /v1/jobs/{job}/trigger", "triggerJob", "Start a run now", Verb::Trigger),
        verb("POST /v1/jobs/{job}/pause", "pauseJob", "Pause a schedule or an update", Verb::Pause),
        verb("POST /v1/jobs/{job}/resume", "resumeJob", "Resume a paused job", Verb::Resume),
        verb("POST /v1/jobs/{job}/promote", "promoteJob", "Continue an update beyond its canaries", Verb::Promote),
        Route::new("GET /v1/deploys", "listDeploys", "List deploys, the newest first", deploys::list),
        Route::new("GET /v1/deploys/{deploy}", "getDeploy", "Show a deploy, or wait for its result", deploys::get),
        Route::new("PUT /v1/blobs/{sha256}", "putBlob", "Upload a file for jobs", blobs::put).takes(Takes::Bytes),
        Route::new("GET /v1/tasks", "listTasks", "List tasks, ended ones included", tasks::list),
        Route::new("POST /v1/tasks", "submitTask", "Submit a task", tasks::submit).takes(Takes::Task),
        Route::new("GET /v1/tasks/{task}", "getTask", "Show a task, and why it waits", tasks::get),
        Route::new("GET /v1/tasks/{task}/logs", "getTaskLogs", "Read its output", logs::of_task),
        Route::new("POST /v1/tasks/{task}/stop", "stopTask", "Stop a task", tasks::stop),
        Route::of_runs("GET /v1/runs", "listRuns", "List the runs of all workflows", runs::list),
        Route::of_runs("GET /v1/runs/{workflow}", "listRunsOfWorkflow", "List the runs of a workflow", runs::list),
        Route::of_runs("PATCH /v1/runs/{workflow}", "configureWorkflow", "Change its limit or its retention", runs::configure).takes(Takes::Settings),
        Route::of_runs("POST /v1/runs/{workflow}/{id}", "startRun", "Start a run with the body as its input", runs::start).takes(Takes::Value),
        Route::of_runs("GET /v1/runs/{workflow}/{id}", "getRun", "Show a run", runs::status),
        Route::of_runs("DELETE /v1/runs/{workflow}/{id}", "deleteRun", "Delete an ended run", runs::delete),
        Route::of_runs("GET /v1/runs/{workflow}/{id}/result", "getRunResult", "Wait for its result", runs::result),
        Route::of_runs("GET /v1/runs/{workflow}/{id}/history", "getRunHistory", "Read its journal", runs::journal),
        Route::of_runs("POST /v1/runs/{workflow}/{id}/signal/{name}", "signalRun", "Send the body as a signal", runs::signal).takes(Takes::Value),
        Route::of_runs("POST /v1/runs/{workflow}/{id}/cancel", "cancelRun", "Cancel a run", runs::cancel),
        Route::of_runs("POST /v1/runs/{workflow}/{id}/pause", "pauseRun", "Pause a run", runs::pause),
        Route::of_runs("POST /v1/runs/{workflow}/{id}/retry", "retryRun", "Resume a stuck or paused run", runs::retry),
        Route::of_runs("POST /v1/runs/{workflow}/{id}/reset", "resetRun", "Run it again from a step", runs::reset),
        Route::new("GET /v1/secrets", "listSecrets", "List secrets, without their values", secrets::list),
        Route::new("PUT /v1/secrets/{secret}", "putSecret", "Set a secret to the body", secrets::put).takes(Takes::Bytes),
        Route::new("DELETE /v1/secrets/{secret}", "deleteSecret", "Delete a secret that no job uses", secrets::delete),
        Route::new("GET /v1/workers", "listWorkers", "List workers", cluster::workers),
        Route::new("GET /v1/workers/{worker}", "getWorker", "Show a worker", cluster::worker),
        Route::new("POST /v1/workers/{worker}/drain", "drainWorker", "Move its services away", cluster::drain),
        Route::new("POST /v1/workers/{worker}/resume", "resumeWorker", "End its drain", cluster::resume),
        Route::new("GET /v1/volumes", "listVolumes", "List the copies of all volumes", cluster::volumes),
        Route::new("DELETE /v1/volumes/{volume}", "deleteVolume", "Delete a service's volume", cluster::delete_volume),
        Route::new("GET /v1/events", "listEvents", "List events, the oldest first", cluster::events),
        Route::new("GET /v1/problems", "listProblems", "List what is wrong; needs no majority", cluster::problems),
        Route::new("GET /v1/openapi.json", "getOpenApi", "Describe this API", openapi::get),
    ]
}

pub(crate) fn routes(server: &Arc<Server>, surveyor: &Arc<Surveyor>) -> Router {
    let router =
        table().into_iter().fold(Router::new(), |router, route| route.add_to(router, server.clone(), surveyor.clone()));
    router.merge(runs::older_routes(server.clone())).method_not_allowed_fallback(super::rest::call::wrong_method)
}
