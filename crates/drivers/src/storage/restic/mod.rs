//! Runs the commands of restic, from version 0.14 on. `cairn_worker::repository` decides which, and when.
//!
//! | file | owns |
//! |---|---|
//! | this one | the arguments and the output of each command |
//! | `process` | one process of restic, and how it is stopped |
//! | `host` | the host name under which `unlock` runs |
//! | `messages` | the meaning of what restic writes to its standard error |
//! | [`ssh`] | the key and the known hosts for `sftp:` |
//!
//! The methods block, although those of the traits are `async`: [`run`] completes a procedure that calls them.

pub(crate) mod host;
mod messages;
mod process;
pub mod ssh;

use std::future::Future;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::restic::{Error, Findings, Lock, Process, Reading, Restic, Result, Snapshot};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::{BackupReport, BackupRetention};
use cairn_model::rules::repository::{address, is_id};
use cairn_model::time::WallTime;
use futures_util::FutureExt as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::messages::SAVING_LOCKS;
use self::process::Call;
pub use self::process::Interrupt;
use crate::FreshDir;

/// The variable from which restic takes its repository. Unlike an argument, no other user can read it.
pub const ADDRESS_VARIABLE: &str = "RESTIC_REPOSITORY";
/// restic itself retries an unreachable repository for a quarter of an hour.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// The most that is read of a list of snapshots.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// The locks that are examined. Each takes a process.
const LOCKS_MAX: usize = 100;
/// The first version whose `repair packs` needs no feature flag.
const SALVAGE_VERSION: [u32; 2] = [0, 17];

/// Makes the command for restic's name and arguments. It must give restic the address in [`ADDRESS_VARIABLE`].
pub type Launch<'a> = Box<dyn Fn(&[String], &str) -> Command + Send + Sync + 'a>;
/// Shows a line to the user.
pub type Say = Arc<dyn Fn(&str) + Send + Sync>;

/// One repository, and the program that reaches it.
pub struct Program<'a> {
    /// As `--repo` takes it.
    pub address: String,
    /// The directory of restic's cache.
    pub cache: String,
    /// Further arguments of every command.
    pub options: Vec<String>,
    /// A temporary directory for the copies that a salvage makes of damaged files. Otherwise it uses the working directory.
    pub scratch: Option<PathBuf>,
    /// Decides its user and its variables.
    pub launch: Launch<'a>,
    /// Gets the procedure's lines, and the warnings of restic and ssh.
    pub say: Say,
    /// Gets each report.
    pub publish: Box<dyn Fn(&BackupReport) + Send + Sync + 'a>,
    /// See [`Process::is_recorded`].
    pub is_recorded: Box<dyn Fn(u64) -> bool + Send + Sync + 'a>,
    /// Stops the commands.
    pub interrupt: Interrupt,
}

/// A backup that restic has stored.
pub struct Stored {
    /// The short id of its snapshot.
    pub id: String,
    /// The data that the repository did not have yet.
    pub added_bytes: u64,
}

/// Completes a procedure that waits for nothing but a [`Program`].
pub fn run<T>(procedure: impl Future<Output = T>) -> T {
    procedure.now_or_never().expect("the commands of restic block")
}

/// An error that says nothing about the repository.
pub fn failure(error: impl ToString) -> Error {
    Error::Failed(error.to_string())
}

/// Encodes the password in an address as a URL needs it. People paste theirs as it is, and so does a secret.
fn encoded(address: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    let mut encoded = address.to_owned();
    if let Some(range) = address::password_range(address) {
        let plain = Vec::from_iter(percent_decode_str(&address[range.clone()]));
        encoded.replace_range(range, &percent_encode(&plain, RESERVED).to_string());
    }
    encoded
}

#[derive(Deserialize)]
struct ListedSnapshot {
    id: String,
    #[serde(default)]
    hostname: String,
    time: String,
    #[serde(default)]
    tags: Vec<String>,
    original: Option<String>,
}

fn wall_time(text: &str) -> Result<WallTime> {
    let time: jiff::Timestamp =
        text.parse().map_err(|error| failure(format!("restic has printed a bad time: {error}")))?;
    Ok(WallTime(time.as_millisecond().max(0).cast_unsigned()))
}

