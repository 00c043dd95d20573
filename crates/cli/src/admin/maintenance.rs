//! The maintenance of restic's repositories: `cairn snapshot maintain`, and what it shares with `cairn volume maintain`.

use std::time::Duration;

use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::{BackupSchedule, MaintainBackups, Maintenance, MaintenanceMode, Member};
use cairn_model::rules::member::is_server;
use cairn_model::rules::repository::catalog::describe_missing;
use cairn_sdk::client::Client;
use clap::Args;
use serde::Serialize;

use crate::units::time_text;
use crate::{Connection, Failure, Output, output};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How much a maintenance does.
#[derive(Args)]
pub struct Depth {
    /// Read all stored data, and not only the share that is due
    #[arg(long, conflicts_with_all = ["repair", "delete_damaged"])]
    read_all: bool,
    /// Read all, and take damaged data out, so that the next backup is whole; this deletes no backup
    #[arg(long, conflicts_with = "delete_damaged")]
    repair: bool,
    /// Repair, then read each backup, and delete those that cannot be restored
    #[arg(long)]
    delete_damaged: bool,
    /// Give up the backups that are gone from the repository, as after your own `restic forget`
    #[arg(long)]
    pub(crate) forget_missing: bool,
}

impl Depth {
    /// The mode that the flags choose.
    pub(crate) fn mode(&self) -> MaintenanceMode {
        if self.delete_damaged {
            MaintenanceMode::DeleteDamaged
        } else if self.repair {
            MaintenanceMode::Repair
        } else if self.read_all {
            MaintenanceMode::ReadAll
        } else {
            MaintenanceMode::Routine
        }
    }
}

/// Says when a repository was last checked, and how far its data is verified.
pub(crate) fn verification_text(state: &Maintenance) -> String {
    let checked = time_text(state.checked_ms);
    match state.verified_ms() {
        _ if state.damage.is_some() => "the repository is damaged".into(),
        _ if state.checked_ms == 0 => "the repository has not been checked yet".into(),
        Some(since) => {
            format!("the repository was checked at {checked}; all its data was read since {}", time_text(since))
        }
        None => {
            let read = state.read_ms.iter().filter(|time| **time > 0).count();
            format!("the repository was checked at {checked}; {read} of {DATA_SHARES} shares of its data were read")
        }
    }
}

/// The options of `cairn snapshot maintain`.
#[derive(Args)]
pub struct MaintainServers {
    #[command(flatten)]
    depth: Depth,
    /// Accept the repository that is at the address now, in place of the one that had the earlier backups
    #[arg(long)]
    new_repository: bool,
}

#[derive(Serialize)]
struct Maintained {
    member: u64,
    verified_ms: Option<u64>,
}

impl MaintainServers {
    /// Has each server maintain the repository of its scheduled backups, one after the other.
    ///
    /// # Errors
    /// A repository is damaged or has lost a backup, or a maintenance has failed.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let members = client.status().await?.members.into_iter().filter_map(|row| row.member);
        let mut done = Vec::new();
        let mut failures = Vec::new();
        // One server's failure must not keep the others from their maintenance.
        for member in members.filter(is_server) {
            match self.on_member(&client, &member).await {
                Ok(Some(schedule)) => done.push((member.id, schedule.maintenance.unwrap_or_default())),
                Ok(None) => {}
                Err(failure) => failures.push((member.id, failure)),
            }
        }
        if done.is_empty() && failures.is_empty() {
            return Err(Failure::Refused(
                "no server has its backups in a repository; see backup_to in: cairn start --help".into(),
            ));
        }
        let mut documents = Vec::new();
        for (id, state) in done {
            match connection.output {
                Output::Json => documents.push(Maintained { member: id, verified_ms: state.verified_ms() }),
                Output::Simple => output::simple(&[id.to_string()]),
                Output::Table => say!("member {id}: {}", verification_text(&state)),
            }
        }
        if connection.output == Output::Json {
            output::json(&documents);
        }
        let last = failures.pop();
        for (id, failure) in failures {
            tell!("error: member {id}: {}", output::one_line(&failure.to_string()));
        }
        match last {
            Some((id, Failure::Refused(why))) => Err(Failure::Refused(format!("member {id}: {why}"))),
            Some((id, failure)) => {
                tell!("member {id} has not maintained its repository");
                Err(failure)
            }
            None => Ok(()),
        }
    }

    /// Waits for the end of the maintenance. `None` if the server has no repository.
    async fn on_member(&self, client: &Client, member: &Member) -> Result<Option<BackupSchedule>, Failure> {
        let request = MaintainBackups {
            id: cairn_sys::client_io(None)?.rng.stream("maintenance").bits().max(1),
            mode: self.depth.mode().into(),
            accepts_repository: self.new_repository,
            forgets_missing: self.depth.forget_missing,
        };
        let mut seen = None;
        loop {
            let Some(schedule) = client.maintain_backups(member, request).await? else { return Ok(None) };
            let new = schedule.line_count.saturating_sub(seen.unwrap_or(0)) as usize;
            for line in &schedule.lines[schedule.lines.len().saturating_sub(new)..] {
                tell!("member {}: {}", member.id, output::one_line(line));
            }
            seen = Some(schedule.line_count);
            if schedule.finished != request.id {
                client.pause(POLL_INTERVAL).await;
                continue;
            }
            if !schedule.finished_error.is_empty() {
                return Err(Failure::Refused(schedule.finished_error));
            }
            if let Some(missing) = schedule.maintenance.as_ref().and_then(|state| state.missing.as_ref()) {
                let text = describe_missing(missing, "cairn snapshot maintain");
                return Err(Failure::Refused(format!("the repository {text}")));
            }
            return Ok(Some(schedule));
        }
    }
}
