//! Load: a client without the cluster's token, or with a wrong one, that tries to read, write and remove a member. All of it must be
//! refused.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::rules::auth::ROOT;
use cairn_sdk::client::Client;

use super::Load;
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::plan;
use crate::run::Run;

/// The client.
pub struct Unauthenticated;

impl Load for Unauthenticated {
    fn start(self: Arc<Self>, run: &Run) {
        let (io, node) = run.cluster.world.host().boot();
        let io = if run.rng("stranger").chance(500) { io.with_tokens(plan::tokens("strange")) } else { io };
        let client = Client::new(io, &run.cluster.endpoints, CLIENT_TIMEOUT);
        let client = if run.rng("pretender").chance(500) { client.as_user(ROOT, "guessed") } else { client };
        let watch = run.cluster.watch.clone();
        if !run.cluster.plan.token {
            return;
        }
        run.foreground.start(&node, |_| async move {
            for _ in 0..3 {
                sleep(Duration::from_secs(3)).await;
                let put = client.put(b"strange", b"strange", None).await.map(|_| "put");
                let get = client.get(b"strange").await.map(|_| "get");
                let status = client.status().await.map(|_| "status");
                let remove = client.remove_member(NodeId(1)).await.map(|()| "remove");
                for done in [put, get, status, remove].into_iter().flatten() {
                    watch.violations.add("no answer without the token", format!("a stranger's {done} was answered"));
                }
            }
        });
    }
}
