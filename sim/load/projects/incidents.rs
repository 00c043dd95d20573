//! What happens to the drill's project, what its users do about it, and what they must find afterwards.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::BoxError;
use cairn_model::proto::v1::{RestoreHold, VolumeOrder, WorkerStatus, volume_order};
use cairn_node::{Origin, Role};
use futures_util::future::{Either, join, select};

use super::files::Release;
use super::user::{Command, DB, FILES, Flags};
use super::{COMMAND_MAX, Drill, SETTLED_MAX, up};
use crate::host::restic::WRONG_PASSWORD;
use crate::host::timer::{sleep, timeout};
use crate::host::workstation::draw_kill_time;
use crate::host::world::{CLEAN_CUT, Down, Host};
use crate::load::restores::boot;
use crate::load::services::specs::{CRASHES, SICK};
use crate::oracle::jobs::Patience;

#[derive(Clone, Copy, Debug)]
pub(super) enum Incident {
    Update,
    UpdateAndRevert,
    TwoAtOnce,
    BadRelease,
    BrokenRepository,
    NewShell,
    IncompleteCheckout,
    DownAndUp,
    DeleteVolumes,
    Restore,
    RestoreAll,
    Drain,
    Hold,
}

pub(super) const ALL: [Incident; 13] = {
    use self::Incident::*;
    [
        Update,
        UpdateAndRevert,
        TwoAtOnce,
        BadRelease,
        BrokenRepository,
        NewShell,
        IncompleteCheckout,
        DownAndUp,
        DeleteVolumes,
        Restore,
        RestoreAll,
        Drain,
        Hold,
    ]
};

impl Drill {
    pub(super) async fn meet(&mut self, incident: Incident) -> Result<(), BoxError> {
        let (before, next) = (self.live.clone(), self.live.next(&mut self.rng));
        match incident {
            Incident::Update => {
                self.expect_no_change(&Command::DryRun(next.clone()), true).await?;
                let (backups, port_host) = (self.backups(), self.port_host());
                self.deploy(next).await?;
                if self.backups() == backups {
                    return Err("no backup has preceded the update".into());
                }
                self.until("the fixed port has left its host", || self.port_host() == port_host).await
            }
            Incident::UpdateAndRevert => {
                let port_host = self.port_host();
                self.deploy(next).await?;
                self.revert_to(before).await?;
                self.until("the fixed port has left its host", || self.port_host() == port_host).await
            }
            Incident::TwoAtOnce => {
                let other = match self.rng.range(0, 3) {
                    0 => Command::Revert,
                    1 => Command::Down { deletes_volumes: false },
                    _ => up(&next.next(&mut self.rng)),
                };
                let mut commands = [up(&next), other];
                commands.rotate_left(self.rng.range(0, 2) as usize);
                let delay = draw_kill_time(&mut self.rng);
                let later = async {
                    sleep(delay).await;
                    self.finish(1, &commands[1]).await
                };
                let (first, second) = join(self.finish(0, &commands[0]), later).await;
                // Either may fail, but both must end.
                first.and(second).map(drop)?;
                // The other may have moved the port to a proxy, which is then an orphan.
                self.deploy(next).await
            }
            Incident::BadRelease => {
                let bad = Release {
                    web_command: self.rng.pick::<&str>(&[SICK, CRASHES]),
                    proxy: before.proxy.clone(),
                    ..next.clone()
                };
                if self.interrupt(&up(&bad)).await == Some(true) {
                    return Err("a release that does not work is reported as deployed".into());
                }
                if self.rng.chance(500) {
                    return self.deploy(next).await;
                }
                if self.finish(0, &up(&bad)).await?.is_ok() {
                    return Err("a release that does not work is reported as deployed".into());
                }
                self.revert_to(before).await
            }
            Incident::BrokenRepository => {
                let broken = Release { repository: WRONG_PASSWORD, ..next.clone() };
                if self.finish(0, &up(&broken)).await?.is_ok() || self.labels("shop-web") != [before.web].into() {
                    return Err("a service was updated without the backup that precedes that".into());
                }
                if self.rng.chance(500) {
                    self.must(&Command::Up(broken, Flags { skips_backup: true, ..Flags::default() })).await?;
                }
                let corrected = next.next(&mut self.rng);
                self.deploy(corrected).await
            }
            Incident::NewShell => {
                let bare = Release { has_variables: false, ..next };
                self.expect_no_change(&Command::Up(bare.clone(), Flags { is_strict: true, ..Flags::default() }), false)
                    .await?;
                self.deploy(bare).await?;
                self.back_up().await
            }
            Incident::IncompleteCheckout => {
                let bare = Release { has_override: false, ..next.clone() };
                self.expect_no_change(&Command::Up(bare.clone(), Flags { is_strict: true, ..Flags::default() }), false)
                    .await?;
                let backups = self.backups();
                self.repeat(&up(&bare)).await?;
                if self.backups() == backups {
                    return Err("no backup has preceded the update that dropped the backups".into());
                }
                self.await_problem(true).await?;
                if self.rng.chance(500) {
                    self.revert_to(before).await?
                } else {
                    self.deploy(next).await?
                }
                self.await_problem(false).await?;
                self.back_up().await
            }
            Incident::DownAndUp => {
                let command = self.rng.pick(&[Command::Stop, Command::Down { deletes_volumes: false }]).clone();
                self.repeat(&command).await?;
                self.until("a program outlives its project", || self.ledger.served().attempts().is_empty()).await?;
                self.deploy(next).await
            }
            Incident::DeleteVolumes => {
                let volume = self.volume.take().unwrap_or_default();
                self.repeat(&Command::Down { deletes_volumes: true }).await?;
                self.until("a deleted volume stays", || !self.has_copy(&volume)).await?;
                self.deploy(next).await
            }
            Incident::Restore => {
                self.back_up().await?;
                let replaced = self.volume.take().unwrap_or_default();
                // If the database has had several volumes, a restore asks which backup is meant.
                let newest = self.ledger.repositories().backups_of(DB).pop().ok_or("there is no backup")?;
                self.repeat_task(&Command::Restore { backup: newest.snapshot.short_id() }).await?;
                self.until("the database does not start on the backup", || self.db_volume() != Some(replaced.clone()))
                    .await?;
                self.deploy(next).await?;
                if self.volume.as_ref() == Some(&replaced) || !self.has_copy(&replaced) {
                    return Err(format!("the restore has not kept {replaced} aside").into());
                }
                Ok(())
            }
            Incident::RestoreAll => self.restore_all().await,
            Incident::Drain => self.drain().await,
            Incident::Hold => self.deploy_under_hold(next).await,
        }
    }

