//! Finds the enabled version of an executor, and answers its queries.

mod registry;

use cairn_model::executor::check;
pub use cairn_model::executor::definition::{Abort, CommandExecutor};
use cairn_model::executor::rows::Context;
pub use cairn_model::executor::rows::{RowError, Rows};
use cairn_model::ids::Index;
use cairn_model::limits::READ_BYTES_MAX;
use cairn_model::proto::v1::{ExecutorReply, ExecutorRequest, ExecutorRow, Head};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

pub use self::registry::{Registry, check_registered};
use crate::rows::calendar;

/// The key whose permissions an executor has.
pub(crate) fn path(name: &str) -> Vec<u8> {
    format!("/cairn/executors/{name}").into_bytes()
}

pub(crate) fn find<'a>(head: &'a Head, name: &str) -> Option<&'a ExecutorRow> {
    head.executors.iter().find(|row| row.name == name)
}

/// The version that applies commands; 0 if there is none.
pub fn enabled_version(head: &Head, name: &str) -> u32 {
    find(head, name).map_or(0, |row| row.version)
}

/// The last entry that replaced a version. A new member may lack the code for the entries before it.
pub fn last_upgrade(head: &Head) -> Index {
    Index(head.executors.iter().map(|row| row.upgraded_at).max().unwrap_or(0))
}

impl Registry {
    /// Answers a query from a view.
    pub fn ask(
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
