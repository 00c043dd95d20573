//! Runs restic, from version 0.14 on. Its exit statuses tell errors apart only from 0.17 on, so this reads its messages.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, Instant};

use cairn_model::features::RESTIC;
use cairn_model::rules::task::cut;
use serde::{Deserialize, Serialize};

/// restic itself retries an unreachable repository for a quarter of an hour.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long another client may keep the repository locked, and the pause between two tries.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1_800);
const LOCK_PAUSE: Duration = Duration::from_secs(5);
/// The most that is read of a list of snapshots, and of the errors.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
const ERROR_BYTES_MAX: usize = 400;

/// Makes the command for restic's name and arguments.
pub type Launch<'a> = Box<dyn Fn(&[String]) -> Command + Send + 'a>;

/// One backup, as a line of JSON in the output of a task of backups.
#[derive(Serialize, Deserialize)]
pub struct Listed {
    /// The short id of restic's snapshot.
    pub id: String,
    /// When it was taken, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The volume that it was taken of.
    pub volume: String,
    /// "schedule", "update" or "manual".
    pub cause: String,
    /// The bytes of data in its files.
    pub bytes: u64,
}

/// One repository.
pub struct Restic<'a> {
    /// As `--repo` takes it.
    pub repository: String,
    /// The directory of restic's cache.
    pub cache: String,
    /// Decides its user and its variables.
    pub launch: Launch<'a>,
}

/// What restic lists of a snapshot.
#[derive(Deserialize)]
pub struct Snapshot {
    /// In hexadecimal.
    pub id: String,
    /// What `--host` was.
    #[serde(default)]
    pub hostname: String,
    time: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl Snapshot {
    /// When it was begun, in milliseconds since the Unix epoch.
    pub fn at_ms(&self) -> u64 {
        self.time.parse::<jiff::Timestamp>().map_or(0, |time| time.as_millisecond().max(0).cast_unsigned())
    }

    /// The value of a tag of the form `NAME=VALUE`; empty if there is none.
    pub fn tag(&self, name: &str) -> &str {
        self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }
}

impl Restic<'_> {
    /// Checks that the repository can be reached and decrypted. The error is `NotFound` if it may not exist.
    pub fn open(&self) -> io::Result<()> {
        self.run_briefly(&["cat", "config", "--no-lock"])
    }

    /// Like [`Self::open`], but creates a missing repository, and then returns true. restic refuses to create one over
    /// another. Two clients must not do this at once.
    pub fn open_or_create(&self) -> io::Result<bool> {
        match self.open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.run_briefly(&["init"]).map(|()| true),
            opened => opened.map(|()| false),
        }
    }

    /// The snapshots with a tag, the oldest first.
    pub fn snapshots(&self, tag: &str) -> io::Result<Vec<Snapshot>> {
        let json = self.run(&["snapshots", "--json", "--no-lock", "--tag", tag], &mut |_| Ok(()))?;
        let mut all = serde_json::from_slice::<Option<Vec<Snapshot>>>(&json)?.unwrap_or_default();
        all.sort_by_cached_key(Snapshot::at_ms);
        Ok(all)
    }

    /// Runs a command with what `input` writes as its standard input, and returns its output, which must follow the end
    /// of the input. It waits for another client's lock, and removes that of a dead client.
    pub fn run(
        &self,
        arguments: &[&str],
        input: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        let began = Instant::now();
        loop {
            let mut output = Vec::new();
            let result = self.with_child(arguments, &mut |child| {
                // After an error the pipe stays open until restic is killed. At its end, restic would store what it has.
                input(child.stdin.as_mut().expect("it is piped"))?;
                child.stdin = None;
                child.stdout.take().expect("it is piped").take(OUTPUT_BYTES_MAX).read_to_end(&mut output).map(drop)
            });
            match result {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && began.elapsed() < LOCK_TIMEOUT => {
                    self.run_briefly(&["unlock"])?;
                    std::thread::sleep(LOCK_PAUSE);
                }
                result => return result.map(|()| output),
            }
        }
    }

    /// Passes one file of a snapshot to `output`. It takes no lock, so that permission to read is enough.
    pub fn dump(
        &self,
        id: &str,
        path: &str,
        output: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        self.with_child(&["dump", "--no-lock", id, path], &mut |child| {
            child.stdin = None;
            output(child.stdout.as_mut().expect("it is piped"))
        })
    }

    fn run_briefly(&self, arguments: &[&str]) -> io::Result<()> {
        self.with_child(arguments, &mut |child| {
            child.stdin = None;
            let began = Instant::now();
            while child.try_wait()?.is_none() {
                if began.elapsed() >= OPEN_TIMEOUT {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(())
        })
    }

    fn with_child(&self, arguments: &[&str], serve: &mut dyn FnMut(&mut Child) -> io::Result<()>) -> io::Result<()> {
        let common = [RESTIC, "--repo", &self.repository, "--cache-dir", &self.cache];
        let words: Vec<String> = common.iter().chain(arguments).map(|word| (*word).into()).collect();
        let spawned = (self.launch)(&words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| io::Error::other(format!("start restic: {error}")))?;
        let stderr = child.stderr.take().expect("it is piped");
        let (sender, complaint) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(Complaint::read(stderr)));

        let served = serve(&mut child);
        if served.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::BrokenPipe) {
            child.kill()?;
        }
        let status = child.wait()?;
        if status.success() {
            return served;
        }
        // A helper such as ssh may outlive restic, and keep the pipe open.
        let Complaint { line, kind } = complaint.recv_timeout(LOCK_PAUSE).unwrap_or_default();
        match served {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(io::Error::other(
                format!("restic got no access to the repository within {OPEN_TIMEOUT:?}. {line}").trim(),
            )),
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ if line.is_empty() => Err(io::Error::other(format!("restic: {status}"))),
            _ => Err(io::Error::new(kind.unwrap_or(io::ErrorKind::Other), format!("restic: {line}"))),
        }
    }
}

/// What restic has written to its standard error.
#[derive(Default)]
struct Complaint {
    /// The line that names the cause.
    line: String,
    kind: Option<io::ErrorKind>,
}

impl Complaint {
    fn read(stderr: ChildStderr) -> Self {
        let mut complaint = Self::default();
        for line in BufReader::new(stderr.take(OUTPUT_BYTES_MAX)).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            // With --json, newer versions wrap their last words.
            let json: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
            let line = json["message"].as_str().unwrap_or(&line).lines().next().unwrap_or_default().trim();
            let is_locked = line.contains("repository is already locked");
            if is_locked {
                complaint.kind = Some(io::ErrorKind::ResourceBusy);
            } else if line.starts_with("Is there a repository at") {
                complaint.kind = Some(io::ErrorKind::NotFound);
            }
            if complaint.line.is_empty() || is_locked || line.starts_with("Fatal: ") {
                complaint.line = cut(line.trim_start_matches("Fatal: "), ERROR_BYTES_MAX).into();
            }
        }
        complaint
    }
}
