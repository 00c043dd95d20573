//! Reads workflow hosts, and the versions that they serve.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{RunHost, Served, ServedRow};
use cairn_model::table::Read;

use crate::schema::{HostProtocol, RUN_HOSTS, SERVED_VERSIONS, SERVING_HOSTS, ServedKey, WorkflowVersion};
use crate::storage::Range;

/// The versions under which a host is listed. A standby is under none.
pub(crate) fn versions(host: &RunHost) -> impl Iterator<Item = WorkflowVersion<'_>> {
    host.serves.iter().filter(|_| !host.is_standby).flat_map(|Served { workflow, version }| {
        (0..=host.protocol).map(|protocol| WorkflowVersion { workflow, protocol, number: *version })
    })
}

/// The rows of all versions of a workflow and of their hosts, under protocol 0.
pub(crate) fn listed_for(workflow: &str) -> Range<ServedKey<'static>, HostProtocol> {
    let last = ServedKey { version: WorkflowVersion::of_any_host(workflow, u32::MAX), host: u64::MAX };
    SERVING_HOSTS.between(WorkflowVersion::of_any_host(workflow, 0).key(), last)
}

pub(crate) fn served_row(rows: &impl Read, version: WorkflowVersion<'_>) -> Result<Option<ServedRow>, Fault> {
    SERVED_VERSIONS.get(rows, version.key())
}

/// Whether a live host of any protocol serves a version.
pub(crate) fn is_served(rows: &impl Read, workflow: &str, version: u32) -> Result<bool, Fault> {
    Ok(served_row(rows, WorkflowVersion::of_any_host(workflow, version))?.is_some_and(|row| row.hosts > 0))
}

/// The newest versions of a workflow.
#[derive(Default)]
pub(crate) struct Newest {
    /// Among those that a live host serves.
    pub(crate) live: Option<u32>,
    pub(crate) ever: Option<u32>,
}

pub(crate) fn newest(rows: &impl Read, workflow: &str) -> Result<Newest, Fault> {
    let mut newest = Newest::default();
    let mut rest = listed_for(workflow);
    while let Some(row) = rest.first(rows)? {
        let version = row.key()?.version;
        newest.ever = Some(version.number);
        if is_served(rows, workflow, version.number)? {
            newest.live = Some(version.number);
        }
        rest = listed_for(workflow).after(ServedKey { version, host: u64::MAX });
    }
    Ok(newest)
}

/// Whether a live host serves any version of a workflow.
pub(crate) fn has_live(rows: &impl Read, workflow: &str) -> Result<bool, Fault> {
    let mut is_live = false;
    listed_for(workflow).scan(rows, |row| {
        is_live = row.key()?.host > 0;
        Ok(if is_live { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_live)
}

pub(crate) fn find(rows: &impl Read, id: u64) -> Result<Option<RunHost>, Fault> {
    RUN_HOSTS.get(rows, id)
}
