//! Two teams share the proxy. The first one wants every port, all room, every order and its neighbour's host, and its
//! programs quote their secrets. The second team's site must not notice.

use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{
    DomainGrant, HealthCheck, HealthProgram, JobSpec, Namespace, Secret, Template, WorkerStatus, change_access,
};

use super::{Drill, site, with_cpu};
use crate::host::authority::configuration;
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::load::services::specs::{CRASHES_LATE, SICK, parts};
use crate::oracle::disks::SECRET;

/// The second team's, within the first team's domain.
const PAY: &str = "pay.teams.test";

/// A service of the first team that has a secret in a variable and in a file.
fn talker(name: &str, command: &str, on_change: OnChange) -> JobSpec {
    let mut spec = site(name, &[], 0);
    let (_, task, options) = parts(&mut spec);
    task.command = command.split(' ').map(String::from).collect();
    let way = Some(Way::Exec(HealthProgram { command: vec!["check".into()] }));
    options.health = Some(HealthCheck { way, ..HealthCheck::default() });
    options.secrets.push(Secret { variable: "PASSWORD".into(), name: "db".into(), ..Secret::default() });
    options.templates.push(Template {
        name: "file".into(),
        text: "{{ secret('db') }}".into(),
        secrets: vec!["db".into()],
        on_change: on_change.into(),
        signal: if on_change == OnChange::Signal { "HUP" } else { "" }.into(),
        ..Template::default()
    });
    spec
}

impl Drill {
    pub(super) async fn compete(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        for (namespace, domain) in [("a", "teams.test"), ("b", PAY)] {
            self.client.change_access(change_access::Change::CreateNamespace(Namespace::new(namespace))).await?;
            let grant = DomainGrant { domain: domain.into(), namespace: namespace.into() };
            self.client.change_routes(Change::Grant(grant)).await?;
        }
        let mut wildcard = site("a:previews", &["*.teams.test"], 0);
        parts(&mut wildcard).0.routes[0].is_plain = true;
        self.client.put_job(wildcard, None).await?;
        self.until(60, "a wildcard is served", |_| self.rules().iter().any(|rule| rule.contains("teams[.]test")))
            .await?;
        let has_pay = |rule: &&String| rule.contains("teams[.]test") && !rule.contains(&format!("!Host(`{PAY}`)"));
        if let Some(rule) = self.rules().iter().find(has_pay) {
            return Err(format!("the first team gets the requests for {PAY}: {rule}").into());
        }
        match rng.range(0, 3) {
            0 => self.want_room(rng).await,
            1 => self.want_orders(rng).await,
            _ => self.quote_secrets(rng).await,
        }
    }

    /// The rules of all proxies.
    fn rules(&self) -> Vec<String> {
        let mut rules = Vec::new();
        for configuration in self.hosts.iter().map(|host| configuration(host)) {
            let routers = configuration["http"]["routers"].as_object().into_iter().flat_map(|all| all.values());
            rules.extend(routers.filter_map(|router| router["rule"].as_str()).map(String::from));
        }
        rules
    }

    /// The proxy leaves its workers for a while, and must be able to return.
    async fn want_room(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        let greedy = match rng.range(0, 3) {
            0 => with_cpu(site("a:greedy", &[], 0), 950),
            _ => site("a:greedy", &[], *rng.pick(&[80, 443])),
        };
        self.client.put_job(greedy, None).await?;
        let served = || self.hosts.iter().filter(|host| !configuration(host).is_null()).count();
        if rng.chance(600) {
            let worker = NodeId(rng.pick(&self.client.list_workers().await?).id);
            self.client.set_worker_status(worker, WorkerStatus::Draining).await?;
            self.until(120, "a drained worker has no proxy", |_| served() < self.hosts.len()).await?;
            sleep(Duration::from_millis(rng.range(0, 5_000))).await;
            self.client.set_worker_status(worker, WorkerStatus::Online).await?;
        } else {
            let server = rng.range(0, self.hosts.len() as u64) as usize;
            self.hosts[server].down(Down::Power(super::CLEAN_CUT));
            sleep(Duration::from_millis(rng.range(0, 60_000))).await;
            self.boot(server);
        }
        self.until(120, "every worker has its proxy again", |_| served() == self.hosts.len()).await
    }

    async fn want_orders(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        for job in 0..3 {
            let hosts = Vec::from_iter((0..50).map(|number| format!("c{job}-{number}.teams.test")));
            self.authority.books().misdirected.extend(hosts.clone());
            let hosts = Vec::from_iter(hosts.iter().map(String::as_str));
            self.client.put_job(site(&format!("a:customers{job}"), &hosts, 0), None).await?;
        }
        sleep(Duration::from_secs(rng.range(0, 90))).await;
        self.client.put_job(site("b:pay", &[PAY], 0), None).await?;
        // An election may cost the first attempt, after which the backoff is a minute.
        self.until(100, "the second team has its certificate", |_| self.is_secure(PAY, 0)).await
    }

    /// The oracle reads the servers' disks at the end.
    async fn quote_secrets(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        self.client.set_secret("a:db", format!("{SECRET} {}", rng.bits())).await?;
        for (name, command) in [("a:sick", SICK), ("a:crashes", CRASHES_LATE)] {
            let mut spec = talker(name, command, *rng.pick(&[OnChange::Nothing, OnChange::Signal]));
            if rng.chance(500) {
                parts(&mut spec).2.volumes.push("data".into());
            }
            self.client.put_job(spec, None).await?;
        }
        for _ in 0..6 {
            sleep(Duration::from_millis(rng.range(0, 10_000))).await;
            if rng.chance(600) {
                self.client.set_secret("a:db", format!("{SECRET} {}", rng.bits())).await?;
            } else {
                let server = rng.range(0, self.hosts.len() as u64) as usize;
                self.hosts[server].down(Down::Kill);
                self.boot(server);
            }
        }
        self.until(60, "a failure is reported", |it| it.contains("cannot log in") || it.contains("not quoted")).await
    }
}
