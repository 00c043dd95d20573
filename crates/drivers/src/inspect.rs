//! Reads the attempts in a data directory for an operator. It changes nothing, so a node may run there meanwhile.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use cairn_model::ids::Token;
use cairn_model::io::LogPiece;
use cairn_model::limits::OUTPUT_PIECE_BYTES;
use cairn_model::proto::v1::Exit;

use crate::attempt::{ALIVE, crash, health, output, read_exit, read_launch};

/// An attempt on this machine.
pub struct LocalAttempt {
    /// Its fencing token.
    pub token: Token,
    /// The name of its task.
    pub name: String,
    /// Its named ports.
    pub ports: Vec<(String, u16)>,
    /// What it is doing.
    pub state: State,
    dir: PathBuf,
}

/// What an attempt is doing.
pub enum State {
    /// It runs, and has this health if it is an instance.
    Running(Option<(bool, String)>),
    /// Its program has exited, and waits to be restarted.
    Restarting,
    /// It has ended.
    Ended(Exit),
    /// Its shim has died without a record, as at a reboot.
    Lost,
}

/// Lists the attempts, oldest first.
///
/// # Errors
/// The directory cannot be read.
pub fn list(data_dir: &Path) -> io::Result<Vec<LocalAttempt>> {
    let mut attempts = Vec::new();
    for entry in fs::read_dir(data_dir.join("tasks"))? {
        let entry = entry?;
        let Some(token) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        match read(Token(token), entry.path()) {
            // It is just being launched or removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // A power cut may leave a file empty.
            Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) => {
                let (name, ports) = (String::new(), Vec::new());
                attempts.push(LocalAttempt { token: Token(token), name, ports, state: State::Lost, dir: entry.path() });
            }
            attempt => attempts.push(attempt?),
        }
    }
    attempts.sort_by_key(|attempt| attempt.token);
    Ok(attempts)
}

fn read(token: Token, dir: PathBuf) -> io::Result<LocalAttempt> {
    let launch = read_launch(&dir)?;
    // This comes first, because a shim writes its exit before it lets go of the lock.
    let has_shim = matches!(File::open(dir.join(ALIVE))?.try_lock_shared(), Err(TryLockError::WouldBlock));
    let state = match read_exit(&dir)? {
        Some(exit) => State::Ended(exit),
        None if !has_shim => State::Lost,
        None if crash::read(&dir).is_some() => State::Restarting,
        None => State::Running(health::read(&dir)),
    };
    let name = launch.env.into_iter().rfind(|(name, _)| name == "CAIRN_TASK_NAME").unwrap_or_default().1;
    Ok(LocalAttempt { token, name, ports: launch.ports, state, dir })
}

impl LocalAttempt {
    /// Reads a piece of its output from `offset` on.
    ///
    /// # Errors
    /// The output cannot be read.
    pub fn read_log(&self, offset: u64) -> io::Result<LogPiece> {
        output::read(&self.dir, offset, OUTPUT_PIECE_BYTES)
    }
}
