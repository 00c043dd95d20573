//! A server's scheduled backups in a restic repository, and `cairn snapshot download`. A backup has these files:
//!
//! ```text
//!   0-state.age        the state, as `cairn snapshot save --encrypt-to` writes it
//!   blob-<sha-256>     an image's layer, an artifact or a program
//!   missing-<sha-256>  empty: no server had this blob
//! ```
//!
//! The blobs are outside age, whose output differs each time, so that restic stores each once.

use std::cell::RefCell;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use age::x25519::Recipient;
use cairn_cli::units::{past_time, time_text};
use cairn_cli::{Failure, Output, output, tell};
use cairn_drivers::FreshDir;
use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::restic::Snapshot;
use cairn_drivers::storage::user_files::{self, NewFile};
use cairn_drivers::storage::{bundle, encrypted};
use cairn_model::error::{Context, Fault};
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_node::backups::Archive;
use cairn_sdk::client::Client;
use clap::Args;

use super::directory::SCRATCH;
use super::file::BackupFile;
use super::{blobs, print};

const STATE: &str = "0-state.age";
const BLOB: &str = "blob-";
const MISSING: &str = "missing-";
/// restic's cache, in the data directory.
const CACHE: &str = "backup.cache";
/// How many of the schedule's looks, a minute apart, share one listing of the repository.
const LOOKS_PER_LISTING: u32 = 30;

pub(crate) struct InRepository {
    pub(crate) repository: Repository,
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) data_dir: PathBuf,
    /// The free bytes below which the node refuses writes.
    pub(crate) floor: u64,
    /// The last listing, and for how many more looks it serves.
    pub(crate) listing: RefCell<(Vec<Snapshot>, u32)>,
}

impl Archive for InRepository {
    fn list(&self, prefix: &str) -> Result<Vec<String>, Fault> {
        let (snapshots, looks) = &mut *self.listing.borrow_mut();
        if *looks == 0 {
            *snapshots = self.repository.list(&self.data_dir.join(CACHE)).context(|| "read backup_to".into())?;
            *looks = LOOKS_PER_LISTING;
        }
        *looks -= 1;
        Ok(snapshots
            .iter()
            .map(|it| it.tag("name"))
            .filter(|name| name.starts_with(prefix))
            .map(String::from)
            .collect())
    }

