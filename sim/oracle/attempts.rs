//! Oracle 8: a task has at most one live attempt, and a worker never exceeds its capacity. The oracle checks what
//! really ran: the processes of all hosts keep a ledger that no node can see (Gray & Cheriton, "Leases", 1989: a lease
//! holder acts only while nobody else may; Kleppmann's fencing tokens: later holders have greater ones).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::{NetworkId, TaskId, Token};
use cairn_model::proto::v1::Resources;
use madsim::time::TimeHandle;

use super::guest::{Guests, Notes};
use super::served::Served;
use super::{Violations, processes, served};
use crate::host::network::HostId;

const ONE_LIVE: &str = "one live attempt per task";
const TOKENS: &str = "tokens grow";
const CAPACITY: &str = "capacity";
const EXCLUSIVE: &str = "one instance in an exclusive place";

/// The properties that rely on leases, and so hold only while clock drift is bounded.
pub const BY_LEASE: [&str; 4] = [ONE_LIVE, TOKENS, CAPACITY, EXCLUSIVE];

/// The record of past and running attempts on all hosts.
#[derive(Default)]
pub struct Ledger {
    inner: Mutex<Inner>,
    guests: Notes,
    served: served::Notes,
    processes: processes::Notes,
    bank: super::volume_backups::Notes,
    repositories: super::repositories::Notes,
    /// The violations found.
    pub violations: Violations,
}

#[derive(Default)]
struct Inner {
    live: BTreeMap<TaskId, (Token, HostId, Resources)>,
    newest: BTreeMap<TaskId, Token>,
    ended: BTreeMap<TaskId, Vec<(Token, Option<i32>)>>,
    /// When each task's stop request was acknowledged.
    stops: BTreeMap<TaskId, Duration>,
    /// How long each task kept running after that.
    ran_on: BTreeMap<TaskId, Duration>,
    /// The latest task in each exclusive place.
    places: BTreeMap<String, TaskId>,
    /// The attempt that has last got each GPU.
    units: BTreeMap<(HostId, u32), (TaskId, Token)>,
    /// The attempt that last got each address of a private network.
    addresses: BTreeMap<(NetworkId, Ipv4Addr), Token>,
    /// Where each attempt began.
    hosts: BTreeMap<Token, HostId>,
    /// The tasks that have begun without a volume of their own.
    without_volume: std::collections::BTreeSet<TaskId>,
    /// The tasks that have begun to back a volume up.
    backups: std::collections::BTreeSet<TaskId>,
    /// The first secret that a program has had on each volume.
    stored_secrets: BTreeMap<String, String>,
    /// The workflow hosts, by their labels.
    workflow_hosts: BTreeMap<String, std::sync::Weak<super::workflows::Life>>,
    began: u64,
    cut_short: u64,
    /// The I/O errors that the disks of volumes have returned.
    volume_errors: u64,
}

