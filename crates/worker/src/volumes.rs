//! Keeps a worker's volumes as the cluster wants them, and reports what they are.
//!
//! Each round compares the state's view with the disk, so a lost report or an old view only costs a round. An order is
//! safe to repeat: its token is recorded in the manifest with its effect.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::Token;
use cairn_model::io::{Launcher, TaskHandle};
use cairn_model::limits::{EXIT_MESSAGE_BYTES_MAX, VOLUME_REPORTS_MAX, VOLUMES_MAX, WORKER_PERIOD, WORKER_RENEWAL};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{
    CopyRole, Instance, Inventory, Manifest, OrderResult, Progress, ReportVolumes, Task, VmReport, VmStatus, Volume,
    VolumeCopy, VolumeOrder, VolumeReport, VolumeWork,
};
use cairn_model::rules::{task, volume};
use cairn_model::time::Monotonic;

use crate::offload::Offload;
use crate::transfer::{Pull, PullError, VolumeStore, open_store};
use crate::{Refusal, Shared};

/// How often the volumes and the VMs' status are read, and the progress of a move is reported.
const SURVEY_PERIOD: Duration = Duration::from_millis(500);
/// The pause after a round that found nothing, and after a failed pull.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// The state of the loop.
struct Keeper {
    shared: Arc<Shared>,
    store: VolumeStore,
    /// Another thread, because the last step of a pull can take minutes, and must not hold back the reports.
    pull_store: VolumeStore,
    /// `Volumes::files_handled` at the last survey.
    files_handled: u64,
    launcher: Offload<dyn Launcher>,
    inventory: Inventory,
    surveyed: Option<Monotonic>,
    /// The stamp of each manifest that the cluster has taken, and whether an attempt used the volume then.
    reported: BTreeMap<String, (u64, bool)>,
    /// Moves to this worker, by token.
    pulls: BTreeMap<u64, Pulling>,
}

struct Pulling {
    /// The address of the source.
    home: String,
    progress: Arc<Mutex<Progress>>,
    result: Arc<Mutex<Option<String>>>,
    _task: TaskHandle,
}

/// Runs for as long as the worker lives.
pub(crate) async fn keep(shared: Arc<Shared>) {
    let (Some(store), Some(launcher)) = (shared.volumes.clone(), shared.io.launcher.clone()) else { return };
    let Some(pull_store) = open_store(&shared.io) else { return };
    let launcher = Offload::start(&*shared.io.spawn, "orders", launcher);
    let (inventory, surveyed, reported, pulls) = Default::default();
    let mut keeper = Keeper {
        shared: shared.clone(),
        store,
        pull_store,
        files_handled: 0,
        launcher,
        inventory,
        surveyed,
        reported,
        pulls,
    };
    loop {
        if let Err(fault) = keeper.round().await
            && !fault.is_corruption()
        {
            return shared.io.spawn.fail_stop(fault);
        }
        let is_idle = keeper.inventory.copies.is_empty() && keeper.pulls.is_empty();
        shared.io.clock.sleep(if is_idle { IDLE_PERIOD } else { WORKER_PERIOD }).await;
    }
}

fn cut(text: &str) -> String {
    task::cut(text, EXIT_MESSAGE_BYTES_MAX).into()
}

/// A manifest within the bounds of the log. Only snapshots that were made by hand can exceed them.
fn bounded(mut manifest: Manifest) -> Manifest {
    manifest.obsolete.clear();
    while volume::check_manifest(&manifest).is_err() && manifest.snapshots.pop().is_some() {}
    manifest
}

