//! Load and oracle: two pipelines edit one job through the HTTP API, at any member.
//!
//! Each reads the job, appends its own mark to the command, and puts it with `replaces`. So the job must have the mark of
//! every accepted change, and of none that was refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_model::ids::Address;
use cairn_model::io::{Io, RngStream};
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

fn is_planned(run: &Run) -> bool {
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
        let put = http::Request::put(format!("{PATH}?replaces={version}")).header("content-type", "application/json");
        let (head, answer) = exchange(io, &rng.pick(cluster.servers()).address(), put, job.to_string().into()).await?;
        cluster.world.trace.event(format_args!("a pipeline adds {mark} to version {version}: {answer}"));
        let is_accepted = Some(head.status).filter(|status| !status.is_server_error())?.is_success();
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
