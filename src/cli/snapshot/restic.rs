//! A server's scheduled backups in a restic repository. A backup has these files:
//!
//! ```text
//!   0-state.age        the state, as `cairn snapshot save --encrypt-to` writes it
//!   blob-<sha-256>     an image's layer, an artifact or a program
//!   missing-<sha-256>  empty: no server had this blob
//! ```
//!
//! The blobs are outside age, whose output differs each time, so that restic stores each once.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::x25519::Recipient;
use cairn_cli::Failure;
use cairn_drivers::FreshDir;
use cairn_drivers::storage::repository::{self, TAG};
use cairn_drivers::storage::restic::{self, Interrupt};
use cairn_drivers::storage::user_files::{self, NewFile};
use cairn_model::error::{Context, Fault};
use cairn_node::backups::{Archive, MAINTAIN_COMMAND};
use cairn_sdk::client::Client;
use cairn_worker::repository::Session;

use super::blobs;
use super::directory::SCRATCH;
use super::file::BackupFile;
use super::upkeep::KnownRepository;

pub(super) const STATE: &str = "0-state.age";
pub(super) const BLOB: &str = "blob-";
pub(super) const MISSING: &str = "missing-";
/// The end of the name of a backup that lacks a blob.
pub(super) const INCOMPLETE: &str = "incomplete";
/// How many of the schedule's looks, at most a minute apart, share one listing of the repository.
const LOOKS_PER_LISTING: u32 = 30;

pub(crate) struct InRepository {
    pub(crate) known: Arc<KnownRepository>,
    pub(crate) interrupt: Interrupt,
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) data_dir: PathBuf,
    /// The free bytes below which the node refuses writes.
    pub(crate) floor: u64,
    pub(crate) listing: RefCell<Listing>,
}

/// The names of the backups in the repository, as last listed.
#[derive(Default)]
pub(crate) struct Listing {
    names: Vec<String>,
    /// For how many more looks it serves.
    looks: u32,
    /// The id of the repository that it is of. An operator may accept another.
    of: String,
}

impl Archive for InRepository {
    fn list(&self, prefix: &str) -> Result<Vec<String>, Fault> {
        let listing = &mut *self.listing.borrow_mut();
        if listing.looks == 0 || listing.of != self.known.id() {
            let list = async {
                let program = self.known.program(&self.interrupt, None)?;
                let mut session = Session::new(&program);
                self.known.open(&mut session, false).await?;
                session.list().await
            };
            let snapshots = restic::run(list).context(|| "read backup_to".into())?.snapshots;
            let names = snapshots.iter().filter(|it| it.has_tag(TAG)).map(|it| it.tag("name").to_owned()).collect();
            *listing = Listing { names, looks: LOOKS_PER_LISTING, of: self.known.id() };
        }
        listing.looks -= 1;
        Ok(listing.names.iter().filter(|name| name.starts_with(prefix)).cloned().collect())
    }

    async fn save(&self, client: &Client, name: &str) -> Result<(), Fault> {
        let scratch = FreshDir::at(self.data_dir.join(SCRATCH))?;
        let files = FreshDir::at(scratch.path().join("files"))?;
        let missing =
            self.collect(client, scratch.path(), files.path()).await.map_err(|it| Fault::new(it.to_string()))?;
        // An incomplete backup is worth keeping, but must not displace those that still have its blobs.
        let incomplete = format!("{}-{INCOMPLETE}", name.rsplit_once('-').unwrap_or_default().0);
        let name = if missing == 0 { name } else { &incomplete };
        self.listing.borrow_mut().looks = 0;
        let store = async {
            let mut program = self.known.program(&self.interrupt, Some(files.path()))?;
            let board = self.known.board.clone();
            program.publish = Box::new(move |report| board.with(|it| it.waits_for.clone_from(&report.waits_for)));
            let mut session = Session::new(&program);
            self.known.open(&mut session, false).await?;
            let stored = session.with_shared_lock(|| std::future::ready(repository::store(&program, name))).await;
            stored.map_err(|error| session.explain_damage(error, MAINTAIN_COMMAND))
        };
        restic::run(store).context(|| "write to backup_to".into())?;
        if missing > 0 {
            return Err(Fault::new(format!(
                "the backup lacks {missing} of its blobs; run their jobs from their files"
            )));
        }
        Ok(())
    }

    fn expire(&self, names: &[String]) {
        let is_incomplete = |name: &&String| *name == &format!("{}{INCOMPLETE}", self.known.prefix);
        self.known.note_expired(names.len() + self.listing.borrow().names.iter().filter(is_incomplete).count());
    }
}

impl InRepository {
    /// Writes a backup's files into `dir`, and returns how many blobs are missing.
    async fn collect(&self, client: &Client, scratch: &Path, dir: &Path) -> Result<u64, Failure> {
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
