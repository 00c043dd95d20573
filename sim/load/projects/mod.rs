//! Load and oracle: in some runs, two users operate a Compose project on a small cluster of their own, with the procedures that
//! the command line runs. Commands are killed at any point, run beside each other, and get files with mistakes. In half of
//! the runs, the users may only deploy.
//!
//! The oracle calls the programs, and looks at the hosts' disks and into the repository:
//!
//! - No data is destroyed without an order that says so.
//! - A repeat finishes the job, and a corrected file always deploys.
//! - A command that has succeeded has done what it says, and one that is refused has changed nothing.

mod files;
mod user;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::NodeId;
use cairn_model::io::{BoxError, Io, RngStream};
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{
    CreateToken, NamespaceGrant, NamespacePermission, VolumeOrder, WorkerStatus, volume_order,
};
use cairn_model::rules::task;
use cairn_node::{NodeBuilder, Origin};
use cairn_sdk::client::Client;
use futures_util::future::join;

use self::files::{PORT, REPOSITORY, Release, SITE};
use self::user::{Command, DB, FILES, Flags, User};
use super::Load;
use super::services::specs::{CRASHES, SICK};
use super::users::add_role;
use crate::host::network::HostId;
use crate::host::restic::WRONG_PASSWORD;
use crate::host::timer::{sleep, timeout};
use crate::host::workstation::{SimWorkstation, draw_kill_time, locally};
use crate::host::world::{CLEAN_CUT, Down, Host};
use crate::oracle::attempts::Ledger;
use crate::oracle::jobs::Patience;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const ROLE: &str = "deployer";
const INCIDENTS: usize = 3;
const CALL_MAX: Duration = Duration::from_secs(120);
const COMMAND_MAX: Duration = Duration::from_secs(900);
/// The time for old instances to end after a command, and for a port to return.
const SETTLED_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Incident {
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
}

const ALL: [Incident; 12] = {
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
    ]
};

pub(crate) struct Projects;

#[async_trait(?Send)]
impl Load for Projects {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Projects) {
            return Ok(());
        }
        let world = run.cluster.world.clone();
        world.add_blobs();
        world.add_overlays();
        let ledger = Arc::<Ledger>::default();
        let hosts = Vec::from_iter((0..3).map(|_| world.host_with(ledger.clone())));
        hosts.iter().filter_map(|host| host.overlay()).for_each(|overlay| overlay.kernel().faults = None);
        let (io, node) = world.host().boot();
        let mut rng = run.rng("users of a project");
        let has_docker_defaults = rng.chance(500);
        let endpoints = Vec::from_iter(hosts.iter().map(|host| host.address(0)));
        let users = ["ann", "bob"].map(|name| User {
            client: Client::new(io.clone(), &endpoints, CALL_MAX),
            root: Client::new(io.clone(), &endpoints, CALL_MAX),
            workstation: SimWorkstation { name, trace: world.trace.clone() },
            has_docker_defaults,
        });
        let mut drill = Drill { io, hosts: hosts.clone(), ledger, users, rng, live: Release::first(), volume: None };
        let operate = move || async move {
            let result = drill.run().await.map_err(|why| format!("a project is not operated safely: {why}"));
            for violation in drill.ledger.violations.all() {
                world.ledger.violations.add(violation.oracle, violation.what);
            }
            drill.hosts.iter().for_each(|host| host.down(Down::Power(CLEAN_CUT)));
            result
        };
        run.cluster.drill_under_brief_faults(&hosts, run.ask(node.spawn(locally(operate)))).await
    }
}

struct Drill {
    io: Io,
    hosts: Vec<Arc<Host>>,
    ledger: Arc<Ledger>,
    users: [User; 2],
    rng: RngStream,
    /// What the site is to serve.
    live: Release,
    /// The volume on which the database must start. `None` after an order that deletes or replaces it.
    volume: Option<String>,
}

fn up(release: &Release) -> Command {
    Command::Up(release.clone(), Flags::default())
}

impl Drill {
    async fn run(&mut self) -> Result<(), BoxError> {
        for (at, host) in self.hosts.iter().enumerate() {
            let origin = if at == 0 { Origin::Bootstrap } else { Origin::Join(vec![self.hosts[0].address(0)]) };
            let (io, node) = host.boot();
            let builder = NodeBuilder::new(io, host.address(0)).origin(origin);
            node.spawn(async move {
                let _node = builder.start().await.expect("a node of the drill starts");
                std::future::pending::<()>().await;
            });
        }
        sleep(Duration::from_secs(10)).await;
        // Only root may route a host for the first time.
        self.deploy(Release::first()).await?;
        if self.rng.chance(500) {
            self.limit_users().await?;
        }
        for _ in 0..INCIDENTS {
            let incident = *self.rng.pick(&ALL);
            self.meet(incident).await.map_err(|why| format!("{incident:?}: {why}"))?;
        }
        sometimes!("a project was operated through three incidents");
        Ok(())
    }

