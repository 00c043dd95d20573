//! Credentials other than logins: join tokens, tokens of roles, and those of workers and attempts.
//!
//! | text | its holder | valid while |
//! |---|---|---|
//! | `cairn-join-ID` | a node that joins as a worker | its row exists and has not expired |
//! | `cairn-role-ID` | a program, such as Prometheus | the same |
//! | `cairn-worker-ID-TOKEN` | a worker | the member's row names that join token, and it is not revoked |
//! | `cairn-attempt-TASK-TOKEN` | an attempt | the attempt is under way |
//! | `cairn-server-ID-TOKEN` | the servers, towards that worker alone | the worker keeps it |
//!
//! A dot and an HMAC-SHA256 follow the text. No row holds a secret, and no backup holds the key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::io::{CREDENTIAL_PREFIX, JOIN_TOKEN_PREFIX};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    Head, IssuedCredential, ListTokensReply, Member, MemberRole, Task, TokenRow, WorkerCredential,
};
use cairn_model::rules::auth::Principal;
pub use cairn_model::rules::credential::KEY_BYTES;
pub(crate) use cairn_model::rules::credential::role_of;
use cairn_model::table::Read;
use cairn_model::time::WallTime;
use ring::hmac;

use crate::rows::view::View;
use crate::rows::{calendar, member, task};
use crate::schema::{REVOKED, TOKENS};

/// The key that signs credentials. A new or restored state has none until the leader has drawn one.
fn signing_key(head: &Head) -> Option<hmac::Key> {
    if head.credential_key.is_empty() { None } else { Some(hmac::Key::new(hmac::HMAC_SHA256, &head.credential_key)) }
}

/// Signs a text; `None` while the state has no key.
fn sign(head: &Head, text: String) -> Option<String> {
    let tag = hmac::sign(&signing_key(head)?, text.as_bytes());
    Some(format!("{text}.{}", BASE64.encode(tag)))
}

/// The text of a token.
pub fn of_token(head: &Head, row: &TokenRow) -> Option<String> {
    if row.role.is_empty() {
        sign(head, format!("{JOIN_TOKEN_PREFIX}{}", row.id))
    } else {
        sign(head, format!("{CREDENTIAL_PREFIX}role-{}", row.id))
    }
}

/// The credential of a worker that has joined with a join token.
pub fn of_worker(head: &Head, Member { id, credential, is_certified, .. }: &Member) -> Option<IssuedCredential> {
    let signed = |kind: &str| sign(head, format!("{CREDENTIAL_PREFIX}{kind}-{id}-{credential}"));
    Some(IssuedCredential {
        token: *credential,
        outgoing: signed("worker")?,
        incoming: signed("server")?,
        is_certified: *is_certified,
    })
}

/// The secret from which each server derives the workers' CA; `None` while the state has no key.
pub fn authority_seed(head: &Head) -> Option<[u8; 32]> {
    hmac::sign(&signing_key(head)?, b"authority of workers").as_ref().try_into().ok()
}

/// Gives a task with a role, which is to be started, its token and the servers' addresses.
pub fn supply(head: &Head, rows: &View, task: &mut Task) -> Result<(), Fault> {
    let is_client = task.options.as_ref().is_some_and(|options| options.is_client());
    if !is_client {
        return Ok(());
    }
    let Some(attempt) = task::current(task) else { return Ok(()) };
    if !role_of(task).is_empty() {
        let text = format!("{CREDENTIAL_PREFIX}attempt-{}-{}", task.id, attempt.token);
        task.credential = sign(head, text).unwrap_or_default();
    }
    task.endpoints = member::servers(rows)?.into_iter().map(|server| server.address).collect();
    Ok(())
}

/// The signed part of a credential, if its signature is right.
pub fn verify<'a>(head: &Head, credential: &'a str) -> Option<&'a str> {
    let (text, tag) = credential.split_once('.')?;
    hmac::verify(&signing_key(head)?, text.as_bytes(), &BASE64.decode(tag).ok()?).ok()?;
    text.strip_prefix(CREDENTIAL_PREFIX)
}

/// The [name](Principal::name) of the holder of a [verified](verify) credential, if that is valid at `now`.
pub fn holder(head: &Head, rows: &impl Read, claims: &str, now: WallTime) -> Result<Option<String>, Fault> {
    let mut words = claims.split('-');
    let kind = words.next().unwrap_or_default();
    let numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
    let (row, found);
    let principal = match (kind, &numbers[..]) {
        ("join", &[id]) => Principal::Joining { id },
        ("role", &[id]) => {
            row = find(rows, id)?.unwrap_or_default();
            Principal::Token { id, role: &row.role }
        }
        ("worker", &[id, credential]) => Principal::Worker { id, credential },
        ("attempt", &[id, token]) => {
            found = task::find(rows, TaskId(id))?.unwrap_or_default();
            Principal::Attempt { task: id, token, role: role_of(&found) }
        }
        _ => return Ok(None),
    };
    Ok(is_valid_at(head, rows, principal, now)?.then(|| principal.name()))
}

