//! Load: in some runs, three clients that use every verb on one VM, also in the middle of each other's commands.
//! `oracle/guest` and `oracle/attempts` check the VM.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::Reject;
use cairn_model::io::RngStream;
use cairn_model::limits::GUEST_MEMORY_MIN;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::snapshots_request::Order;
use cairn_model::proto::v1::volume_order::Verb as OrderVerb;
use cairn_model::proto::v1::{
    DecideCopy, DescribeVolume, File, Guest, JobSpec, ReadVolume, Resources, SnapshotsRequest, TaskOptions, Volume,
    VolumeOrder, WorkerCopy,
};
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;

use super::Load;
use super::services::specs::service;
use crate::cluster::{CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT, Member};
use crate::host::timer::timeout;
use crate::host::volumes::Image;
use crate::oracle::attempts::Ledger;
use crate::oracle::guest::{HAPPENED, UNCHANGED};
use crate::oracle::jobs::Patience;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const NAME: &str = "vm";
/// How long a client waits for one command.
const COMMAND_MAX: Duration = Duration::from_secs(15);
/// How long a healed cluster may take to run the VM: an abandoned move, a hung suspend, and pauses after failures.
const RUNNING_MAX: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
pub(super) enum Verb {
    Start,
    Update,
    Stop,
    PowerOff,
    Suspend,
    Delete,
    Snapshot,
    Restore,
    Forget,
    ListSnapshots,
    Move,
    CancelMove,
    Export,
    Discard,
}

/// The verbs of each client. Repeated ones are drawn more often.
const VERBS: [&[Verb]; 3] = {
    use self::Verb::*;
    [
        &[Start, Start, Start, Start, Start, Start, Start, Update, Update, Suspend, Suspend, Suspend, Stop, PowerOff],
        &[Start, Snapshot, Snapshot, Snapshot, Restore, Restore, Restore, Restore, Forget, ListSnapshots],
        &[
            Start, Start, Start, Start, Start, Start, Start, Move, Move, Move, CancelMove, Export, Export, Discard,
            Delete,
        ],
    ]
};

/// The clients, and whether there are any.
#[derive(Default)]
pub(crate) struct Vms(AtomicBool);

#[async_trait(?Send)]
impl Load for Vms {
    fn start(self: Arc<Self>, run: &Run) {
        if !is_in(run) {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        // In most runs one client has the VM almost to itself. Otherwise it seldom runs long enough for a restore.
        let busiest = *run.rng("busiest vm client").pick(&[None, None, Some(0), Some(1), Some(1), Some(2)]);
        for (id, verbs) in VERBS.into_iter().enumerate() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let world = run.cluster.world.clone();
            let rng = run.rng(&format!("vm client {id}"));
            let mut user = User::new(NAME, client, rng, world.ledger.clone());
            let pause_max = busiest.map_or(5_000, |busiest| if busiest == id { 2_500 } else { 25_000 });
            run.background.start(&node, move |goes_on| async move {
                while goes_on() {
                    let verb = *user.rng.pick(verbs);
                    let result = timeout(COMMAND_MAX, user.perform(verb)).await;
                    world.trace.event(format_args!("vm {verb:?}: {result:?}"));
                    user.client.pause(Duration::from_millis(user.rng.range(1, pause_max))).await;
                }
            });
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let cluster = run.cluster.clone();
        let recovers = async move {
            let patience = Patience::begin(RUNNING_MAX);
            while let Some(why) = not_recovered(&client, &cluster).await.unwrap_or_else(|it| Some(it.to_string())) {
                patience.pause(&format!("the VM does not recover ({why})")).await?;
            }
            let _ = client.stop_job(NAME, true).await;
            Ok(())
        };
        run.ask(node.spawn(recovers)).await
    }
}

/// Whether a run has this load.
fn is_in(run: &Run) -> bool {
    let plan = &run.cluster.plan;
    plan.submitters > 0 && (plan.has_vm || run.has(Extra::Vm))
}

/// Starts the VM. Says why it does not run on exactly one copy, unless no host has its volume and it says that it waits.
async fn not_recovered(client: &Client, cluster: &Cluster) -> Result<Option<String>, ClientError> {
    // Formats before 7 keep the volume of a VM that was lost during its first start.
    let may_have_orphans = cluster.plan.old != 0;
    let reply = client.get_job(NAME).await?;
    let manifest = reply.volume.as_ref().and_then(|volume| volume.manifest.as_ref());
    let saved = manifest.and_then(|manifest| manifest.saved_memory()?.1);
    let memory_bytes =
        saved.or(manifest.and_then(|it| it.shape.as_ref())).map_or(GUEST_MEMORY_MIN, |it| it.memory_bytes);
    if client.put_job(spec("1000000000", memory_bytes), None).await?.changed {
        return Ok(Some("it was updated".into()));
    }
    let (Some(volume), Some(task)) = (&reply.volume, reply.instances.iter().find(|task| !task::is_ended(task))) else {
        return Ok(Some("it has no task".into()));
    };
    let mut copies = client.list_volumes().await?.copies;
    copies.retain(|one| one.copy.as_ref().is_some_and(|copy| copy.name.starts_with(&format!("{NAME}-"))));
    copies.retain(|one| !may_have_orphans || one.copy.as_ref().is_some_and(|copy| copy.name == volume.name));
    let waits = client.get_task(By::Id(task.id)).await?.waiting_for;
    let is_lost = is_lost(cluster, volume) && !waits.is_empty();
    let is_healthy = task.instance.as_ref().is_some_and(|instance| instance.healthy);
    let has_recovered = volume.orders.is_empty() && (is_lost || is_healthy && copies.len() == 1);
    Ok((!has_recovered).then(|| format!("{waits}; {volume:?}; {task:?}; {copies:?}")))
}

/// Whether no host has the volume, although one may have written to it.
pub(super) fn is_lost(cluster: &Cluster, volume: &Volume) -> bool {
    let has_copy = |member: &Arc<Member>| !member.is_removed() && member.host.launcher.has_active_copy(&volume.name);
    // The cluster cannot know whether a machine that was taken away had begun to use the volume.
    let home_is_gone = cluster.condemned().iter().any(|gone| gone.id.0 == volume.home);
    (cluster.world.ledger.was_entered(&volume.name) || home_is_gone) && !cluster.members.iter().any(has_copy)
}

/// A client of one VM.
pub(super) struct User {
    pub(super) vm: &'static str,
    client: Client,
    rng: RngStream,
    ledger: Arc<Ledger>,
    /// How many snapshots it has ordered. Each has a name of its own.
    snapshots: u64,
    /// The names of those that it has got, and not forgotten.
    taken: Vec<String>,
}

impl User {
    pub(super) fn new(vm: &'static str, client: Client, rng: RngStream, ledger: Arc<Ledger>) -> Self {
        Self { vm, client, rng, ledger, snapshots: 0, taken: Vec::new() }
    }

