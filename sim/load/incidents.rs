//! Load: in some runs, an operator on call for a small cluster of its own. The drill breaks one thing, and so knows the true
//! cause and its time. The oracle is what the operator reads a minute later, and what the webhook's receiver has got.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::NodeId;
use cairn_model::io::{BoxError, Handler, Io, RngStream};
use cairn_model::proto::v1::{JobSpec, Problem};
use cairn_model::rules::member::is_server;
use cairn_model::rules::{publish, task};
use cairn_node::{Origin, Role};
use cairn_sdk::client::Client;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde_json::Value;
use tonic::body::Body;

use super::Load;
use super::restores::boot;
use super::services::specs::{CRASHES, GOOD, MANY, SICK, version};
use super::volume_backups::bank;
use crate::host::timer::sleep;
use crate::host::world::{CLEAN_CUT, Down, Host};
use crate::oracle::jobs::Patience;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const SERVERS: usize = 3;
const PATIENCE: Duration = Duration::from_secs(180);
/// What has been broken for this long must be listed.
const LISTED_AFTER: Duration = Duration::from_secs(60);
/// An instance that never becomes healthy is first given this long to start.
const START_GRACE: Duration = Duration::from_secs(60);
/// The calendar follows the servers' clocks only this closely.
const CALENDAR_SLACK_MS: u64 = 5_000;
/// The service that is broken by a deploy.
const NEW: &str = "new";

#[derive(Clone, Copy, Debug)]
enum Incident {
    /// The worker with the database's volume loses its power.
    LostVolume,
    LostServer,
    LostQuorum,
    CrashingDeploy,
    SickDeploy,
}

pub(crate) struct Incidents;

#[async_trait(?Send)]
impl Load for Incidents {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Incidents) {
            return Ok(());
        }
        let (world, ledger) = (&run.cluster.world, Arc::default());
        let hosts = Vec::from_iter((0..SERVERS + 2).map(|_| world.host_with(Arc::clone(&ledger))));
        hosts.iter().for_each(|host| host.clock.sync_with(&hosts[0].clock));
        let receiver = world.host();
        let messages = receive(&receiver, run.rng("receiver of problems"));
        let operator = world.host();
        operator.clock.sync_with(&hosts[0].clock);
        let (io, node) = operator.boot();
        let client =
            Client::new(io.clone(), &Vec::from_iter(hosts[..SERVERS].iter().map(|host| host.address(0))), PATIENCE);
        let drill = Drill { hosts: hosts.clone(), io, client, messages };
        let mut rng = run.rng("operator on call");
        let drill = node.spawn(async move {
            use Incident::*;
            let incident = *rng.pick(&[LostVolume, LostVolume, LostServer, LostQuorum, CrashingDeploy, SickDeploy]);
            let result = drill.run(incident, &format!("http://{}/hook", receiver.address(0)), &mut rng).await;
            drill.hosts.iter().for_each(|host| host.down(Down::Power(CLEAN_CUT)));
            result.map_err(|why| format!("the operator is not told what is broken: {incident:?}: {why}"))
        });
        run.cluster.drill_under_brief_faults(&hosts, run.ask(drill)).await
    }
}

/// Starts a receiver that is often busy, and returns the messages that it takes.
fn receive(host: &Arc<Host>, rng: RngStream) -> Arc<Mutex<Vec<Value>>> {
    let messages = Arc::<Mutex<Vec<Value>>>::default();
    let (taken, rng) = (messages.clone(), Mutex::new(rng));
    let handler: Handler = Arc::new(move |request| {
        let (taken, is_busy) = (taken.clone(), rng.lock().unwrap().chance(200));
        Box::pin(async move {
            let mut response = http::Response::new(Body::empty());
            match request.into_body().collect().await {
                Ok(body) if !is_busy => taken.lock().unwrap().push(serde_json::from_slice(&body.to_bytes()).unwrap()),
                Ok(_) | Err(_) => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
            }
            response
        })
    });
    let ((io, node), address) = (host.boot(), host.address(0));
    node.spawn(async move {
        let listener = io.network.bind(&address).await.expect("the address is this program's");
        listener.serve_on(0, handler, Box::pin(std::future::pending())).await
    });
    messages
}

struct Drill {
    /// The servers, and then the workers.
    hosts: Vec<Arc<Host>>,
    io: Io,
    client: Client,
    messages: Arc<Mutex<Vec<Value>>>,
}

fn expect(holds: bool, what: &str, problems: &[Problem]) -> Result<(), BoxError> {
    if holds { Ok(()) } else { Err(format!("{what}; the problems are {problems:?}").into()) }
}

