//! The commands that the drill's users run. Each is a procedure of `cairn-operate`.

use cairn_compose::images::BUILDERS;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{BackupVerb, RunBackup};
use cairn_operate::Failure;
use cairn_operate::compose::data::Choice;
use cairn_operate::compose::prepare::Choices;
use cairn_operate::compose::up::Up;
use cairn_operate::compose::{Cluster, Done, control};
use cairn_operate::deploy::Deployed;
use cairn_operate::drain::Drain;
use cairn_operate::volume::backups;
use cairn_sdk::client::Client;

use super::files::{NAME, Release};
use crate::host::workstation::SimWorkstation;

pub(super) const DB: &str = "shop-db/0";
pub(super) const FILES: &str = "shop-files/0";

#[derive(Clone, Debug)]
pub(super) enum Command {
    Up(Release, Flags),
    DryRun(Release),
    Revert,
    Stop,
    Down { deletes_volumes: bool },
    Backup,
    Restore { backup: String },
    BackUpAll,
    RestoreAll { allows_mix: bool },
    AbandonRestore,
    Start,
    Drain(NodeId),
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flags {
    pub(super) is_strict: bool,
    pub(super) skips_backup: bool,
}

pub(super) struct User {
    pub(super) client: Client,
    /// For the drain of a worker, and for the oracle.
    pub(super) root: Client,
    pub(super) workstation: SimWorkstation,
    pub(super) has_docker_defaults: bool,
}

impl User {
    /// Succeeds if the command line would exit with 0.
    pub(super) async fn run(&self, command: &Command) -> Result<(), Failure> {
        let trace = &self.workstation.trace;
        trace.event(format_args!("{} runs {command:?}", self.workstation.name));
        // Each of the drill's nested calls would otherwise hold the largest procedure, which overflows the stack.
        let result = Box::pin(self.call(command)).await;
        trace.event(format_args!("{} ends: {result:?}", self.workstation.name));
        result
    }

    async fn call(&self, command: &Command) -> Result<(), Failure> {
        let (client, progress) = (&self.client, &self.workstation);
        let project = Cluster::read(client, progress, NAME);
        match command {
            Command::Up(release, flags) => succeeded(self.up(*flags).run(client, progress, release.load()?).await?),
            Command::DryRun(release) => {
                self.up(Flags::default()).check(client, progress, release.load()?).await.map(drop)
            }
            Command::Revert => succeeded(project.await?.revert(None, "", &|_, _| {}).await?),
            Command::Stop => control::stop(&project.await?, None, &[]).await.map(drop),
            Command::Down { deletes_volumes } => project.await?.down(*deletes_volumes, false).await?.result.map(drop),
            Command::Backup => backups::store(client, progress, DB, false).await.map(drop),
            Command::Restore { backup } => {
                let verb = BackupVerb::Restore.into();
                let request = RunBackup { owner: DB.into(), verb, id: backup.clone(), ..RunBackup::default() };
                backups::restore(client, progress, request).await.map(drop)
            }
            Command::BackUpAll => project.await?.back_up_all().await.map(drop),
            Command::RestoreAll { allows_mix } => {
                let mut project = project.await?;
                let backups = project.choose_backups(Choice { allows_mix: *allows_mix, ..Choice::default() }).await?;
                project.restore(None, &backups).await?.result
            }
            Command::AbandonRestore => project.await?.abandon_restore().await?.result,
            Command::Start => control::start(&project.await?, None, &[], false).await.map(drop),
            Command::Drain(worker) => {
                Drain { worker: *worker, waits: true, waits_for_tasks: true, moves_volumes: true }
                    .run(&self.root, progress)
                    .await
            }
        }
    }

    fn up(&self, Flags { is_strict, skips_backup }: Flags) -> Up<'_> {
        Up {
            choices: Choices {
                services: &[],
                has_docker_defaults: Some(self.has_docker_defaults),
                builder: BUILDERS[0],
                builds: false,
                pull: None,
                removes_orphans: true,
                scale: &[],
                warns: false,
            },
            no_deps: false,
            force_recreate: false,
            confirms_drops: false,
            is_strict,
            skips_backup,
            note: "",
            workstation: &self.workstation,
            on_outcome: &|_, _| {},
        }
    }
}

fn succeeded(deployed: Deployed<Done>) -> Result<(), Failure> {
    let failures = deployed.result?.failures;
    if failures.is_empty() && !deployed.is_superseded { Ok(()) } else { Err(Failure::Refused(failures.join("; "))) }
}