impl Keeper {
    async fn round(&mut self) -> Result<(), Fault> {
        let Some(work) = self.shared.desired.volumes()? else { return Ok(()) };
        let mut report = ReportVolumes { worker: self.shared.id.0, ..ReportVolumes::default() };
        let now = self.shared.io.clock.now();
        let is_due = self.surveyed.is_none_or(|at| now.since(at) >= SURVEY_PERIOD);
        self.pulls
            .retain(|token, _| work.volumes.iter().flat_map(|volume| &volume.orders).any(|it| it.token == *token));
        let is_busy = is_due && self.has_handled_files();
        for (volume, home) in work.volumes.iter().zip(&work.homes) {
            let Some(order) = volume.orders.first() else { continue };
            let mut news = self.execute(volume, order, home).await;
            // The transfers of a worker share a thread, so one that waits for another is not stalled either.
            if is_busy && volume.is_outgoing() {
                let empty = || VolumeReport { name: volume.name.clone(), token: order.token, ..Default::default() };
                news.get_or_insert_with(empty).is_busy = true;
            }
            let is_news = |news: &VolumeReport| {
                news.result.is_some() || news.is_busy || is_due && news.progress != order.progress
            };
            report.volumes.extend(news.filter(is_news));
        }
        report.volumes.truncate(VOLUME_REPORTS_MAX / 2);
        let mut stamps = Vec::new();
        // An order can raise a generation, and its copy would look stale in an older inventory.
        if is_due || report.volumes.iter().any(|it| it.result.is_some()) {
            self.surveyed = Some(now);
            let tasks = self.shared.desired.look()?.map(|look| look.tasks).unwrap_or_default();
            match self.survey(&work, &tasks, &mut report).await {
                Ok(found) => stamps = found,
                Err(error) => tracing::error!(%error, "cannot list this worker's volumes"),
            }
        }
        if report.inventory.is_none() && report.volumes.is_empty() && report.vms.is_empty() {
            return Ok(());
        }
        match self.shared.desired.execute(Kind::ReportVolumes(report), WORKER_RENEWAL).await {
            Ok(_) => self.reported.extend(stamps),
            Err(Refusal::Rejected(reject)) => tracing::warn!(%reject, "a report of volumes was rejected"),
            Err(Refusal::Failed(why)) => tracing::info!(why, "a report of volumes did not get through"),
        }
        Ok(())
    }

    /// Whether transfers have worked on more files since the last call.
    fn has_handled_files(&mut self) -> bool {
        let volumes = self.shared.io.launcher.as_ref().and_then(|launcher| launcher.volume_store());
        let handled = volumes.map_or(0, |volumes| volumes.files_handled());
        std::mem::replace(&mut self.files_handled, handled) != handled
    }

    /// Removes what is to be discarded, and adds what the cluster does not know to a report. Returns the stamps of the
    /// manifests in it.
    async fn survey(
        &mut self,
        work: &VolumeWork,
        tasks: &[Task],
        report: &mut ReportVolumes,
    ) -> io::Result<Vec<(String, (u64, bool))>> {
        for copy in work.discard.iter().cloned() {
            let name = copy.name.clone();
            if let Err(error) = self.store.ask(move |volumes| volumes.remove(&copy)).await {
                tracing::warn!(volume = name, %error, "cannot discard a volume; retrying");
            }
        }
        let mut copies = self.store.ask(|volumes| volumes.copies()).await?;
        copies.sort_by(|(a, _), (b, _)| (&a.name, a.role).cmp(&(&b.name, b.role)));
        copies.truncate(VOLUMES_MAX);
        self.inventory = Inventory { copies: copies.iter().map(|(copy, _)| copy.clone()).collect() };
        if volume::inventory_hash(&self.inventory) != work.inventory_hash {
            report.inventory = Some(self.inventory.clone());
        }
        self.reported.retain(|name, _| copies.iter().any(|(copy, _)| copy.name == *name));
        let instances = || tasks.iter().filter_map(|task| Some((task, task.instance.as_ref()?)));
        let mut stamps = Vec::new();
        for (VolumeCopy { name, .. }, stamp) in copies.into_iter().filter(|(copy, _)| copy.role() != CopyRole::Partial)
        {
            // The end of an attempt changes the space that its volume takes.
            let stamp = (stamp, instances().any(|(_, instance)| instance.volume == name));
            if self.reported.get(&name) != Some(&stamp) && report.volumes.len() < limit!(VOLUME_REPORTS_MAX) {
                if let Some(manifest) = self.manifest(&name).await {
                    report.volumes.push(VolumeReport {
                        name: name.clone(),
                        manifest: Some(manifest),
                        ..Default::default()
                    });
                }
                stamps.push((name, stamp));
            }
        }
        for (task, instance) in instances().filter(|(_, instance)| !instance.volume.is_empty()) {
            let Some(token) = task::current(task).map(|attempt| attempt.token) else { continue };
            let status = self.launcher.ask(move |launcher| Ok(launcher.vm_status(Token(token)))).await?;
            let status = status.map(|it| VmStatus { unreached: cut(&self.shared.networks.unreached(task)), ..it });
            if status.is_some() && status != instance.vm && report.vms.len() < limit!(VOLUME_REPORTS_MAX) {
                report.vms.push(VmReport { task: task.id, token, status });
            }
        }
        Ok(stamps)
    }

    async fn manifest(&self, name: &str) -> Option<Manifest> {
        let volume = name.to_owned();
        let read = self.store.ask(move |volumes| volumes.manifest(&volume)).await;
        read.inspect_err(|error| tracing::warn!(volume = name, %error, "cannot read a manifest")).ok()?.map(bounded)
    }

