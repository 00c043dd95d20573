//! Blobs, such as artifacts and VM images: clients upload them, servers replicate them, and workers download them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::AuthReject;
use cairn_model::error::Reject;
use cairn_model::ids::NodeId;
use cairn_model::io::FORWARDED;
use cairn_model::io::as_member;
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::files_client::FilesClient;
use cairn_model::proto::v1::{
    FetchFile, File, FilePiece, FindFile, FindFileReply, SendFileReply, TaskOptions, files_server,
};
use cairn_model::proto::v1::{Member, ReserveBlob, reply};
use cairn_server::admission::Permit;
use cairn_server::forward::not_done;
use cairn_server::{Caller, Server, internal};
use cairn_state::command::{self, Checked};
use cairn_state::namespace::blobs;
use cairn_state::{format, task};
use cairn_worker::Desired;
use cairn_worker::blobs::{BlobStore, no_space, pieces};
use cairn_worker::downloads::fetch;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, FuturesUnordered};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::storage::needed_blobs;
use crate::storage::needed_blobs::Needed;

/// How long another server may take to fetch a blob.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1_800);
/// A connection that breaks, or a server that restarts, must not fail an upload.
const FIND_TRIES: u32 = 10;
const FIND_PAUSE: Duration = Duration::from_millis(500);
/// How often a server looks for blobs that it lacks.
const REPAIR_PERIOD: Duration = Duration::from_secs(30);

/// The users of lost blobs that a status names.
const LOST_MAX: usize = 20;

type Pieces<'a> = BoxStream<'a, Result<FilePiece, Status>>;

/// The gRPC service for blobs.
pub struct FilesService(pub Arc<Server>);

impl FilesService {
    fn store(&self) -> Result<&BlobStore, Status> {
        let why = "this server stores no blobs; programs and images need a node on Linux that can run tasks";
        self.0.files.as_ref().ok_or_else(|| Status::unimplemented(why))
    }

    async fn has(&self, hash: &str) -> Result<bool, Status> {
        let hash = hash.to_owned();
        let has = self.store()?.ask(move |files| files.has(&hash)).await;
        has.map_err(|error| Status::unavailable(error.to_string()))
    }

    fn check_floor(&self) -> Result<(), Status> {
        let Some((free, floor)) = self.0.short_of_space() else { return Ok(()) };
        Err(no_space(format!(
            "member {} takes no blobs: it has {} MiB free, and its floor is {} MiB",
            self.0.identity.id,
            free >> 20,
            floor >> 20
        )))
    }

    /// Counts an upload against its caller's namespace. That goes through the log, so parallel uploads add up on all servers.
    async fn reserve(&self, caller: &Caller, file: &File) -> Result<(), Status> {
        let is_bounded = {
            let (head, rows) = &*self.0.reader.shared_view().map_err(internal)?;
            head.format >= format::CONTAINMENT
                && caller
                    .rights_in(head, rows)
                    .map_or(Ok(true), |rights| blobs::is_bounded(rows, rights))
                    .map_err(internal)?
        };
        if !is_bounded {
            return Ok(());
        }
        let kind = Kind::ReserveBlob(ReserveBlob { hash: file.hash.clone(), bytes: file.bytes });
        let refused = |reject: Reject| Status::invalid_argument(format!("{:.200}: {reject}", file.name));
        let reply = self
            .0
            .execute(Checked::new(command::plain(&caller.user, kind)).map_err(refused)?, self.0.deadline_in(None))
            .await?;
        match reply.kind {
            Some(reply::Kind::Rejection(it)) if let Some(reject) = command::reject(&it) => Err(refused(reject)),
            _ => Ok(()),
        }
    }

