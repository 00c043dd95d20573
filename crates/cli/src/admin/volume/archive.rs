//! `cairn volume export` and `import`. [`cairn_drivers::storage::tree::archive`] has the format of the file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_drivers::storage::tree::Layout;
use cairn_drivers::storage::tree::archive::{Reader, Writer};
use cairn_drivers::storage::tree::local::Directories;
use cairn_drivers::storage::user_files::NewFile;
use cairn_model::error::{Context, Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::limits::{FILE_PIECE_BYTES, KILL_GRACE_MAX, RETIRE_PAUSE, TREE_BYTES_MAX};
use cairn_model::proto::v1::write_volume::{Piece, Step};
use cairn_model::proto::v1::{
    DecideCopy, DescribeVolume, GetJobReply, Manifest, ReadVolume, Task, Volume, VolumeContents, VolumeCopy,
    VolumePiece, Worker, WorkerCopy, WorkerStatus, WriteVolume,
};
use cairn_model::rules::route::options_of;
use cairn_model::rules::service::{instance_of, volume_names};
use cairn_model::rules::task::{TREES, is_ended, name};
use cairn_model::rules::volume::{name_prefix, sharing, tree};
use cairn_model::rules::{format, namespace, scheduling};
use cairn_model::transfer::checksum;
use cairn_sdk::client::{Client, ClientError};
use cairn_sys::terminal::progress::Bar;

use crate::vm::archive::download;
use crate::worker_names::{Titles, title, titles};
use crate::{Failure, Output};

/// How long a worker may take to list, or to finish, a volume with millions of files.
const TREE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For so many polls a worker may take to activate or to report a copy.
const POLLS_MAX: u32 = 300;

/// Waits until the volume of an instance has no order, such as the activation that ends a move.
async fn settled(client: &Client, owner: &str) -> Result<Option<Volume>, Failure> {
    let mut polls = 0;
    loop {
        let volume = client.get_volume(owner).await?;
        match volume.as_ref().and_then(|volume| Some((volume.home, volume.orders.first()?))) {
            None => return Ok(volume),
            Some(_) if polls < POLLS_MAX => polls += 1,
            Some((home, order)) => {
                let home = title(client, home).await;
                return Err(Failure::Refused(format!("{owner}: worker {home} has yet to {}", order.describe())));
            }
        }
        client.pause(POLL_INTERVAL).await;
    }
}

/// Why an instance's volume must be left alone, if it may be in use.
fn in_use(owner: &str, reply: &GetJobReply, volume: Option<&Volume>, title: Titles<'_>) -> Option<String> {
    let job = instance_of(owner).map_or(owner, |(job, _)| job);
    let is_silent = |task: &&Task| name(task) == owner && task.instance.as_ref().is_some_and(|it| it.silent);
    if let Some(attempt) = reply.instances.iter().filter(is_silent).find_map(cairn_model::rules::task::current) {
        let worker = attempt.worker;
        return Some(format!(
            "{owner} may still run on worker {}, which is unreachable; if that is gone for good: cairn cluster remove {worker}",
            title(worker)
        ));
    }
    if reply.instances.iter().any(|task| name(task) == owner && !is_ended(task)) {
        return Some(format!(
            "{owner} has not ended; stop its job or scale that down first, and wait: cairn job status {job}"
        ));
    }
    volume?.borrowers.first().map(|id| format!("task {id} uses its volume; wait for that, or stop it"))
}

/// The job of an instance, after the end of that instance if it is being stopped.
async fn job_of(client: &Client, owner: &str) -> Result<GetJobReply, Failure> {
    let (job, place) = instance_of(owner).unwrap_or((owner, 0));
    let mut waited = Duration::ZERO;
    loop {
        let reply = client.get_job(job).await?;
        let is_surplus =
            cairn_jobs::status::newest(&reply).service.is_some_and(|it| !it.on_all_workers && place >= it.count);
        let is_unwanted = is_surplus || reply.job.as_ref().is_some_and(|job| job.stopped);
        let is_silent = |task: &Task| task.instance.as_ref().is_some_and(|it| it.silent);
        let runs = reply.instances.iter().any(|task| name(task) == owner && !is_ended(task) && !is_silent(task));
        if !is_unwanted || !runs || waited > RETIRE_PAUSE + KILL_GRACE_MAX {
            return Ok(reply);
        }
        if waited.is_zero() {
            tell!("waiting for {owner} to end");
        }
        waited += POLL_INTERVAL;
        client.pause(POLL_INTERVAL).await;
    }
}

fn check_worker(workers: &[Worker], id: u64) -> Result<(), String> {
    match workers.iter().find(|worker| worker.id == id) {
        None => Err(format!("there is no worker {id}; see: cairn worker list")),
        Some(worker) if worker.status() == WorkerStatus::Offline => {
            Err(format!("worker {} is offline", scheduling::title(worker)))
        }
        Some(worker) if worker.understands < TREES => {
            Err(format!("worker {} must be upgraded for this", scheduling::title(worker)))
        }
        Some(_) => Ok(()),
    }
}

/// Writes the volume of an instance that has ended to a new file. Returns the bytes of its data.
pub(super) async fn export(client: &Client, owner: &str, path: &Path) -> Result<u64, Failure> {
    let refuse = |why: String| Failure::Refused(format!("the volume of {owner} cannot be exported: {why}"));
    let volume = settled(client, owner).await?.filter(|volume| volume.is_made);
    let volume = volume.ok_or_else(|| refuse("it has none; see: cairn volume list".into()))?;
    let title = titles(client, Output::Table).await;
    if let Some(why) = in_use(owner, &job_of(client, owner).await?, Some(&volume), &title) {
        return Err(refuse(format!("{why}. To back it up while it runs, give its job the key `backup`")));
    }
    check_worker(&client.list_workers().await?, volume.home).map_err(refuse)?;
    let what = || format!("write {}", path.display());
    let file = NewFile::create(path).context(what)?;
    let (worker, name) = (volume.home, volume.name);
    let patient = client.with_timeout(TREE_TIMEOUT).with_attempt_timeout(TREE_TIMEOUT);
    let described = patient.describe_volume(DescribeVolume { worker, name: name.clone() }).await;
    let VolumeContents { manifest, files } = described.map_err(|error| {
        refuse(match error {
            ClientError::Rejected(Reject::Auth(_)) => format!("{error}; an export needs deploy in its namespace"),
            error => format!("worker {}: {error}", title(worker)),
        })
    })?;
    let manifest = manifest.filter(|manifest| manifest.generation >= volume.generation);
    let manifest =
        manifest.ok_or_else(|| refuse(format!("worker {} has a stale copy; see: cairn volume list", title(worker))))?;
    let [index, stream] = <[_; 2]>::try_from(files)
        .ok()
        .filter(|[it, _]| tree::is_index(&it.name) && it.bytes <= TREE_BYTES_MAX)
        .ok_or_else(|| refuse(format!("worker {} has no directories of that name", title(worker))))?;
    let request = |file: &str| ReadVolume {
        worker,
        name: name.clone(),
        generation: manifest.generation,
        file: file.into(),
        offset: 0,
    };

    let mut encoded = vec![0; index.bytes as usize];
    let mut collect = |offset: u64, data: &[u8]| {
        encoded[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    };
    download(client, request(&index.name), &index, &mut collect).await?;
    let layout = Layout::decode(encoded.into()).context(|| format!("read the volume of {owner}"))?;
    let (mut writer, mut bar) = (Writer::new(file, &layout, manifest.owner.clone()).context(what)?, Bar::start());
    let mut write = |offset, data: &[u8]| {
        bar.show(offset, stream.bytes);
        writer.write(offset, data).context(what)
    };
    download(client, request(&stream.name), &stream, &mut write).await?;
    writer.finish().context(what)?;
    Ok(stream.bytes)
}

/// What an import reads.
pub(crate) enum Input<'a> {
    Archive(&'a Path),
    /// By their names in the volume.
    Directories(&'a BTreeMap<String, PathBuf>),
}

/// An [`Input`] that was listed.
enum Contents {
    Archive(Reader),
    Directories(Directories),
}

impl Contents {
    fn layout(&self) -> &Layout {
        match self {
            Self::Archive(archive) => &archive.layout,
            Self::Directories(directories) => &directories.layout,
        }
    }

    fn read(&self, offset: u64) -> std::io::Result<Bytes> {
        match self {
            Self::Archive(archive) => archive.read(offset, FILE_PIECE_BYTES),
            Self::Directories(directories) => directories.read(offset, FILE_PIECE_BYTES),
        }
    }
}

/// Opens an archive, and checks it against the job that gets it.
fn open_archive(path: &Path, job: &str, reply: &GetJobReply) -> Result<Reader, String> {
    let archive = Reader::open(path).map_err(|error| error.to_string())?;
    let spec = cairn_jobs::status::newest(reply);
    let found = archive.layout.names();
    let wanted = Vec::from_iter(spec.service.as_ref().and(options_of(&spec)).into_iter().flat_map(sharing::names));
    if reply.job.is_none() {
        tell!(
            "warning: there is no job {job} yet; a service of that name finds these volumes: {:.200}",
            found.join(", ")
        );
    } else if let Some(missing) = volume_names(&spec).iter().find(|name| !found.contains(name)) {
        let has = format!("it has no directory {missing:?} at its top, only {:.200}", found.join(", "));
        if wanted.iter().all(|name| !found.contains(name)) {
            return Err(has);
        }
        tell!("warning: {has}; that one starts empty");
    } else if wanted.is_empty() {
        return Err(format!("the job {job} has no volumes"));
    }
    if !archive.is_verified {
        let (entries, bytes) = (archive.layout.entry_count(), archive.layout.files[1].bytes);
        tell!("warning: {} has no checksum; it has {entries} entries, with {bytes} bytes", path.display());
    }
    Ok(archive)
}

/// As a volume's last user, this owns no file. The first instance then takes no directory over.
const NO_USER: &str = "4294967295:4294967295";

/// Gives an instance that does not run a volume with some directories. Returns its worker. The volume that it
/// `replaces` is deleted only once the new one is whole.
pub(crate) async fn import(
    client: &Client,
    owner: &str,
    input: Input<'_>,
    (worker, replaces): (Option<NodeId>, bool),
) -> Result<u64, Failure> {
    let source = match input {
        Input::Archive(path) => path.display().to_string(),
        Input::Directories(paths) => Vec::from_iter(paths.values().map(|it| it.display().to_string())).join(", "),
    };
    let refuse = |why: String| Failure::Refused(format!("{source} cannot be imported for {owner}: {why}"));
    let (job, place) =
        instance_of(owner).ok_or_else(|| refuse("name an instance of a service, such as db/0".into()))?;
    let invalid = |reject: Reject| refuse(reject.to_string());
    namespace::check_prefix(job).and_then(|name| cairn_model::rules::job::check_name("job", name)).map_err(invalid)?;
    if client.is_before(format::MOVES).await? {
        return Err(refuse(format!("this needs format {} of the state: upgrade all members", format::MOVES)));
    }
    let title = titles(client, Output::Table).await;
    let check = async || {
        let (old, reply) = (settled(client, owner).await?, job_of(client, owner).await?);
        match (in_use(owner, &reply, old.as_ref(), &title), &old) {
            (Some(why), _) => Err(refuse(why)),
            (None, Some(old)) if !replaces => {
                Err(refuse(format!("{owner} has the volume {}; to delete that, add --replace", old.name)))
            }
            (None, _) => Ok((old, reply)),
        }
    };
    let (old, reply) = check().await?;
    let worker = target(client, worker, old.map_or(0, |old| old.home)).await?.map_err(refuse)?;
    // An older worker would not report the names, by which a project finds its directories.
    let is_old = |it: &Worker| it.id == worker && it.understands < cairn_model::rules::task::PROJECTS;
    if matches!(input, Input::Directories(_)) && client.list_workers().await?.iter().any(is_old) {
        return Err(refuse(format!("worker {} must be upgraded for this", title(worker))));
    }
    let mut manifest = Manifest { generation: 1, ..Manifest::default() };
    let contents = match input {
        Input::Archive(path) => {
            let archive = open_archive(path, job, &reply).map_err(refuse)?;
            manifest.owner.clone_from(&archive.description.owner);
            Contents::Archive(archive)
        }
        Input::Directories(paths) => {
            if paths.values().any(|path| cairn_drivers::source::has_contents(path)) {
                manifest.owner = NO_USER.into();
            }
            Contents::Directories(Directories::open(paths.clone()).map_err(|error| refuse(error.to_string()))?)
        }
    };

    let name = format!("{}{}", name_prefix(job, place), cairn_sys::wall_ms());
    let layout = contents.layout();
    manifest.used_bytes = layout.used_bytes();
    manifest.imported = layout.volume_names();
    let begin = Step::Begin(VolumeContents { manifest: Some(manifest.clone()), files: layout.files.to_vec() });
    client.write_volume(WriteVolume { worker, name: name.clone(), step: Some(begin) }).await.map_err(|error| {
        refuse(match error {
            ClientError::Rejected(Reject::Auth(_)) => format!("{error}; an import needs the role root"),
            error => format!("worker {}: {error}", title(worker)),
        })
    })?;
    let left = format!("to remove what has arrived: cairn volume discard {name} --worker {worker}");
    let copy = upload(client, (worker, &name), &contents, manifest).await;
    let copy = copy.map_err(|failure| refuse(format!("worker {}: {failure}; {left}", title(worker))))?;
    let adopt = async {
        if let (Some(old), _) = check().await? {
            client.delete_volume(&old.name, false).await?;
        }
        client.decide_copy(DecideCopy { worker, copy: Some(copy), adopts: true }).await?;
        settled(client, owner).await
    };
    let adopted = adopt.await;
    adopted.inspect_err(|_| {
        tell!("the data is on worker {}; to use it: cairn volume adopt {name} --worker {worker}", title(worker))
    })?;
    Ok(worker)
}

/// The worker that is named; or else the home of the old volume, or the only one that is online.
async fn target(client: &Client, named: Option<NodeId>, home: u64) -> Result<Result<u64, String>, Failure> {
    let workers = client.list_workers().await?;
    let online: Vec<u64> = workers.iter().filter(|it| it.status() == WorkerStatus::Online).map(|it| it.id).collect();
    Ok(match (named, &online[..]) {
        (Some(NodeId(id)), _) => check_worker(&workers, id).map(|()| id),
        (None, _) if online.contains(&home) => check_worker(&workers, home).map(|()| home),
        (None, [only]) => check_worker(&workers, *only).map(|()| *only),
        (None, _) => Err("name its worker with --worker; see: cairn worker list".into()),
    })
}

/// Fills a partial copy on a worker, and waits until the cluster lists it as whole.
async fn upload(
    client: &Client,
    (worker, name): (u64, &str),
    contents: &Contents,
    manifest: Manifest,
) -> Result<VolumeCopy, Failure> {
    let request = |step| WriteVolume { worker, name: name.into(), step: Some(step) };
    let (layout, mut bar) = (contents.layout(), Bar::start());
    let patient = client.with_timeout(TREE_TIMEOUT).with_attempt_timeout(TREE_TIMEOUT);
    for file in &layout.files {
        for offset in (0..file.bytes).step_by(FILE_PIECE_BYTES) {
            let data: Bytes = match tree::is_index(&file.name) {
                true => layout.index.slice(offset as usize..layout.index.len().min(offset as usize + FILE_PIECE_BYTES)),
                false => contents.read(offset).context(|| "read the files".into())?,
            };
            let piece = Some(VolumePiece { sha256: checksum(offset, &data), offset, data, is_last: false });
            // The first piece of the stream creates all directories.
            let client = if offset == 0 { &patient } else { client };
            client.write_volume(request(Step::Write(Piece { file: Some(file.clone()), piece }))).await?;
            bar.show(offset, layout.files[1].bytes.max(file.bytes));
        }
    }
    if let Contents::Directories(directories) = contents {
        directories.check_unchanged().context(|| "read the files".into())?;
    }
    patient.write_volume(request(Step::Commit(manifest))).await?;
    for _ in 0..POLLS_MAX {
        let copies = client.list_volumes().await?.copies.into_iter().filter(|it| it.worker == worker);
        if let Some(copy) =
            copies.filter_map(|WorkerCopy { copy, .. }| copy).find(|it| it.name == name && it.is_directory)
        {
            return Ok(copy);
        }
        client.pause(POLL_INTERVAL).await;
    }
    Err(Fault::new("it has not reported the copy").into())
}
