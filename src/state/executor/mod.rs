//! Executors: state machines of the program that embeds the node.
//!
//! ```text
//!   registered ──(all members have it: the leader proposes)──► enabled ──(all have a higher version)──► upgraded
//! ```
//!
//! The head names the one version of each executor that applies commands, so all members run the same code for an entry.
//! A member that lacks it stops with a fault.
//!
//! Sessions cache replies, which thereby become rows. A reject of a command therefore contains no text from a library or
//! a panic, which may differ between builds. That text goes to the member's log.

mod definition;
mod registry;
mod rows;

pub use self::definition::{Abort, CommandExecutor};
pub(crate) use self::registry::{Registry, check_registered};
use self::rows::{Context, to_json};
pub use self::rows::{RowError, Rows};
use super::actor::check_name;
use super::auth::Rights;
use super::kv::NoAnswer;
use super::machine::Apply;
use super::table::{Read, Table};
use super::{calendar, member};
use crate::error::{Fault, Reject};
use crate::ids::Index;
use crate::limits::{
    EXECUTOR_BYTES_MAX, EXECUTOR_VALUE_BYTES_MAX, EXECUTOR_WORK_BYTES_MAX, EXECUTORS_MAX, READ_BYTES_MAX,
};
use crate::proto::v1::{EnableExecutor, ExecutorReply, ExecutorRequest, ExecutorRow, Head};
use crate::time::ClusterTime;

/// The key whose permissions an executor has.
fn path(name: &str) -> Vec<u8> {
    format!("/cairn/executors/{name}").into_bytes()
}

fn refusal(name: &str, why: impl std::fmt::Display) -> Reject {
    Reject::Conflict(format!("executor {name}: {why}"))
}

fn find<'a>(head: &'a Head, name: &str) -> Option<&'a ExecutorRow> {
    head.executors.iter().find(|row| row.name == name)
}

/// The version that applies commands; 0 if there is none.
pub(crate) fn enabled_version(head: &Head, name: &str) -> u32 {
    find(head, name).map_or(0, |row| row.version)
}

/// The last entry that replaced a version. A new member may lack the code for the entries before it.
pub(crate) fn last_upgrade(head: &Head) -> Index {
    Index(head.executors.iter().map(|row| row.upgraded_at).max().unwrap_or(0))
}

/// Validates a request without reading the state.
pub(crate) fn check(request: &ExecutorRequest) -> Result<(), Reject> {
    let invalid = |why| Reject::Invalid { field: "executor".into(), why };
    check_name("name", &request.name).map_err(invalid)?;
    match request.body.len() {
        0..=EXECUTOR_VALUE_BYTES_MAX => Ok(()),
        bytes => Err(invalid(format!("the request has {bytes} bytes as JSON; at most {EXECUTOR_VALUE_BYTES_MAX}"))),
    }
}

pub(super) fn enable(apply: &mut Apply<'_>, enable: &EnableExecutor) -> Result<Result<ExecutorRow, Reject>, Fault> {
    let EnableExecutor { name, version, members } = enable;
    if !member::are_the_servers(&apply.rows, members)? || enabled_version(&apply.head, name) >= *version {
        return Ok(Err(refusal(name, "the members or the version have changed")));
    }
    let row = match find(&apply.head, name) {
        Some(row) => ExecutorRow { version: *version, upgraded_at: apply.head.applied_index + 1, ..row.clone() },
        None => ExecutorRow { name: name.clone(), version: *version, ..ExecutorRow::default() },
    };
    sometimes!(row.upgraded_at > 0, "an executor was upgraded");
    store(&mut apply.head, row.clone());
    apply.executors.check_state(&apply.head)?;
    assert!(apply.head.executors.len() <= EXECUTORS_MAX, "a member registers no more");
    Ok(Ok(row))
}

fn store(head: &mut Head, row: ExecutorRow) {
    match head.executors.iter_mut().find(|known| known.name == row.name) {
        Some(known) => *known = row,
        None => head.executors.push(row),
    }
}

/// Applies a command. Its writes reach the state only if it succeeds.
pub(super) fn run(apply: &mut Apply<'_>, request: &ExecutorRequest, user: &str) -> Result<ExecutorReply, NoAnswer> {
    check(request)?;
    apply.auth.rights(user)?.write(&path(&request.name), b"")?;
    let (executor, row) = apply.executors.resolve(&apply.head, request)?;
    let work_max = apply.budget.left()?.min(EXECUTOR_WORK_BYTES_MAX);
    let now = calendar::now(&apply.head).unwrap_or_default();
    let mut rows = Rows::new(&apply.rows, row, Context { now, user, work_max });
    let reply = executor.apply(&mut rows, &request.body);
    let work = rows.work();
    // A fault comes first: the work of a member whose disk has failed differs from that of the others.
    let changes = NoAnswer::in_apply(rows.finish())?;
    apply.budget.spend(work.min(work_max))?;
    let changes = changes?;
    let reply = reply?;
    if reply.is_error {
        return Ok(reply);
    }
    if changes.totals.bytes > EXECUTOR_BYTES_MAX {
        let why = format!("its rows would have {} bytes; at most {EXECUTOR_BYTES_MAX}", changes.totals.bytes);
        return Err(refusal(&request.name, why).into());
    }
    for (key, value) in &changes.writes {
        match value {
            Some(value) => apply.rows.put(Table::ExecutorRows, key, value)?,
            None => drop(apply.rows.remove(Table::ExecutorRows, key)?),
        }
    }
    store(&mut apply.head, changes.totals);
    Ok(reply)
}

impl Registry {
    /// Answers a query from a view.
    pub(crate) fn ask(
        &self,
        head: &Head,
        view: &dyn Read,
        request: &ExecutorRequest,
        user: &str,
        rights: Rights<'_>,
        now: ClusterTime,
    ) -> Result<ExecutorReply, NoAnswer> {
        check(request)?;
        rights.read(&path(&request.name), b"")?;
        let (executor, row) = self.resolve(head, request)?;
        let now = calendar::at(head, now.max(ClusterTime(head.cluster_time_ms))).unwrap_or_default();
        let rows = Rows::new(view, row, Context { now, user, work_max: READ_BYTES_MAX });
        let answer = executor.query(&rows, &request.body);
        rows.finish()?;
        Ok(answer?)
    }
}
