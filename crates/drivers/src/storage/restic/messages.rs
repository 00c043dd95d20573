//! Reads what restic writes to its standard error. Its exit statuses tell errors apart only from 0.17 on, and never tell a
//! refused read from damage.
//!
//! The phrases are those of restic 0.14 and 0.18. One that is not recognised makes a plain failure, which destroys nothing.

use std::collections::BTreeMap;
use std::process::ExitStatus;
use std::time::Duration;

use cairn_model::io::restic::{Error, Findings};
use cairn_model::limits::REPOSITORY_TEXT_BYTES_MAX;
use cairn_model::rules::task::cut;

/// The warnings of one command that the user sees.
const WARNINGS_MAX: usize = 20;
/// The damaged files that are kept of one check. A repair of more needs another run.
const FILES_MAX: usize = 1_000;
/// restic repeats a refused request for a minute, or from 0.17 on for a quarter of an hour. It keeps its lock meanwhile.
const TRIES_MAX: u32 = 4;
/// How restic names some of its requests.
pub(super) const DELETING: &[&str] = &["Remove(<snapshot/", "Remove(<index/", "Remove(<data/"];
pub(super) const SAVING_LOCKS: &[&str] = &["Save(<lock/"];
const LOADING_LOCKS: &str = "Load(<lock/";

/// How each backend answers for a file that does not exist: local, sftp, S3 twice, REST, B2, Google, Azure twice, and Swift.
const NOT_FOUND: [&str; 10] = [
    ": no such file or directory",
    ": file does not exist",
    "The specified key does not exist",
    "The specified bucket does not exist",
    "> does not exist",
    "b2_download_file_by_name: 404",
    "storage: object doesn't exist",
    "StatusCode=404",
    "ERROR CODE: BlobNotFound",
    "Object Not Found",
];
/// Data has arrived, and is wrong.
const WRONG_DATA: [&str; 4] =
    ["ciphertext verification failed", "invalid data returned", "wrong data returned", "returned invalid hash"];
/// The index does not have data that a snapshot needs.
const NOT_INDEXED: [&str; 2] = ["not found in repository", "not found in index"];
/// How restic 0.14 begins the errors that it ends with.
const FATAL: [&str; 4] = ["Fatal: ", "cannot dump file", "loading tree for snapshot", "unable to create lock"];
/// Advice and progress, which would mislead: Cairn has its own remedies.
const NOISE: [&str; 14] = [
    "Is there a repository at",
    "lock was created at",
    "storage ID ",
    "the `unlock",
    "signal interrupt received",
    "unable to create temporary directory for cache",
    "The repository contains damaged pack files",
    "The repository is damaged and must be repaired",
    "The repository index is damaged",
    "Damaged pack files can be caused by",
    "restic repair ",
    "Use `restic repair snapshots",
    "error for tree ",
    "context canceled",
];

/// What one command has written so far.
#[derive(Clone, Default)]
pub(super) struct Messages {
    /// The line with which restic has ended.
    fatal: Option<String>,
    /// The first and the last line that were neither that nor noise.
    first: Option<String>,
    last: Option<String>,
    /// The last words of ssh or rclone.
    helper: Option<String>,
    /// The holder of a conflicting lock.
    holder: Option<String>,
    is_absent: bool,
    is_lock_refused: bool,
    /// The first line that shows wrong or missing data.
    damage: Option<String>,
    findings: Findings,
    /// The kinds of requests whose refusal ends the command, and how often each such request was refused.
    impatient_with: &'static [&'static str],
    tries: BTreeMap<String, u32>,
    /// The line at which Cairn has stopped the command.
    given_up: Option<String>,
    warnings: usize,
    /// The address follows this line.
    skips_next: bool,
}

fn has_any(line: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| line.contains(phrase))
}

/// restic prints the functions and the source lines that have led to an unexpected error.
fn is_stack_frame(line: &str) -> bool {
    let is_function = ["github.com/", "golang.org/", "main.", "runtime."].iter().any(|start| line.starts_with(start));
    !line.contains(' ') && (is_function || line.contains(".go:") || line.contains(".s:"))
}

/// The hexadecimal id that follows `start` in a line.
fn id_after(line: &str, start: &str) -> Option<String> {
    let rest = line.split_once(start)?.1;
    let id = &rest[..rest.find(|it: char| !it.is_ascii_hexdigit()).unwrap_or(rest.len())];
    (8..=64).contains(&id.len()).then(|| id.to_owned())
}

