//! Load: in some runs, operators that use every verb on four services, also during each other's updates; a user
//! without permissions who tries the same; and a client that calls the published addresses.
//! Once all is healed, `exercise` checks what single operations promise.
//! `oracle/services` and `oracle/served` judge the rest.

mod exercise;
pub(super) mod packages;
mod secrets;
pub(super) mod specs;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::Reject;
use cairn_model::ids::{TaskId, Token};
use cairn_model::io::RngStream;
use cairn_model::proto::v1::control_job::Verb as Control;
use cairn_model::proto::v1::volume_order::Verb as Order;
use cairn_model::proto::v1::{ExecInput, ExecStart, RevertJob, VolumeOrder};
use cairn_sdk::client::{Client, ClientError};

use self::exercise::Exercises;
use self::specs::{DB, NAMES};
use super::Load;
use super::users::{Users, add_user};
use crate::cluster::{CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT};
use crate::oracle::attempts::Ledger;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::services::Addresses;
use crate::run::{Run, Verdict};

/// The polling interval for published addresses.
const LOOK: Duration = Duration::from_secs(1);
const USER: &str = "user without permissions";

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put,
    /// A put with a package.
    Ship,
    Plan,
    Scale,
    /// A put of an earlier version, which is how released clients revert.
    PutEarlier,
    Revert,
    Start,
    Stop,
    Remove,
    Control(Control),
    DeleteVolume,
    OrderVolume(Order),
    Exec,
}

/// The verbs of each operator. Repeated ones are drawn more often.
const VERBS: [&[Verb]; 3] = {
    use Control::{Pause, Promote, Restart, Resume};

    use self::Verb::{DeleteVolume, Exec, Plan, Put, PutEarlier, Remove, Revert, Scale, Start, Stop};
    let (restart, promote) = (Verb::Control(Restart), Verb::Control(Promote));
    let (move_volume, cancel_move) = (Verb::OrderVolume(Order::Move), Verb::OrderVolume(Order::CancelMove));
    let (pause, resume) = (Verb::Control(Pause), Verb::Control(Resume));
    [
        &[Put],
        &[
            Plan,
            Scale,
            Scale,
            PutEarlier,
            Revert,
            Start,
            Start,
            Stop,
            Remove,
            restart,
            restart,
            promote,
            promote,
            pause,
            resume,
            resume,
            DeleteVolume,
        ],
        &[Exec, Exec, Exec, Exec, move_volume, move_volume, cancel_move],
    ]
};

/// The load, and whether its clients were started.
#[derive(Default)]
pub struct Services {
    is_active: AtomicBool,
    has_user: AtomicBool,
}