    /// Yields each piece of an upload in its turn, which lasts until the next one is asked for.
    fn admitted<'a>(&'a self, user: &'a str, pieces: Pieces<'a>) -> Pieces<'a> {
        let next = move |(mut pieces, permit): (Pieces<'a>, Option<Permit>)| async move {
            let is_first = permit.is_none();
            // A slow sender must not hold the lane's window.
            drop(permit);
            let Some(piece) = pieces.next().await.transpose()? else { return Ok(None) };
            let Some(permit) = self.0.admission.admit_upload(user, piece.data.len(), is_first).await else {
                return Err(Status::resource_exhausted("too many uploads of this user or role wait; try again later"));
            };
            self.check_floor()?;
            Ok(Some((piece, (pieces, Some(permit)))))
        };
        futures_util::stream::try_unfold((pieces, None), next).boxed()
    }

    /// Stores a blob on a majority of the servers. The first piece names it, too.
    pub(crate) async fn upload(&self, caller: &Caller, file: File, pieces: Pieces<'_>) -> Result<(), Status> {
        self.check_floor()?;
        self.reserve(caller, &file).await?;
        self.store()?.take(self.admitted(&caller.user, pieces), None).await?;
        let (name, hash) = (file.name.clone(), file.hash.clone());
        match self.check_majority(FindFile { hash, fetch: Some(file) }, REPLICATION_TIMEOUT).await? {
            Ok(()) => Ok(()),
            Err(why) => Err(Status::failed_precondition(format!("{name} was not replicated: {why}"))),
        }
    }

    /// Fetches a blob from the other servers, unless this one has it.
    async fn ensure(&self, file: &File) -> Result<(), Status> {
        match self.has(&file.hash).await? {
            true => Ok(()),
            false => {
                self.check_floor()?;
                let fetched = fetch(&self.0.io, &*self.0, self.store()?, file, &Default::default()).await;
                fetched.map_err(|failure| Status::unavailable(failure.text))
            }
        }
    }

    /// Checks that a majority of the servers has a blob that this one has. Servers that store no blobs do not count.
    async fn check_majority(&self, request: FindFile, patience: Duration) -> Result<Result<(), String>, Status> {
        let (io, others) = (&self.0.io, self.0.servers());
        // Older servers do not fetch blobs.
        if self.0.reader.view().map_err(internal)?.0.format < format::VOLUMES {
            return Ok(Ok(()));
        }
        let ask = |address| {
            let (mut client, request) = (FilesClient::new(self.0.connect(address)), request.clone());
            let find = async move {
                let mut tries = 1;
                loop {
                    match client.find(as_member(request.clone())).await {
                        Err(status)
                            if tries < FIND_TRIES && [Code::Unavailable, Code::Unknown].contains(&status.code()) =>
                        {
                            tries += 1
                        }
                        answer => return answer,
                    }
                    io.clock.sleep(FIND_PAUSE).await;
                }
            };
            async move { (address, io.clock.timeout(patience, find).await) }
        };
        let mut answers: FuturesUnordered<_> = others.iter().map(ask).collect();
        let (mut holders, mut servers, mut causes) = (1, others.len() + 1, Vec::new());
        while holders <= servers / 2 {
            match answers.next().await {
                Some((_, Ok(Ok(reply)))) => holders += usize::from(reply.get_ref().found),
                Some((_, Ok(Err(status)))) if status.code() == Code::Unimplemented => servers -= 1,
                Some((address, Ok(Err(status)))) => causes.push(format!("{address}: {}", status.message())),
                Some((address, Err(_))) => causes.push(format!("{address}: no answer within {patience:?}")),
                None => return Ok(Err(format!("only {holders} of {servers} servers have it ({})", causes.join("; ")))),
            }
        }
        Ok(Ok(()))
    }

    /// The blobs that jobs and tasks may still need, and that are not here.
    async fn lacking(&self) -> Result<Vec<Needed>, Status> {
        let Some(store) = &self.0.files else { return Ok(Vec::new()) };
        let (_, rows) = self.0.reader.view().map_err(internal)?;
        // It reads all jobs and live tasks, which is too much for the runtime's thread.
        let lacking = store.ask(move |files| {
            let mut needed = needed_blobs::list(&rows).map_err(std::io::Error::other)?;
            needed.retain(|blob| !files.has(&blob.file.hash).unwrap_or(false));
            Ok(needed)
        });
        lacking.await.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Keeps the needed blobs here, for as long as the server lives, and notes those that no server has.
    pub(crate) async fn repair(self) {
        while let Some(store) = &self.0.files {
            let _ = self.0.io.clock.timeout(REPAIR_PERIOD, self.0.blobs_wanted.notified()).await;
            let mut lost = BTreeSet::new();
            for Needed { file, user, is_for_revert } in
                self.lacking().await.unwrap_or_default().into_iter().filter(|_| self.check_floor().is_ok())
            {
                if let Err(failure) = fetch(&self.0.io, &*self.0, store, &file, &Default::default()).await {
                    tracing::info!(file = file.name, why = failure.text, "cannot replicate a blob");
                    if failure.is_lost && !is_for_revert && lost.len() < LOST_MAX {
                        lost.insert(user);
                    }
                }
            }
            *self.0.lacking_blobs.lock().expect("no code panics while it holds the names") = lost;
        }
    }

    /// Refuses to remove a server that has a needed blob which this one lacks, and copies that. The other servers get it
    /// from here.
    pub(crate) async fn check_removal(&self, member: &Member) -> Result<(), Status> {
        let (io, Ok(address)) = (&self.0.io, member.address.parse()) else { return Ok(()) };
        for Needed { file, user, .. } in self.lacking().await? {
            let mut client = FilesClient::new(self.0.connect(&address));
            let asked = client.find(as_member(FindFile { hash: file.hash, fetch: None }));
            // A dead server has nothing to give.
            let Ok(Ok(reply)) = io.clock.timeout(REQUEST_TIMEOUT / 5, asked).await else { break };
            if reply.get_ref().found {
                self.check_floor()?;
                self.0.blobs_wanted.notify_one();
                let (id, name) = (member.id, file.name);
                let text =
                    format!("not done: the leader is still copying {name:.200} of {user} from member {id}; try again");
                return Err(not_done(Code::Unavailable, text));
            }
        }
        Ok(())
    }
}

