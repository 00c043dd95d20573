//! The real restic and the real files for [`cairn_node::backups::repository`]. A backup has these files:
//!
//! ```text
//!   0-state.age        the state, as `cairn snapshot save --encrypt-to` writes it
//!   blob-<sha-256>     an image's layer, an artifact or a program
//!   missing-<sha-256>  empty: no server had this blob
//! ```
//!
//! The blobs are outside age, whose output differs each time, so that restic stores each once.

use std::path::{Path, PathBuf};

use cairn_drivers::FreshDir;
use cairn_drivers::storage::encrypted::Recipient;
use cairn_drivers::storage::repository::{self, Repository};
use cairn_drivers::storage::restic::{Interrupt, Program};
use cairn_drivers::storage::user_files::{self, NewFile};
use cairn_model::error::{Context, Fault};
use cairn_model::io::restic;
use cairn_node::backups::repository::{Listener, Storage};
use cairn_sdk::client::Client;

use super::blobs;
use super::directory::SCRATCH;
use super::file::BackupFile;
use crate::Failure;

pub(super) const STATE: &str = "0-state.age";
pub(super) const BLOB: &str = "blob-";
pub(super) const MISSING: &str = "missing-";
/// In the data directory: restic's cache, and the copies that a repair makes of damaged files.
const CACHE: &str = "backup.cache";
const SALVAGE: &str = "backup.salvage";
/// In the scratch directory: the files of the backup.
const FILES: &str = "files";

pub(crate) struct ResticStorage {
    pub(crate) repository: Repository,
    pub(crate) interrupt: Interrupt,
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) data_dir: PathBuf,
    /// The free bytes below which the node refuses writes.
    pub(crate) floor: u64,
}

impl Storage for ResticStorage {
    type Restic = Program<'static>;
    /// The scratch directory, and the one in it.
    type Files = [FreshDir; 2];

    fn address(&self) -> &str {
        &self.repository.address
    }

    fn restic(&self, Listener { say, publish }: Listener) -> restic::Result<Self::Restic> {
        let (scratch, interrupt) = (Some(self.data_dir.join(SALVAGE)), self.interrupt.clone());
        Ok(Program { say, publish, scratch, interrupt, ..self.repository.program(&self.data_dir.join(CACHE))? })
    }

    fn is_stopped(&self) -> bool {
        self.interrupt.is_stopped()
    }

    async fn collect(&self, client: &Client) -> Result<(Self::Files, u64), Fault> {
        let scratch = FreshDir::at(self.data_dir.join(SCRATCH))?;
        let files = FreshDir::at(scratch.path().join(FILES))?;
        let written = self.write_files(client, scratch.path(), files.path()).await;
        Ok(([scratch, files], written.map_err(|failure| Fault::new(failure.to_string()))?))
    }

    async fn upload(
        &self,
        restic: &Self::Restic,
        [_, files]: &Self::Files,
        host: &str,
        tags: &[String],
    ) -> restic::Result<String> {
        repository::store(restic, files.path(), host, tags)
    }
}

impl ResticStorage {
    /// Writes a backup's files into `dir`, and returns how many blobs are missing.
    async fn write_files(&self, client: &Client, scratch: &Path, dir: &Path) -> Result<u64, Failure> {
        let what = || "prepare the backup".to_owned();
        let path = dir.join(STATE);
        let mut state = BackupFile::create(&path, &self.recipients)?;
        state.spared = Some((&self.data_dir, self.floor.saturating_mul(2)));
        let mut missing = 0;
        for blob in blobs::add_state(client, false, &mut state, scratch, |_| Vec::new()).await? {
            let path = dir.join(format!("{BLOB}{}", blob.file.hash));
            state.check_room(blob.file.bytes)?;
            let mut file = NewFile::create(&path).context(what)?;
            if let Some(pieces) = client.fetch_file(&blob.file).await? {
                blobs::receive(client, &blob.file, pieces, |data| file.write(data).context(what)).await?;
                file.sync().and_then(|_| file.finish()).context(what)?;
                if user_files::digest(&path).context(what)?.0 != blob.file.hash {
                    return Err(Fault::new(format!("a server's copy of {:.200} is damaged", blob.file.name)).into());
                }
            } else if !blob.is_for_revert {
                missing += 1;
                NewFile::create(&dir.join(format!("{MISSING}{}", blob.file.hash)))
                    .and_then(NewFile::finish)
                    .context(what)?;
            }
        }
        state.finish()?;
        Ok(missing)
    }
}
