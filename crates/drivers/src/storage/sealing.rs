//! Sealing keys from a file of age-keygen's.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use age::secrecy::ExposeSecret as _;
use age::x25519::Identity;
use bytes::Bytes;
use cairn_model::io::SealingKeys;
use cairn_model::limits::SEALING_KEYS_MAX;
use cairn_model::proto::v1::SealedValue;

use super::encrypted::identities;
use super::volumes::sync_dir;

/// The memory for opened values. Templates read theirs after every entry of the log.
const CACHE_BYTES_MAX: usize = 32 << 20;

/// Sealing keys for [age](https://age-encryption.org). By default there are none.
#[derive(Default)]
pub struct AgeKeys {
    loaded: Mutex<Loaded>,
    /// The file to create when the first value is sealed.
    on_demand: Option<PathBuf>,
}

#[derive(Default)]
struct Loaded {
    /// Each key, after its public half.
    keys: Vec<(String, Identity)>,
    opened: BTreeMap<Bytes, Bytes>,
    opened_bytes: usize,
    error: Option<String>,
}

impl AgeKeys {
    /// One new key, which ends with this process.
    pub fn temporary() -> Self {
        let keys = Self::default();
        keys.replace(vec![super::encrypted::generate_identity()]);
        keys
    }

    /// The keys in a file that is created when the first value is sealed.
    pub fn on_demand(path: &Path) -> Self {
        Self { on_demand: Some(path.into()), ..Self::default() }
    }

    /// Replaces the keys by those in a file, which has one on each line.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The keys then stay as they are.
    pub fn load(&self, path: &Path) -> io::Result<()> {
        let keys = identities(path).and_then(|keys| match keys.len() {
            ..=SEALING_KEYS_MAX => Ok(keys),
            count => Err(io::Error::other(format!("it has {count} keys; at most {SEALING_KEYS_MAX}"))),
        });
        let keys = keys.inspect_err(|error| self.lock().error = Some(format!("{}: {error}", path.display())))?;
        self.replace(keys);
        Ok(())
    }

    /// Writes a file with a new key, for its owner alone. Returns false if the file exists.
    ///
    /// # Errors
    /// An I/O error.
    pub fn create_file(path: &Path) -> io::Result<bool> {
        let key = super::encrypted::generate_identity();
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path);
        std::fs::create_dir_all(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        writeln!(file, "# public key: {}\n{}", key.to_public(), key.to_string().expose_secret())?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(&path) {
            Ok(_) => sync_dir(dir).map(|()| true),
            Err(failed) if failed.error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(failed) => Err(failed.error),
        }
    }

    fn replace(&self, keys: Vec<Identity>) {
        let keys = keys.into_iter().map(|key| (key.to_public().to_string(), key)).collect();
        *self.lock() = Loaded { keys, ..Loaded::default() };
    }

    /// The keys, after a look for the file that is made on demand.
    fn current(&self) -> MutexGuard<'_, Loaded> {
        let has_none = self.lock().keys.is_empty();
        if let Some(path) = self.on_demand.as_ref().filter(|path| has_none && path.exists()) {
            // A failure is kept as the error.
            let _ = self.load(path);
        }
        self.lock()
    }

    fn lock(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().expect("no code panics while it holds the keys")
    }
}

impl SealingKeys for AgeKeys {
    fn error(&self) -> Option<String> {
        self.lock().error.clone()
    }

    fn public_keys(&self) -> Vec<String> {
        self.current().keys.iter().map(|(public, _)| public.clone()).collect()
    }

    fn seal(&self, plain: &[u8], among: &[String]) -> Option<SealedValue> {
        if let Some(path) = &self.on_demand
            && among.is_empty()
            && self.public_keys().is_empty()
            && let Err(error) = Self::create_file(path)
        {
            self.lock().error = Some(format!("{}: {error}", path.display()));
        }
        let (sealing_key, key) =
            self.current().keys.iter().rfind(|(key, _)| among.is_empty() || among.contains(key))?.clone();
        Some(SealedValue { sealed: age::encrypt(&key.to_public(), plain).ok()?.into(), sealing_key })
    }

    fn open(&self, value: &SealedValue) -> Option<Bytes> {
        let loaded = &mut *self.current();
        if let Some(plain) = loaded.opened.get(&value.sealed) {
            return Some(plain.clone());
        }
        let (_, key) = loaded.keys.iter().find(|(public, _)| *public == value.sealing_key)?;
        let plain = Bytes::from(age::decrypt(key, &value.sealed).ok()?);
        if loaded.opened_bytes > CACHE_BYTES_MAX {
            loaded.opened.clear();
            loaded.opened_bytes = 0;
        }
        loaded.opened_bytes += value.sealed.len() + plain.len();
        loaded.opened.insert(value.sealed.clone(), plain.clone());
        Some(plain)
    }
}
