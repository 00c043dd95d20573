//! Reads deploys and receipts.

use cairn_model::error::Fault;
use cairn_model::limits::{DEPLOYS_KEPT, RECEIPT_RETENTION};
use cairn_model::proto::v1::{Deploy, Head, Receipt};
use cairn_model::rules::auth::principal;
use cairn_model::rules::deploy::parse_id;
use cairn_model::table::Read;

use crate::schema::{DEPLOY_COUNTS, DeployKey, ENDED_DEPLOYS, OPEN_DEPLOYS, RECEIPTS, ReceiptKey};

/// The deploy with this id, if it is kept.
pub fn find(rows: &impl Read, id: &str) -> Result<Option<Deploy>, Fault> {
    match parse_id(id) {
        Ok((namespace, number)) => at(rows, DeployKey { namespace, number }),
        Err(_) => Ok(None),
    }
}

fn at(rows: &impl Read, key: DeployKey<'_>) -> Result<Option<Deploy>, Fault> {
    match ENDED_DEPLOYS.get(rows, key)? {
        Some(deploy) => Ok(Some(deploy)),
        None => OPEN_DEPLOYS.get(rows, key),
    }
}

/// The newest deploys of the namespaces that `is_wanted` accepts, the newest first.
pub fn newest(rows: &impl Read, limit: u64, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Deploy>, Fault> {
    let limit = limit.min(DEPLOYS_KEPT);
    let mut deploys = Vec::new();
    for (namespace, count) in DEPLOY_COUNTS.all().map(rows, |row| Ok((row.key()?.to_owned(), row.value()?)))? {
        if !is_wanted(&namespace) {
            continue;
        }
        for number in (1..=count).rev().take(limit as usize) {
            deploys.extend(at(rows, DeployKey { namespace: &namespace, number })?);
        }
        deploys.sort_by_key(|deploy| std::cmp::Reverse(deploy.began_ms));
        deploys.truncate(limit as usize);
    }
    Ok(deploys)
}

/// Up to `most` deploys that have not ended, from after the one with the id `after`, or from the first.
pub fn open(rows: &impl Read, after: &str, most: usize) -> Result<Vec<Deploy>, Fault> {
    let mut range = OPEN_DEPLOYS.all();
    if let Ok((namespace, number)) = parse_id(after) {
        range = range.after(DeployKey { namespace, number });
    }
    let mut deploys = Vec::new();
    range.each(rows, |deploy| {
        deploys.push(deploy);
        Ok(if deploys.len() < most { std::ops::ControlFlow::Continue(()) } else { std::ops::ControlFlow::Break(()) })
    })?;
    Ok(deploys)
}

/// A caller's receipt, unless it has expired.
pub fn receipt(head: &Head, rows: &impl Read, user: &str, key: &[u8]) -> Result<Option<Receipt>, Fault> {
    let found = RECEIPTS.get(rows, ReceiptKey { account: principal::account(user), key })?;
    Ok(found.filter(|receipt| !has_expired(head, receipt.at_ms)))
}

pub(crate) fn has_expired(head: &Head, at_ms: u64) -> bool {
    at_ms.saturating_add(RECEIPT_RETENTION.as_millis() as u64) <= head.cluster_time_ms
}