    pub(super) async fn perform(&mut self, verb: Verb) -> Result<(), ClientError> {
        let client = self.client.clone();
        let recent = match !self.taken.is_empty() && self.rng.chance(750) {
            true => self.rng.pick(&self.taken).clone(),
            false => format!("s{}.", self.snapshots.saturating_sub(self.rng.range(0, 3))),
        };
        if matches!(verb, Verb::Forget) {
            self.taken.retain(|name| *name != recent);
        }
        // As released clients do.
        let is_direct = self.rng.chance(if matches!(verb, Verb::Suspend) { 500 } else { 200 });
        match verb {
            Verb::Start => client.put_job(spec("1000000000", GUEST_MEMORY_MIN), None).await.map(drop),
            Verb::Update => client.put_job(draw(&mut self.rng), None).await.map(drop),
            Verb::Stop => client.stop_job(self.vm, false).await.map(drop),
            Verb::Delete => client.stop_job(self.vm, true).await.map(drop),
            Verb::Suspend if is_direct => client.suspend_job(self.vm).await.map(drop),
            Verb::Suspend => self.order(OrderVerb::Suspend, VolumeOrder::default()).await,
            Verb::PowerOff => {
                let number = self.ledger.guests().order(self.vm, None);
                let result = self.order(OrderVerb::PowerOff, VolumeOrder::default()).await;
                match &result {
                    Err(ClientError::Rejected(Reject::NotFound(_))) => {
                        self.ledger.guests().answered(self.vm, number, false)
                    }
                    // Even a failed one may have cut the power.
                    Ok(()) | Err(ClientError::Rejected(_)) => self.ledger.guests().answered(self.vm, number, true),
                    Err(_) => {}
                }
                result
            }
            Verb::Snapshot => {
                self.snapshots += 1;
                let name = format!("s{}.", self.snapshots);
                let result = match is_direct {
                    true => self.call(Some(Order::Save(name.clone()))).await,
                    false => self.change_snapshot(OrderVerb::Snapshot, name.clone()).await,
                };
                result.inspect(|()| self.taken.push(name))
            }
            Verb::Forget if is_direct => self.call(Some(Order::Delete(recent))).await,
            Verb::Forget => self.change_snapshot(OrderVerb::Forget, recent).await,
            Verb::ListSnapshots => self.call(None).await,
            Verb::Restore => self.restore(recent, is_direct).await,
            Verb::Move => {
                let workers: Vec<u64> =
                    client.list_workers().await?.iter().map(|worker| worker.id).chain([0]).collect();
                let (to, suspends) = (*self.rng.pick(&workers), self.rng.chance(400));
                self.order(OrderVerb::Move, VolumeOrder { to, suspends, ..VolumeOrder::default() }).await
            }
            Verb::CancelMove => self.order(OrderVerb::CancelMove, VolumeOrder::default()).await,
            Verb::Export => self.export().await,
            // The cluster must refuse any copy that its VM needs.
            Verb::Discard => {
                let copies = client.list_volumes().await?.copies;
                let Some(WorkerCopy { worker, copy }) = copies.into_iter().max_by_key(|_| self.rng.bits()) else {
                    return Ok(());
                };
                client.decide_copy(DecideCopy { worker, copy, adopts: false }).await
            }
        }
    }