impl Drill {
    fn boot(&self, at: usize) {
        let seeds = Vec::from_iter(self.hosts[..SERVERS].iter().map(|host| host.address(0)));
        let origin = if at == 0 { Origin::Bootstrap } else { Origin::Join(seeds) };
        boot(&self.hosts[at], if at < SERVERS { Role::Server } else { Role::Worker }, origin);
    }

    async fn run(&self, incident: Incident, webhook: &str, rng: &mut RngStream) -> Result<(), BoxError> {
        (0..self.hosts.len()).for_each(|at| self.boot(at));
        sleep(Duration::from_secs(20)).await;
        self.client.set_webhook(webhook).await?;
        self.deploy(version(MANY, GOOD, "1")).await?;
        let home = self.deploy(bank("db", "1", None)).await?;
        self.until_nothing_is_listed().await?;
        sleep(Duration::from_millis(rng.range(0, 10_000))).await;

        let broken_ms = self.now_ms();
        let (id, patience) = self.cause(incident, home, rng).await?;
        sleep(patience).await;
        let problems = self.client.overview(false).await?.problems;
        let first = problems.first().filter(|first| first.id == id).cloned();
        let first = first.ok_or_else(|| format!("{id} is not the first of {problems:?}"))?;
        // The operator has not looked before, so a start of just now shows that the cluster has not either.
        let starts = broken_ms - CALENDAR_SLACK_MS..self.now_ms() - 2 * CALENDAR_SLACK_MS;
        expect(starts.contains(&first.since_ms), &format!("it has begun within {starts:?}"), &problems)?;
        Self::check_advice(incident, &problems)?;

        if !matches!(incident, Incident::LostQuorum) {
            let leader = self.place_of(self.client.status().await?.leader).await?;
            self.hosts[leader].down(Down::Kill);
            sleep(Duration::from_millis(rng.range(0, 5_000))).await;
            self.boot(leader);
            sleep(Duration::from_secs(40)).await;
            let problems = self.client.overview(false).await?.problems;
            let is_same = |it: &Problem| it.id == id && it.since_ms == first.since_ms;
            expect(problems.iter().any(is_same), "an election does not change the start", &problems)?;
        }

        if matches!(incident, Incident::LostVolume) && rng.chance(500) {
            self.give_up_volume(home).await?;
        } else {
            (0..self.hosts.len()).filter(|at| !self.hosts[*at].is_up()).for_each(|at| self.boot(at));
        }
        if matches!(incident, Incident::CrashingDeploy | Incident::SickDeploy) {
            self.deploy(version(NEW, GOOD, "2")).await?;
        }
        self.until_nothing_is_listed().await?;
        // Without a quorum, nothing is recorded.
        let recorded = if matches!(incident, Incident::LostQuorum) { None } else { Some(&*id) };
        self.check_messages(recorded).await?;
        sometimes!("an operator was told of an incident");
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.io.clock.wall().0
    }

    /// Returns the worker of the service's first instance, once that is healthy.
    async fn deploy(&self, spec: JobSpec) -> Result<u64, BoxError> {
        let (name, patience) = (spec.name.clone(), Patience::begin(PATIENCE));
        self.client.put_job(spec, None).await?;
        loop {
            let reply = self.client.get_job(&name).await?;
            let attempt = reply.instances.iter().filter(|it| publish::is_fit(it)).find_map(task::current);
            let is_good = reply.job.as_ref().is_some_and(|job| job.good_version == job.version);
            if is_good && let Some(attempt) = attempt {
                return Ok(attempt.worker);
            }
            patience.pause(&format!("{name} is not healthy")).await?;
        }
    }

    async fn place_of(&self, id: u64) -> Result<usize, BoxError> {
        let members = self.client.status().await?.members;
        let address = members.iter().flat_map(|row| &row.member).find(|it| it.id == id).map(|it| it.address.clone());
        // No leader may be known at this moment. Then any server that is up will do.
        let found = self.hosts.iter().position(|host| Some(host.address(0).to_string()) == address);
        found.or_else(|| self.hosts.iter().position(|host| host.is_up())).ok_or("no host is up".into())
    }