impl Messages {
    /// The command is given up if the storage keeps refusing a request of these kinds.
    pub(super) fn new(impatient_with: &'static [&'static str]) -> Self {
        Self { impatient_with, ..Self::default() }
    }

    /// Reads one line. Returns a warning if the user should see it now.
    pub(super) fn add(&mut self, line: &str) -> Option<String> {
        // With --json, newer versions wrap their errors.
        let json: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let line = json["message"].as_str().or(json["error"]["message"].as_str()).unwrap_or(line);
        let line = line.lines().next().unwrap_or_default().trim().trim_start_matches("\x1b[2K");
        let skips = std::mem::replace(&mut self.skips_next, line.starts_with("Is there a repository at"));
        if skips || line.is_empty() || is_stack_frame(line) || NOISE.iter().any(|noise| line.starts_with(noise)) {
            return None;
        }
        let text = cut(line.trim_start_matches("Fatal: "), REPOSITORY_TEXT_BYTES_MAX).replace(char::is_control, " ");
        if let Some((_, holder)) = line.split_once("repository is already locked").and_then(|it| it.1.split_once("by "))
        {
            self.holder = Some(cut(holder.split(" (UID").next().unwrap_or(holder), 200).to_owned());
            return None;
        }
        self.note_request(line, &text);
        self.note_damage(line, &text);
        // After Cairn has stopped restic, its last words are about that.
        if self.given_up.is_some() {
            return None;
        }
        if FATAL.iter().any(|start| line.starts_with(start)) || line.starts_with("invalid lock file") {
            self.fatal = Some(text);
            return None;
        }
        if line.starts_with("subprocess ") || line.starts_with("rclone: ") {
            self.helper = Some(text.trim_start_matches("subprocess ").to_owned());
        }
        self.first.get_or_insert_with(|| text.clone());
        self.last = Some(text.clone());
        self.warnings += 1;
        match self.warnings {
            ..WARNINGS_MAX => Some(format!("restic: {text}")),
            WARNINGS_MAX => Some("restic: further warnings are left out".into()),
            _ => None,
        }
    }

    /// Notes what the storage has answered to a request.
    fn note_request(&mut self, line: &str, text: &str) {
        // Azure's error goes on for several lines.
        let follows_opening =
            self.fatal.as_ref().is_some_and(|fatal| fatal.contains("config file: blob.GetProperties"));
        let is_of_config =
            follows_opening || line.contains("unable to open config file: ") || line.starts_with("Stat(<config/");
        if is_of_config && (has_any(line, &NOT_FOUND) || line.contains("repository does not exist: ")) {
            self.is_absent = true;
            // restic 0.17 and later keep asking for a bucket that does not exist.
            if line.contains(" returned error, retrying") {
                self.given_up.get_or_insert_with(|| text.to_owned());
            }
        }
        if has_any(line, &["unable to create lock in backend", "invalid lock file"]) && self.given_up.is_none() {
            self.is_lock_refused = true;
        }
        // restic 0.14 would go on without that lock after three minutes, and prune the data of its holder's backup.
        if let Some(id) = id_after(line, LOADING_LOCKS)
            && !has_any(line, &WRONG_DATA)
            && self.is_last_try(&id)
        {
            self.given_up = Some(text.to_owned());
            self.holder = Some(format!(
                "a client whose lock this user cannot read (if no other client is at work, delete the file locks/{id}…)"
            ));
        }
        if let Some((request, _)) = line.split_once(" returned error, retrying")
            && self.impatient_with.iter().any(|start| request.starts_with(start))
            && self.is_last_try(request)
        {
            self.is_lock_refused = request.starts_with(SAVING_LOCKS[0]);
            self.given_up = Some(text.to_owned());
        }
    }

    /// Counts a refusal of a request, and returns whether the command is to be given up now.
    fn is_last_try(&mut self, request: &str) -> bool {
        if self.tries.len() >= FILES_MAX || self.given_up.is_some() {
            return false;
        }
        let tries = self.tries.entry(request.to_owned()).or_default();
        *tries += 1;
        *tries >= TRIES_MAX
    }

    /// Notes evidence of damage. A line about a request that failed, or is being retried, is none.
    fn note_damage(&mut self, line: &str, text: &str) {
        let is_wrong = has_any(line, &WRONG_DATA);
        let findings = &mut self.findings;
        if line.contains(" returned error, retrying") || line.contains("<lock/") {
            return;
        } else if let Some(id) = id_after(line, "Pack ID does not match, want ") {
            findings.damaged_packs.push(id);
        } else if line.starts_with("pack ")
            && let Some(id) = id_after(line, "pack ")
        {
            if line.ends_with(": does not exist") || line.contains(": unexpected file size") {
                findings.is_index_wrong = true;
            } else if is_wrong || line.contains("unexpected pack id") {
                findings.damaged_packs.push(id);
            } else {
                return;
            }
        } else if is_wrong && let Some(id) = id_after(line, "<snapshot/") {
            findings.damaged_snapshots.push(id);
        } else if is_wrong && line.contains("<index/") {
            findings.is_index_wrong = true;
        } else if !is_wrong && !has_any(line, &NOT_INDEXED) {
            return;
        }
        findings.damaged_packs.truncate(FILES_MAX);
        findings.damaged_snapshots.truncate(FILES_MAX);
        self.damage.get_or_insert_with(|| text.to_owned());
    }

    /// Whether the command should be stopped, because waiting for it would only hold its lock.
    pub(super) fn has_given_up(&self) -> bool {
        self.given_up.is_some()
    }

    /// Whether restic has named a cause of its own failure.
    pub(super) fn has_failed(&self) -> bool {
        self.fatal.is_some() || self.holder.is_some() || self.damage.is_some() || self.has_given_up()
    }

    /// The damage that a check has shown.
    pub(super) fn findings(&self) -> Option<Findings> {
        let mut findings = Findings { text: self.damage.clone()?, ..self.findings.clone() };
        findings.damaged_packs.sort();
        findings.damaged_packs.dedup();
        Some(findings)
    }

    /// Why the command has failed.
    pub(super) fn error(&self, status: ExitStatus) -> Error {
        if let Some(holder) = &self.holder {
            return Error::Locked(holder.clone());
        }
        let mut text = match (&self.given_up, &self.fatal, &self.first) {
            (Some(line), ..) => without_retry(line),
            // These only count what the lines before them have said.
            (_, Some(fatal), Some(first)) if fatal.ends_with(" errors") => first.clone(),
            (_, Some(fatal), Some(first)) if fatal == "unable to create lock in backend" => format!("{fatal}: {first}"),
            // Its holder may be alive, so Cairn does not remove it.
            (_, Some(fatal), _) if fatal.contains("invalid lock file") => {
                format!("{fatal}; once no client is at work, remove it with: restic unlock --remove-all")
            }
            (_, Some(line), _) | (_, _, Some(line)) => line.clone(),
            (None, None, None) => status.to_string(),
        };
        if let Some(helper) = self.helper.as_ref().filter(|helper| !text.contains(*helper)) {
            text = format!("{text}; {helper}");
        }
        let text = format!("restic: {text}");
        // A command that fails of a damaged index has it as its last words, with or without `Fatal`.
        let last = self.fatal.as_ref().or(self.last.as_ref()).map_or("", String::as_str);
        let is_of_backup = last.contains("cannot dump file") || last.starts_with("loading tree for snapshot");
        if self.is_absent {
            Error::Absent(text)
        } else if self.is_lock_refused {
            Error::LockRefused(text)
        } else if self.given_up.as_ref().is_some_and(|line| has_any(line, DELETING)) {
            Error::DeletionRefused(text)
        } else if last.contains("<index/") && has_any(last, &WRONG_DATA) {
            Error::DamagedIndex(text)
        } else if is_of_backup && (has_any(last, &WRONG_DATA) || has_any(last, &NOT_INDEXED)) {
            Error::Damaged(text)
        } else {
            Error::Failed(text)
        }
    }

    pub(super) fn timed_out(&self, timeout: Duration) -> Error {
        let words = self.helper.as_ref().or(self.last.as_ref()).map(|line| format!(": {}", without_retry(line)));
        Error::Failed(format!("restic got no access to the repository within {timeout:?}{}", words.unwrap_or_default()))
    }
}