    /// Gives an order, and sometimes the same again.
    async fn order(&mut self, verb: OrderVerb, order: VolumeOrder) -> Result<(), ClientError> {
        let order = VolumeOrder { id: self.rng.bits().max(1), verb: verb.into(), ..order };
        let result = self.client.order_volume(self.vm, order.clone(), |_| {}).await;
        if result.is_ok() && verb == OrderVerb::Restore && self.rng.chance(300) {
            self.client.pause(Duration::from_secs(1)).await;
            let _ = self.client.order_volume(self.vm, order, |_| {}).await;
        }
        result
    }

    /// Calls the shim directly.
    async fn call(&self, order: Option<Order>) -> Result<(), ClientError> {
        let instances = self.client.get_job(self.vm).await?.instances;
        let running = instances.iter().find_map(|task| Some((task.id, task::current(task)?.token)));
        let (task, token) = running.ok_or_else(|| ClientError::Rejected(Reject::NotFound("a running VM".into())))?;
        self.client.snapshots(SnapshotsRequest { task, token, order }).await.map(drop)
    }

    async fn restore(&mut self, snapshot: String, is_direct: bool) -> Result<(), ClientError> {
        let (number, disk_only) = (self.ledger.guests().order(self.vm, Some(&snapshot)), self.rng.chance(200));
        let result = match is_direct {
            true => self.call(Some(Order::Load(snapshot))).await,
            false => {
                self.order(OrderVerb::Restore, VolumeOrder { snapshot, disk_only, ..VolumeOrder::default() }).await
            }
        };
        match &result {
            Ok(()) => self.ledger.guests().answered(self.vm, number, true),
            Err(ClientError::Rejected(Reject::Conflict(_) | Reject::NotFound(_))) => {
                self.ledger.guests().answered(self.vm, number, false)
            }
            Err(_) => {}
        }
        result
    }

    /// Takes or forgets a snapshot, and compares the list with the answer.
    async fn change_snapshot(&mut self, verb: OrderVerb, name: String) -> Result<(), ClientError> {
        let result = self.order(verb, VolumeOrder { snapshot: name.clone(), ..VolumeOrder::default() }).await;
        let volume = self.client.get_job(self.vm).await?.volume.unwrap_or_default();
        let is_finished = volume.finished.iter().any(|order| order.snapshot == name && order.verb() == verb);
        let is_listed =
            volume.manifest.filter(|_| is_finished).map(|it| it.snapshots.iter().any(|one| one.name == name));
        let oracle = match (verb, &result, is_listed) {
            (OrderVerb::Snapshot, Ok(()), Some(false)) | (OrderVerb::Forget, Ok(()), Some(true)) => HAPPENED,
            (OrderVerb::Snapshot, Err(ClientError::Rejected(_)), Some(true)) => UNCHANGED,
            _ => return result,
        };
        self.ledger.violations.add(oracle, format!("{verb:?} {name}: {result:?}; listed: {is_listed:?}"));
        result
    }

    /// Reads the volume. If that succeeds, its disk is whole.
    async fn export(&self) -> Result<(), ClientError> {
        let volume = self.client.get_job(self.vm).await?.volume.unwrap_or_default();
        let (worker, name) = (volume.home, volume.name);
        let contents = self.client.describe_volume(DescribeVolume { worker, name: name.clone() }).await?;
        let (file, generation) = (&contents.files[0], contents.manifest.unwrap_or_default().generation);
        let request = ReadVolume { worker, name, generation, file: file.name.clone(), offset: 0 };
        let (mut pieces, mut read) = (self.client.read_volume(request).await?, vec![0; file.bytes as usize]);
        while let Some(piece) = self.client.volume_piece(&mut pieces, file).await? {
            read[piece.offset as usize..][..piece.data.len()].copy_from_slice(&piece.data);
        }
        if Image::from_file(&read).is_none() {
            self.ledger.violations.add(HAPPENED, format!("an exported disk is not whole: {read:?}"));
        }
        Ok(())
    }
}

/// A version that may have another memory size, exit by itself, or ignore the power button.
fn draw(rng: &mut RngStream) -> JobSpec {
    let mut spec = spec(if rng.chance(300) { "20000" } else { "1000000000" }, rng.range(1, 4) * GUEST_MEMORY_MIN);
    let task = spec.steps[0].task.get_or_insert_default();
    task.command.extend(rng.chance(300).then(|| "stubborn".into()));
    task.kill_grace_ms = rng.range(100, 5_000);
    spec
}

pub(super) fn spec(millis: &str, memory_bytes: u64) -> JobSpec {
    let mut spec = service(NAME, &format!("sim {millis} 0"), 1);
    let kernel = Some(File { hash: "a".repeat(64), bytes: 1, name: "kernel".into() });
    let guest = Some(Guest { cpu: 1, memory_bytes, kernel, ..Guest::default() });
    spec.steps[0].options = Some(TaskOptions { guest, ..TaskOptions::default() });
    spec.steps[0].task.get_or_insert_default().resources =
        Some(Resources { cpu_milli: 10, memory_bytes, disk_bytes: 0 });
    spec
}
