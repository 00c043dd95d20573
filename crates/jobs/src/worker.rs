//! The names of workers. A name is a label, so rules for placement can use it, and released members store it.

use std::str::FromStr;

use cairn_model::ids::NodeId;
use cairn_model::limits::FEATURE_BYTES_MAX;
use cairn_model::proto::v1::{Worker, WorkerStatus};
use cairn_model::rules::scheduling::label;

/// The label.
pub const NAME: &str = "name";
const NAME_BYTES_MAX: usize = FEATURE_BYTES_MAX - NAME.len() - 1;

/// A worker as a user names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerName {
    /// Its member id.
    Id(NodeId),
    /// Its label `name`.
    Name(String),
}

impl FromStr for WorkerName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(id @ 1..) => Ok(Self::Id(NodeId(id))),
            _ => check_name(text)
                .map(Self::Name)
                .map_err(|why| format!("{why}; an id is a whole number from 1 to {}", u64::MAX)),
        }
    }
}

/// Checks for a name that cannot be mistaken for an id.
pub fn check_name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match is_plain && text.contains(char::is_alphabetic) && text.len() <= NAME_BYTES_MAX {
        true => Ok(text.into()),
        false => Err(format!(
            "{text:?} is not a name: write up to {NAME_BYTES_MAX} letters, digits or - _ . with a letter among them"
        )),
    }
}

/// A worker's name, if it has announced one.
pub fn name(worker: &Worker) -> Option<&str> {
    label(worker, NAME)
}

/// A worker's status in one word.
pub fn status_name(status: WorkerStatus) -> &'static str {
    match status {
        WorkerStatus::Online => "online",
        WorkerStatus::Draining => "draining",
        WorkerStatus::Offline => "offline",
        WorkerStatus::Unspecified => "unknown",
    }
}

impl WorkerName {
    /// Finds the one worker that is meant. An offline namesake counts, because `delete` would mean that one.
    pub fn find<'a>(&self, workers: impl Iterator<Item = &'a Worker>) -> Result<&'a Worker, String> {
        let (text, found): (_, Vec<_>) = match self {
            Self::Id(id) => (id.to_string(), workers.filter(|it| it.id == id.0).collect()),
            Self::Name(wanted) => (wanted.clone(), workers.filter(|it| name(it) == Some(wanted)).collect()),
        };
        match found[..] {
            [one] => Ok(one),
            [] => Err(format!("there is no worker {text}; see: cairn worker list")),
            [one, other, ..] => Err(format!("workers {} and {} are both called {text}; use an id", one.id, other.id)),
        }
    }
}
