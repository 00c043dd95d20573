//! The names of the things that can be marked as damaged.

use std::fmt;
use std::str::FromStr;

use crate::error::Reject;
use crate::ids::TaskId;
use crate::proto::v1::{Repair, Run, Task};

/// What a broken invariant is charged to. Its text is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// A job with its tasks.
    Job(String),
    /// A task that belongs to no job.
    Task(TaskId),
    /// A run, by its workflow and its id.
    Run(String, String),
    /// A durable object, by its service and its key.
    Object(String, String),
    /// An index or a counter whose owner is not known.
    Indexes,
}

impl From<&Run> for Subject {
    fn from(run: &Run) -> Self {
        Self::Run(run.workflow.clone(), run.id.clone())
    }
}

impl From<&Task> for Subject {
    fn from(task: &Task) -> Self {
        if task.job.is_empty() { Self::Task(TaskId(task.id)) } else { Self::Job(task.job.clone()) }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Job(name) => write!(f, "job/{name}"),
            Self::Task(id) => write!(f, "task/{id}"),
            Self::Run(workflow, id) => write!(f, "run/{workflow}/{id}"),
            Self::Object(service, key) => write!(f, "object/{service}/{key}"),
            Self::Indexes => f.write_str("indexes"),
        }
    }
}

impl FromStr for Subject {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.splitn(3, '/').collect::<Vec<_>>()[..] {
            ["job", name] if !name.is_empty() => Ok(Self::Job(name.into())),
            ["task", id] if let Ok(id) = id.parse() => Ok(Self::Task(TaskId(id))),
            ["run", workflow, id] => Ok(Self::Run(workflow.into(), id.into())),
            ["object", service, key] => Ok(Self::Object(service.into(), key.into())),
            ["indexes"] => Ok(Self::Indexes),
            _ => Err("write job/NAME, task/ID, run/WORKFLOW/ID or object/SERVICE/KEY".into()),
        }
    }
}

/// Returns the subject that a repair deletes, if any.
///
/// # Errors
/// The text names no subject.
pub fn check(Repair { delete }: &Repair) -> Result<Option<Subject>, Reject> {
    let invalid =
        |why| Reject::Invalid { field: "delete".into(), why: format!("{:?}; {why}", super::task::cut(delete, 100)) };
    (!delete.is_empty()).then(|| delete.parse().map_err(invalid)).transpose()
}