impl Ledger {
    /// The guests of all VMs.
    pub(crate) fn guests(&self) -> Guests<'_> {
        Guests { notes: &self.guests, violations: &self.violations }
    }

    /// What the programs of jobs have done.
    pub(crate) fn served(&self) -> Served<'_> {
        Served { notes: &self.served, violations: &self.violations }
    }

    /// The life of each attempt.
    pub(crate) fn processes(&self) -> MutexGuard<'_, processes::Processes> {
        self.processes.lock()
    }

    /// What tellers have booked, and their backups.
    pub(crate) fn bank(&self) -> super::volume_backups::Bank<'_> {
        super::volume_backups::Bank { notes: &self.bank, violations: &self.violations }
    }

    /// The repositories of backups, and what Cairn has done to them.
    pub(crate) fn repositories(&self) -> super::repositories::Repositories<'_> {
        super::repositories::Repositories { notes: &self.repositories, violations: &self.violations }
    }

    /// Records the start of a workflow host.
    pub(crate) fn note_workflow_host(&self, life: &std::sync::Arc<super::workflows::Life>) {
        self.inner.lock().unwrap().workflow_hosts.insert(life.label.clone(), std::sync::Arc::downgrade(life));
    }

    /// Whether the workflow host with this label executes as many steps as its limit allows.
    pub(crate) fn is_workflow_host_full(&self, label: &str) -> bool {
        let life = self.inner.lock().unwrap().workflow_hosts.get(label).and_then(std::sync::Weak::upgrade);
        life.is_some_and(|life| life.is_full())
    }

    /// The secret that a volume holds. That is `current` if it had none.
    pub(crate) fn first_secret_on(&self, volume: &str, current: &str) -> String {
        self.inner.lock().unwrap().stored_secrets.entry(volume.into()).or_insert_with(|| current.into()).clone()
    }

    /// Records the start of an attempt on a host that advertises the resources `has`.
    pub fn begin(&self, task: TaskId, token: Token, (host, has): (HostId, &Resources), wants: Resources, again: bool) {
        let inner = &mut *self.inner.lock().unwrap();
        inner.began += 1;
        inner.hosts.insert(token, host);
        if again {
            self.violations.add("an attempt is started once", format!("attempt {token} began again on {host}"));
        }
        if let Some((other, place, _)) = inner.live.get(&task) {
            let what = format!("attempt {token} of task {task} began on {host} while {other} ran on {place}");
            self.violations.add(ONE_LIVE, what);
        }
        if inner.newest.get(&task).is_some_and(|newest| *newest >= token) {
            self.violations.add(TOKENS, format!("attempt {token} of task {task} began after a later one"));
        }
        inner.newest.insert(task, token);
        inner.live.insert(task, (token, host, wants));
        let here = inner.live.values().filter(|(_, place, _)| *place == host);
        let used = here.fold(Resources::default(), |sum, (_, _, wants)| Resources {
            cpu_milli: sum.cpu_milli + wants.cpu_milli,
            memory_bytes: sum.memory_bytes + wants.memory_bytes,
            disk_bytes: sum.disk_bytes + wants.disk_bytes,
        });
        let fits = used.cpu_milli <= has.cpu_milli
            && used.memory_bytes <= has.memory_bytes
            && used.disk_bytes <= has.disk_bytes;
        if !fits {
            self.violations.add(CAPACITY, format!("host {host} runs {used:?} at once"));
        }
    }

    /// How many later attempts began on an attempt's host, including those of tasks that the cluster has forgotten.
    pub(crate) fn began_after(&self, token: Token) -> usize {
        let hosts = &self.inner.lock().unwrap().hosts;
        hosts.range(token..).filter(|(other, host)| **other != token && hosts.get(&token) == Some(*host)).count()
    }

    /// Records that a starting task occupies an exclusive place: an exclusive service's slot, or a VM's disk.
    pub fn enter(&self, place: &str, task: TaskId) {
        let inner = &mut *self.inner.lock().unwrap();
        let before = inner.places.insert(place.into(), task).filter(|before| *before != task);
        if let Some(before) = before.filter(|before| inner.live.contains_key(before)) {
            self.violations.add(EXCLUSIVE, format!("task {task} began as {place} while task {before} ran"));
        }
    }

    /// Notes an error that a volume's disk is about to return.
    pub(crate) fn volume_error(&self, error: std::io::Error) -> std::io::Error {
        self.inner.lock().unwrap().volume_errors += 1;
        error
    }

    pub(crate) fn volume_errors(&self) -> u64 {
        self.inner.lock().unwrap().volume_errors
    }

    /// Whether some task has begun in an exclusive place.
    pub(crate) fn was_entered(&self, place: &str) -> bool {
        self.inner.lock().unwrap().places.contains_key(place)
    }

    pub(crate) fn note_without_volume(&self, task: TaskId) {
        self.inner.lock().unwrap().without_volume.insert(task);
    }

    pub(crate) fn note_backup(&self, task: TaskId) {
        self.inner.lock().unwrap().backups.insert(task);
    }

    /// Whether the task has begun, and is no backup.
    pub(crate) fn is_other_work(&self, task: TaskId) -> bool {
        let inner = self.inner.lock().unwrap();
        inner.newest.contains_key(&task) && !inner.backups.contains(&task)
    }

    pub(crate) fn is_without_volume(&self, task: TaskId) -> bool {
        self.inner.lock().unwrap().without_volume.contains(&task)
    }

    /// Records that a starting attempt uses this GPU of a host.
    pub(crate) fn take_unit(&self, unit: (HostId, u32), task: TaskId, token: Token) {
        let inner = &mut *self.inner.lock().unwrap();
        let is_live = |(task, token): &(TaskId, Token)| inner.live.get(task).is_some_and(|(live, ..)| live == token);
        let before = inner.units.insert(unit, (task, token)).filter(|before| *before != (task, token));
        if let Some((before, _)) = before.filter(is_live) {
            self.violations.add(CAPACITY, format!("task {task} began with the GPU {unit:?} of task {before}"));
        }
    }

    /// Records that a starting attempt uses this address.
    pub(crate) fn take_address(&self, address: (NetworkId, Ipv4Addr), token: Token) {
        self.inner.lock().unwrap().addresses.insert(address, token);
    }

    /// The attempt that runs with an address, and its host.
    pub(crate) fn user_of(&self, address: (NetworkId, Ipv4Addr)) -> Option<(Token, HostId)> {
        let inner = self.inner.lock().unwrap();
        let last = inner.addresses.get(&address)?;
        inner.live.values().find(|(token, ..)| token == last).map(|(token, host, _)| (*token, *host))
    }

    /// Reports that the disk of a running VM was removed.
    pub fn lose_disk(&self, volume: &str) {
        self.violations.add(EXCLUSIVE, format!("the disk {volume} was removed under its machine"));
    }

    /// Allows a finished attempt to start again, because its host has lost all record of it.
    pub fn forget(&self, task: TaskId, token: Token) {
        let newest = &mut self.inner.lock().unwrap().newest;
        if newest.get(&task) == Some(&token) {
            newest.insert(task, Token(token.0 - 1));
        }
    }

    /// Records the end of an attempt. `code` is its exit status if it exited by itself.
    pub fn end(&self, task: TaskId, token: Token, code: Option<i32>) {
        self.served().ended(token, code);
        self.processes().ended(token);
        let inner = &mut *self.inner.lock().unwrap();
        if inner.live.get(&task).is_some_and(|(live, ..)| *live == token) {
            inner.live.remove(&task);
        }
        inner.cut_short += u64::from(code.is_none());
        if let Some(stop) = inner.stops.get(&task) {
            inner.ran_on.insert(task, TimeHandle::current().elapsed() - *stop);
        }
        inner.ended.entry(task).or_default().push((token, code));
    }

    /// Records an acknowledged stop request: the task's running attempt must end, and no other may start.
    pub fn stop(&self, task: TaskId) {
        self.inner.lock().unwrap().stops.insert(task, TimeHandle::current().elapsed());
    }

    /// How long the task's last attempt ran after the stop was acknowledged.
    pub fn ran_on(&self, task: TaskId) -> Duration {
        self.inner.lock().unwrap().ran_on.get(&task).copied().unwrap_or_default()
    }

    /// How many of the task's attempts exited by themselves with this status.
    pub fn ended_with(&self, task: TaskId, code: i32) -> usize {
        let inner = self.inner.lock().unwrap();
        inner.ended.get(&task).map_or(0, |ended| ended.iter().filter(|(_, found)| *found == Some(code)).count())
    }

    /// Whether an attempt has begun on some host.
    pub(crate) fn has_begun(&self, token: Token) -> bool {
        self.inner.lock().unwrap().hosts.contains_key(&token)
    }

    /// The attempts of a task that have ended, each with its exit status if it exited by itself.
    pub(crate) fn ends_of(&self, task: TaskId) -> Vec<(Token, Option<i32>)> {
        self.inner.lock().unwrap().ended.get(&task).cloned().unwrap_or_default()
    }

    /// The running attempts: task, token and host.
    pub fn live(&self) -> Vec<(TaskId, Token, HostId)> {
        let inner = self.inner.lock().unwrap();
        inner.live.iter().map(|(task, (token, host, _))| (*task, *token, *host)).collect()
    }

    /// How many attempts began, and how many of them were cut short.
    pub fn counts(&self) -> (u64, u64) {
        let inner = self.inner.lock().unwrap();
        (inner.began, inner.cut_short)
    }
}
