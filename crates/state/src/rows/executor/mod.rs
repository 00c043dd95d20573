//! Finds the enabled version of an executor, answers its queries, and reads its events.

mod registry;

use std::ops::ControlFlow;

use bytes::Bytes;
pub use cairn_model::executor::definition::{Abort, CommandExecutor};
use cairn_model::executor::rows::Context;
pub use cairn_model::executor::rows::{RowError, Rows};
use cairn_model::executor::{Causes, check, refusal};
use cairn_model::ids::Index;
use cairn_model::limits::{EXECUTOR_ACCESS_BYTES, EXECUTOR_PAGE_BYTES_MAX, READ_BYTES_MAX};
use cairn_model::proto::v1::{
    ExecutorReply, ExecutorRequest, ExecutorRow, Head, ReadExecutorEvents, ReadExecutorEventsReply,
};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

pub use self::registry::{Registry, check_registered};
use crate::rows::calendar;
use crate::schema::{EXECUTOR_EVENTS, ExecutorEventKey};
use crate::wording::frozen;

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

/// What an event with so many bytes of JSON counts towards the bounds of the kept events and of a page.
pub(crate) fn event_bytes(json_bytes: usize) -> u64 {
    json_bytes as u64 + EXECUTOR_ACCESS_BYTES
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
        let context =
            Context { now, user, work_max: READ_BYTES_MAX, entry: 0, format: head.format, causes: Causes::Logged };
        let rows = Rows::new(view, row, context);
        let answer = executor.query(&rows, &request.body);
        rows.finish()?;
        Ok(answer?)
    }

    /// Reads a page of events from a view.
    pub fn read_events(
        &self,
        head: &Head,
        view: &dyn Read,
        request: &ReadExecutorEvents,
        rights: Rights<'_>,
    ) -> Result<ReadExecutorEventsReply, NoAnswer> {
        let ReadExecutorEvents { name, from, .. } = request;
        check(&ExecutorRequest { name: name.clone(), ..ExecutorRequest::default() })?;
        rights.read(&path(name), b"")?;
        let Some(row) = find(head, name) else {
            // A program may follow its executor from its start, before the cluster has enabled it.
            if self.versions().iter().any(|registered| registered.name == *name) {
                return Ok(ReadExecutorEventsReply::default());
            }
            return Err(refusal(name, frozen::store::EXECUTOR_NOT_ENABLED).into());
        };
        let mut events = Vec::new();
        if *from > row.events_dropped {
            let mut bytes = 0;
            let first = ExecutorEventKey { executor: name, number: *from };
            EXECUTOR_EVENTS.under(name).from(first).scan(view, |event| {
                // A reader takes the position of an event in the page for its number.
                if event.key()?.number != from + events.len() as u64 {
                    return Ok(ControlFlow::Break(()));
                }
                bytes += event_bytes(event.value_bytes().len());
                events.push(Bytes::copy_from_slice(event.value_bytes()));
                Ok(if bytes < limit!(EXECUTOR_PAGE_BYTES_MAX) {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
        }
        let (last, last_dropped) = (row.events, row.events_dropped);
        Ok(ReadExecutorEventsReply { events, last, last_dropped, ..ReadExecutorEventsReply::default() })
    }
}