#[async_trait(?Send)]
impl Load for Services {
    async fn prepare(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        if !run.cluster.runs_services() {
            return;
        }
        self.is_active.store(true, Ordering::Relaxed);
        if plan.users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            let added = node.spawn(async move { client.change_auth(add_user(USER)).await }).await;
            self.has_user.store(matches!(added, Ok(Ok(_))), Ordering::Relaxed);
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !self.is_active.load(Ordering::Relaxed) {
            return;
        }
        if self.has_user.load(Ordering::Relaxed) && Users::is_enabled(run) {
            start_user(run);
        }
        let has_packages = run.cluster.plan.has_packages;
        // In most runs the operators keep to one service, so that their commands conflict.
        let favourite = *run.rng("favourite service").pick(&NAMES);
        for (id, verbs) in VERBS.into_iter().enumerate() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let (mut rng, cluster) = (run.rng(&format!("operator {id} of services")), run.cluster.clone());
            run.background.start(&node, |goes_on| async move {
                while goes_on() {
                    let name = if rng.chance(600) { favourite } else { *rng.pick(&NAMES) };
                    let verb = with_package(*rng.pick(verbs), has_packages, &mut rng);
                    let done = perform(&client, name, verb, &mut rng, &cluster).await;
                    cluster.world.trace.event(format_args!("service {name} {verb:?}: {done:?}"));
                    client.pause(Duration::from_millis(rng.range(1, 9_000))).await;
                }
            });
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (world, watch) = (run.cluster.world.clone(), run.cluster.watch.clone());
        run.background.start(&node, |goes_on| async move {
            let mut addresses = Addresses::default();
            while goes_on() {
                addresses.look(&client, &world.ledger, &watch.violations).await;
                client.pause(LOOK).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.is_active.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let exercises = Exercises::new(client, run.cluster.clone(), run.rng("exercises"));
        run.ask(node.spawn(exercises.run())).await
    }
}

fn with_package(verb: Verb, has_packages: bool, rng: &mut RngStream) -> Verb {
    if has_packages && matches!(verb, Verb::Put) && rng.chance(700) { Verb::Ship } else { verb }
}

/// Starts the user without permissions, who must be refused before anything is looked up.
fn start_user(run: &Run) {
    let (io, node) = run.cluster.world.host().boot();
    let client = Client::new(io, &run.cluster.endpoints, CLIENT_TIMEOUT).as_user(USER, USER);
    let has_packages = run.cluster.plan.has_packages;
    let (mut rng, cluster) = (run.rng(USER), run.cluster.clone());
    run.background.start(&node, |goes_on| async move {
        while goes_on() {
            let verbs = *rng.pick(&VERBS);
            let (name, verb) = (*rng.pick(&NAMES), with_package(*rng.pick(verbs), has_packages, &mut rng));
            let done = perform(&client, name, verb, &mut rng, &cluster).await;
            if matches!(done, Ok(()) | Err(ClientError::Rejected(Reject::NotFound(_) | Reject::Conflict(_)))) {
                cluster.watch.violations.add("users do what they may", format!("{verb:?} of {name} gave {done:?}"));
            }
            client.pause(Duration::from_millis(rng.range(1, 4_000))).await;
        }
    });
}

/// Runs a command in an attempt, and checks its output.
async fn exec(client: &Client, (task, token): (TaskId, Token), id: u64, ledger: &Ledger) -> Result<(), ClientError> {
    let text = id.to_string();
    let start = ExecStart { task: task.0, token: token.0, command: vec![text.clone()], ..ExecStart::default() };
    let broken = |why: String| ClientError::Unknown(why);
    let talk = async {
        let (input, mut output) = client.exec(start).await?;
        let _ = input.send(ExecInput { data: text.clone().into(), ..ExecInput::default() }).await;
        let _ = input.send(ExecInput { is_end: true, ..ExecInput::default() }).await;
        let mut printed = Vec::new();
        while let Some(message) = output.message().await.map_err(|status| broken(status.to_string()))? {
            printed.extend(message.record.unwrap_or_default().data);
            if message.exit.is_some() {
                ledger.served().check_output(token, &text, &printed);
                return Ok(());
            }
        }
        Err(broken("the output ends without an exit".into()))
    };
    client.within(2 * CLIENT_TIMEOUT, talk).await.unwrap_or_else(|| Err(broken("it does not end".into())))
}

async fn perform(
    client: &Client,
    name: &str,
    verb: Verb,
    rng: &mut RngStream,
    cluster: &Cluster,
) -> Result<(), ClientError> {
    let ledger = &cluster.world.ledger;
    match verb {
        Verb::Put => client.put_job(specs::draw(rng, name), None).await.map(drop),
        Verb::Ship => {
            let mut spec = specs::draw(rng, name);
            packages::add_any(client, cluster, &mut spec, rng).await?;
            client.put_job(spec, None).await.map(drop)
        }
        Verb::Plan => client.plan_job(specs::draw(rng, name)).await.map(drop),
        Verb::Scale | Verb::PutEarlier | Verb::Start => {
            let versions = client.get_job(name).await?.versions;
            let Some(newest) = versions.last() else { return Ok(()) };
            let chosen = if matches!(verb, Verb::PutEarlier) { rng.pick(&versions) } else { newest };
            let mut spec = chosen.spec.clone().unwrap_or_default();
            if matches!(verb, Verb::Scale) {
                spec.service.get_or_insert_default().count = rng.range(0, 4) as u32;
            }
            client.put_job(spec, Some(newest.version)).await.map(drop)
        }
        Verb::Revert => client.revert_job(RevertJob { name: name.into(), ..RevertJob::default() }).await.map(drop),
        Verb::OrderVolume(verb) => {
            let order = VolumeOrder { id: rng.bits().max(1), verb: verb.into(), ..VolumeOrder::default() };
            let owner = format!("{DB}/{}", rng.range(0, 2));
            let done = client.within(CLIENT_TIMEOUT, client.order_volume(&owner, order, |_| {})).await;
            done.unwrap_or_else(|| Err(ClientError::Unknown("the move goes on".into())))
        }
        Verb::Stop => client.stop_job(name, false).await.map(drop),
        Verb::Remove => client.stop_job(name, true).await.map(drop),
        Verb::Control(verb) => client.control_job(name, verb).await.map(drop),
        Verb::Exec => {
            let attempts = ledger.served().attempts();
            let attempt = if attempts.is_empty() { (TaskId(0), Token(0)) } else { *rng.pick(&attempts) };
            exec(client, attempt, rng.bits(), ledger).await
        }
        Verb::DeleteVolume => {
            let mut volumes = client.list_volumes().await?.volumes;
            volumes.retain(|volume| volume.job == DB);
            let Some(volume) = (!volumes.is_empty()).then(|| rng.pick(&volumes)) else { return Ok(()) };
            ledger.served().may_be_deleted(&volume.name);
            client.delete_volume(&volume.name, rng.chance(500)).await
        }
    }
}