    /// Volumes on one worker come back as one moment. For others, a restore must be told to mix moments.
    async fn restore_all(&mut self) -> Result<(), BoxError> {
        let root = self.users[0].root.clone();
        let home = async |owner| Ok::<_, BoxError>(root.get_volume(owner).await?.unwrap_or_default().home);
        if self.rng.chance(500) {
            // With 0, the volume leaves its worker.
            let to = if home(DB).await? == home(FILES).await? { 0 } else { home(DB).await? };
            let id = self.rng.bits().max(1);
            let order = VolumeOrder { id, verb: volume_order::Verb::Move.into(), to, ..VolumeOrder::default() };
            // The simulated disks fail now and then.
            let _ = root.order_volume(FILES, order, |_| {}).await;
        }
        let is_together = home(DB).await? == home(FILES).await?;
        self.repeat_task(&Command::BackUpAll).await?;
        let newest = |owner| self.ledger.repositories().backups_of(owner).pop().ok_or("there is no backup");
        let backups = [(DB, newest(DB)?), (FILES, newest(FILES)?)];
        if is_together != (backups[0].1.captured == backups[1].1.captured) {
            return Err(format!("the volumes are on one worker: {is_together}; their moments say otherwise").into());
        }
        if !is_together {
            self.expect_no_change(&Command::RestoreAll { allows_mix: false }, false).await?;
        }

        let replaced = self.volume.take().unwrap_or_default();
        let restore = Command::RestoreAll { allows_mix: !is_together };
        let mut lost = None;
        if self.rng.chance(300) {
            lost = self.lose_worker_during(&restore).await?;
        } else if self.rng.chance(600) {
            // A user who gives a restore up must not lose what is written afterwards.
            let volumes = |it: &Self| [DB, FILES].map(|owner| it.ledger.bank().last_start(owner).map(|it| it.volume));
            let before = volumes(self);
            self.interrupt(&restore).await;
            // A request that was sent before the kill may still arrive.
            sleep(Duration::from_secs(5)).await;
            if self.finish(0, &Command::Start).await?.is_err() {
                self.must(&Command::AbandonRestore).await?;
                self.must(&Command::Start).await?;
            } else if (volumes(self)[0] == before[0]) != (volumes(self)[1] == before[1]) {
                return Err("a project that is half restored has started".into());
            }
            let started = volumes(self);
            sleep(SETTLED_MAX).await;
            if volumes(self) != started {
                return Err("an abandoned restore has replaced a volume under its service".into());
            }
        }
        self.repeat(&restore).await?;
        self.must(&Command::Start).await?;
        for (owner, backup) in backups {
            let found = self.ledger.bank().last_start(owner).map(|start| start.accounts);
            if found != Some(backup.accounts) {
                return Err(format!("{owner} has found {found:?}, and its backup has {:?}", backup.accounts).into());
            }
        }
        if let Some(host) = lost {
            boot(&host, if self.servers.is_empty() { Role::default() } else { Role::Worker }, Origin::Existing);
            sleep(SETTLED_MAX).await;
        }
        if !self.has_copy(&replaced) {
            return Err(format!("the restore has not kept {replaced} aside").into());
        }
        self.expect_live(self.live.clone()).await
    }

