//! Oracle: what the programs of jobs see. They answer at their ports, find their data where they left it, start after
//! their migration, and run once for each scheduled time. No node can see these notes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::ids::{TaskId, Token};
use cairn_model::io::Launch;

use super::Violations;
use crate::host::network::HostId;

/// The variable whose value a program answers with.
pub(crate) const LABEL: &str = "LABEL";
/// The variable that names the migration which a program needs, or is.
pub(crate) const MIGRATION: &str = "MIGRATION";
/// The variable of jobs that only their schedule starts.
pub(crate) const UNTRIGGERED: &str = "UNTRIGGERED";

/// The variable with the text that each of a program's files begins with.
pub(crate) const CONTENT: &str = "CONTENT";

const EXEC: &str = "a command runs once, in the attempt that was asked for";

/// What a program answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) token: Token,
    pub(crate) name: String,
    pub(crate) label: String,
    /// Its template, as it has last read it.
    pub(crate) file: String,
}

struct Server {
    task: TaskId,
    at: (HostId, u16),
    answers: bool,
    is_hung: bool,
    answer: Answer,
}

#[derive(Default)]
struct Inner {
    servers: BTreeMap<Token, Server>,
    /// For each instance, the volume that it has last written, and what.
    data: BTreeMap<String, (String, u64)>,
    /// Volumes that an operator has tried to delete.
    deleted: BTreeSet<String>,
    migrating: BTreeMap<Token, String>,
    migrated: BTreeSet<String>,
    /// The commands of `task exec` that have started.
    executed: BTreeSet<Vec<String>>,
    /// The task of each job and scheduled time.
    scheduled: BTreeMap<(String, String), TaskId>,
    /// The credential of each task's latest attempt.
    credentials: BTreeMap<TaskId, (Token, String)>,
}

#[derive(Default)]
pub(crate) struct Notes(Mutex<Inner>);

/// The notes, and where to report what contradicts them.
pub(crate) struct Served<'a> {
    pub(super) notes: &'a Notes,
    pub(super) violations: &'a Violations,
}