    async fn save(&self, client: &Client, name: &str) -> Result<(), Fault> {
        let scratch = FreshDir::at(self.data_dir.join(SCRATCH))?;
        let files = FreshDir::at(scratch.path().join("files"))?;
        let missing =
            self.collect(client, scratch.path(), files.path()).await.map_err(|it| Fault::new(it.to_string()))?;
        // An incomplete backup is worth keeping, but must not displace those that still have its blobs.
        let incomplete = format!("{}-incomplete", name.rsplit_once('-').unwrap_or_default().0);
        self.listing.borrow_mut().1 = 0;
        let name = if missing == 0 { name } else { &incomplete };
        self.repository
            .store(&self.data_dir.join(CACHE), name, files.path())
            .context(|| "write to backup_to".into())?;
        self.remove(&incomplete)?;
        if missing > 0 {
            return Err(Fault::new(format!(
                "the backup lacks {missing} of its blobs; run their jobs from their files"
            )));
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), Fault> {
        let (snapshots, looks) = &mut *self.listing.borrow_mut();
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.tag("name") == name) {
            *looks = 0;
            self.repository.remove(&self.data_dir.join(CACHE), &snapshot.id).context(|| "delete a backup".into())?;
        }
        Ok(())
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

#[derive(Args)]
pub struct Download {
    /// Backup file to create; it must not exist, and is not encrypted
    file: PathBuf,
    /// Repository of restic, as in the servers' `backup_to`
    #[arg(long, value_name = "REPOSITORY")]
    from: String,
    /// File with restic's variables, as in the servers' `backup_env` [default: this process's variables]
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// File with the private key of the backups, as age-keygen writes it
    #[arg(long, value_name = "FILE")]
    identity: PathBuf,
    /// Take the last backup up to this time, such as "2027-01-02 15:04", or one at least this old, such as 2h
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    at: Option<u64>,
    /// Id of the cluster, if the repository has the backups of several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

impl Download {
    pub(super) fn run(&self, output: Output) -> Result<(), Fault> {
        let identities = encrypted::identities(&self.identity)
            .context(|| format!("read the identity {}", self.identity.display()))?;
        let mut backup = BackupFile::create(&self.file, &[])?;
        let scratch = FreshDir::at(self.file.with_added_extension("download.part"))?;
        let cache = scratch.path().join("cache");
        let repository = Repository { address: self.from.clone(), env_file: self.env_file.clone() };
        let snapshot = self.choose(repository.list(&cache).context(|| "list the backups".into())?)?;
        tell!("downloading the backup of {}", time_text(snapshot.at_ms()));

        let mut write = |bytes: &[u8]| backup.write(bytes).map_err(|fault| io::Error::other(fault.to_string()));
        let mut add = |name: &str, from: &mut dyn Read| {
            if name == STATE {
                // The length of the plain state comes first, so the file is decrypted twice.
                let path = scratch.path().join(STATE);
                let mut file = NewFile::create(&path)?;
                io::copy(from, &mut file).and_then(|_| file.sync()).and_then(|_| file.finish())?;
                write(&bundle::head(io::copy(&mut encrypted::open_plain(&path, &identities)?, &mut io::sink())?))?;
                each_piece(&mut encrypted::open_plain(&path, &identities)?, &mut write)
            } else if let Some(hash) = name.strip_prefix(BLOB) {
                write(&bundle::frame(hash.as_bytes()))?;
                each_piece(from, &mut |piece| write(&bundle::frame(piece)))?;
                write(&bundle::END)
            } else if name.starts_with(MISSING) {
                write(&bundle::frame(bundle::MISSING))
            } else {
                Ok(())
            }
        };
        repository.read(&cache, &snapshot.id, &mut add).context(|| "download the backup".into())?;
        backup.write(&bundle::END)?;
        let checked = backup.finish()?;
        checked.lacks().iter().for_each(|lacks| tell!("warning: {} {lacks}", self.file.display()));
        print(&self.file, &checked, output);
        Ok(())
    }

    /// The newest backup. A new, empty cluster may have written to the repository too, so that choice is the operator's.
    fn choose(&self, mut all: Vec<Snapshot>) -> Result<Snapshot, Fault> {
        let cluster = |snapshot: &Snapshot| snapshot.tag("name").split('-').nth(1).unwrap_or_default().to_owned();
        all.retain(|it| {
            self.at.is_none_or(|at| it.at_ms() <= at) && self.cluster.as_ref().is_none_or(|id| cluster(it) == *id)
        });
        // A restored cluster inherits the first half of its id.
        let newest: std::collections::BTreeMap<_, _> =
            all.iter().map(|it| (format!("{:.8}", cluster(it)), it)).collect();
        if newest.len() > 1 {
            let each = Vec::from_iter(
                newest.values().map(|it| format!("{} (last at {})", cluster(it), time_text(it.at_ms()))),
            );
            let each = output::printable(each.join(", ").as_bytes());
            return Err(Fault::new(format!(
                "the repository has backups of several clusters; give --cluster one of {each}"
            )));
        }
        all.pop().ok_or_else(|| {
            Fault::new("the repository has no such backup of a cluster; see: restic snapshots --tag cairn-cluster")
        })
    }
}

fn each_piece(from: &mut dyn Read, each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut piece = vec![0; FILE_PIECE_BYTES];
    while let length @ 1.. = from.read(&mut piece)? {
        each(&piece[..length])?;
    }
    Ok(())
}
