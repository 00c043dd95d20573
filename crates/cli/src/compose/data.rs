//! `cairn compose backup` and `restore`.

use cairn_operate::compose::Cluster;
use cairn_operate::compose::data::{Backup, Choice};
use cairn_worker::repository::volume::Listed;
use serde::Serialize;

use super::Source;
use super::up::unless_interrupted;
use crate::units::{bytes_text, past_time, time_text};
use crate::{Connection, Failure, Output, output};

#[derive(clap::Args)]
pub(crate) struct Restore {
    /// Only backups up to this time, such as "2027-01-02 15:04", or at least this old, such as 2h
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    at: Option<u64>,
    /// Id of a backup of any of the volumes; all are restored to its moment [default: the newest]
    #[arg(long, value_name = "ID", conflicts_with = "at", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// Allow different moments: each volume gets its last backup, or the one that is nearest to --backup
    #[arg(long)]
    mixed: bool,
    /// Show which backups would be restored, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Give up a restore that has not finished, so that the project can start with its volumes as they are
    #[arg(long, conflicts_with_all = ["at", "backup", "mixed", "dry_run"])]
    abandon: bool,
}

pub(super) async fn back_up(cluster: &Cluster<'_>, output: Output) -> Result<(), Failure> {
    print(output, &cluster.back_up_all().await?);
    Ok(())
}

impl Restore {
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        let (mut cluster, project) = source.open(connection).await?;
        if self.abandon {
            let deployed = cluster.abandon_restore().await?;
            if deployed.is_superseded {
                return Ok(crate::job::deploys::SUPERSEDED);
            }
            deployed.result?;
            tell!("project {} can be started; its volumes may be of different moments", cluster.project);
            return Ok(0);
        }
        let id = self.backup.as_deref().unwrap_or_default();
        let backups =
            cluster.choose_backups(Choice { until_ms: self.at.unwrap_or(0), id, allows_mix: self.mixed }).await?;
        if self.dry_run {
            print(connection.output, &backups);
            return Ok(0);
        }
        let advice = "its volumes may not match, so run this command again";
        let deployed = unless_interrupted(cluster.restore(project.as_ref(), &backups), advice).await?;
        if deployed.is_superseded {
            tell!("warning: the project's volumes may not match; to restore all, run this command again");
            return Ok(crate::job::deploys::SUPERSEDED);
        }
        deployed.result?;
        print(connection.output, &backups);
        tell!(
            "project {0} is restored, and stopped; the volumes that it had are in: cairn volume list\n\
             to start it: cairn compose -p {0} start\n\
             or, to undo its last up too: cairn compose -p {0} revert",
            cluster.project
        );
        Ok(0)
    }
}

fn print(format: Output, backups: &[Backup]) {
    #[derive(Serialize)]
    struct View<'a> {
        name: &'a str,
        backup: &'a Listed,
    }
    if format == Output::Json {
        return output::json(&Vec::from_iter(backups.iter().map(|it| View { name: &it.owner, backup: &it.listed })));
    }
    let row = |Backup { owner, listed, .. }: &Backup| {
        vec![owner.clone(), listed.id.clone(), time_text(listed.at_ms), listed.cause.clone(), bytes_text(listed.bytes)]
    };
    output::table(format, &["NAME", "ID", "TIME", "CAUSE", "SIZE"], &Vec::from_iter(backups.iter().map(row)));
}