impl Program<'_> {
    /// Stores a backup. restic runs in `dir` if that is given, and gets what `input` writes as its standard input.
    ///
    /// # Errors
    /// `Locked` before anything was stored, or another failure.
    pub fn backup(
        &self,
        arguments: &[&str],
        dir: Option<&Path>,
        input: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Stored> {
        let mut output = Vec::new();
        let arguments = [&["backup", "--json", "--quiet"], arguments].concat();
        self.call(&Call { dir, ..Call::new(&arguments) }, &mut |child| {
            // After an error the pipe stays open until restic has ended. At the pipe's end, restic would store what it has.
            input(child.stdin.as_mut().expect("it is piped"))?;
            child.stdin = None;
            child.stdout.as_mut().expect("it is piped").take(OUTPUT_BYTES_MAX).read_to_end(&mut output).map(drop)
        })?;
        let mut lines =
            output.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        let summary = lines.rfind(|line| line["message_type"] == "summary").unwrap_or_default();
        let id = summary["snapshot_id"].as_str().filter(|id| is_id(id));
        let id = id.ok_or_else(|| failure("restic has named no snapshot"))?;
        Ok(Stored { id: format!("{id:.8}"), added_bytes: summary["data_added"].as_u64().unwrap_or(0) })
    }

    /// Passes a file of a snapshot to `output`, or a directory as a tar archive. Without a lock, permission to read is enough.
    ///
    /// # Errors
    /// `Locked` before anything was passed; `LockRefused`, also when the lock is refreshed; or another failure.
    pub fn dump(
        &self,
        id: &str,
        path: &str,
        locks: bool,
        output: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>,
    ) -> Result<()> {
        let mut arguments = vec!["dump", id, path];
        if !locks {
            arguments.push("--no-lock");
        }
        self.call(&Call { impatient_with: SAVING_LOCKS, ..Call::new(&arguments) }, &mut |child| {
            child.stdin = None;
            output(child.stdout.as_mut().expect("it is piped"))
        })
    }

    fn output(&self, call: &Call<'_>) -> Result<Vec<u8>> {
        let mut output = Vec::new();
        self.call(call, &mut |child| {
            child.stdin = None;
            let read = child.stdout.as_mut().expect("it is piped").take(OUTPUT_BYTES_MAX).read_to_end(&mut output)?;
            if read as u64 == OUTPUT_BYTES_MAX {
                return Err(io::Error::other(format!("restic has printed more than {OUTPUT_BYTES_MAX} bytes")));
            }
            Ok(())
        })?;
        Ok(output)
    }

    fn json<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<T> {
        let output = self.output(call)?;
        // restic prints nothing where it has no result.
        let json = if output.trim_ascii().is_empty() { b"null" } else { &output[..] };
        serde_json::from_slice(json)
            .map_err(|error| failure(format!("restic has printed something unexpected: {error}")))
    }

    fn ids(&self, kind: &str) -> Result<Vec<String>> {
        let output = self.output(&Call::new(&["list", kind, "--no-lock", "--quiet"]))?;
        Ok(String::from_utf8_lossy(&output).lines().filter(|line| is_id(line)).map(String::from).collect())
    }

    fn change(&self, command: &[&str], ids: &[String]) -> Result<()> {
        let arguments =
            Vec::from_iter(command.iter().copied().chain(["--quiet"]).chain(ids.iter().map(String::as_str)));
        self.output(&Call::new(&arguments)).map(drop)
    }

    fn under_new_host_name(&self, arguments: &[&str]) -> Result<()> {
        let call = Call { timeout: Some(OPEN_TIMEOUT), ..Call::new(arguments) };
        match host::on_renamed_thread(|| self.output(&call)) {
            Ok(outcome) => outcome.map(drop),
            Err(_) => self.output(&Call { wrapper: &host::wrapper().map_err(failure)?, ..call }).map(drop),
        }
    }

    fn version(&self) -> Result<[u32; 2]> {
        let output = self.output(&Call::new(&["version"]))?;
        let text = String::from_utf8_lossy(&output);
        let mut numbers = text.split(' ').nth(1).unwrap_or_default().split('.').map(str::parse);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => Ok([major, minor]),
            _ => Err(failure(format!("restic has named no version: {:.100}", text.trim()))),
        }
    }
}

