//! `cairn snapshot`.

mod blobs;
mod directory;
mod download;
mod file;
mod offline;
mod restic;
mod view;

use std::io::{Cursor, Read, Seek};
use std::path::{Path, PathBuf};

use age::x25519::Identity;
use cairn_drivers::node_io;
use cairn_drivers::storage::bundle::{self, Blobs, Bundle};
use cairn_drivers::storage::encrypted::{self, open_plain};
use cairn_drivers::storage::user_files::open_seekable;
use cairn_model::error::{Context, Fault, ImportError};
use cairn_model::ids::{Address, ClusterId};
use cairn_model::limits::{KEYS_QUOTA, REVISIONS_SKIPPED_MAX};
use cairn_model::proto::v1::ExecutorRow;
use cairn_sdk::client::{Client, ClientError};
use cairn_state::backup::Reader;
use cairn_state::etcd::{self, Contents, bolt};
use clap::{Args, Subcommand};

pub(crate) use self::directory::Directory;
use self::file::{BackupFile, Encryption};
pub(crate) use self::restic::ResticStorage;
use self::view::{BackupView, EtcdView, RestoredView};
use crate::admin::maintenance::MaintainServers;
use crate::units::{bytes_text, whole};
use crate::{Connection, Failure, Output, output};

/// Bytes between two progress reports.
const PROGRESS_BYTES: u64 = 64 << 20;

/// The gzip magic number. No backup starts with it: read as a length, it exceeds that of the first frame.
const GZIP: &[u8] = b"\x1f\x8b";

/// The commands for backups.
#[derive(Subcommand)]
pub enum Snapshot {
    /// Save the cluster's state to a file and verify it
    #[command(
        after_help = "Examples:\n  cairn snapshot save monday.backup\n  cairn snapshot save monday.backup --serializable \
        --endpoints 10.0.0.2:7400"
    )]
    Save {
        /// Backup file to create; it must not exist
        file: PathBuf,
        /// Save the replica of the member that answers, without a majority; the latest changes may be missing
        #[arg(long)]
        serializable: bool,
        /// Include the images, artifacts and WebAssembly programs of jobs and tasks; needs room for the state in TMPDIR
        #[arg(long)]
        with_blobs: bool,
        #[command(flatten)]
        encryption: Encryption,
    },
    /// Download the servers' newest scheduled backup from a restic repository, decrypt it and verify it
    #[command(
        after_help = "Example:\n  cairn snapshot download last.backup --from s3:https://s3.example.org/backups \\\n      \
        --env-file secrets/restic.env --identity secrets/backup.key"
    )]
    Download(download::Download),
    /// Check the restic repository of the servers' scheduled backups, and delete the expired ones
    ///
    /// Each server does this daily by itself, and reads a share of the stored data. Ctrl-C only stops waiting.
    #[command(after_help = "Examples:\n  cairn snapshot maintain\n  cairn snapshot maintain --read-all")]
    Maintain(MaintainServers),
    /// Verify a backup or a snapshot of etcd, and print its revision and size
    #[command(after_help = "Example:\n  cairn snapshot status monday.backup -o json")]
    Status {
        #[command(flatten)]
        source: Source,
    },
    /// Verify the indexes, counters and references of a backup's state
    ///
    /// Exits with 1 if they are inconsistent. Needs room for the state in TMPDIR.
    #[command(after_help = "Example:\n  cairn snapshot check monday.backup")]
    Check {
        #[command(flatten)]
        source: Source,
    },
    /// Make a backup from the data directory of a member that cannot start
    ///
    /// Copies its state and log to TMPDIR, and applies the rest of the log there. The data directory stays unchanged.
    /// Try each member, and restore the backup with the highest term, and then the highest entry.
    #[command(
        after_help = "Examples:\n  cairn snapshot salvage --data-dir n1 salvaged.backup\n  cairn snapshot salvage --data-dir n1 salvaged.backup --skip 4711:2"
    )]
    Salvage(offline::Salvage),
    /// Create the first member of a new cluster from a backup, or from a snapshot of etcd 3.4 to 3.6
    #[command(
        after_help = "Example:\n  cairn snapshot restore monday.backup --data-dir n1 --advertise 127.0.0.1:7500\n  \
        cairn start --data-dir n1 --listen 127.0.0.1:7500"
    )]
    Restore {
        #[command(flatten)]
        source: Source,
        /// Data directory for that member; start the node with it afterwards
        #[arg(long)]
        data_dir: PathBuf,
        /// Address at which the node will be reached
        #[arg(long, default_value = "127.0.0.1:7400")]
        advertise: Address,
        /// Revisions to skip, more than were written since the backup; needs --mark-compacted
        ///
        /// Watches of the old cluster then fail as compacted, and their clients read the keys again. Without this
        /// option, clients that have seen later revisions than the backup's miss changes.
        #[arg(long, value_name = "COUNT", requires = "mark_compacted", value_parser = whole::<u64>("number of revisions", 1..=REVISIONS_SKIPPED_MAX))]
        bump_revision: Option<u64>,
        /// Mark the skipped revisions and all before them as compacted
        #[arg(long, requires = "bump_revision")]
        mark_compacted: bool,
        /// Start and schedule nothing until `cairn restore release`, while the workers return and report
        #[arg(long)]
        hold: bool,
    },
}