    /// Breaks something. Returns the id of the problem that must come first, and by when.
    async fn cause(&self, incident: Incident, home: u64, rng: &mut RngStream) -> Result<(String, Duration), BoxError> {
        let members = self.client.status().await?.members;
        let mut servers = members.iter().flat_map(|row| &row.member).filter(|it| is_server(it));
        let server = servers.nth(rng.range(0, SERVERS as u64) as usize).ok_or("a server has not joined")?.id;
        Ok(match incident {
            Incident::LostVolume => {
                self.hosts[self.place_of(home).await?].down(Down::Power(CLEAN_CUT));
                (format!("worker_offline/worker/{home}"), LISTED_AFTER)
            }
            Incident::LostServer => {
                self.hosts[self.place_of(server).await?].down(Down::Power(CLEAN_CUT));
                (format!("member_unreachable/member/{server}"), LISTED_AFTER)
            }
            Incident::LostQuorum => {
                let survivor = self.place_of(server).await?;
                (0..SERVERS).filter(|at| *at != survivor).for_each(|at| self.hosts[at].down(Down::Kill));
                ("no_leader/member/".into(), LISTED_AFTER)
            }
            Incident::CrashingDeploy => {
                self.client.put_job(version(NEW, CRASHES, "1"), None).await?;
                (format!("service_degraded/job/{NEW}"), LISTED_AFTER)
            }
            Incident::SickDeploy => {
                self.client.put_job(version(NEW, SICK, "1"), None).await?;
                (format!("service_degraded/job/{NEW}"), START_GRACE + LISTED_AFTER)
            }
        })
    }

    /// Follows the remedy for a disk that is lost. The database is down all along, and must be listed all along.
    async fn give_up_volume(&self, home: u64) -> Result<(), BoxError> {
        self.client.remove_member(NodeId(home)).await?;
        for _ in 0..15 {
            let problems = self.client.overview(false).await?.problems;
            expect(problems.iter().any(|it| it.name == "db"), "a database without its volume is listed", &problems)?;
            sleep(Duration::from_secs(1)).await;
        }
        for volume in self.client.list_volumes().await?.volumes {
            self.client.delete_volume(&volume.name, true).await?;
        }
        Ok(())
    }

    fn check_advice(incident: Incident, problems: &[Problem]) -> Result<(), BoxError> {
        let first = &problems[0];
        // A brief fault may hide a server from one survey.
        let is_flicker = |it: &Problem| it.kind.starts_with("member_") && it.since_ms > first.since_ms;
        let is_explained = |it: &Problem| it.caused_by == first.id || is_flicker(it);
        expect(problems[1..].iter().all(is_explained), "one cause explains all", problems)?;
        expect(
            problems.iter().all(|it| !it.remedy.is_empty() && !it.effect.is_empty()),
            "each has a remedy",
            problems,
        )?;
        let is_of_deploy = matches!(incident, Incident::CrashingDeploy | Incident::SickDeploy);
        let names_deploy = problems.iter().any(|it| it.deploy.is_some());
        expect(names_deploy == is_of_deploy, "a deploy is named only if it may be the cause", problems)?;
        let is_outage = !matches!(incident, Incident::LostServer);
        expect((first.impact == "outage") == is_outage, "the impact is what users lose", problems)?;
        if matches!(incident, Incident::LostVolume) {
            let is_right = |it: &Problem| it.name == "db" && it.remedy.starts_with("Bring worker");
            expect(problems.iter().any(is_right), "the database's remedy is to bring its worker back", problems)?;
            expect(!first.remedy.contains("cluster remove"), "a worker with a volume is not to be removed", problems)?;
        }
        Ok(())
    }

    async fn until_nothing_is_listed(&self) -> Result<(), BoxError> {
        let patience = Patience::begin(PATIENCE);
        while let [first, ..] = &*self.client.overview(false).await?.problems {
            patience.pause(&format!("a healthy cluster lists {first:?}")).await?;
        }
        Ok(())
    }

    /// Waits until every start has its end. No message may be lost or late, and only the last one may come again.
    async fn check_messages(&self, wanted: Option<&str>) -> Result<(), BoxError> {
        let patience = Patience::begin(PATIENCE);
        loop {
            let mut messages = self.messages.lock().unwrap().clone();
            messages.dedup();
            let mut events = BTreeMap::<&str, Vec<&str>>::new();
            for (message, before) in messages.iter().skip(1).zip(&messages) {
                if message["number"].as_u64() != before["number"].as_u64().map(|number| number + 1) {
                    return Err(format!("the webhook has got {message} after {before}").into());
                }
                let [id, event] =
                    [&message["problem"]["id"], &message["event"]].map(|it| it.as_str().unwrap_or_default());
                let earlier = events.entry(id).or_default();
                if event != "worse" || earlier.last() != Some(&"start") {
                    earlier.push(event);
                }
            }
            let is_whole = events.values().all(|events| events.chunks(2).all(|pair| pair == ["start", "end"]));
            let is_told = wanted.is_none_or(|id| events.get(id).is_some_and(|events| events.len() == 2));
            if is_whole && is_told && messages.first().is_some_and(|first| first["event"] == "test") {
                return Ok(());
            }
            patience
                .pause(&format!("the webhook has got {events:?}, and not one start and one end of {wanted:?}"))
                .await?;
        }
    }
}
