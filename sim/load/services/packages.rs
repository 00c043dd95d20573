//! The packages of the load's services, and what a healed cluster promises for them (docs/reference/programs.md).

use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::RngStream;
use cairn_model::proto::v1::artifact::Kind;
use cairn_model::proto::v1::{Artifact, EnvVar, File, Image, JobSpec, Package, RevertJob, Task, Wasm};
use cairn_model::rules::task::is_ended;
use cairn_sdk::client::{Client, ClientError};
use madsim::time::TimeHandle;

use super::exercise::{Exercises, OPERATION_MAX, failed, newest, tokens};
use super::specs::{GOOD, MANY, ONE, parts, version};
use crate::cluster::Cluster;
use crate::cluster::brief::AFTERMATH;
use crate::cluster::disturbances::Scope;
use crate::host::blobs::{DAMAGED, SLOW, SLOW_PREPARATION, SimBlobs, hash_of};
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;
use crate::oracle::served::CONTENT;

const STORED: &str = "an uploaded blob is on a majority";
const SOUND: &str = "sound";
/// Its blobs are never uploaded.
const ABSENT: &str = "absent";
const LOOK: Duration = Duration::from_millis(250);
/// How long an exclusive service is down in an update, if its successor is prepared.
const GAP_MAX: Duration = Duration::from_secs(10);
/// How long servers may take for two scrubs of their blobs, and to copy those that they lack.
const REPAIR_MAX: Duration = Duration::from_secs(300);
const _: () = assert!(GAP_MAX.as_secs() < SLOW_PREPARATION.as_secs());

/// Gives a version a package of any kind and quality, and uploads it.
pub(super) async fn add_any(
    client: &Client,
    cluster: &Cluster,
    spec: &mut JobSpec,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    let quality = *rng.pick(&[SOUND, SOUND, SOUND, SLOW, DAMAGED, ABSENT]);
    add(client, cluster, spec, quality, rng).await
}

/// Makes a version a container.
pub(in crate::load) async fn add_image(
    client: &Client,
    cluster: &Cluster,
    spec: &mut JobSpec,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    add_kind(client, cluster, spec, SOUND, Some(0), rng).await
}

async fn add(
    client: &Client,
    cluster: &Cluster,
    spec: &mut JobSpec,
    quality: &str,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    add_kind(client, cluster, spec, quality, None, rng).await
}

async fn add_kind(
    client: &Client,
    cluster: &Cluster,
    spec: &mut JobSpec,
    quality: &str,
    kind: Option<u64>,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    let content = format!("{quality} {}", rng.bits());
    let blobs = ["one", "two"].map(|name| {
        let bytes = Bytes::from(format!("{content} {name}"));
        let hash = hash_of(&bytes);
        (File { hash, bytes: bytes.len() as u64, name: name.into() }, bytes)
    });
    let [one, two] = blobs.clone().map(|(file, _)| file);
    let (service, task, options) = parts(spec);
    let artifact =
        |file: &File| Artifact { name: file.name.clone(), file: Some(file.clone()), kind: Kind::Archive.into() };
    let suits_wasm = options.templates.is_empty() && service.update.as_ref().is_none_or(|it| it.before.is_empty());
    let package = match kind.unwrap_or_else(|| rng.range(0, 4)) {
        0 => Package { image: Some(Image { layers: vec![one, two], ..Image::default() }), ..Package::default() },
        1 if suits_wasm => {
            let wasm = Some(Wasm { file: Some(one), ..Wasm::default() });
            Package { wasm, artifacts: vec![artifact(&two)], ..Package::default() }
        }
        _ => Package { artifacts: vec![artifact(&one)], ..Package::default() },
    };
    task.env.push(EnvVar { name: CONTENT.into(), value: content });
    let is_used = |file: &File| quality != ABSENT && package.files().any(|used| used == file);
    for (file, bytes) in blobs.into_iter().filter(|(file, _)| is_used(file)) {
        upload(client, cluster, &file, bytes).await?;
    }
    options.package = Some(package);
    Ok(())
}

/// Uploads a blob, and looks on the servers' disks whether a majority has it.
async fn upload(client: &Client, cluster: &Cluster, file: &File, bytes: Bytes) -> Result<(), ClientError> {
    let (began, voters) = (TimeHandle::current().elapsed(), cluster.watch.voters());
    // An upload has an hour by itself.
    let sent = client.within(client.timeout(), client.send_file(file, || std::iter::once(Ok(bytes.clone())))).await;
    sent.unwrap_or_else(|| Err(ClientError::Unavailable("the upload does not end".into())))?;

    let stores = cluster.servers().iter().filter_map(|member| member.host.launcher.blobs.as_deref());
    let copies = stores.filter(|store| store.has_intact(&file.hash)).count();
    // Such faults change the members, or take their disks away. An older format, which makes no copies, counts as one.
    let is_promised = !cluster.disturbances.since(began.saturating_sub(AFTERMATH)).contains(&Scope::Cluster);
    if is_promised
        && let Some(voters) = voters
        && copies <= voters.len() / 2
    {
        cluster.watch.violations.add(STORED, format!("{copies} of the voters {voters:?} have {}", file.hash));
    }
    Ok(())
}