/// Shortens `Remove(<snapshot/ab>) returned error, retrying after 1.3s: Access Denied` to its request and its cause.
fn without_retry(line: &str) -> String {
    match line.split_once(" returned error, retrying") {
        Some((request, rest)) => format!("{request}: {}", rest.split_once(": ").map_or(rest, |(_, cause)| cause)),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "cf30383ed9959c3e5a1ea1572ae00cec5aadc68ea7b118de3b29c3c01bbfdba0";

    fn read(lines: &str) -> Messages {
        let mut messages = Messages::new(DELETING);
        lines.replace("ID#", ID).lines().for_each(|line| drop(messages.add(line)));
        messages
    }

    fn error(lines: &str) -> Error {
        read(lines).error(ExitStatus::default())
    }

    #[test]
    fn only_an_answer_that_the_config_does_not_exist_is_absence() {
        let open =
            |cause: &str| error(&format!("Fatal: unable to open config file: {cause}\nIs there a repository at\n/a"));
        for cause in ["stat /a/config: no such file or directory", "Stat: The specified key does not exist."] {
            assert!(matches!(open(cause), Error::Absent(_)), "{cause}");
        }
        for cause in ["Stat: Access Denied.", "stat /a/config: input/output error", "unexpected HTTP response (502)"] {
            assert!(matches!(open(cause), Error::Failed(_)), "{cause}");
        }
        let password = "Fatal: open /password: no such file or directory";
        assert!(matches!(error(password), Error::Failed(_)));
    }

    #[test]
    fn a_refused_read_is_no_damage() {
        let refused = "Load(<data/cf30383ed9>, 24, 0) returned error, retrying after 1s: Access Denied.\n\
                       pack ID# failed to download: Access Denied.\nerror for tree 6ac5fa51:\n  ReadFull: Access Denied.\n\
                       Fatal: repository contains errors";
        assert_eq!(read(refused).findings(), None);
        assert!(matches!(error("cannot dump file: ReadFull(<data/cf30383ed9>): Access Denied."), Error::Failed(_)));
        assert!(matches!(error("cannot dump file: id ID# not found in repository"), Error::Damaged(_)));
    }

    #[test]
    fn each_kind_of_damage_is_told_apart() {
        let kinds = |lines: &str| {
            let found = read(lines).findings().unwrap();
            (found.damaged_packs.len(), found.damaged_snapshots.len(), found.is_index_wrong)
        };
        assert_eq!(kinds("Pack ID does not match, want ID#, got ID#"), (1, 0, false));
        assert_eq!(kinds("pack ID# contains 1 errors: [unexpected pack id ID#]"), (1, 0, false));
        assert_eq!(kinds("error: load <snapshot/025c2a9221>: invalid data returned"), (0, 1, false));
        assert_eq!(
            kinds("error: error loading index ID#: load <index/6a9327893c>: invalid data returned"),
            (0, 0, true)
        );
        assert_eq!(kinds("pack ID#: does not exist"), (0, 0, true));
        assert_eq!(kinds("  tree ID#: file \"volume.tar\" blob ID# not found in index"), (0, 0, false));
    }

    #[test]
    fn a_deletion_that_is_refused_again_and_again_is_given_up() {
        let line = "Remove(<snapshot/025c2a9221>) returned error, retrying after 1.3s: Access Denied.\n";
        assert!(!read(&line.repeat(3)).has_given_up());
        assert_eq!(
            error(&line.repeat(4)),
            Error::DeletionRefused("restic: Remove(<snapshot/025c2a9221>): Access Denied.".into())
        );
    }

    #[test]
    fn a_lock_that_cannot_be_taken_is_refused_with_its_cause() {
        let full = "write /a/locks/1: no space left on device\nWrite\nmain.runBackup\n\t/src/cmd_backup.go:601\n\
                    unable to create lock in backend\nruntime.goexit";
        let text = "restic: unable to create lock in backend: write /a/locks/1: no space left on device";
        assert_eq!(error(full), Error::LockRefused(text.into()));
        let invalid = error("invalid lock file: LoadRaw(<lock/2d711642b7>): invalid data returned");
        assert!(matches!(invalid, Error::LockRefused(text) if text.ends_with("--remove-all")));
    }

    #[test]
    fn a_lock_that_stays_unreadable_counts_as_held() {
        for verdict in ["returned error, retrying after 1.3s", "failed"] {
            let line = format!("Load(<lock/9d646cf9f0>, 0, 0) {verdict}: open /r/locks/ID#: permission denied\n");
            assert!(!read(&line.repeat(3)).has_given_up());
            assert!(matches!(error(&line.repeat(4)), Error::Locked(holder) if holder.contains("locks/9d646cf9f0")));
        }
    }

    #[test]
    fn an_error_has_the_words_of_ssh_and_names_a_lock() {
        let text =
            error("subprocess ssh: Host key verification failed.\nFatal: unable to open repository: EOF").to_string();
        assert_eq!(text, "restic: unable to open repository: EOF; ssh: Host key verification failed.");
        let locked =
            "unable to create lock in backend: repository is already locked exclusively by PID 7 on w2 by ann (UID 1)";
        assert_eq!(error(locked), Error::Locked("PID 7 on w2 by ann".into()));
    }
}
