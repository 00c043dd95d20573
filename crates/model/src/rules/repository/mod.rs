//! The repositories of restic, in which volumes and servers keep their backups.
//!
//! | file | owns |
//! |---|---|
//! | [`address`] | what an address may be, its secrets, and how it is shown without its password |
//! | [`catalog`] | which backups a repository must have |
//! | [`maintenance`] | when a maintenance is due, which data it reads, and what its result means |

pub mod address;
pub mod catalog;
pub mod maintenance;

use super::backup::job_of;
use super::{job, namespace};
use crate::error::Reject;
use crate::limits::{BACKUP_REPORT_BYTES_MAX, DATA_SHARES, REPOSITORY_TEXT_BYTES_MAX};
use crate::proto::v1::{MaintainRepository, MaintenanceMode, ReportBackup};
use crate::rules::invalid;
use crate::wire::Wire as _;

/// The length of a repository's id: a SHA-256 in hexadecimal.
const ID_BYTES_MAX: usize = 64;
/// More than the name of any instance has, with its namespace.
const SOURCE_BYTES_MAX: usize = 200;

/// Whether a text is the whole or shortened id of a repository, a snapshot or a file of restic.
pub fn is_id(text: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Validates a user's request without reading the state.
pub fn check_request(request: &MaintainRepository) -> Result<(), Reject> {
    job::check_name("name", namespace::check_prefix(job_of(&request.owner))?)?;
    check_mode(request.mode)
}

/// Refuses a mode that this version does not know. Its default would do less than was asked for.
pub fn check_mode(mode: i32) -> Result<(), Reject> {
    if MaintenanceMode::try_from(mode).is_err() {
        return invalid("mode", format!("{mode}, which is from a newer version than this member's"));
    }
    Ok(())
}

/// Bounds what a worker's report can put into rows.
pub fn check_report(command: &ReportBackup) -> Result<(), Reject> {
    if command.encoded_len() > BACKUP_REPORT_BYTES_MAX {
        return invalid("report", format!("{} bytes; at most {BACKUP_REPORT_BYTES_MAX}", command.encoded_len()));
    }
    let Some(report) = &command.report else { return invalid("report", "missing".into()) };
    let backups = report.stored_backups().chain(&report.found);
    if let Some(backup) = backups.clone().find(|backup| backup.source.len() > SOURCE_BYTES_MAX) {
        return invalid("report", format!("a source has {} bytes; at most {SOURCE_BYTES_MAX}", backup.source.len()));
    }
    let mut ids = backups.map(|backup| &backup.id).chain(&report.missing).chain(&report.forgotten);
    if !ids.all(|id| is_id(id)) || !report.repository_id.is_empty() && !is_id(&report.repository_id) {
        return invalid("report", format!("an id is not 1 to {ID_BYTES_MAX} hexadecimal digits"));
    }
    let damage_bytes = report.damage.as_ref().map_or(0, |damage| damage.encoded_len());
    if report.waits_for.len() > REPOSITORY_TEXT_BYTES_MAX || damage_bytes > 2 * REPOSITORY_TEXT_BYTES_MAX {
        return invalid("report", format!("a text has more than {REPOSITORY_TEXT_BYTES_MAX} bytes"));
    }
    if let Some(share) = report.read_shares.iter().find(|share| **share >= DATA_SHARES) {
        return invalid("report", format!("share {share}; there are {DATA_SHARES}"));
    }
    Ok(())
}
