//! The ids and states of deploys, and the validation of their commands and of receipts.

use super::namespace;
use super::{job, task};
use crate::error::Reject;
use crate::limits::{DEPLOY_NOTE_BYTES_MAX, DEPLOY_RESULT_BYTES_MAX, JOB_NEEDS_MAX, RECEIPT_KEY_BYTES};
use crate::proto::v1::change_deploy::Change;
use crate::proto::v1::command::Kind;
use crate::proto::v1::{BeginDeploy, ChangeDeploy, Command, DeployState, EndDeploy, JobNeeds};
use crate::rules::invalid;

/// A folder's name, with its namespace.
const FOLDER_BYTES_MAX: usize = 300;

impl DeployState {
    /// The name in tables and JSON.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Checking => "checking",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
            Self::Abandoned => "abandoned",
        }
    }

    /// Whether a deploy in this state never changes again.
    #[doc(hidden)]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Superseded | Self::Abandoned)
    }
}

/// How the folder of a Compose project's deploys begins. No directory's name has a slash.
pub const PROJECT_PREFIX: &str = "compose/";

/// Whether one folder stands for some services of the project that the other stands for.
pub fn is_part_of_project(folder: &str, project: &str) -> bool {
    let is_project = super::namespace::split(project).1.starts_with(PROJECT_PREFIX);
    is_project && folder.strip_prefix(project).is_some_and(|services| services.starts_with('/'))
}

/// Splits an id into its namespace and its number.
///
/// # Errors
/// It is no id.
pub fn parse_id(id: &str) -> Result<(&str, u64), Reject> {
    let (within, number) = namespace::split(id);
    match number.parse() {
        Ok(number) if namespace::check_name(within).is_ok() => Ok((within, number)),
        _ => Err(Reject::Invalid {
            field: "deploy".into(),
            why: format!("{:?} is not an id such as 12 or shop:12", task::cut(id, 64)),
        }),
    }
}

/// The command that ends a deploy. A long result is cut.
pub fn end(id: &str, state: DeployState, result: &str) -> EndDeploy {
    let result = task::cut(result, DEPLOY_RESULT_BYTES_MAX).into();
    EndDeploy { id: id.into(), state: state.into(), result, if_expired: false }
}

/// The namespace in which the caller of this command must be a deployer.
pub fn namespace_of(request: &ChangeDeploy) -> &str {
    match &request.change {
        Some(Change::Begin(begin)) => &begin.namespace,
        Some(Change::Proceed(id) | Change::End(EndDeploy { id, .. })) => namespace::of(id),
        Some(Change::Needs(needs)) => namespace::of(&needs.job),
        None => namespace::DEFAULT,
    }
}

/// Checks a note's length.
///
/// # Errors
/// It is too long.
pub fn check_note(note: &str) -> Result<(), Reject> {
    check_length("note", note, DEPLOY_NOTE_BYTES_MAX)
}

fn check_length(field: &str, text: &str, most: usize) -> Result<(), Reject> {
    if text.len() > most { invalid(field, format!("{} bytes; at most {most}", text.len())) } else { Ok(()) }
}

pub(super) fn check_change(request: &ChangeDeploy) -> Result<(), Reject> {
    match &request.change {
        None => invalid("change", "missing, or from a newer version".into()),
        Some(Change::Begin(BeginDeploy { namespace, note, folder, change })) => {
            namespace::check_name(namespace)?;
            check_note(note)?;
            check_length("folder", folder, FOLDER_BYTES_MAX)?;
            match change {
                None if !folder.is_empty() => Ok(()),
                // The leader reads that job with all permissions, and stores what it finds.
                Some(change) if folder.is_empty() && namespace::of(&change.job) == namespace => {
                    job::check_name("job", namespace::check_prefix(&change.job)?)
                }
                _ => invalid("deploy", "it needs either a folder, or a job of its namespace".into()),
            }
        }
        Some(Change::Proceed(id)) => parse_id(id).map(drop),
        Some(Change::Needs(JobNeeds { id, job, needs })) => {
            if parse_id(id)?.0 != namespace::of(job) {
                return invalid("job", format!("it is not in the namespace of deploy {id}"));
            }
            if needs.len() > JOB_NEEDS_MAX {
                return invalid("needs", format!("{} jobs of other folders; at most {JOB_NEEDS_MAX}", needs.len()));
            }
            needs.iter().chain([job]).try_for_each(|name| job::check_name("job", namespace::check_prefix(name)?))
        }
        Some(Change::End(end)) if !end.state().is_final() => invalid("state", "it is no result".into()),
        Some(Change::End(end)) => parse_id(&end.id).and(check_length("result", &end.result, DEPLOY_RESULT_BYTES_MAX)),
    }
}

/// Checks that a command may have a receipt: its reply must be short.
pub(super) fn check_receipt(command: &Command) -> Result<(), Reject> {
    if command.receipt.is_empty() {
        return Ok(());
    }
    let is_of_job =
        matches!(command.kind, Some(Kind::PutJob(_) | Kind::RevertJob(_) | Kind::StopJob(_) | Kind::ControlJob(_)));
    let is_of_task = matches!(command.kind, Some(Kind::SubmitWith(_) | Kind::StopTask(_)));
    let is_other = matches!(
        command.kind,
        Some(Kind::ChangeDeploy(_) | Kind::ChangeSecret(_) | Kind::SetWorkerStatus(_) | Kind::DeleteVolume(_))
    );
    if command.receipt.len() != RECEIPT_KEY_BYTES {
        return invalid("receipt", format!("{} bytes; it must have {RECEIPT_KEY_BYTES}", command.receipt.len()));
    }
    if is_of_job || is_of_task || is_other { Ok(()) } else { invalid("receipt", "this command takes none".into()) }
}
