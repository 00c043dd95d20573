//! `cairn snapshot download`: turns a server's backup in a restic repository into a file.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use age::x25519::Identity;
use cairn_drivers::FreshDir;
use cairn_drivers::storage::repository::{self, Repository};
use cairn_drivers::storage::restic::{self, Program, failure};
use cairn_drivers::storage::user_files::NewFile;
use cairn_drivers::storage::{bundle, encrypted};
use cairn_model::error::{Context, Fault};
use cairn_model::io::restic::Snapshot;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::proto::v1::ExpectedRepository;
use cairn_node::backups::choice::{Chosen, Wanted};
use cairn_worker::repository::Session;
use clap::Args;

use super::file::BackupFile;
use super::print;
use super::restic::{BLOB, MISSING, STATE};
use crate::Output;
use crate::units::{past_time, time_text};

#[derive(Args)]
pub struct Download {
    /// Backup file to create; it must not exist, and is not encrypted
    file: PathBuf,
    /// Repository of restic, as in the servers' `backup_to`
    #[arg(long, value_name = "REPOSITORY", env = "RESTIC_REPOSITORY", hide_env_values = true)]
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
    /// Take the backup with this id, as `restic snapshots` shows it
    #[arg(long, value_name = "ID", conflicts_with = "at", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// Id of the cluster, if the repository has the backups of several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

impl Download {
    pub(super) fn run(&self, output: Output) -> Result<(), Fault> {
        let identities = encrypted::identities(&self.identity)
            .context(|| format!("read the identity {}", self.identity.display()))?;
        // A file that exists is refused before anything is downloaded.
        drop(BackupFile::create(&self.file, &[])?);
        let scratch = FreshDir::at(self.file.with_added_extension("download.part"))?;
        let repository = Repository { address: self.from.clone(), env_file: self.env_file.clone() };
        repository.warnings().iter().for_each(|text| tell!("warning: {text}"));
        let program = repository.program(&scratch.path().join("cache")).context(|| "list the backups".into())?;
        let mut session = Session::new(&program);
        let list = async {
            session.open_to_read(&ExpectedRepository::default()).await?;
            session.list().await
        };
        let wanted = Wanted { until_ms: self.at, id: self.backup.clone(), cluster: self.cluster.clone() };
        let Chosen { snapshot, warnings } =
            wanted.choose(&restic::run(list).context(|| "list the backups".into())?, time_text)?;
        warnings.iter().for_each(|warning| tell!("warning: {warning}"));
        tell!("downloading the backup of {}", time_text(snapshot.at_ms));

        let download =
            |locks| std::future::ready(self.download(&program, &snapshot, locks, scratch.path(), &identities));
        let mut backup = restic::run(session.read_locked(download)).context(|| "download the backup".into())?;
        backup.write(&bundle::END)?;
        let checked = backup.finish()?;
        checked.lacks().iter().for_each(|lacks| tell!("warning: {} {lacks}", self.file.display()));
        print(&self.file, &checked, output);
        Ok(())
    }

    /// Returns the file without its end.
    fn download(
        &self,
        program: &Program<'_>,
        snapshot: &Snapshot,
        locks: bool,
        scratch: &Path,
        identities: &[Identity],
    ) -> cairn_model::io::restic::Result<BackupFile<'_>> {
        let mut backup = BackupFile::create(&self.file, &[]).map_err(failure)?;
        let mut write = |bytes: &[u8]| backup.write(bytes).map_err(|fault| io::Error::other(fault.to_string()));
        let mut add = |name: &str, from: &mut dyn Read| {
            if name == STATE {
                // The length of the plain state comes first, so the file is decrypted twice.
                let path = scratch.join(format!("{locks}-{STATE}"));
                let mut file = NewFile::create(&path)?;
                io::copy(from, &mut file).and_then(|_| file.sync()).and_then(|_| file.finish())?;
                write(&bundle::head(io::copy(&mut encrypted::open_plain(&path, identities)?, &mut io::sink())?))?;
                each_piece(&mut encrypted::open_plain(&path, identities)?, &mut write)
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
        repository::read(program, &snapshot.id, locks, &mut add)?;
        Ok(backup)
    }
}

fn each_piece(from: &mut dyn Read, each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut piece = vec![0; FILE_PIECE_BYTES];
    while let length @ 1.. = from.read(&mut piece)? {
        each(&piece[..length])?;
    }
    Ok(())
}
