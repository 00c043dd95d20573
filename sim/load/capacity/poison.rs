//! One call kills its deployment's process at each attempt, and a supervisor starts that again. That call must be set
//! aside, and all others must end.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_model::io::{BoxError, Handler, RngStream};
use cairn_model::proto::v1::{AddDeploymentRequest, RunState};
use tokio::sync::Notify;

use super::Stage;
use crate::host::timer::sleep;
use crate::host::world::{Down, Host, World};
use crate::load::objects::drill::{self, SERVICE};
use crate::oracle::jobs::Patience;

/// Two put a call on trial, one or two single it out, and two are strikes. Brief faults may cost a few more.
const CRASHES_MAX: usize = 10;

/// What the deployment's processes share.
struct Program {
    /// The id of the call that kills a process.
    poison: OnceLock<String>,
    /// How long that takes, and how long the other calls do.
    kills_after: Duration,
    takes: Duration,
    killed: Notify,
}

fn boot(world: &World, host: &Arc<Host>, program: &Arc<Program>) {
    let ((io, node), address, program) = (host.boot(), host.address(0), program.clone());
    let inner = drill::handler(world, io.clock.clone());
    let handler: Handler = Arc::new(move |request| {
        let (inner, program) = (inner.clone(), program.clone());
        let id = request.headers().get("x-restate-invocation-id").and_then(|id| id.to_str().ok()).map(String::from);
        Box::pin(async move {
            if id.is_some() && id.as_ref() == program.poison.get() {
                sleep(program.kills_after).await;
                program.killed.notify_one();
                std::future::pending::<()>().await;
            } else if id.is_some() {
                sleep(program.takes).await;
            }
            inner(request).await
        })
    });
    node.spawn(async move {
        let listener = io.network.bind(&address).await.expect("the address is this program's");
        listener.serve_on(0, handler, Box::pin(std::future::pending())).await
    });
}

pub(super) async fn run(stage: &Stage, rng: &mut RngStream) -> Result<(), BoxError> {
    let [kills_after, takes] = [[0, 300], [100, 2_500]].map(|all| Duration::from_millis(*rng.pick(&all)));
    let program = Arc::new(Program { poison: OnceLock::new(), kills_after, takes, killed: Notify::new() });
    let host = stage.world.host();
    boot(&stage.world, &host, &program);
    let patience = Patience::begin(Duration::from_secs(300));
    let url = format!("http://{}", host.address(0));
    while let Err(error) =
        stage.client.add_deployment(AddDeploymentRequest { url: url.clone(), ..Default::default() }).await
    {
        patience.pause(&format!("the deployment is not registered ({error})")).await?;
    }
    // The calls wait for the process, so that they all begin together.
    host.down(Down::Kill);
    let mut calls = Vec::new();
    for _ in 0..rng.range(2, 12) {
        calls.push(stage.client.handler(SERVICE, "", "run").send(&()).await?);
    }
    let poison = program.poison.get_or_init(|| rng.pick(&calls).clone());
    let supervise = async {
        for _ in 0..CRASHES_MAX {
            sleep(Duration::from_secs(1)).await;
            boot(&stage.world, &host, &program);
            program.killed.notified().await;
            host.down(Down::Kill);
        }
        Err(format!("a call has killed its process {CRASHES_MAX} times").into())
    };
    let check = async {
        for id in &calls {
            let wanted = if id == poison { RunState::Stuck } else { RunState::Succeeded };
            loop {
                let run = stage.client.get_run(SERVICE, id, 0).await?.run.unwrap_or_default();
                if run.state() == wanted {
                    break;
                }
                if run.state() != RunState::Running {
                    return Err(format!("beside the call {poison}, which kills its process: {run:?}").into());
                }
                patience.pause(&format!("a call is not {wanted:?} ({:?})", run.trouble)).await?;
            }
        }
        Ok(())
    };
    let result = tokio::select! {
        biased;
        result = supervise => result,
        result = check => result,
    };
    host.down(Down::Kill);
    result
}