/// The file that a command reads.
#[derive(Args)]
pub struct Source {
    /// Backup file, or snapshot of etcd
    file: PathBuf,
    /// File with the private key of an encrypted backup, as age-keygen writes it
    #[arg(long, value_name = "FILE", help_heading = "Options")]
    identity: Option<PathBuf>,
    /// Accept a database of etcd that has no checksum: the file member/snap/db of a stopped member
    #[arg(long, help_heading = "Options")]
    skip_hash_check: bool,
}

/// A file that was read to its end.
enum Verified<R> {
    Backup(Box<Checked>),
    Etcd(etcd::Snapshot<R>),
}

impl Source {
    fn identities(&self) -> Result<Vec<Identity>, Fault> {
        let Some(path) = &self.identity else { return Ok(Vec::new()) };
        encrypted::identities(path).context(|| format!("read the identity {}", path.display()))
    }

    fn open(&self, identities: &[Identity]) -> Result<Box<dyn Read>, Fault> {
        open_plain(&self.file, identities).context(|| format!("read the backup {}", self.file.display()))
    }

    /// Opens a backup's state alone.
    fn open_state(&self, identities: &[Identity]) -> Result<Bundle<impl Read + use<>>, Fault> {
        bundle::open(self.open(identities)?).context(|| format!("read the backup {}", self.file.display()))
    }

    fn verify(&self, identities: &[Identity]) -> Result<Verified<impl Read + Seek + use<>>, Fault> {
        let (path, what) = (&self.file, || format!("read {}", self.file.display()));
        let start_of = |from: &mut dyn Read| {
            let mut start = Vec::new();
            from.take(bolt::SIGNATURE_BYTES as u64).read_to_end(&mut start).map(|_| start).context(what)
        };
        let mut plain = self.open(identities)?;
        let start = start_of(&mut plain)?;
        if start.starts_with(GZIP) {
            return Err(Fault::new(format!("{}: it is compressed; unpack it first", path.display())));
        }
        if !bolt::is_bolt(&start) {
            let checked = check(path, Cursor::new(start).chain(plain))?;
            checked.lacks().iter().for_each(|lacks| tell!("warning: {} {lacks}", path.display()));
            return Ok(Verified::Backup(Box::new(checked)));
        }
        let mut file = open_seekable(path).context(what)?;
        if file.rewind().is_err() || start_of(&mut file)? != start {
            let path = path.display();
            return Err(Fault::new(format!(
                "{path}: a snapshot of etcd must be a plain file, and not encrypted or a pipe"
            )));
        }
        etcd::Snapshot::open(file, !self.skip_hash_check).map(Verified::Etcd).map_err(|error| unusable(path, error))
    }
}

/// The contents of a verified backup.
struct Checked {
    cluster: ClusterId,
    revision: u64,
    index: u64,
    term: u64,
    rows: u64,
    bytes: u64,
    version: String,
    executors: Vec<ExecutorRow>,
    sealing_keys: Vec<String>,
    has_actors: bool,
    reuses_receipts: bool,
    state: cairn_model::proto::v1::Head,
    blobs: Blobs,
}

impl Checked {
    /// The blobs that were asked for and are not there, in words.
    fn lacks(&self) -> Option<String> {
        let missing = Some(self.blobs.missing).filter(|count| *count > 0)?;
        Some(format!("lacks {missing} of its blobs; after a restore, run their jobs from their files"))
    }

    /// Warns of what a restore without `--bump-revision` issues a second time.
    fn warn_of_reuse(&self) {
        let reused =
            [(self.has_actors, "virtual actors' fencing tokens"), (self.reuses_receipts, "its tuples' receipts")];
        for (_, what) in reused.into_iter().filter(|(has, _)| *has) {
            tell!(
                "warning: {what} from after the backup will be issued again; if any may still be in use, restore \
                 to an empty directory with --bump-revision 1000000000 --mark-compacted"
            );
        }
    }

    fn can_hold(&self) -> bool {
        self.state.format >= cairn_model::rules::format::HELD_RESTORES
    }

