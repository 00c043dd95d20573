//! Oracle: a credential works on every member from its issue to its end, and on none afterwards; a namespace stays
//! within its quota; each submission has one audit record (promised in docs/reference/security.md and docs/reference/namespaces.md).

use std::collections::BTreeMap;

use cairn_model::error::Reject;
use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{AuditRecord, ListAudit};
use cairn_model::rules::task::{current, is_ended};
use cairn_sdk::client::{Client, ClientError};

use super::{Violations, outcomes};

/// The namespace, and the role that deploys there.
pub(crate) const TEAM: &str = "team";
/// Its quota of instances.
pub(crate) const QUOTA: u64 = 3;

const CREDENTIAL: &str = "a credential works for as long as it is valid";

/// Whether the cluster accepts a client's credential; `None` without an answer. The command changes nothing.
pub(crate) async fn is_accepted(client: &Client) -> Option<bool> {
    match client.stop_task(TaskId(u64::MAX)).await {
        Ok(_) | Err(ClientError::Rejected(Reject::NotFound(_))) => Some(true),
        Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) => None,
        Err(_) => Some(false),
    }
}

/// Checks a token that is known to be valid, or revoked.
pub(crate) async fn check_token(holder: &Client, is_valid: bool, violations: &Violations) {
    if is_accepted(holder).await == Some(!is_valid) {
        let what = if is_valid { "a valid token was refused" } else { "a revoked token was accepted" };
        violations.add(CREDENTIAL, what.to_owned());
    }
}

/// Checks the credential of an attempt against that attempt's state before and after a call. Returns whether it has
/// ended.
pub(crate) async fn check_attempt(
    root: &Client,
    holder: &Client,
    (task, token): (TaskId, Token),
    violations: &Violations,
) -> bool {
    let runs = async || {
        let found = root.get_task(By::Id(task.0)).await.ok()?.found;
        Some(found.as_ref().and_then(current).is_some_and(|attempt| attempt.token == token.0))
    };
    let (before, accepted, after) = (runs().await, is_accepted(holder).await, runs().await);
    sometimes!(before == Some(false) && accepted.is_some(), "the credential of an ended attempt was tried");
    match accepted {
        Some(true) if before == Some(false) => violations.add(CREDENTIAL, format!("attempt {token} had ended")),
        Some(false) if after == Some(true) => violations.add(CREDENTIAL, format!("attempt {token} was refused")),
        _ => {}
    }
    before == Some(false)
}

/// When a revoked worker last renewed its lease, and the join token of its credential.
pub(crate) async fn revoked_lease(root: &Client, id: NodeId) -> Option<(u64, u64)> {
    let lease = root.list_workers().await.ok()?.into_iter().find(|worker| worker.id == id.0)?.renewed_ms;
    let own = root.list_tokens().await.ok()?.workers.into_iter().find(|worker| worker.worker == id.0)?;
    own.is_revoked.then_some((lease, own.token))
}

/// A revoked worker does not renew its lease.
pub(crate) async fn check_revoked(root: &Client, id: NodeId, before: (u64, u64), violations: &Violations) {
    if let Some((lease, _)) = revoked_lease(root, id).await.filter(|now| now.1 == before.1 && now.0 > before.0) {
        violations.add(CREDENTIAL, format!("the revoked worker {id} renewed its lease of {} at {lease}", before.0));
    }
}

/// A task that has not ended on one page may have by the next, so only a whole list counts.
pub(crate) async fn check_quota(team: &Client, violations: &Violations) {
    let Some(page) = team.list_tasks(TaskId(0)).await.ok().filter(|page| !page.more) else { return };
    let live: Vec<u64> = page.tasks.iter().filter(|task| !is_ended(task)).map(|task| task.id).collect();
    if live.len() as u64 > QUOTA {
        violations.add("a namespace stays within its quota", format!("the tasks {live:?} have not ended"));
    }
}

/// The audit log has no gaps, and names the team's token once for each of its tasks.
pub(crate) async fn check_audit(root: &Client, violations: &Violations) -> Result<(), ClientError> {
    const ORACLE: &str = "each submission has one audit record";
    let tasks = outcomes::all(&root.in_namespace(TEAM)).await?;
    let mut records: Vec<AuditRecord> = Vec::new();
    loop {
        let page = root.list_audit(ListAudit { after: Some(records.len() as u64), limit: 0 }).await?;
        if page.is_empty() {
            break;
        }
        records.extend(page);
    }
    if let Some((record, _)) = records.iter().zip(1..).find(|(record, number)| record.number != *number) {
        violations.add(ORACLE, format!("a record is missing before {record:?}"));
    }
    let mut users = BTreeMap::<&str, Vec<&str>>::new();
    for record in records.iter().filter(|record| record.action == "task submit") {
        users.entry(&record.detail).or_default().push(&record.user);
    }
    for task in tasks {
        let users = users.remove(&*format!("task {}", task.id)).unwrap_or_default();
        if !matches!(users[..], [user] if user.starts_with("token ") && user.ends_with("(role team)")) {
            violations.add(ORACLE, format!("task {} was submitted by {users:?}", task.id));
        }
    }
    Ok(())
}