/// Refuses a specification that understates the size of a blob on this server, because quotas count the stated size.
pub(crate) async fn check_sizes(server: &Server, kind: &Kind) -> Result<(), Status> {
    let options: Vec<_> = match kind {
        Kind::PutJob(put) => put.spec.iter().flat_map(|spec| &spec.steps).flat_map(|step| &step.options).collect(),
        Kind::SubmitWith(submit) => submit.options.iter().collect(),
        _ => return Ok(()),
    };
    let files: Vec<File> = options.into_iter().flat_map(TaskOptions::files).cloned().collect();
    let Some(store) = server.files.as_ref().filter(|_| !files.is_empty()) else { return Ok(()) };
    let wrong = Box::pin(
        store.ask(move |stored| Ok(files.into_iter().find(|file| stored.size(&file.hash) > Some(file.bytes)))),
    )
    .await;
    wrong.ok().flatten().map_or(Ok(()), |file| {
        Err(Status::invalid_argument(format!("{}: the blob has more than the stated {} bytes", file.name, file.bytes)))
    })
}

#[tonic::async_trait]
impl files_server::Files for FilesService {
    type FetchStream = BoxStream<'static, Result<FilePiece, Status>>;

    async fn find(&self, request: Request<FindFile>) -> Result<Response<FindFileReply>, Status> {
        let is_from_server = request.metadata().contains_key(FORWARDED) && Caller::of(&request).is_member;
        let FindFile { hash, fetch } = request.into_inner();
        if let Some(file) = &fetch {
            // A client would retry an error, although no server may have the blob.
            self.ensure(file).await.or_else(|status| if is_from_server { Err(status) } else { Ok(()) })?;
        }
        let asked = hash.clone();
        let bytes = self.store()?.ask(move |files| Ok(files.size(&asked))).await.ok().flatten();
        let found = self.has(&hash).await?
            && (is_from_server || self.check_majority(FindFile { hash, fetch }, REQUEST_TIMEOUT / 5).await?.is_ok());
        Ok(Response::new(FindFileReply { found, bytes }))
    }

    async fn send(&self, request: Request<Streaming<FilePiece>>) -> Result<Response<SendFileReply>, Status> {
        let caller = Caller::of(&request);
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.unwrap_or_default();
        let file = first.file.clone().unwrap_or_default();
        let pieces = futures_util::stream::iter([Ok(first)]).chain(pieces).boxed();
        self.upload(&caller, file, pieces).await.map(|()| Response::new(SendFileReply {}))
    }

    async fn fetch(&self, request: Request<FetchFile>) -> Result<Response<Self::FetchStream>, Status> {
        let (caller, deadline) = (Caller::of(&request), self.0.deadline(&request));
        let hash = request.into_inner().hash;
        if let Some(worker) = caller.worker() {
            let check = self.0.authorize(deadline, |_, rows| {
                let tasks = task::of_worker(rows, NodeId(worker))?;
                let mut files = tasks.iter().flat_map(|task| &task.options).flat_map(TaskOptions::files);
                if files.any(|file| file.hash == hash) { Ok(()) } else { Err(AuthReject::Denied.into()) }
            });
            check.await?;
        }
        if !self.has(&hash).await? {
            return Err(Status::not_found("the blob is not on this server"));
        }
        Ok(Response::new(pieces(self.store()?.clone(), hash).boxed()))
    }
}
