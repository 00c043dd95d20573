//! Load: in some runs, an operator who takes sites live on a small cluster of its own. Its CA fails, leaders die in the middle
//! of their calls, DNS is wrong, and a machine reboots. The oracle is a visitor that reads each proxy's configuration, and
//! the CA's books.

mod teams;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{
    AcmeSettings, JobSpec, JobStep, Port, Proxy, Resources, Route, Service, TaskOptions, TaskSpec, Template,
};
use cairn_model::proto::v1::{DomainGrant, Namespace, change_access};
use cairn_model::rules::route::{PROXY_JOB, PROXY_NAMESPACE};
use cairn_node::{NodeBuilder, Origin};
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::services::specs::parts;
use crate::host::authority::{self, Authority, LIFE_MS, SimIssuer, configuration};
use crate::host::sealing::SimKeys;
use crate::host::timer::sleep;
use crate::host::world::{CLEAN_CUT, Down, Host};
use crate::oracle::disks::check_secrets;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

/// The CA has accidents with the first. The DNS of the second is corrected late, and that of the third never.
const SHOP: &str = "shop.test";
const LATE: &str = "late.test";
const WRONG: &str = "wrong.test";
const OWN: &str = "own.test";

const SECOND_BACKOFF: Duration = Duration::from_secs(5 * 60);

pub(crate) struct Sites;

#[async_trait(?Send)]
impl Load for Sites {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Sites) {
            return Ok(());
        }
        let (hosts, drill) = start(run);
        run.cluster.drill_under_brief_faults(&hosts, run.ask(drill)).await
    }
}

fn start(run: &Run) -> (Vec<Arc<Host>>, madsim::task::JoinHandle<Result<(), String>>) {
    let world = &run.cluster.world;
    let ledger = Arc::default();
    let hosts = Vec::from_iter((0..3).map(|_| world.host_with(Arc::clone(&ledger))));
    for host in &hosts {
        host.clock.sync_with(&hosts[0].clock);
        host.launcher.paths.get_or_init(Arc::default);
    }
    let (io, node) = world.host().boot();
    let client = Client::new(io, &Vec::from_iter(hosts.iter().map(|host| host.address(0))), Duration::from_secs(120));
    let authority = Authority::new(hosts.clone(), run.rng("authority"));
    let drill = Drill { authority, hosts, client, is_patient: run.rng("operator of sites").chance(500) };
    let mut rng = run.rng("teams of sites");
    let (world, hosts) = (world.clone(), drill.hosts.clone());
    let drill = node.spawn(async move {
        let result = drill.run(&mut rng).await.map_err(|why| format!("a site does not go live: {why}"));
        for violation in drill.authority.books().violations.drain(..) {
            world.ledger.violations.add("a CA's limits are kept", violation);
        }
        drill.hosts.iter().for_each(|host| host.down(Down::Power(CLEAN_CUT)));
        drill.hosts.iter().for_each(|host| check_secrets(host.id, &*host.disk.boot(), &world.ledger.violations));
        result
    });
    (hosts, drill)
}

struct Drill {
    hosts: Vec<Arc<Host>>,
    authority: Arc<Authority>,
    client: Client,
    /// The operator leaves it to the cluster to try again after the CA's accidents.
    is_patient: bool,
}

fn service(name: &str, service: Service, options: TaskOptions) -> JobSpec {
    let task = Some(TaskSpec { command: ["sim", "1000000000", "0"].map(String::from).into(), ..TaskSpec::default() });
    let steps = vec![JobStep { task, options: Some(options), ..JobStep::default() }];
    JobSpec { name: name.into(), steps, service: Some(service), ..JobSpec::default() }
}

fn site(name: &str, hosts: &[&str], port: u32) -> JobSpec {
    let route = |host: &&str| {
        let certificate = if *host == OWN { "own" } else { "" }.into();
        Route { hosts: vec![(*host).into()], certificate, ..Route::default() }
    };
    let options = TaskOptions { ports: vec![Port { name: "http".into(), number: port }], ..TaskOptions::default() };
    service(name, Service { count: 1, routes: hosts.iter().map(route).collect(), ..Service::default() }, options)
}