    /// Cuts the power of the database's host during a command, which may then fail, but must end. Returns that host.
    async fn lose_worker_during(&mut self, command: &Command) -> Result<Option<Arc<Host>>, BoxError> {
        let homes = self.hosts_of("shop-db");
        let Some(host) = self.hosts.iter().find(|host| homes.contains(&host.id)).cloned() else { return Ok(None) };
        let user = &self.users[1];
        let run = pin!(timeout(COMMAND_MAX, user.run(command)));
        let ended = match select(pin!(user.workstation.await_any_point(&mut self.rng)), run).await {
            Either::Left(((), run)) => {
                host.down(Down::Power(CLEAN_CUT));
                run.await
            }
            Either::Right(_) => return Ok(None),
        };
        if ended.is_err() {
            return Err(format!("{command:?} does not end after the loss of a worker").into());
        }
        sometimes!("a worker was lost during the restore of a project");
        // The user repeats the command once the worker is shown as offline.
        sleep(SETTLED_MAX).await;
        Ok(Some(host))
    }

    /// Replaces the server by a held copy. A deploy then waits for nothing, and takes effect at the release.
    async fn deploy_under_hold(&mut self, next: Release) -> Result<(), BoxError> {
        let [old, new] = &self.servers.clone()[..] else { return self.deploy(next).await };
        let root = self.users[0].root.clone();
        // The last command may have left a port or an instance on its way.
        sleep(SETTLED_MAX).await;
        let backup = crate::load::backup::save(&root).await?;
        old.down(Down::Power(CLEAN_CUT));
        self.servers.remove(0);
        cairn_node::restore_with(&new.boot().0, &backup[..], &new.address(0), 0, true)?;
        boot(new, Role::Server, Origin::Existing);
        self.hosts.iter().for_each(|host| boot(host, Role::Worker, Origin::Join(vec![new.address(0)])));
        sleep(SETTLED_MAX).await;

        // A restored cluster accepts no token of the old one.
        if self.is_limited {
            self.issue_tokens().await?;
        }
        let running = self.ledger.live();
        self.repeat(&up(&next)).await?;
        self.expect_no_change(&Command::RestoreAll { allows_mix: true }, false).await?;
        if self.ledger.live() != running {
            return Err("a held cluster has started or stopped something".into());
        }
        sometimes!("a project was deployed under a hold");
        root.release_restore().await?;
        let patience = Patience::begin(COMMAND_MAX);
        while root.restore_status().await?.hold() != RestoreHold::None {
            patience.pause("the hold does not end").await?;
        }
        self.deploy(next).await
    }

    async fn drain(&mut self) -> Result<(), BoxError> {
        let client = self.users[0].root.clone();
        let worker = NodeId(client.get_volume(DB).await?.unwrap_or_default().home);
        let homes = self.hosts_of("shop-db");
        let errors = self.ledger.volume_errors();
        let drained = self.repeat(&Command::Drain(worker)).await;
        // The simulated disks fail now and then, and a drain reports a failed move.
        if self.ledger.volume_errors() == errors {
            drained?;
            if ["shop-db", "shop-files", "shop-web", "shop-proxy"]
                .iter()
                .any(|job| !self.hosts_of(job).is_disjoint(&homes))
            {
                return Err(format!("a program runs on the drained host {homes:?}").into());
            }
        }
        client.set_worker_status(worker, WorkerStatus::Online).await?;
        // The fixed port returns to its host by itself.
        sleep(SETTLED_MAX).await;
        self.expect_live(self.live.clone()).await
    }
}