async fn await_copies(stores: &[&SimBlobs], package: &Package, failure: &str) -> Result<(), String> {
    let patience = Patience::begin(REPAIR_MAX);
    while !stores.iter().all(|store| package.files().all(|file| store.has_intact(&file.hash))) {
        patience.pause(failure).await?;
    }
    Ok(())
}

impl Exercises {
    /// Puts a version whose preparation takes longer than the update's deadline. Returns its number and its label.
    async fn put_packaged(&mut self, name: &str, quality: &str) -> Result<(u64, String), String> {
        let label = format!("packaged {}", self.rng.bits());
        let mut spec = version(name, GOOD, &label);
        parts(&mut spec).0.update.get_or_insert_default().deadline_ms = 12_000;
        add(&self.client, &self.cluster, &mut spec, quality, &mut self.rng).await.map_err(failed)?;
        Ok((self.put(spec).await?, label))
    }

    /// Slow files neither fail an update, nor cost a request, nor lengthen the gap of an exclusive service.
    pub(super) async fn slow_package(&mut self) -> Result<(), String> {
        let name = *self.rng.pick(&[ONE, ONE, MANY]);
        let (number, label) = self.put_packaged(name, SLOW).await?;
        let now = || TimeHandle::current().now_instant();
        let (until, mut answered) = (now() + OPERATION_MAX + 4 * SLOW_PREPARATION, now());
        loop {
            let (job, answers) = (self.job(name).await?.job.unwrap_or_default(), self.answers(name).await?);
            if answers.len() >= if name == ONE { 1 } else { 2 } {
                answered = now();
            }
            let gap = now() - answered;
            self.expect(
                gap <= if name == ONE { GAP_MAX } else { LOOK },
                "files are prepared before an instance stops",
                || format!("{name} is short for {gap:?}"),
            );
            if job.good_version == number && !answers.is_empty() && answers.iter().all(|it| it.label == label) {
                return Ok(());
            }
            if job.version != number || now() >= until {
                return Err(format!("an update with slow files does not succeed: {:?}", self.job(name).await?));
            }
            sleep(LOOK).await;
        }
    }

    /// The files of the previous version outlast eviction on all hosts and rot on one server, so a revert succeeds.
    pub(super) async fn evicted_package(&mut self) -> Result<(), String> {
        let (number, previous) = self.put_packaged(MANY, SOUND).await?;
        self.await_good(&previous).await?;
        let package = parts(&mut newest(&self.job(MANY).await?)).2.package.take().unwrap_or_default();
        let (_, current) = self.put_packaged(MANY, SOUND).await?;
        self.await_good(&current).await?;
        // An instance protects its files for as long as it lives.
        let is_previous =
            |task: &Task| !is_ended(task) && task.instance.as_ref().is_some_and(|it| it.version == number);
        let patience = Patience::begin(OPERATION_MAX);
        while self.job(MANY).await?.instances.iter().any(is_previous) {
            patience.pause("the instances of the previous version do not end").await?;
        }

        let cluster = self.cluster.clone();
        let running = cluster.servers().iter().filter(|member| member.host.is_up() && !member.is_removed());
        let stores: Vec<&SimBlobs> = running.filter_map(|member| member.host.launcher.blobs.as_deref()).collect();
        for store in cluster.members.iter().flat_map(|member| &member.host.launcher.blobs) {
            store.evict();
        }
        await_copies(&stores, &package, "a server lacks a blob that a revert needs").await?;
        if stores.len() > 1 {
            self.rng.pick(&stores).rot();
            await_copies(&stores, &package, "a damaged blob is not replaced").await?;
        }
        self.client.revert_job(RevertJob { name: MANY.into(), ..RevertJob::default() }).await.map_err(failed)?;
        self.await_good(&previous).await
    }

    /// Waits until the newest version is good, and only instances with this label answer.
    async fn await_good(&self, label: &str) -> Result<(), String> {
        let patience = Patience::begin(OPERATION_MAX);
        loop {
            let job = self.job(MANY).await?.job.unwrap_or_default();
            let answers = self.answers(MANY).await?;
            if job.good_version == job.version && !answers.is_empty() && answers.iter().all(|it| it.label == label) {
                return Ok(());
            }
            patience.pause(&format!("{label} does not become good: {job:?}")).await?;
        }
    }

    /// A version whose files are missing or damaged is rolled back with their name, and stops nothing.
    pub(super) async fn broken_package(&mut self) -> Result<(), String> {
        let (name, quality) = (*self.rng.pick(&[ONE, ONE, MANY]), *self.rng.pick(&[DAMAGED, ABSENT]));
        let before = tokens(&self.answers(name).await?);
        let (number, _) = self.put_packaged(name, quality).await?;
        let until = TimeHandle::current().now_instant() + OPERATION_MAX;
        while self.job(name).await?.job.is_some_and(|job| job.gone_back_from != number) {
            if TimeHandle::current().now_instant() >= until {
                return Err(format!("an update with {quality} files does not end: {:?}", self.job(name).await?));
            }
            sleep(LOOK).await;
        }
        let why = self.job(name).await?.versions.pop().unwrap_or_default().why;
        let names_file = [" one", " two"].iter().any(|file| why.contains(file));
        self.expect(names_file, "a failed update names its cause", || why.clone());
        let after = tokens(&self.answers(name).await?);
        self.expect(after == before, "a broken update stops nothing", || format!("{before:?} became {after:?}"));
        Ok(())
    }
}
