//! Writes a backup's file, plain or encrypted. It gets its name only once it is verified.

use std::path::Path;

use cairn_drivers::storage::encrypted::{self, Encrypting, Recipient};
use cairn_drivers::storage::user_files::{NewFile, free_if_shared};
use cairn_model::error::{Context as _, Fault};
use clap::Args;

use super::{Checked, check};
use crate::Failure;
use crate::units::bytes_text;

#[derive(Args)]
pub struct Encryption {
    /// Encrypt the file to this public key of age (age1…); repeatable, and each private key can decrypt it
    #[arg(long, value_name = "PUBLIC KEY", help_heading = "Options")]
    encrypt_to: Vec<String>,
}

impl Encryption {
    pub(super) fn recipients(&self) -> Result<Vec<Recipient>, Failure> {
        let parse = |key: &String| encrypted::recipient(key).map_err(|why| format!("--encrypt-to: {why}"));
        self.encrypt_to.iter().map(parse).collect::<Result<_, _>>().map_err(Failure::usage)
    }
}

pub(super) struct BackupFile<'a> {
    path: &'a Path,
    sink: Sink,
    /// A server's data directory, and the bytes that the file must leave free on that disk.
    pub(super) spared: Option<(&'a Path, u64)>,
}

enum Sink {
    Plain(NewFile),
    Encrypted(Box<Encrypting<Result<Checked, Fault>>>),
}

impl<'a> BackupFile<'a> {
    pub(super) fn create(path: &'a Path, recipients: &[Recipient]) -> Result<Self, Fault> {
        let file = NewFile::create(path).context(writing)?;
        if recipients.is_empty() {
            return Ok(Self { path, sink: Sink::Plain(file), spared: None });
        }
        let name = path.to_owned();
        let encrypting = Encrypting::new(file, recipients, move |plain| check(&name, plain)).context(writing)?;
        Ok(Self { path, sink: Sink::Encrypted(Box::new(encrypting)), spared: None })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.check_room(bytes.len() as u64)?;
        match &mut self.sink {
            Sink::Plain(file) => file.write(bytes),
            Sink::Encrypted(encrypting) => encrypting.write(bytes),
        }
        .context(writing)
    }

    /// Checks that so many more bytes beside this file leave a server its free space.
    pub(super) fn check_room(&self, bytes: u64) -> Result<(), Fault> {
        let Some((data_dir, spared)) = self.spared else { return Ok(()) };
        match self.path.parent().and_then(|dir| free_if_shared(dir, data_dir)) {
            Some(free) if free.saturating_sub(bytes) < spared => Err(Fault::new(format!(
                "the backup would leave less than {} free on the disk of {}",
                bytes_text(spared),
                data_dir.display()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn finish(self) -> Result<Checked, Fault> {
        let (file, checked) = match self.sink {
            Sink::Plain(mut file) => {
                let checked = check(self.path, file.sync().context(writing)?);
                (file, checked)
            }
            Sink::Encrypted(encrypting) => encrypting.close().context(writing)?,
        };
        let checked = checked?;
        file.finish().context(writing)?;
        Ok(checked)
    }
}

/// The cause names the file.
fn writing() -> String {
    "write the backup".into()
}