impl Restic for Program<'_> {
    async fn read_id(&self) -> Result<String> {
        #[derive(Deserialize)]
        struct Config {
            id: String,
        }
        let call = Call { timeout: Some(OPEN_TIMEOUT), ..Call::new(&["cat", "config", "--no-lock"]) };
        let Config { id } = self.json(&call)?;
        if is_id(&id) { Ok(id) } else { Err(failure("restic has printed a bad id")) }
    }

    async fn init(&self) -> Result<()> {
        // restic 0.14 looks only for the file `config`. Beside the keys of a repository that has lost it, a new one is useless.
        if address::is_path(&self.address) {
            let keys = PathBuf::from(self.address.trim_start_matches("local:")).join("keys");
            if std::fs::read_dir(&keys).is_ok_and(|mut entries| entries.next().is_some()) {
                return Err(failure(format!("{} belongs to a repository that has lost its config", keys.display())));
            }
        }
        self.output(&Call { timeout: Some(OPEN_TIMEOUT), ..Call::new(&["init"]) }).map(drop)
    }

    async fn snapshot_ids(&self) -> Result<Vec<String>> {
        self.ids("snapshots")
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        let listed: Option<Vec<ListedSnapshot>> = self.json(&Call::new(&["snapshots", "--json", "--no-lock"]))?;
        let snapshot = |ListedSnapshot { id, hostname, time, tags, original }| {
            if !is_id(&id) {
                return Err(failure("restic has printed a bad id"));
            }
            Ok(Snapshot { id, host: hostname, at_ms: wall_time(&time)?.0, tags, original })
        };
        listed.unwrap_or_default().into_iter().map(snapshot).collect()
    }

    async fn expired(&self, host: &str, tags: &[String], keep: BackupRetention) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Group {
            remove: Option<Vec<ListedSnapshot>>,
        }
        let BackupRetention { last, hourly, daily, weekly, monthly, yearly } = keep;
        let options = format!(
            "--keep-last={last} --keep-hourly={hourly} --keep-daily={daily} --keep-weekly={weekly} \
             --keep-monthly={monthly} --keep-yearly={yearly}"
        );
        let tags = tags.join(",");
        let mut arguments = vec!["forget", "--dry-run", "--no-lock", "--json", "--host", host, "--tag", &tags];
        arguments.extend(options.split(' '));
        let groups: Option<Vec<Group>> = self.json(&Call::new(&arguments))?;
        let removed = groups.into_iter().flatten().flat_map(|group| group.remove).flatten();
        Ok(removed.map(|snapshot| snapshot.id).filter(|id| is_id(id)).collect())
    }

    async fn forget(&self, ids: &[String]) -> Result<()> {
        self.change(&["forget"], ids)
    }

    async fn prune(&self, is_thorough: bool) -> Result<()> {
        self.change(if is_thorough { &["prune", "--max-unused=0"] } else { &["prune"] }, &[])
    }

    async fn check(&self, reading: Reading) -> Result<Option<Findings>> {
        let amount = match reading {
            Reading::Structure => None,
            Reading::Share(share) => Some(format!("--read-data-subset={}/{DATA_SHARES}", share + 1)),
            Reading::All => Some("--read-data".into()),
        };
        let arguments = Vec::from_iter(["check", "--no-lock", "--quiet"].into_iter().chain(amount.as_deref()));
        let (outcome, messages) = self.call_and_listen(&Call::new(&arguments), &mut |child| {
            child.stdin = None;
            io::copy(child.stdout.as_mut().expect("it is piped"), &mut io::sink()).map(drop)
        });
        match (outcome, messages.findings()) {
            (Ok(()), _) => Ok(None),
            (Err(error), _) if self.interrupt.is_stopped() => Err(error),
            (Err(_), Some(findings)) => Ok(Some(findings)),
            (Err(error), None) => Err(failure(error)),
        }
    }

    async fn read_through(&self, snapshot: &Snapshot) -> Result<()> {
        self.dump(&snapshot.id, "/", false, &mut |pipe| io::copy(pipe, &mut io::sink()).map(drop))
    }

    async fn rebuild_index(&self) -> Result<()> {
        let has_new_name = self.version()? >= SALVAGE_VERSION;
        self.change(if has_new_name { &["repair", "index"] } else { &["rebuild-index"] }, &[])
    }

    async fn can_salvage(&self) -> Result<bool> {
        Ok(self.version()? >= SALVAGE_VERSION)
    }

    async fn salvage(&self, packs: &[String]) -> Result<()> {
        let arguments =
            Vec::from_iter(["repair", "packs", "--quiet"].into_iter().chain(packs.iter().map(String::as_str)));
        let scratch = self.scratch.clone().map(FreshDir::at).transpose().map_err(failure)?;
        self.output(&Call { dir: scratch.as_ref().map(FreshDir::path), ..Call::new(&arguments) }).map(drop)
    }

    async fn locks(&self) -> Result<Vec<Lock>> {
        #[derive(Deserialize)]
        struct Listed {
            time: String,
        }
        let ids = self.ids("locks")?;
        if ids.len() > LOCKS_MAX {
            return Err(failure(format!("the repository has {} locks; at most {LOCKS_MAX} are examined", ids.len())));
        }
        let read = |id: &String| {
            let arguments = ["cat", "lock", id, "--no-lock"];
            let Listed { time } = self.json(&Call { timeout: Some(OPEN_TIMEOUT), ..Call::new(&arguments) })?;
            Ok(Lock { at: wall_time(&time)? })
        };
        ids.iter().map(read).collect()
    }

    async fn can_hide_host(&self) -> bool {
        self.under_new_host_name(&["version"]).is_ok()
    }

    async fn unlock(&self) -> Result<()> {
        self.under_new_host_name(&["unlock", "--quiet"])
    }
}

impl Process for Program<'_> {
    fn say(&self, line: &str) {
        (self.say)(line);
    }

    fn publish(&self, report: &BackupReport) {
        (self.publish)(report);
    }

    fn is_recorded(&self, number: u64) -> bool {
        (self.is_recorded)(number)
    }

    fn now(&self) -> WallTime {
        WallTime(cairn_sys::wall_ms())
    }

    async fn pause(&self, duration: Duration) -> Result<()> {
        self.interrupt.sleep(duration)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_password_is_encoded_once() {
        for password in ["p@ss/w#rd é", "p%40ss%2fw%23rd%20%C3%A9"] {
            let encoded = super::encoded(&format!("rest:https://ann:{password}@host/db"));
            assert_eq!(encoded, "rest:https://ann:p%40ss%2Fw%23rd%20%C3%A9@host/db");
        }
        assert_eq!(super::encoded("rest:https://ann:100%@host"), "rest:https://ann:100%25@host");
    }
}