impl Served<'_> {
    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.notes.0.lock().unwrap()
    }

    pub(crate) fn began(&self, host: HostId, launch: &Launch) {
        let inner = &mut *self.lock();
        let variable = |name: &str| launch.env.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone());
        let Launch { token, name, task, .. } = launch;
        if let Some((_, port)) = launch.ports.first() {
            let label = variable(LABEL).unwrap_or_default();
            let answer = Answer { token: *token, name: name.clone(), label, file: String::new() };
            inner
                .servers
                .insert(*token, Server { task: *task, at: (host, *port), answers: false, is_hung: false, answer });
        }
        let credential = launch.secrets.iter().find(|(name, _)| name == TOKEN_VARIABLE);
        inner.credentials.extend(credential.map(|(_, text)| (*task, (*token, text.clone()))));
        match variable(MIGRATION) {
            Some(migration) if name.ends_with("/before") => drop(inner.migrating.insert(*token, migration)),
            Some(migration) if !inner.migrated.contains(&migration) => {
                self.violations.add("a version starts after its migration", format!("{name} began before {migration}"));
            }
            Some(_) | None => {}
        }
        if let Some(key) = variable(UNTRIGGERED).zip(variable("CAIRN_SCHEDULED_TIME"))
            && let Some(other) = inner.scheduled.insert(key.clone(), *task).filter(|other| other != task)
        {
            self.violations.add("a scheduled time runs once", format!("{key:?} ran as the tasks {other} and {task}"));
        }
    }

    /// A program has started, and has read its files.
    pub(crate) fn found_files(&self, launch: &Launch, files: &[Option<bytes::Bytes>]) {
        let wanted = launch.env.iter().find(|(name, _)| name == CONTENT).map(|(_, text)| text.as_bytes());
        if !files.iter().all(|file| file.as_ref().zip(wanted).is_some_and(|(file, wanted)| file.starts_with(wanted))) {
            self.violations.add("a program starts with its files", format!("{} found {files:?}", launch.name));
        }
    }

    pub(crate) fn update(&self, token: Token, answers: bool, file: &str) {
        if let Some(server) = self.lock().servers.get_mut(&token) {
            server.answers = answers;
            file.clone_into(&mut server.answer.file);
        }
    }

    pub(super) fn ended(&self, token: Token, code: Option<i32>) {
        let inner = &mut *self.lock();
        inner.servers.remove(&token);
        inner.migrated.extend(inner.migrating.remove(&token).filter(|_| code == Some(0)));
    }

    /// A program has found `found` on its volume, and has written its token there.
    pub(crate) fn rewrote(&self, launch: &Launch, found: u64) {
        // Its shim has restarted it. Its worker may be cut off or removed, and its name may be another attempt's by now.
        if found == launch.token.0 {
            return;
        }
        let inner = &mut *self.lock();
        let before = inner.data.insert(launch.name.clone(), (launch.volume.clone(), launch.token.0));
        let is_gone = |volume: &String| *volume != launch.volume && inner.deleted.contains(volume);
        let (volume, wanted) = before.filter(|(volume, _)| !is_gone(volume)).unwrap_or_default();
        if found != wanted {
            let what = format!("{} found {found} on {}, and had left {wanted} on {volume}", launch.name, launch.volume);
            self.violations.add("an instance finds its data", what);
        }
    }

    /// A program has found `found` on the volume of the instance `owner`.
    pub(crate) fn borrowed(&self, launch: &Launch, owner: &str, found: u64) {
        sometimes!("an instance read the volume of another");
        let written = self.lock().data.get(owner).cloned();
        if written != Some((launch.volume.clone(), found)) {
            let what = format!("{} found {found} on {}, and {owner} had left {written:?}", launch.name, launch.volume);
            self.violations.add("a shared volume has its owner's data", what);
        }
    }

    /// A command, which no other call has asked for, has started in an attempt.
    pub(crate) fn executed(&self, command: Vec<String>) {
        if let Some(command) = self.lock().executed.replace(command) {
            self.violations.add(EXEC, format!("{command:?} has started again"));
        }
    }

    /// The latest attempt of a task with a role, and what it has found in its environment.
    pub(crate) fn credential(&self, task: TaskId) -> Option<(Token, String)> {
        self.lock().credentials.get(&task).cloned()
    }

    /// The attempts that have a port.
    pub(crate) fn attempts(&self) -> Vec<(TaskId, Token)> {
        self.lock().servers.iter().map(|(token, server)| (server.task, *token)).collect()
    }

    /// The instances of a job that answer, with their addresses.
    pub(crate) fn of_job(&self, job: &str) -> Vec<((HostId, u16), Answer)> {
        let is_meant = |it: &&Server| it.answers && it.answer.name.split('/').next() == Some(job);
        self.lock().servers.values().filter(is_meant).map(|it| (it.at, it.answer.clone())).collect()
    }

    /// Checks the output of a command that has ended.
    pub(crate) fn check_output(&self, token: Token, input: &str, output: &[u8]) {
        if output != format!("{token}:{input}").as_bytes() {
            self.violations.add(
                EXEC,
                format!("attempt {token} got {input:?}, and {:?} came back", String::from_utf8_lossy(output)),
            );
        }
    }

    pub(crate) fn may_be_deleted(&self, volume: &str) {
        self.lock().deleted.insert(volume.into());
    }

    /// Sends a request to an address.
    pub(crate) fn call(&self, at: (HostId, u16)) -> Option<Answer> {
        self.lock().servers.values().find(|server| server.at == at && server.answers).map(|it| it.answer.clone())
    }

    /// Whether any process has an address, whether it answers or not.
    pub(crate) fn listens(&self, at: (HostId, u16)) -> bool {
        self.lock().servers.values().any(|server| server.at == at)
    }

    /// The program stops answering for good.
    pub(crate) fn hang(&self, token: Token) {
        self.lock().servers.get_mut(&token).into_iter().for_each(|server| server.is_hung = true);
    }

    pub(crate) fn is_hung(&self, token: Token) -> bool {
        self.lock().servers.get(&token).is_some_and(|server| server.is_hung)
    }
}