    /// Does this worker's part of an order, and returns how far that is.
    async fn execute(&mut self, volume: &Volume, order: &VolumeOrder, home: &str) -> Option<VolumeReport> {
        let (name, token) = (volume.name.clone(), order.token);
        let mut report = VolumeReport { name, token, attempt: volume.attempt, ..VolumeReport::default() };
        let is_home = volume.home == self.shared.id.0;
        let outcome = match (is_home, volume.attempt) {
            (false, _) if volume.is_outgoing() => {
                let pulling = self.pull(volume, token, home);
                report.progress = Some(pulling.progress.lock().expect("no code panics while it holds it").clone());
                Ok(pulling.result.lock().expect("no code panics while it holds it").clone())
            }
            (true, 0) if !volume.is_outgoing() => self.execute_offline(volume, order).await,
            (true, 1..) if order.is_for_shim() => {
                let (attempt, order) = (Token(volume.attempt), order.clone());
                let result = self.launcher.ask(move |launcher| launcher.give_order(attempt, &order)).await;
                result.map(|result| result.map(|result| result.error))
            }
            _ => return None,
        };
        match outcome {
            Ok(None) => {}
            Ok(Some(error)) => {
                report.result = Some(OrderResult { token, error: cut(&error) });
                // A client that has its answer finds the effect in the volume's row.
                if is_home {
                    report.manifest = self.manifest(&volume.name).await;
                }
            }
            Err(error) => report.progress = Some(Progress { trouble: cut(&error.to_string()), ..Progress::default() }),
        }
        Some(report)
    }

    /// Returns the order's error, which is empty if it was done; `None` if the volume is already past this order.
    async fn execute_offline(&self, volume: &Volume, order: &VolumeOrder) -> io::Result<Option<String>> {
        let (name, least, order) = (volume.name.clone(), volume.generation, order.clone());
        let missing = format!("the volume is missing on worker {}; see: cairn volume list", volume.home);
        let executed = self.store.ask(move |volumes| {
            let mut refusal = None;
            let mut change = |manifest: &mut Manifest| {
                manifest.execute_offline(&order, least).unwrap_or_else(|why| {
                    refusal = Some(why);
                    false
                })
            };
            match volumes.update(&name, &mut change) {
                Ok(manifest) => Ok(refusal.or(manifest.result_of(order.token).map(|result| result.error))),
                // There is no memory to drop.
                Err(error) if error.kind() == io::ErrorKind::NotFound && order.verb() == Verb::PowerOff => {
                    Ok(Some(String::new()))
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(missing)),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Some(error.to_string())),
                Err(error) => Err(error),
            }
        });
        executed.await
    }

    /// The pull of a move, which starts with the first call, and again if its source has another address.
    fn pull(&mut self, volume: &Volume, generation: u64, home: &str) -> &Pulling {
        self.pulls.retain(|token, pulling| *token != generation || pulling.home == home);
        let (source, desired) = ((volume.home, home.to_owned()), self.shared.desired.clone());
        let (io, store, name) = (self.shared.io.clone(), self.pull_store.clone(), volume.name.clone());
        let own = self.shared.id;
        self.pulls.entry(generation).or_insert_with(|| {
            let pull = Pull { io: io.clone(), store, name, generation, source, desired, progress: Arc::default() };
            let (progress, result) = (pull.progress.clone(), Arc::<Mutex<Option<String>>>::default());
            let ended = result.clone();
            let pulls = async move {
                let error = loop {
                    let Err(PullError { is_remote, is_fatal, why }) = pull.run().await else { break String::new() };
                    let why = match is_remote {
                        true => format!("the source, worker {}: {why}", pull.source.0),
                        false => format!("the target, worker {own}: {why}"),
                    };
                    if is_fatal {
                        break why;
                    }
                    pull.progress.lock().expect("no code panics while it holds it").trouble = cut(&why);
                    pull.io.clock.sleep(IDLE_PERIOD).await;
                };
                *ended.lock().expect("no code panics while it holds it") = Some(error);
            };
            Pulling { home: home.into(), progress, result, _task: io.spawn.spawn("pull", Box::pin(pulls)) }
        })
    }
}

/// Whether the volume of an ended attempt certainly does not exist here, and never has.
pub(crate) async fn is_uncreated(shared: &Shared, task: &Task) -> bool {
    let is_new = |instance: &&Instance| instance.placement.as_ref().is_some_and(|it| !it.is_made);
    let (Some(store), Some(instance)) = (&shared.volumes, task.instance.as_ref().filter(is_new)) else { return false };
    let name = instance.volume.clone();
    let asked = store.ask(move |volumes| volumes.manifest(&name));
    matches!(shared.io.clock.timeout(IDLE_PERIOD, asked).await, Ok(Ok(None)))
}
