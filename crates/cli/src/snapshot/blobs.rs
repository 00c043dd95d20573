//! `cairn snapshot save --with-blobs`. The blobs are those that the saved state names, whatever the cluster does meanwhile.

use std::path::Path;
use std::sync::Arc;

use cairn_drivers::storage::{bundle, user_files};
use cairn_drivers::{DataDir, FreshDir};
use cairn_model::error::Context as _;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::proto::v1::File;
use cairn_node::storage::needed_blobs::Needed;
use cairn_node::storage::salvage::blobs_of_backup;
use cairn_sdk::client::{Client, ClientError};

use super::file::{BackupFile, Encryption};
use super::{PROGRESS_BYTES, print, receive_state, unusable};
use crate::units::bytes_text;
use crate::{Connection, Failure};

pub(super) async fn save(
    connection: &Connection,
    serializable: bool,
    path: &Path,
    encryption: &Encryption,
) -> Result<(), Failure> {
    let attempt = async || {
        let mut backup = BackupFile::create(path, &encryption.recipients()?)?;
        write(&connection.client()?, serializable, &mut backup, FreshDir::new()?.path()).await.map(|()| backup)
    };
    let checked = match attempt().await?.finish() {
        Ok(checked) => checked,
        // A server notices that its copy of a blob is damaged only when it has sent all of it, and then drops that.
        Err(fault) => {
            tell!("warning: {fault}; trying once more");
            attempt().await?.finish()?
        }
    };
    print(path, &checked, connection.output);
    checked.lacks().map_or(Ok(()), |lacks| Err(Failure::Refused(format!("{} {lacks}", path.display()))))
}

/// Writes the state and its blobs. `scratch` is an empty directory with room for the state.
pub(super) async fn write(
    client: &Client,
    serializable: bool,
    backup: &mut BackupFile<'_>,
    scratch: &Path,
) -> Result<(), Failure> {
    for blob in add_state(client, serializable, backup, scratch, bundle::head).await? {
        if !add_blob(client, &blob.file, backup).await? && !blob.is_for_revert {
            tell!("warning: no server that answers has {:.200} of {}", blob.file.name, blob.user);
            backup.write(&bundle::frame(bundle::MISSING))?;
        }
    }
    Ok(backup.write(&bundle::END)?)
}

/// Writes the `head` for the length of the state, and then the state. Returns the blobs that it needs.
pub(super) async fn add_state(
    client: &Client,
    serializable: bool,
    to: &mut BackupFile<'_>,
    scratch: &Path,
    head: fn(u64) -> Vec<u8>,
) -> Result<Vec<Needed>, Failure> {
    let path = scratch.join("backup");
    let what = || "read the saved state".into();
    let mut state = BackupFile::create(&path, &[])?;
    state.spared = to.spared;
    let bytes = receive_state(client, serializable, &mut state).await?;
    // Its copy in the backup, and the database that is made of it.
    state.check_room(3 * bytes)?;
    to.write(&head(state.finish()?.bytes))?;
    user_files::pieces(&path, FILE_PIECE_BYTES).try_for_each(|piece| to.write(&piece.context(what)?))?;
    let disk = Arc::new(DataDir::open(&scratch.join("state"))?);
    Ok(blobs_of_backup(disk, &mut user_files::open(&path).context(what)?).map_err(|error| unusable(&path, error))?)
}

/// Returns false if the cluster lacks the blob.
async fn add_blob(client: &Client, file: &File, to: &mut BackupFile<'_>) -> Result<bool, Failure> {
    let Some(pieces) = client.fetch_file(file).await? else { return Ok(false) };
    if file.bytes >= PROGRESS_BYTES && to.spared.is_none() {
        tell!("saving {:.200} ({})", file.name, bytes_text(file.bytes));
    }
    to.write(&bundle::frame(file.hash.as_bytes()))?;
    receive(client, file, pieces, |data| to.write(&bundle::frame(data))).await?;
    Ok(to.write(&bundle::END).map(|()| true)?)
}

/// Passes the data of a blob to `write`.
pub(super) async fn receive(
    client: &Client,
    file: &File,
    mut pieces: tonic::Streaming<cairn_model::proto::v1::FilePiece>,
    mut write: impl FnMut(&[u8]) -> Result<(), cairn_model::error::Fault>,
) -> Result<(), Failure> {
    let broken =
        |why: &str| ClientError::Unavailable(format!("the backup was interrupted at {:.200}: {why}", file.name));
    loop {
        let piece = client.within(client.timeout(), pieces.message()).await.ok_or_else(|| broken("no data arrives"))?;
        match piece.map_err(|status| broken(status.message()))? {
            Some(piece) => write(&piece.data)?,
            None => return Ok(()),
        }
    }
}