    /// Leaves the users only the permission to deploy.
    async fn limit_users(&mut self) -> Result<(), BoxError> {
        let root = self.users[0].root.clone();
        root.change_auth(add_role(ROLE)).await?;
        let permissions = vec![NamespacePermission::Deploy.into()];
        root.change_access(Change::Grant(NamespaceGrant {
            namespace: "default".into(),
            role: ROLE.into(),
            permissions,
        }))
        .await?;
        let endpoints = Vec::from_iter(self.hosts.iter().map(|host| host.address(0)));
        for user in &mut self.users {
            let create = CreateToken { role: ROLE.into(), ..CreateToken::default() };
            let token = root.change_access(Change::CreateToken(create)).await?.secret;
            user.client = Client::new(self.io.clone().with_tokens(token.parse()?), &endpoints, CALL_MAX);
        }
        Ok(())
    }

    async fn meet(&mut self, incident: Incident) -> Result<(), BoxError> {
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
                commands.rotate_left(self.rng.range(0, 1) as usize);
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
        }
    }

    /// Runs a command to its end, which must come.
    async fn finish(&self, user: usize, command: &Command) -> Result<Result<(), String>, BoxError> {
        match timeout(COMMAND_MAX, self.users[user].run(command)).await {
            Ok(result) => Ok(result.map_err(|failure| failure.to_string())),
            Err(_) => Err(format!("{command:?} does not end").into()),
        }
    }

    async fn must(&self, command: &Command) -> Result<(), BoxError> {
        Ok(self.finish(0, command).await?.map_err(|why| format!("{command:?} has failed: {why}"))?)
    }

    /// Runs a command, and kills it. Returns whether it has succeeded, if it has ended before that.
    async fn interrupt(&mut self, command: &Command) -> Option<bool> {
        let result = timeout(draw_kill_time(&mut self.rng), self.users[1].run(command)).await;
        sometimes!(result.is_err(), "a procedure of the command line was killed");
        Some(result.ok()?.is_ok())
    }

    /// A command must succeed, whatever became of an earlier run of it.
    async fn repeat(&mut self, command: &Command) -> Result<(), BoxError> {
        if self.rng.chance(700) {
            self.interrupt(command).await;
        }
        self.must(command).await
    }

    /// The task of a killed command goes on, and its user is told so.
    async fn repeat_task(&mut self, command: &Command) -> Result<(), BoxError> {
        if self.rng.chance(500) {
            self.interrupt(command).await;
            sleep(Duration::from_secs(5)).await;
        }
        let patience = Patience::begin(COMMAND_MAX);
        let is_busy = |it: &cairn_model::proto::v1::Task| it.instance.is_none() && !task::is_ended(it);
        while cairn_operate::task::list(&self.users[0].root).await.map_err(|it| it.to_string())?.iter().any(is_busy) {
            patience.pause("a backup or a restore does not end").await?;
        }
        self.must(command).await
    }

    async fn deploy(&mut self, release: Release) -> Result<(), BoxError> {
        self.repeat(&up(&release)).await?;
        self.expect_live(release).await
    }

    /// A second revert goes further back, so the user looks at the site before repeating one.
    async fn revert_to(&mut self, release: Release) -> Result<(), BoxError> {
        match self.interrupt(&Command::Revert).await {
            Some(true) => {}
            Some(false) => return Err("a revert has failed".into()),
            None => {
                let _ = self.until("", || self.serves(&release)).await;
                if !self.serves(&release) || !self.is_routed().await? || !self.has_backups().await? {
                    self.must(&Command::Revert).await?;
                }
            }
        }
        self.expect_live(release).await
    }

    async fn back_up(&mut self) -> Result<(), BoxError> {
        let before = self.backups();
        self.repeat_task(&Command::Backup).await?;
        if self.backups() == before { Err("a backup is not in its repository".into()) } else { Ok(()) }
    }

    /// Volumes on one worker come back as one moment. For others, a restore must be told to mix moments.
    async fn restore_all(&mut self) -> Result<(), BoxError> {
        let root = self.users[0].root.clone();
        let home = async |owner| Ok::<_, BoxError>(root.get_volume(owner).await?.unwrap_or_default().home);
        if self.rng.chance(700) {
            let (id, to) = (self.rng.bits().max(1), home(DB).await?);
            let order = VolumeOrder { id, verb: volume_order::Verb::Move.into(), to, ..VolumeOrder::default() };
            // It is refused if the volume is there already, and the simulated disks fail now and then.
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
        self.repeat(&Command::RestoreAll { allows_mix: !is_together }).await?;
        self.must(&Command::Start).await?;
        for (owner, backup) in backups {
            let found = self.ledger.bank().last_start(owner).map(|start| start.accounts);
            if found != Some(backup.accounts) {
                return Err(format!("{owner} has found {found:?}, and its backup has {:?}", backup.accounts).into());
            }
        }
        if !self.has_copy(&replaced) {
            return Err(format!("the restore has not kept {replaced} aside").into());
        }
        self.expect_live(self.live.clone()).await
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

    async fn expect_no_change(&mut self, command: &Command, succeeds: bool) -> Result<(), BoxError> {
        let versions = async |client: &Client| {
            let jobs = crate::oracle::jobs::list(client).await?.into_iter().filter_map(|summary| summary.job);
            Ok::<_, BoxError>(Vec::from_iter(jobs.map(|job| (job.name, job.version, job.runs, job.stopped))))
        };
        let before = versions(&self.users[0].root).await?;
        let result = self.finish(0, command).await?;
        let after = versions(&self.users[0].root).await?;
        if result.is_ok() != succeeds || after != before {
            return Err(format!("{command:?} has ended with {result:?}, and {before:?} became {after:?}").into());
        }
        Ok(())
    }

    /// The site serves a release, at its host name, from its data, and with backups.
    async fn expect_live(&mut self, release: Release) -> Result<(), BoxError> {
        let served = self.until("the site does not serve its release", || self.serves(&release)).await;
        served.map_err(|why| {
            format!(
                "{why}: {release:?}, and not {:?}",
                ["shop-db", "shop-web", "shop-proxy"].map(|job| self.labels(job))
            )
        })?;
        let found = self.db_volume();
        if self.volume.is_some() && found != self.volume {
            let what = format!("the database has started on {found:?}, and its data is on {:?}", self.volume);
            self.ledger.violations.add("no data is destroyed without an order", what);
        }
        if !self.is_routed().await? || !self.has_backups().await? {
            return Err(format!("the route or the backups are lost with {release:?}").into());
        }
        self.volume = found;
        self.live = release;
        Ok(())
    }

    async fn await_problem(&self, is_expected: bool) -> Result<(), BoxError> {
        let patience = Patience::begin(SETTLED_MAX);
        let client = &self.users[0].root;
        while client.overview(false).await?.problems.iter().any(|it| it.kind == "drop_unconfirmed") != is_expected {
            patience.pause("an unconfirmed drop is a problem until it is undone; that does not hold").await?;
        }
        Ok(())
    }

    async fn until(&self, failure: &str, holds: impl Fn() -> bool) -> Result<(), BoxError> {
        let patience = Patience::begin(SETTLED_MAX);
        while !holds() {
            patience.pause(failure).await?;
        }
        Ok(())
    }

    fn serves(&self, Release { db, web, proxy, .. }: &Release) -> bool {
        self.labels("shop-db") == [db.clone()].into()
            && self.labels("shop-web") == [web.clone()].into()
            && self.labels("shop-proxy") == proxy.iter().cloned().collect()
    }

    fn labels(&self, job: &str) -> BTreeSet<String> {
        self.ledger.served().of_job(job).into_iter().map(|(_, answer)| answer.label).collect()
    }

    fn hosts_of(&self, job: &str) -> BTreeSet<HostId> {
        self.ledger.served().of_job(job).into_iter().map(|((host, _), _)| host).collect()
    }

    fn port_host(&self) -> Option<HostId> {
        self.hosts.iter().map(|host| host.id).find(|host| self.ledger.served().call((*host, PORT)).is_some())
    }

    fn db_volume(&self) -> Option<String> {
        self.ledger.bank().last_start(DB).map(|start| start.volume)
    }

    fn has_copy(&self, volume: &str) -> bool {
        self.hosts.iter().flat_map(|host| host.launcher.copies()).any(|copy| copy.name == volume)
    }

    fn backups(&self) -> usize {
        self.ledger.repositories().backups_of(DB).len()
    }

    async fn is_routed(&self) -> Result<bool, BoxError> {
        let routes = self.users[0].root.list_routes().await?.routes;
        Ok(routes.iter().flat_map(|route| &route.claim).any(|claim| claim.host == SITE))
    }

    async fn has_backups(&self) -> Result<bool, BoxError> {
        let spec = self.users[0].root.get_job("shop-db").await?.versions.pop().and_then(|version| version.spec);
        Ok(spec.and_then(|spec| spec.backup).is_some_and(|policy| policy.repository == REPOSITORY))
    }
}
