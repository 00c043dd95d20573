//! Load and oracle: two pipelines edit one job through the HTTP API, at any member.
//!
//! Each reads the job, appends its own mark to the command, and puts it with `replaces`. So the job must have the mark of
//! every accepted change, and of none that was refused. Half of the changes have an `Idempotency-Key`. Those are sent
//! twice at once and again afterwards, and all answers must name the same version and deploy.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_model::ids::Address;
use cairn_model::io::{Io, RngStream};
use futures_util::future::join;
use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::Load;
use crate::cluster::{CLIENT_TIMEOUT, Cluster};
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{Run, Verdict};

const PATH: &str = "/v1/jobs/edited";
const EDITS_MAX: u64 = 12;

/// Whether each change with a known outcome was accepted, by its mark.
#[derive(Default)]
pub(super) struct Pipelines(Mutex<BTreeMap<String, bool>>);

/// The head and the JSON of an answer, unless the outcome is unknown.
pub(super) async fn exchange(
    io: &Io,
    to: &Address,
    request: http::request::Builder,
    body: Bytes,
) -> Option<(http::response::Parts, Value)> {
    let request = request.body(Body::new(Full::new(body))).expect("its parts are valid");
    let answered = async {
        let (parts, body) = io.network.connect(to).oneshot(request).await.ok()?.into_parts();
        Some((parts, serde_json::from_slice(&body.collect().await.ok()?.to_bytes()).ok()?))
    };
    io.clock.timeout(CLIENT_TIMEOUT, answered).await.ok()?
}

/// `None` if the outcome is unknown. Otherwise the version and the deploy, if the change is accepted.
async fn put(
    io: &Io,
    cluster: &Cluster,
    to: Address,
    (uri, key): (&str, Option<&str>),
    body: Bytes,
) -> Option<Option<(Value, Value)>> {
    let mut request = http::Request::put(uri).header("content-type", "application/json");
    if let Some(key) = key {
        request = request.header("idempotency-key", key).header("prefer", "respond-async");
    }
    let (head, answer) = exchange(io, &to, request, body).await?;
    cluster.world.trace.event(format_args!("a pipeline puts {uri}: {answer}"));
    // An overload, or a body that came late or cut, says nothing about another request with the same key.
    let is_of_this_copy = [408, 413, 429].contains(&head.status.as_u16());
    let is_known = !head.status.is_server_error() && (key.is_none() || !is_of_this_copy);
    is_known.then(|| head.status.is_success().then(|| (answer["version"].clone(), answer["deploy"].clone())))
}

pub(super) fn is_planned(run: &Run) -> bool {
    run.cluster.plan.has_team && run.cluster.plan.old == 0
}

impl Pipelines {
    /// Returns whether the change was accepted.
    async fn edit(&self, io: &Io, cluster: &Cluster, rng: &mut RngStream) -> Option<bool> {
        let known = self.0.lock().unwrap().clone();
        let (head, found) =
            exchange(io, &rng.pick(cluster.servers()).address(), http::Request::get(PATH), Bytes::new()).await?;
        let (version, mut job) = match head.status.as_u16() {
            200 => (head.headers["cairn-version"].to_str().ok()?, found),
            404 => ("0", json!({ "run": "always", "count": 0, "command": ["sim"] })),
            _ => return None,
        };
        let marks = job["command"].as_array_mut()?;
        if known.iter().any(|(mark, is_accepted)| marks.contains(&json!(mark)) != *is_accepted) {
            cluster
                .watch
                .violations
                .add("an HTTP status says whether a job has changed", format!("{marks:?} after {known:?}"));
        }
        let mark = rng.bits().to_string();
        marks.push(json!(mark));
        sleep(Duration::from_millis(rng.range(0, 1_000))).await;
        let key = rng.chance(500).then_some(&*mark);
        let (uri, body) = (format!("{PATH}?replaces={version}&note={mark}"), Bytes::from(job.to_string()));
        let send = |to: Address| put(io, cluster, to, (&uri, key), body.clone());
        let [first, second, third] = [(); 3].map(|()| rng.pick(cluster.servers()).address());
        let mut answers = Vec::new();
        if key.is_some() {
            let delay = Duration::from_millis(rng.range(0, 20));
            let delayed = async {
                sleep(delay).await;
                send(second).await
            };
            let (one, other) = join(send(first), delayed).await;
            answers.extend(one);
            answers.extend(other);
        }
        answers.extend(send(third).await);
        if answers.iter().any(|answer| *answer != answers[0]) {
            cluster.watch.violations.add("requests with one key have one outcome", format!("{mark}: {answers:?}"));
        }
        let is_accepted = answers.first()?.is_some();
        self.0.lock().unwrap().insert(mark, is_accepted);
        Some(is_accepted)
    }
}

#[async_trait(?Send)]
impl Load for Pipelines {
    fn start(self: Arc<Self>, run: &Run) {
        for name in ["pipeline 1", "pipeline 2"].into_iter().filter(|_| is_planned(run)) {
            let (io, node) = run.caller();
            let (load, cluster, mut rng) = (self.clone(), run.cluster.clone(), run.rng(name));
            run.background.start(&node, |goes_on| async move {
                for _ in (0..EDITS_MAX).take_while(|_| goes_on()) {
                    load.edit(&io, &cluster, &mut rng).await;
                    sleep(Duration::from_millis(rng.range(0, 4_000))).await;
                }
            });
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_planned(run) {
            return Ok(());
        }
        let (io, node) = run.caller();
        let (loads, cluster, mut rng) = (run.loads.clone(), run.cluster.clone(), run.rng("last pipeline"));
        let edited = async move {
            let patience = Patience::begin(RECOVERY_MAX * 2);
            while loads.get::<Self>().edit(&io, &cluster, &mut rng).await != Some(true) {
                patience.pause("the HTTP API accepts no job").await?;
            }
            Ok(())
        };
        run.ask(node.spawn(edited)).await
    }
}