    /// Says what the restore undoes or repeats, and what the operator must do about it.
    fn warn_of_later_changes(&self, record: &cairn_model::proto::v1::RestoreRecord, holds: bool) {
        if holds {
            tell!("the cluster is held: start it, restart its workers, and see: cairn restore status");
        } else if self.state.jobs + self.state.tasks_live > 0 {
            let advice = if self.can_hold() {
                "restore to an empty directory with --hold"
            } else {
                "start no worker until the jobs are right"
            };
            tell!(
                "warning: jobs start at once as they were in the backup, and tasks may repeat; to review that first, {advice}"
            );
            for job in &record.backed_up_jobs {
                tell!("warning: job {job}: {}", cairn_model::rules::restore::repository_warning(job));
            }
        }
        if self.state.auth_enabled {
            tell!(
                "warning: users, passwords and roles are as in the backup; delete again those that were deleted since"
            );
        }
        for token in &record.tokens {
            tell!("the token {:?} with the role {:?} is void; create it again", token.name, token.role);
        }
    }

    /// The executors that a node needs for this backup, in words.
    fn needs(&self) -> Option<String> {
        let each = self.executors.iter().map(|it| format!("executor {} in version {}", it.name, it.version));
        each.reduce(|all, next| format!("{all}, {next}"))
    }
}

fn unusable(file: &Path, error: ImportError) -> Fault {
    match error {
        ImportError::Invalid(why) => Fault::new(format!("{}: {why}", file.display())),
        ImportError::Fault(fault) => fault,
    }
}

fn check(file: &Path, from: impl Read) -> Result<Checked, Fault> {
    let unusable = |error| unusable(file, error);
    let mut bundle = bundle::open(from).context(|| format!("read {}", file.display()))?;
    let mut reader = Reader::open(&mut bundle).map_err(unusable)?;
    while reader.chunk().map_err(unusable)?.is_some() {}
    let (rows, bytes) = reader.read();
    let head = reader.head();
    Ok(Checked {
        cluster: ClusterId(head.cluster_id),
        revision: head.revision,
        index: head.applied_index,
        term: head.applied_term,
        rows,
        bytes,
        version: head.version.clone(),
        executors: reader.executors().into(),
        sealing_keys: reader.sealing_keys().into(),
        has_actors: reader.has_actors(),
        reuses_receipts: reader.reuses_receipts(),
        state: reader.state().cloned().unwrap_or_default(),
        blobs: bundle.read_blobs(None).context(|| format!("read the blobs of {}", file.display()))?,
    })
}

fn print(file: &Path, checked: &Checked, output: Output) {
    let Checked { cluster, revision, index, rows, bytes, version, blobs, .. } = checked;
    let Blobs { count: blobs, bytes: blob_bytes, .. } = blobs;
    let mut needs = checked.needs().map(|needs| format!("\nit needs {needs}")).unwrap_or_default();
    needs.extend(checked.sealing_keys.iter().map(|key| format!("\nits secrets need the sealing key for {key}")));
    let with = if *blobs > 0 { format!(", and {blobs} blobs of {blob_bytes} bytes") } else { String::new() };
    let (file, cluster) = (file.display().to_string(), cluster.hex());
    let document = BackupView::new(&file, checked);
    let numbers = [revision, index, rows, bytes].map(u64::to_string);
    let row: Vec<_> = [file.clone(), cluster.clone()].into_iter().chain(numbers).chain([version.clone()]).collect();
    let words = format_args!(
        "{file}: whole, {bytes} bytes{with}\n\
         cluster {cluster}, revision {revision}, entry {index}, {rows} rows, written by version {version}{needs}"
    );
    output::told(output, &document, &row, words);
}

fn print_etcd(file: &Path, contents: Contents, output: Output) {
    let Contents { revision, compacted, keys_bytes, leases, users, roles, is_auth_enabled, .. } = contents;
    let file = file.display().to_string();
    let document = EtcdView {
        file: &file,
        format: "etcd",
        revision,
        compacted,
        keys_bytes,
        leases,
        users,
        roles,
        auth_enabled: is_auth_enabled,
    };
    let numbers = [revision, compacted, keys_bytes, leases, users, roles].map(|number| number.to_string());
    let row: Vec<_> = [file.clone()].into_iter().chain(numbers).collect();
    let words = format_args!(
        "{file}: a whole snapshot of etcd\n\
         revisions {} to {revision}, {keys_bytes} bytes of keys, {leases} leases, {users} users, {roles} roles; authentication is {}",
        compacted.max(1),
        if is_auth_enabled { "enabled" } else { "disabled" }
    );
    output::told(output, &document, &row, words);
}

