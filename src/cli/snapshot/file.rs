//! Writes a backup's file, plain or encrypted. It gets its name only once it is verified.

use std::path::Path;

use age::x25519::Recipient;
use cairn_cli::Failure;
use cairn_drivers::storage::encrypted::{self, Encrypting};
use cairn_drivers::storage::user_files::NewFile;
use cairn_model::error::{Context as _, Fault};
use clap::Args;

use super::{Checked, check};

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
}

enum Sink {
    Plain(NewFile),
    Encrypted(Box<Encrypting<Result<Checked, Fault>>>),
}

impl<'a> BackupFile<'a> {
    pub(super) fn create(path: &'a Path, recipients: &[Recipient]) -> Result<Self, Fault> {
        let file = NewFile::create(path).context(writing(path))?;
        if recipients.is_empty() {
            return Ok(Self { path, sink: Sink::Plain(file) });
        }
        let name = path.to_owned();
        let encrypting = Encrypting::new(file, recipients, move |plain| check(&name, plain)).context(writing(path))?;
        Ok(Self { path, sink: Sink::Encrypted(Box::new(encrypting)) })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        match &mut self.sink {
            Sink::Plain(file) => file.write(bytes),
            Sink::Encrypted(encrypting) => encrypting.write(bytes),
        }
        .context(writing(self.path))
    }

    pub(super) fn finish(self) -> Result<Checked, Fault> {
        let (file, checked) = match self.sink {
            Sink::Plain(mut file) => {
                let checked = check(self.path, file.sync().context(writing(self.path))?);
                (file, checked)
            }
            Sink::Encrypted(encrypting) => encrypting.close().context(writing(self.path))?,
        };
        let checked = checked?;
        file.finish().context(writing(self.path))?;
        Ok(checked)
    }
}

fn writing(path: &Path) -> impl FnOnce() -> String {
    || format!("write {}", path.display())
}
