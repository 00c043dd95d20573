//! The directory of a server's scheduled backups.

use std::path::PathBuf;

use cairn_drivers::FreshDir;
use cairn_drivers::storage::encrypted::Recipient;
use cairn_drivers::storage::user_files;
use cairn_model::error::{Context as _, Fault};
use cairn_node::backups::Archive;
use cairn_sdk::client::Client;

use super::file::BackupFile;
use super::{blobs, receive_state};

/// In the data directory, because the state is not encrypted there.
pub(super) const SCRATCH: &str = "backup.tmp";

pub(crate) struct Directory {
    pub(crate) dir: PathBuf,
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) with_blobs: bool,
    pub(crate) data_dir: PathBuf,
    /// The free bytes below which the node refuses writes.
    pub(crate) floor: u64,
}

impl Archive for Directory {
    async fn list(&self, prefix: &str) -> Result<Vec<String>, Fault> {
        user_files::finished(&self.dir, prefix).context(|| "read backup_dir".into())
    }

    async fn save(&self, client: &Client, name: &str) -> Result<(), Fault> {
        let path = self.dir.join(name);
        let mut file = BackupFile::create(&path, &self.recipients)?;
        file.spared = Some((&self.data_dir, self.floor.saturating_mul(2)));
        let written = if self.with_blobs {
            let scratch = FreshDir::at(self.data_dir.join(SCRATCH)).context(|| "prepare a backup".into())?;
            blobs::write(client, false, &mut file, scratch.path()).await
        } else {
            receive_state(client, false, &mut file).await.map(drop)
        };
        written.map_err(|failure| Fault::new(failure.to_string()))?;
        let Some(lacks) = file.finish()?.lacks() else { return Ok(()) };
        // The rest is worth keeping, but must not displace the backups that still have that blob.
        let member = name.rsplit_once('-').unwrap_or_default().0;
        let aside = self.dir.join(format!("{member}-incomplete.backup.age"));
        user_files::rename(&path, &aside).context(|| "set an incomplete backup aside".into())?;
        Err(Fault::new(format!("{} {lacks}", aside.display())))
    }

    fn expire(&self, names: &[String]) {
        for name in names {
            if let Err(error) = user_files::remove(&self.dir.join(name)) {
                tracing::warn!(name, %error, "cannot delete an old backup");
            }
        }
    }
}
