//! Worker-only nodes that are offline. There may be thousands, so their leases decide, and none is called.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::WORKER_LEASE;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::{Head, Member, MemberRole, WorkerStatus};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{member, worker};

use super::Findings;

pub(super) fn examine(head: &Head, rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    // Leases stand still without a leader.
    let now = ClusterTime(head.cluster_time_ms);
    for row in member::all(rows)? {
        let worker = worker::find(rows, NodeId(row.id))?;
        let is_worker_only = row.role() == MemberRole::Worker;
        let is_server = member::is_server(&row);
        findings.count(Subject::Member, Scope::Cluster, is_server.into());
        findings.count(Subject::Worker, Scope::Cluster, (is_worker_only || is_server && worker.is_some()).into());
        let what = match worker {
            _ if !is_worker_only => continue,
            None => "has joined, and has not registered",
            // An operator has taken it out of service.
            Some(worker) if worker.drain_wanted => continue,
            Some(worker) if worker.status() == WorkerStatus::Offline => "is offline",
            Some(worker) if now.since(ClusterTime(worker.renewed_ms)) >= WORKER_LEASE => "does not renew its lease",
            Some(_) => continue,
        };
        let Member { id, address, .. } = row;
        let text = format!("Worker {id} at {address} {what}. Start it, or remove it: cairn cluster remove {id}");
        findings.problems.push(Problem::new(Kind::WorkerOffline, Subject::Worker, id, text));
    }
    Ok(())
}
