//! The copy of the node's trusted certificates that an attempt with a role has. It follows the node's file, so that a
//! new CA locks out no program that runs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::time::Monotonic;
use cairn_sys::{SystemClock, Tls};

use crate::attempt::{AUTHORITY_FILE, files};

/// The variable that names an attempt's copy.
pub(super) const VARIABLE: &str = "CAIRN_TLS_CA";
/// How often the node's file is read.
const PERIOD: Duration = Duration::from_secs(1);

pub(super) struct Authority {
    file: PathBuf,
    /// When the file is read next, and the text that all running attempts have.
    followed: Mutex<(Monotonic, String)>,
}

impl Authority {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file, followed: Mutex::default() }
    }

    pub(super) fn read(&self) -> io::Result<String> {
        fs::read_to_string(&self.file)
    }

    /// Updates the copies in these attempts' directories, if the file has changed and is valid.
    pub(super) fn follow(&self, attempts: impl Iterator<Item = impl AsRef<Path>>) {
        let (next, copied) = &mut *self.followed.lock().expect("no code panics while it holds the text");
        if SystemClock.now() < *next {
            return;
        }
        *next = SystemClock.now() + PERIOD;
        let Some(text) = self.read().ok().filter(|text| text != copied && Tls::trusting(text).is_ok()) else { return };
        let errors: Vec<_> =
            attempts.filter_map(|dir| files::update(dir.as_ref(), AUTHORITY_FILE, &text).err()).collect();
        match errors.first() {
            None => *copied = text,
            Some(error) => tracing::warn!(%error, "cannot give an attempt the new certificates; retrying"),
        }
    }
}
