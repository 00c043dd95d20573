//! The operator of the deployment, which is either two programs at URLs or the versions of a job.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{Address, Token};
use cairn_model::io::{Rng, RngStream};
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{AddDeploymentRequest, JobSpec};
use cairn_sdk::client::{Client, ClientError};

use super::ROLE;
use super::sdk::Program;
use crate::host::timer::sleep;
use crate::host::world::{Down, Host, World};
use crate::load::services::specs::{self, CRASHES_LATE, GOOD};
use crate::oracle::objects::Ledger;

pub(super) const JOB: &str = "handlers";

pub(super) struct Deployer {
    world: Arc<World>,
    ledger: Arc<Ledger>,
    /// The hosts of the URLs; none if it is a job.
    hosts: Vec<Arc<Host>>,
}

/// A version has the same settings wherever it runs.
pub(super) fn program(rng: &Rng, version: &str, ledger: &Arc<Ledger>) -> Program {
    let rng = &mut rng.stream(&format!("deployment {version}"));
    Program {
        version: version.into(),
        protocol: rng.range(6, 8) as u32,
        is_streaming: rng.chance(700),
        has_lazy_state: rng.chance(300),
        inactivity_ms: *rng.pick(&[1, 30, 1_000]),
        ledger: ledger.clone(),
        drill: None,
    }
}

pub(super) fn serve(host: &Arc<Host>, address: Address, program: Program) {
    let (io, node) = host.boot();
    node.spawn(async move {
        let listener = io.network.bind(&address).await.expect("the address is this program's");
        listener.serve_on(0, program.handler(io.clock), Box::pin(std::future::pending())).await
    });
}

fn version(command: &str, label: u64, count: u32) -> JobSpec {
    let mut spec = specs::version(JOB, command, &label.to_string());
    let (service, _, options) = specs::parts(&mut spec);
    (service.deployment, service.count, options.role) = ("http".into(), count, ROLE.into());
    service.update.get_or_insert_default().min_healthy_ms = Some(if command == GOOD { 1_000 } else { 10_000 });
    spec
}

async fn own_deployments(client: &Client) -> Result<Vec<Listed>, ClientError> {
    let mut all = client.deployments().await?;
    all.retain(|listed| listed.deployment.as_ref().is_some_and(|it| it.services != [super::drill::SERVICE]));
    Ok(all)
}

impl Deployer {
    pub(super) fn start(world: &Arc<World>, ledger: &Arc<Ledger>, is_job: bool) -> Arc<Self> {
        let hosts = (0..if is_job { 0 } else { 2 }).map(|_| world.host()).collect();
        let deployer = Arc::new(Self { world: world.clone(), ledger: ledger.clone(), hosts });
        deployer.boot_all();
        deployer
    }

    pub(super) fn is_job(&self) -> bool {
        self.hosts.is_empty()
    }

    pub(super) fn boot_all(&self) {
        for host in self.hosts.iter().filter(|host| !host.is_up()) {
            serve(host, host.address(0), program(&self.world.rng, &host.id.to_string(), &self.ledger));
        }
    }

    /// Has the job's instances listen for as long as they run.
    pub(super) async fn serve_instances(self: Arc<Self>) {
        let mut processes: BTreeMap<Token, Arc<Host>> = BTreeMap::new();
        loop {
            let running = self.world.ledger.served().of_job(JOB);
            let has_ended = |token: &Token, _: &mut _| running.iter().all(|(_, answer)| answer.token != *token);
            processes.extract_if(.., has_ended).for_each(|(_, process)| process.down(Down::Kill));
            for ((host, port), answer) in running {
                processes.entry(answer.token).or_insert_with(|| {
                    let (process, address) = (self.world.host(), format!("machine-{host}:{port}"));
                    let program = program(&self.world.rng, &answer.label, &self.ledger);
                    serve(&process, address.parse().expect("a host and a port"), program);
                    process
                });
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Deploys a version that works.
    pub(super) async fn deploy(&self, client: &Client, rng: &mut RngStream) -> Result<(), ClientError> {
        if self.is_job() {
            return client.put_job(version(GOOD, rng.range(0, 4), rng.range(1, 3) as u32), None).await.map(drop);
        }
        let url = format!("http://{}", rng.pick(&self.hosts).address(0));
        client
            .add_deployment(AddDeploymentRequest {
                url,
                role: Some(ROLE.into()),
                force: rng.chance(700),
                ..Default::default()
            })
            .await
            .map(drop)
    }

    pub(super) async fn act(&self, client: &Client, rng: &mut RngStream) -> Result<(), ClientError> {
        match (rng.range(0, 8), self.is_job()) {
            (0..=2, false) => {
                rng.pick(&self.hosts).down(Down::Kill);
                client.pause(Duration::from_millis(rng.range(0, 3_000))).await;
                self.boot_all();
                Ok(())
            }
            (3, false) => match &own_deployments(client).await?[..] {
                [older, _, ..] => {
                    client.remove_deployment(older.deployment.clone().unwrap_or_default().id, false).await.map(drop)
                }
                _ => Ok(()),
            },
            (0, true) => client.put_job(version(CRASHES_LATE, 9, 1), None).await.map(drop),
            (1, true) => client.control_job(JOB, Verb::Restart).await.map(drop),
            (2, true) => {
                // Then old versions have runs, and no instances.
                client.stop_job(JOB, false).await?;
                self.deploy(client, rng).await
            }
            _ => self.deploy(client, rng).await,
        }
    }
}
