//! The user's machine, as far as procedures need it: the files that jobs name, their uploads, and its builder.

use std::io;
use std::path::Path;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_compose::images::Builder;
use cairn_compose::imports::Directories;
use cairn_jobs::change::new_files;
use cairn_jobs::file::Draft;
use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use cairn_model::proto::v1::{File, JobSpec, PutJob};
use cairn_model::rules::job::check_put;
use cairn_model::wire::Wire as _;
use cairn_sdk::client::Client;

use crate::Failure;

/// What only the machine that runs a procedure can do.
#[async_trait(?Send)]
pub trait Workstation {
    /// Moves a draft's packages into its specification, and returns the blobs that the cluster may lack. The client is in
    /// the job's namespace. Without one nothing is downloaded, and the result is only good for validation.
    async fn pin_packages(&self, draft: &mut Draft, client: Option<&Client>) -> Result<Blobs, Failure>;

    /// Parses a job's file, as if it was read from `path`.
    fn parse_job(&self, text: &str, path: &Path) -> Result<LocalJob, Fault>;

    /// Asks the user a question of yes or no. `None` if there is no terminal.
    fn ask(&self, question: &str) -> Option<bool>;

    /// Builds an image.
    fn build(&self, builder: Builder, arguments: &[String]) -> io::Result<()>;

    /// Copies directories into a new volume of an instance, on a worker or on the only one. Returns that worker.
    async fn import(
        &self,
        client: &Client,
        owner: &str,
        directories: &Directories,
        worker: Option<NodeId>,
    ) -> Result<u64, Failure>;
}

/// A blob that a specification names, and whose bytes the workstation has.
pub trait Blob: Send + Sync {
    /// Its hash, size and name.
    fn file(&self) -> &File;
    /// Reads it from its start.
    fn pieces(&self) -> Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;
}

/// The blobs of one job.
pub type Blobs = Vec<Box<dyn Blob>>;

/// A job that was read from a file.
pub struct LocalJob {
    /// What the file says.
    pub draft: Draft,
    /// What is to be uploaded for it.
    pub blobs: Blobs,
}

impl LocalJob {
    /// Completes and checks the specification, as [`Workstation::pin_packages`] says. A second call finds nothing left to pin.
    pub async fn pin(&mut self, workstation: &dyn Workstation, client: Option<&Client>) -> Result<(), Failure> {
        self.blobs.extend(workstation.pin_packages(&mut self.draft, client).await?);
        let spec = &mut self.draft.spec;
        if spec.encoded_len() > JOB_SPEC_BYTES_MAX {
            spec.images.clear();
        }
        check_put(&PutJob { spec: Some(spec.clone()), ..Default::default() })
            .map_err(|it| Failure::Refused(it.to_string()))?;
        match client {
            Some(client) => check_blobs(client, spec, &self.blobs).await,
            None => Ok(()),
        }
    }
}

/// Refuses blobs that the cluster lacks and does not get, as those in the export of another cluster.
async fn check_blobs(client: &Client, spec: &JobSpec, blobs: &[Box<dyn Blob>]) -> Result<(), Failure> {
    let unsent = |stored| {
        Vec::from_iter(
            new_files(spec, &stored).into_iter().filter(|file| blobs.iter().all(|it| it.file().hash != file.hash)),
        )
    };
    if unsent(Default::default()).is_empty() {
        return Ok(());
    }
    for file in unsent(client.get_job(&spec.name).await?) {
        if !client.restore_file(&file).await? {
            return Err(Failure::Refused(format!(
                "the cluster does not have the blob {}; write its path, or remove image.pinned",
                file.name
            )));
        }
    }
    Ok(())
}

/// Uploads the blobs that the cluster's servers lack.
pub async fn upload(client: &Client, progress: &dyn Progress, blobs: &[Box<dyn Blob>]) -> Result<(), Failure> {
    for blob in blobs {
        let file = blob.file();
        if client.has_file(&file.hash).await? {
            continue;
        }
        let (count, unit) =
            if file.bytes < 1 << 20 { (file.bytes, "bytes") } else { (file.bytes.div_ceil(1 << 20), "MiB") };
        note!(progress, "sending {} ({count} {unit})", file.name);
        client.send_file(file, || blob.pieces()).await?;
    }
    Ok(())
}