fn proxy() -> JobSpec {
    let options = TaskOptions {
        ports: [("http", 80), ("https", 443), ("challenges", 0)]
            .map(|(name, number)| Port { name: name.into(), number })
            .into(),
        templates: vec![Template {
            name: "traefik.yml".into(),
            on_change: OnChange::Restart.into(),
            ..Template::default()
        }],
        proxy: Some(Proxy::default()),
        ..TaskOptions::default()
    };
    let acme = Some(AcmeSettings {
        email: "ops@shop.test".into(),
        directory: "https://ca.test".into(),
        authorities: String::new(),
    });
    let spec = service(PROXY_JOB, Service { on_all_workers: true, ..Service::default() }, options);
    JobSpec { acme, ..with_cpu(spec, 100) }
}

fn with_cpu(mut spec: JobSpec, cpu_milli: u64) -> JobSpec {
    parts(&mut spec).1.resources = Some(Resources { cpu_milli, ..Resources::default() });
    spec
}

fn refused<T>(result: Result<T, ClientError>, what: &str) -> Result<(), BoxError> {
    if matches!(result, Err(ClientError::Rejected(_))) { Ok(()) } else { Err(format!("{what} is not refused").into()) }
}

impl Drill {
    fn boot(&self, server: usize) {
        let host = &self.hosts[server];
        let (io, node) = host.boot();
        let origin = if server == 0 { Origin::Bootstrap } else { Origin::Join(vec![self.hosts[0].address(0)]) };
        let issuer = Arc::new(SimIssuer { authority: self.authority.clone(), server });
        let builder =
            NodeBuilder::new(io, host.address(0)).origin(origin).sealing_keys(Arc::<SimKeys>::default()).issuer(issuer);
        node.spawn(async move {
            let _node = builder.start().await.expect("a node of the drill starts");
            std::future::pending::<()>().await;
        });
    }

    /// Waits for a condition. Meanwhile an impatient operator asks for retries all the time, and the CA's victims die.
    async fn until(&self, seconds: u64, what: &str, holds: impl Fn(&str) -> bool) -> Result<(), BoxError> {
        let mut problems = String::new();
        let mut polls = seconds / 2;
        while polls > 0 {
            polls -= 1;
            // A leader was replaced before it had stored its account or its order. That costs an attempt.
            if polls == 0 && !std::mem::take(&mut self.authority.books().unpolled).is_empty() {
                polls = SECOND_BACKOFF.as_secs() / 2;
            }
            let victim = self.authority.books().victim.take();
            if let Some(server) = victim {
                self.hosts[server].down(Down::Kill);
                sleep(Duration::from_secs(3)).await;
                self.boot(server);
            }
            problems = format!("{:?}", self.client.overview(false).await?.problems);
            if holds(&problems) {
                return Ok(());
            }
            if !self.is_patient {
                for host in [SHOP, WRONG] {
                    let _ = self.client.change_routes(Change::Retry(host.into())).await;
                }
            }
            sleep(Duration::from_secs(2)).await;
        }
        Err(format!("not within {seconds} s: {what}; the problems are {problems}").into())
    }

    /// Whether every proxy shows a valid certificate for a host, which was issued at `since_ms` or later.
    fn is_secure(&self, host: &str, since_ms: u64) -> bool {
        self.hosts.iter().map(|proxy| configuration(proxy)).all(|configuration| {
            let pairs = configuration["tls"]["certificates"].as_array().into_iter().flatten();
            let mut all = pairs
                .filter_map(|pair| authority::read(&[pair["certFile"].as_str()?, pair["keyFile"].as_str()?].concat()));
            all.any(|it| {
                it.names == [host]
                    && it.error.is_empty()
                    && it.not_before_ms >= since_ms
                    && it.not_after_ms > self.authority.now_ms()
            })
        })
    }

    /// The machines to which one proxy sends the requests of the site with the fixed port.
    fn backends(&self, proxy: usize) -> Vec<usize> {
        let services = configuration(&self.hosts[proxy])["http"]["services"].to_string();
        (0..self.hosts.len())
            .filter(|at| services.contains(&format!("//{}:8000", self.hosts[*at].address(0).host())))
            .collect()
    }

    async fn run(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        (0..self.hosts.len()).for_each(|server| self.boot(server));
        sleep(Duration::from_secs(10)).await;
        self.client.change_access(change_access::Change::CreateNamespace(Namespace::new(PROXY_NAMESPACE))).await?;
        self.open().await?;
        self.guard_hosts().await?;
        self.reboot().await?;
        self.close_firewall().await?;
        self.renew().await?;
        self.compete(rng).await
    }

