//! Load and oracle: in some runs, two users operate a Compose project on a small cluster of their own, with the procedures that
//! the command line runs. Commands are killed at any point, run beside each other, and get files with mistakes. In half of
//! the runs, the users may only deploy. In some, the workers have a separate server, which may be restored with a hold.
//!
//! The oracle calls the programs, and looks at the hosts' disks and into the repository:
//!
//! - No data is destroyed without an order that says so.
//! - A repeat finishes the job, and a corrected file always deploys.
//! - A command that has succeeded has done what it says, and one that is refused has changed nothing.

mod files;
mod incidents;
mod user;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Io, RngStream};
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{CreateToken, NamespaceGrant, NamespacePermission};
use cairn_model::rules::task;
use cairn_node::{Origin, Role};
use cairn_sdk::client::Client;
use futures_util::future::{Either, select};

use self::files::{PORT, REPOSITORY, Release, SITE};
use self::user::{Command, DB, Flags, User};
use super::Load;
use super::restores::boot;
use super::users::add_role;
use crate::host::network::HostId;
use crate::host::timer::{sleep, timeout};
use crate::host::workstation::{SimWorkstation, locally};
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
        let servers = Vec::from_iter((0..if rng.chance(500) { 2 } else { 0 }).map(|_| world.host_with(ledger.clone())));
        let endpoints =
            Vec::from_iter(if servers.is_empty() { &hosts } else { &servers }.iter().map(|it| it.address(0)));
        let users = ["ann", "bob"].map(|name| User {
            client: Client::new(io.clone(), &endpoints, CALL_MAX),
            root: Client::new(io.clone(), &endpoints, CALL_MAX),
            workstation: SimWorkstation::new(name, world.trace.clone()),
            has_docker_defaults,
        });
        let all = [&hosts[..], &servers].concat();
        let mut drill = Drill {
            io,
            hosts,
            servers,
            endpoints,
            ledger,
            users,
            is_limited: false,
            rng,
            live: Release::first(),
            volume: None,
        };
        let operate = move || async move {
            let result = drill.run().await.map_err(|why| format!("a project is not operated safely: {why}"));
            for violation in drill.ledger.violations.all() {
                world.ledger.violations.add(violation.oracle, violation.what);
            }
            drill.hosts.iter().chain(&drill.servers).for_each(|host| host.down(Down::Power(CLEAN_CUT)));
            result
        };
        run.cluster.drill_under_brief_faults(&all, run.ask(node.spawn(locally(operate)))).await
    }
}

struct Drill {
    io: Io,
    hosts: Vec<Arc<Host>>,
    /// The separate server, and the host that can replace it once. Without these, the workers are the servers.
    servers: Vec<Arc<Host>>,
    endpoints: Vec<Address>,
    ledger: Arc<Ledger>,
    users: [User; 2],
    /// The users have tokens of the role that may only deploy.
    is_limited: bool,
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
        let (first, role) = self.servers.first().map_or((&self.hosts[0], Role::default()), |it| (it, Role::Server));
        boot(first, role, Origin::Bootstrap);
        let role = if self.servers.is_empty() { Role::default() } else { Role::Worker };
        for host in self.hosts.iter().filter(|host| host.id != first.id) {
            boot(host, role, Origin::Join(vec![first.address(0)]));
        }
        sleep(Duration::from_secs(10)).await;
        // Only root may route a host for the first time.
        self.deploy(Release::first()).await?;
        if self.rng.chance(500) {
            self.limit_users().await?;
        }
        for _ in 0..INCIDENTS {
            let incident = *self.rng.pick(&incidents::ALL);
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
        self.is_limited = true;
        self.issue_tokens().await
    }

    async fn issue_tokens(&mut self) -> Result<(), BoxError> {
        let root = self.users[0].root.clone();
        for user in &mut self.users {
            let create = CreateToken { role: ROLE.into(), ..CreateToken::default() };
            let token = root.change_access(Change::CreateToken(create)).await?.secret;
            user.client = Client::new(self.io.clone().with_tokens(token.parse()?), &self.endpoints, CALL_MAX);
        }
        Ok(())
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
        let user = &self.users[1];
        match select(pin!(user.workstation.await_any_point(&mut self.rng)), pin!(user.run(command))).await {
            Either::Left(_) => {
                sometimes!("a procedure of the command line was killed");
                None
            }
            Either::Right((result, _)) => Some(result.is_ok()),
        }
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