/// Whether a caller's credential is still valid. A user has none here.
pub fn is_valid(head: &Head, rows: &impl Read, user: &str) -> Result<bool, Fault> {
    let Some(principal) = Principal::of(user) else { return Ok(true) };
    is_valid_at(head, rows, principal, calendar::now(head).unwrap_or_default())
}

fn is_valid_at(head: &Head, rows: &impl Read, principal: Principal<'_>, now: WallTime) -> Result<bool, Fault> {
    Ok(match principal {
        _ if head.credential_key.is_empty() => false,
        Principal::Token { id, .. } | Principal::Joining { id } => {
            find(rows, id)?.is_some_and(|row| !has_expired(&row, now))
        }
        Principal::Attempt { task, token, .. } => {
            task::find(rows, TaskId(task))?.as_ref().and_then(task::current).is_some_and(|it| it.token == token)
        }
        Principal::Deployment { .. } => false,
        // A removed worker keeps it, so that it can be told of its removal.
        Principal::Worker { id, credential } => match member::find(rows, NodeId(id))? {
            Some(member) => member.credential == credential && !is_revoked(rows, &member)?,
            None => false,
        },
    })
}

/// The row of a token, which may have expired.
pub fn find(rows: &impl Read, id: u64) -> Result<Option<TokenRow>, Fault> {
    TOKENS.get(rows, id)
}

/// The tokens of roles that have entered the last fifth of their life, and its last `warning`. Those that were made for a
/// day or less are meant to run out.
pub fn expiring(rows: &impl Read, now: WallTime, warning: std::time::Duration) -> Result<Vec<TokenRow>, Fault> {
    const DAY_MS: u64 = 24 * 3_600_000;
    let mut tokens = TOKENS.all().values(rows)?;
    tokens.retain(|row| {
        let life_ms = row.expires_ms.saturating_sub(row.created_ms);
        let is_near = row.expires_ms.saturating_sub(now.0) < (life_ms / 5).min(warning.as_millis() as u64);
        !row.role.is_empty() && life_ms > DAY_MS && is_near && !has_expired(row, now)
    });
    Ok(tokens)
}

pub(crate) fn has_expired(row: &TokenRow, now: WallTime) -> bool {
    (1..=now.0).contains(&row.expires_ms)
}

/// Whether the credential that a worker's row names was revoked.
pub fn is_revoked(rows: &impl Read, member: &Member) -> Result<bool, Fault> {
    Ok(REVOKED.get(rows, NodeId(member.id))? == Some(member.credential))
}

/// Whether a worker's credential allows a command: only those about that worker, and about its own attempts.
pub fn allows_worker(rows: &impl Read, id: u64, kind: &Kind) -> Result<bool, Fault> {
    let (worker, attempts): (u64, Vec<(u64, u64)>) = match kind {
        Kind::RegisterWorker(register) => (register.worker, Vec::new()),
        Kind::RenewWorker(renew) => (renew.worker, Vec::new()),
        // A drain that an operator has asked for is not the worker's to end.
        Kind::SetWorkerStatus(set) if !set.wish => (set.worker, Vec::new()),
        Kind::DeclareDead(declare) if !declare.uuid.is_empty() => (id, Vec::new()),
        Kind::ReportReturn(report) => (report.worker, Vec::new()),
        Kind::ReportAway(report) => (report.worker, Vec::new()),
        Kind::ReportAttempt(report) => (id, vec![(report.task, report.token)]),
        Kind::ReportBackup(report) => (id, vec![(report.task, report.token)]),
        Kind::ReportVolumes(report) => (report.worker, report.vms.iter().map(|vm| (vm.task, vm.token)).collect()),
        Kind::ReportHealth(report) => {
            let health = report.changes.iter().map(|change| (change.task, change.token));
            let templates = report.templates.iter().map(|it| (it.task, it.token));
            let progress = report.progress.iter().map(|it| (it.task, it.token));
            (report.worker, health.chain(templates).chain(progress).collect())
        }
        _ => return Ok(false),
    };
    for (task, token) in attempts {
        // A report about an attempt that has ended changes nothing.
        let task = task::find(rows, TaskId(task))?;
        if task.as_ref().and_then(task::current).is_some_and(|attempt| attempt.token == token && attempt.worker != id) {
            return Ok(false);
        }
    }
    Ok(worker == id && member::is_live(rows, NodeId(id))?)
}

/// The tokens that are valid at `now`, and what each worker-only node authenticates with.
pub fn list(head: &Head, rows: &impl Read, now: WallTime) -> Result<ListTokensReply, Fault> {
    let mut tokens = TOKENS.all().values(rows)?;
    tokens.retain(|row| !head.credential_key.is_empty() && !has_expired(row, now));
    let describe = |member: Member| {
        let is_revoked = is_revoked(rows, &member)?;
        Ok(WorkerCredential { worker: member.id, address: member.address, token: member.credential, is_revoked })
    };
    let workers = member::all(rows)?.into_iter().filter(|member| member.role() == MemberRole::Worker);
    Ok(ListTokensReply { tokens, workers: workers.map(describe).collect::<Result<_, Fault>>()? })
}