    async fn open(&self) -> Result<(), BoxError> {
        self.authority.books().misdirected.extend([LATE, WRONG].map(String::from));
        self.authority.books().accidents.extend([(String::new(), 1), (SHOP.into(), 2)]);
        self.client.put_job(site("web", &[SHOP, LATE, WRONG], 8_000), None).await?;
        self.until(30, "a route without a proxy is a problem", |problems| problems.contains("route_unserved")).await?;
        self.client.put_job(proxy(), None).await?;
        // The backoffs after two accidents are a minute and five.
        let backoffs = if self.is_patient { 60 + SECOND_BACKOFF.as_secs() } else { 0 };
        self.until(200 + backoffs, "the shop has a certificate", |_| self.is_secure(SHOP, 0)).await?;
        self.until(120, "a problem quotes the CA", |problems| problems.contains("late.test does not answer")).await?;

        // After a second failure, the backoff is five minutes.
        self.client.change_routes(Change::Retry(LATE.into())).await?;
        let failures = || self.authority.books().failed_validations.iter().filter(|host| *host == LATE).count();
        self.until(60, "a retry reaches the CA", |_| failures() >= 2).await?;
        self.authority.books().misdirected.remove(LATE);
        self.until(60, "corrected DNS brings a certificate", |_| self.is_secure(LATE, 0)).await
    }

    async fn guard_hosts(&self) -> Result<(), BoxError> {
        let client = &self.client;
        refused(client.put_job(site("thief", &[SHOP], 0), None).await, "a second owner")?;
        let pem = |host| authority::certificate(host, self.authority.now_ms(), &authority::key(0)) + &authority::key(0);
        client.set_secret("own", pem(OWN)).await?;
        let grant = DomainGrant { domain: OWN.into(), namespace: PROXY_NAMESPACE.into() };
        client.change_routes(Change::Grant(grant.clone())).await?;
        refused(client.put_job(site("own", &[OWN], 0), None).await, "another namespace's domain")?;
        client.change_routes(Change::Revoke(grant)).await?;
        client.put_job(site("own", &[OWN], 0), None).await?;
        refused(client.set_secret("own", pem(SHOP)).await, "another host's certificate")?;
        self.until(30, "a user's certificate is served", |_| self.is_secure(OWN, 0)).await?;

        // The CA notices if the return of a route brings another order.
        client.put_job(site("web", &[SHOP, WRONG], 8_000), None).await?;
        self.until(30, "a route ends", |_| !self.is_secure(LATE, 0)).await?;
        client.put_job(site("own", &[OWN, LATE], 0), None).await?;
        self.until(30, "a route has moved to another job", |_| self.is_secure(LATE, 0)).await
    }

    async fn reboot(&self) -> Result<(), BoxError> {
        self.until(60, "the shop is served", |problems| {
            self.backends(0).len() == 1 && !problems.contains("port_moved")
        })
        .await?;
        let home = self.backends(0)[0];
        let other = (home + 1) % self.hosts.len();
        self.hosts[home].down(Down::Power(CLEAN_CUT));
        let has_moved = || matches!(self.backends(other)[..], [worker] if worker != home);
        self.until(120, "a moved port is a problem", |problems| has_moved() && problems.contains("port_moved")).await?;
        self.boot(home);
        self.until(120, "the port returns", |problems| {
            self.backends(home) == [home] && !problems.contains("port_moved")
        })
        .await
    }

    async fn close_firewall(&self) -> Result<(), BoxError> {
        for is_closed in [true, false] {
            self.hosts[1].launcher.paths.get_or_init(Arc::default).is_closed.store(is_closed, Ordering::Relaxed);
            self.until(30, "a firewall is a problem while it is closed", |it| it.contains("path_broken") == is_closed)
                .await?;
        }
        Ok(())
    }

    async fn renew(&self) -> Result<(), BoxError> {
        let first_ms =
            self.authority.books().issued.iter().find(|(host, _)| host == SHOP).map_or(0, |(_, at_ms)| *at_ms);
        // The second backoff is longer than what is left of a simulated certificate's life.
        self.authority.books().accidents.insert(SHOP.into(), if self.is_patient { 1 } else { 2 });
        // All clocks skip the quiet part of the certificate's life.
        let skipped_ms = (first_ms + LIFE_MS * 2 / 3).saturating_sub(self.authority.now_ms());
        self.hosts.iter().for_each(|host| host.clock.step_wall(skipped_ms.cast_signed()));
        self.until(LIFE_MS / 3_000, "the certificate is renewed", |_| self.is_secure(SHOP, first_ms + 1)).await?;
        sometimes!("a site was served through failures of its CA");
        Ok(())
    }
}
