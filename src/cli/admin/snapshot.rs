//! `cairn snapshot`.

use std::io::Read;
use std::path::{Path, PathBuf};

use age::x25519::{Identity, Recipient};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::output;
use crate::cli::units::{bytes_text, whole};
use crate::cli::{Connection, Failure, Output};
use crate::error::{Context, Fault, ImportError};
use crate::ids::{Address, ClusterId};
use crate::limits::REVISIONS_SKIPPED_MAX;
use crate::node;
use crate::os;
use crate::os::storage::encrypted::{self, Encrypting, open_plain};
use crate::os::storage::user_files::NewFile;
use crate::state::backup::Reader;

/// Bytes between two progress reports.
const PROGRESS_BYTES: u64 = 64 << 20;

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
        /// Encrypt the file to this public key of age (age1…); repeatable, and each private key can decrypt it
        #[arg(long, value_name = "PUBLIC KEY")]
        encrypt_to: Vec<String>,
    },
    /// Verify a backup and print its cluster, revision and size
    #[command(after_help = "Example:\n  cairn snapshot status monday.backup -o json")]
    Status {
        /// Backup file
        file: PathBuf,
        #[command(flatten)]
        keys: Keys,
    },
    /// Create the first member of a new cluster from a backup
    #[command(
        after_help = "Example:\n  cairn snapshot restore monday.backup --data-dir n1 --advertise 127.0.0.1:7500\n  \
        cairn start --data-dir n1 --listen 127.0.0.1:7500"
    )]
    Restore {
        /// Backup file
        file: PathBuf,
        #[command(flatten)]
        keys: Keys,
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
    },
}

/// The private keys for an encrypted backup.
#[derive(Args)]
pub struct Keys {
    /// File with the private key of an encrypted backup, as age-keygen writes it
    #[arg(long, value_name = "FILE", help_heading = "Options")]
    identity: Option<PathBuf>,
}

impl Keys {
    fn read(&self) -> Result<Vec<Identity>, Fault> {
        let Some(path) = &self.identity else { return Ok(Vec::new()) };
        encrypted::identities(path).context(|| format!("read the identity {}", path.display()))
    }
}

/// The contents of a verified backup.
struct Checked {
    cluster: ClusterId,
    revision: u64,
    index: u64,
    rows: u64,
    bytes: u64,
    version: String,
}

fn check(file: &Path, from: impl Read) -> Result<Checked, Fault> {
    let unusable = |error: ImportError| match error {
        ImportError::Invalid(why) => Fault::new(format!("{}: {why}", file.display())),
        ImportError::Fault(fault) => fault,
    };
    let mut reader = Reader::open(from).map_err(unusable)?;
    while reader.chunk().map_err(unusable)?.is_some() {}
    let (rows, bytes) = reader.read();
    let head = reader.head();
    Ok(Checked {
        cluster: ClusterId(head.cluster_id),
        revision: head.revision,
        index: head.applied_index,
        rows,
        bytes,
        version: head.version.clone(),
    })
}

fn print(file: &Path, checked: &Checked, output: Output) {
    let Checked { cluster, revision, index, rows, bytes, version } = checked;
    let (file, cluster) = (file.display().to_string(), cluster.hex());
    let document = json!({
        "file": file, "cluster": cluster, "revision": revision, "index": index, "rows": rows, "bytes": bytes,
        "version": version,
    });
    let numbers = [revision, index, rows, bytes].map(u64::to_string);
    let row: Vec<_> = [file.clone(), cluster.clone()].into_iter().chain(numbers).chain([version.clone()]).collect();
    let words = format_args!(
        "{file}: whole, {bytes} bytes\n\
         cluster {cluster}, revision {revision}, entry {index}, {rows} rows, written by version {version}"
    );
    output::told(output, &document, &row, words);
}

/// Downloads a backup. The file gets its name only once it is verified.
async fn save(
    connection: &Connection,
    path: &Path,
    serializable: bool,
    recipients: &[Recipient],
) -> Result<Checked, Failure> {
    let what = || format!("write {}", path.display());
    let mut file = NewFile::create(path).context(what)?;
    let checked = if recipients.is_empty() {
        download(connection, serializable, |piece| file.write(piece).context(what)).await?;
        check(path, file.sync().context(what)?)
    } else {
        let name = path.to_owned();
        let mut encrypting = Encrypting::new(file, recipients, move |plain| check(&name, plain)).context(what)?;
        download(connection, serializable, |piece| encrypting.write(piece).context(what)).await?;
        let checked;
        (file, checked) = encrypting.close().context(what)?;
        checked
    }?;
    file.finish().context(what)?;
    Ok(checked)
}

async fn download(
    connection: &Connection,
    serializable: bool,
    mut write: impl FnMut(&[u8]) -> Result<(), Fault>,
) -> Result<(), Failure> {
    let mut backup = connection.client()?.backup(serializable).await?;
    let (mut bytes, mut told) = (0, 0);
    while let Some((piece, after)) = backup.next().await? {
        write(&piece)?;
        bytes += piece.len() as u64;
        if bytes - told >= PROGRESS_BYTES {
            told = bytes;
            tell!("{} of {}", bytes_text(bytes), bytes_text(bytes + after));
        }
    }
    Ok(())
}

impl Snapshot {
    pub(in crate::cli) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match self {
            Self::Save { file, serializable, encrypt_to } => {
                let parse = |key: &String| encrypted::recipient(key).map_err(|why| format!("--encrypt-to: {why}"));
                let recipients: Vec<_> =
                    encrypt_to.iter().map(parse).collect::<Result<_, _>>().map_err(Failure::usage)?;
                print(file, &save(connection, file, *serializable, &recipients).await?, connection.output);
            }
            Self::Status { file, keys } => {
                let from = open_plain(file, &keys.read()?).context(|| "read a backup".into())?;
                print(file, &check(file, from)?, connection.output);
            }
            Self::Restore { file, keys, data_dir, advertise, bump_revision, mark_compacted: _ } => {
                let keys = keys.read()?;
                let open = || open_plain(file, &keys).context(|| "read a backup".into());
                // Verify the whole file before anything is written.
                check(file, open()?)?;
                let from = open()?;
                let io = os::io(data_dir, None)?;
                let (identity, head) = node::restore(&io, from, advertise, bump_revision.unwrap_or(0))?;
                let (cluster, id, revision) = (identity.cluster.hex(), identity.id, head.revision);
                let dir = data_dir.display();
                let document = json!({ "cluster": cluster, "id": id.0, "revision": revision });
                let more = match advertise.is_loopback() {
                    true => "",
                    false => " (and with what lets it be reached from other machines; see cairn credentials)",
                };
                let words = format_args!(
                    "{dir} holds member {id} of the new cluster {cluster}, at revision {revision}\n\
                     start it with: cairn start --data-dir {dir} --listen {advertise}{more}"
                );
                let row = [cluster.clone(), id.to_string(), revision.to_string()];
                output::told(connection.output, &document, &row, words);
            }
        }
        Ok(())
    }
}