async fn receive_state(client: &Client, serializable: bool, file: &mut BackupFile<'_>) -> Result<u64, Failure> {
    let mut backup = client.backup(serializable).await.inspect_err(|error| {
        if !serializable && matches!(error, ClientError::Unavailable(_)) {
            tell!("a backup needs a quorum; --serializable saves the replica of one member without it");
        }
    })?;
    let (mut bytes, mut told) = (0, 0);
    while let Some((piece, after)) = backup.next().await? {
        file.write(&piece)?;
        // A server's own stream is always ready, and it must notice its stop.
        tokio::task::yield_now().await;
        bytes += piece.len() as u64;
        if bytes - told >= PROGRESS_BYTES && file.spared.is_none() {
            told = bytes;
            tell!("{} of {}", bytes_text(bytes), bytes_text(bytes + after));
        }
    }
    Ok(bytes)
}

impl Snapshot {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match self {
            Self::Save { file, serializable, encryption, with_blobs: true } => {
                blobs::save(connection, *serializable, file, encryption).await?;
            }
            Self::Save { file, serializable, encryption, with_blobs: false } => {
                let mut backup = BackupFile::create(file, &encryption.recipients()?)?;
                receive_state(&connection.client()?, *serializable, &mut backup).await?;
                print(file, &backup.finish()?, connection.output);
            }
            Self::Download(download) => download.run(connection.output)?,
            Self::Maintain(maintain) => maintain.run(connection).await?,
            Self::Check { source } => offline::check(source, connection.output)?,
            Self::Salvage(salvage) => salvage.run(connection.output)?,
            Self::Status { source } => match source.verify(&source.identities()?)? {
                Verified::Backup(checked) => print(&source.file, &checked, connection.output),
                Verified::Etcd(snapshot) => print_etcd(&source.file, snapshot.contents(), connection.output),
            },
            Self::Restore { source, data_dir, advertise, bump_revision, mark_compacted: _, hold } => {
                let (identities, skipped) = (source.identities()?, bump_revision.unwrap_or(0));
                let mut sealing = "";
                // Nothing is written before the whole file is verified.
                let (identity, revision, needs) = match source.verify(&identities)? {
                    Verified::Backup(checked) if *hold && !checked.can_hold() => {
                        let found = checked.state.format;
                        return Err(Failure::Refused(format!(
                            "--hold needs a backup of format 9 or later, and this has format {found}"
                        )));
                    }
                    Verified::Etcd(_) if *hold => {
                        return Err(Failure::Refused("--hold: a snapshot of etcd has no jobs to hold".into()));
                    }
                    Verified::Backup(checked) => {
                        let (mut from, io) = (source.open_state(&identities)?, node_io::io(data_dir, None)?);
                        let (identity, head, record) =
                            cairn_node::restore_with(&io, &mut from, advertise, skipped, *hold)?;
                        let what = || format!("restore the blobs; delete {} before you try again", data_dir.display());
                        from.read_blobs(Some(data_dir)).context(what)?;
                        if skipped == 0 {
                            checked.warn_of_reuse();
                        }
                        checked.warn_of_later_changes(&record, *hold);
                        for key in &checked.sealing_keys {
                            sealing = " --sealing-key FILE";
                            tell!("its secrets need the sealing key for {key}");
                        }
                        (identity, head.revision, checked.needs())
                    }
                    Verified::Etcd(snapshot) => {
                        let Contents { revision, keys_bytes, .. } = snapshot.contents();
                        if keys_bytes > KEYS_QUOTA / 10 * 9 {
                            let [has, quota] = [keys_bytes, KEYS_QUOTA].map(bytes_text);
                            tell!(
                                "warning: the keys take {has}; start all members with a --keys-quota above the default of {quota}"
                            );
                        }
                        (
                            cairn_node::restore_etcd(&node_io::io(data_dir, None)?, snapshot, advertise, skipped)?,
                            revision + skipped,
                            None,
                        )
                    }
                };
                let (cluster, id) = (identity.cluster.hex(), identity.id);
                let dir = data_dir.display();
                let document = RestoredView { cluster: &cluster, id: id.0, revision };
                let more = match advertise.is_loopback() {
                    true => "",
                    false => " (and with what lets it be reached from other machines; see cairn credentials)",
                };
                let start = match needs {
                    Some(needs) => format!("a program that registers {needs}"),
                    None => format!("cairn start --data-dir {dir} --listen {advertise}{sealing}{more}"),
                };
                let words = format_args!(
                    "{dir} holds member {id} of the new cluster {cluster}, at revision {revision}\n\
                     start it with: {start}"
                );
                let row = [cluster.clone(), id.to_string(), revision.to_string()];
                output::told(connection.output, &document, &row, words);
            }
        }
        Ok(())
    }
}
