//! Load and oracle: an operator repairs a failing call through the admin port, while faults go on.
//!
//! Two deployments have the same service, and the newer one always throws. The call must keep its pauses, stay on the
//! newer one, rest while it is paused, and end when it is moved or killed.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::{Clock, Handler, Io, RngStream};
use cairn_model::proto::v1::{Run, RunState};
use cairn_sdk::client::Client;
use serde_json::{Value, json};

use super::deployer::{program, serve};
use super::sdk::Program;
use crate::cluster::Cluster;
use crate::host::timer::sleep;
use crate::host::world::{Host, World};
use crate::load::http::exchange;
use crate::oracle::objects::Ledger;
use crate::oracle::timers::{NOT_EARLY, Timers};

pub(crate) const SERVICE: &str = "Drill";
const PAUSE_MS: u64 = 6_000;
const POLL: Duration = Duration::from_millis(500);
const OBEYS: &str = "a call obeys its operator";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    Good,
    Broken,
}

/// The service in a deployment's manifest.
pub(super) fn service() -> Value {
    json!({
        "name": SERVICE, "ty": "SERVICE", "handlers": [{ "name": "run" }], "journalRetention": 7 * 86_400_000,
        "retryPolicyInitialInterval": PAUSE_MS, "retryPolicyMaxInterval": PAUSE_MS, "retryPolicyMaxAttempts": 1_000_000,
    })
}

/// Serves it on a new host, and returns the URL.
pub(crate) fn start_program(world: &Arc<World>, ledger: &Arc<Ledger>, health: Health) -> String {
    serve_on(&world.host(), Program { drill: Some(health), ..program(&world.rng, SERVICE, ledger) })
}

/// Starts a healthy program whose responses begin before its handlers end, and returns its URL.
#[cfg(test)]
pub(crate) fn start_streaming(host: &Arc<Host>, world: &World) -> String {
    let drawn = program(&world.rng, SERVICE, &Arc::default());
    serve_on(host, Program { drill: Some(Health::Good), is_streaming: true, ..drawn })
}

/// The handler of a healthy program on a host with this clock.
pub(in crate::load) fn handler(world: &World, clock: Arc<dyn Clock>) -> Handler {
    Program { drill: Some(Health::Good), ..program(&world.rng, SERVICE, &Arc::default()) }.handler(clock)
}

fn serve_on(host: &Arc<Host>, program: Program) -> String {
    serve(host, host.address(0), program);
    format!("http://{}", host.address(0))
}

pub(super) struct Drill {
    pub(super) io: Io,
    pub(super) client: Client,
    pub(super) cluster: Arc<Cluster>,
    pub(super) ledger: Arc<Ledger>,
    pub(super) rng: RngStream,
}

fn failures(run: &Run) -> u32 {
    run.invocation.as_ref().map_or(0, |it| it.failures)
}

fn has_ended(run: &Run) -> bool {
    !matches!(run.state(), RunState::Running | RunState::Stuck)
}

impl Drill {
    pub(super) async fn run(mut self) {
        let [good, broken] = [Health::Good, Health::Broken]
            .map(|health| json!({ "uri": start_program(&self.cluster.world, &self.ledger, health) }));
        let deployment = self.insist("/deployments", &good, "id").await;
        self.insist("/deployments", &broken, "id").await;
        self.insist("/deployments", &good, "id").await;
        // A registration ends the pauses of the calls that it finds.
        sleep(Duration::from_secs(2)).await;
        let mut timers = Timers::default();
        timers.begin("a retry's pause".into(), PAUSE_MS);
        let id = self.insist(&format!("/{SERVICE}/run/send"), &Value::Null, "invocationId").await;
        let failing = self.until(&id, None, |run| failures(run) >= 2).await;
        if has_ended(&failing) {
            return self.ledger.violations.add(OBEYS, format!("an old URL has taken a call back: {failing:?}"));
        }
        timers.end("a retry's pause").into_iter().for_each(|what| self.ledger.violations.add(NOT_EARLY, what));

        let paused = self.until(&id, Some("pause"), |run| run.state() == RunState::Stuck).await;
        sleep(Duration::from_millis(PAUSE_MS + 1_000)).await;
        let later = self.until(&id, None, |_| true).await;
        if !later.is_paused || failures(&later) != failures(&paused) {
            self.ledger.violations.add(OBEYS, format!("{paused:?} has gone on: {later:?}"));
        }

        let moves = self.rng.chance(700);
        let verb = if moves { format!("resume?deployment={deployment}") } else { "kill".into() };
        let ended = self.until(&id, Some(&verb), |_| false).await;
        if (ended.state() == RunState::Succeeded) != moves {
            self.ledger.violations.add(OBEYS, format!("after {verb}: {ended:?}"));
        }
    }

    async fn request(&mut self, method: &str, path: &str, body: &Value) -> Option<(http::response::Parts, Value)> {
        let member = self.rng.pick(self.cluster.servers()).clone();
        let address = if path.ends_with("/send") { member.ingress() } else { member.admin() };
        let request = http::Request::builder().method(method).uri(path).header("idempotency-key", "drill");
        let answer = exchange(&self.io, &address, request, body.to_string().into()).await;
        self.cluster.world.trace.event(format_args!("drill: {path}: {answer:?}"));
        answer
    }

    /// Repeats a POST until its answer has this field.
    async fn insist(&mut self, path: &str, body: &Value, field: &str) -> String {
        loop {
            if let Some((_, answer)) = self.request("POST", path, body).await
                && let Some(text) = answer[field].as_str()
            {
                return text.into();
            }
            sleep(POLL).await;
        }
    }

    /// Waits until the call has ended, or is as wanted. The verb is sent again only while no server has accepted it.
    async fn until(&mut self, id: &str, mut verb: Option<&str>, is_wanted: fn(&Run) -> bool) -> Run {
        loop {
            if let Some(name) = verb {
                let answer = self.request("PATCH", &format!("/invocations/{id}/{name}"), &Value::Null).await;
                if answer.is_some_and(|(head, _)| head.status.is_success()) {
                    verb = None;
                }
            }
            let found = self.client.get_run(SERVICE, id, 0).await.ok().and_then(|found| found.run);
            if let Some(run) = found.filter(|run| has_ended(run) || is_wanted(run)) {
                return run;
            }
            sleep(POLL).await;
        }
    }
}
