//! `/v1/tasks`.

use cairn_jobs::file::Detached;
use cairn_jobs::file::task::SpecFile;
use cairn_model::error::Fault;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    self, GetTask, ListTasks, NamespacePermission, StopTask, SubmitTaskReply, SubmitWith, TaskOptions, reply,
};
use cairn_model::rules::{namespace, task};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::blobs;
use super::call::{invalid, unexpected};
use super::route::{Empty, Outcome, Request, ask, missing};
use super::views::{Task, if_set};

/// The task that the path names by its id or its name, and why it waits.
pub(super) async fn find(request: &Request) -> Outcome<(v1::Task, String)> {
    let text = request.call.segment("task");
    let by = Some(text.parse().map_or_else(|_| By::Name(namespace::qualify("", &text)), By::Id));
    let reply = ask!(request, GetTask(GetTask { by, explain: false }));
    Ok((reply.found.ok_or_else(|| missing(format!("there is no task {text}")))?, reply.waiting_for))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct List {
    /// Only this namespace.
    #[serde(default)]
    namespace: String,

    /// `next` of the previous page.
    #[serde(default)]
    after: u64,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Tasks {
    tasks: Vec<Task>,
    next: Option<u64>,
}

pub(super) async fn list(request: Request, List { namespace, after }: List) -> Outcome<Tasks> {
    let page = ask!(request, ListTasks(ListTasks { after, limit: 0 }), namespace: namespace);
    Ok(Tasks {
        tasks: page.tasks.iter().map(Task::new).collect(),
        next: page.tasks.last().filter(|_| page.more).map(|it| it.id),
    })
}

#[derive(JsonSchema, Serialize)]
pub(super) struct TaskStatus {
    #[serde(flatten)]
    task: Task,
    command: Vec<String>,
    waiting_for: Option<String>,
}

pub(super) async fn get(request: Request, _: Empty) -> Outcome<TaskStatus> {
    let (task, waiting_for) = find(&request).await?;
    Ok(TaskStatus {
        task: Task::new(&task),
        command: task.spec.unwrap_or_default().command,
        waiting_for: if_set(waiting_for),
    })
}

pub(super) async fn stop(request: Request, _: Empty) -> Outcome<Empty> {
    let id = find(&request).await?.0.id;
    request.execute(Kind::StopTask(StopTask { id })).await.map(|_| Empty {})
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Submit {
    /// Namespace of a task whose name has none.
    #[serde(default)]
    namespace: String,
    /// Idempotency key: if a task was submitted with it within seven days, answer with that task.
    #[serde(default)]
    once: String,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Submitted {
    id: u64,
    name: String,
    created: bool,
    warnings: Vec<String>,
}

fn parse(text: &str, asked: Submit) -> Result<(SubmitWith, Vec<String>), Fault> {
    let origin = Detached::default();
    let mut file = SpecFile::parse(text, false, &origin)?;
    let mut options = file.take_options(&origin)?;
    let package = file.take_package(&origin);
    let mut spec = file.into_task(&package, &origin)?;
    package.pin_stored(&mut spec, &mut options)?;
    spec.name = namespace::qualify(&asked.namespace, &spec.name);
    let submission = SubmitWith { spec: Some(spec), options, once: asked.once, ..SubmitWith::default() };
    task::check_with(&submission).map_err(|reject| Fault::new(reject.to_string()))?;
    Ok((submission, origin.warnings.take()))
}

pub(super) async fn submit(request: Request, asked: Submit) -> Outcome<Submitted> {
    request.call.authorize(None, NamespacePermission::Deploy).await?;
    let text = request.text().await?;
    let (submission, warnings) = request
        .call
        .server
        .parser
        .run(move |_| parse(&super::unions::without_nulls(text), asked))
        .await?
        .map_err(|fault| invalid(fault.to_string()))?;
    let files = submission.options.iter().flat_map(TaskOptions::files).cloned().collect();
    blobs::check_stored(&request, files).await?;
    match request.execute(Kind::SubmitWith(submission)).await? {
        reply::Kind::SubmitTask(SubmitTaskReply { id, name, created }) => Ok(Submitted { id, name, created, warnings }),
        _ => Err(unexpected()),
    }
}
