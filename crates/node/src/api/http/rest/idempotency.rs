//! The header `Idempotency-Key`. A request's commands carry it as their receipt, so the state answers a repeat.

use std::sync::atomic::{AtomicU64, Ordering};

use cairn_model::limits::IDEMPOTENCY_HEADER_BYTES_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{GetReceipt, Reply, reply};
use cairn_model::rules::format;
use cairn_model::wire::Wire as _;
use cairn_server::internal;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::call::{Call, invalid, unexpected};
use super::route::{Outcome, Request, ask, conflict};

/// A request's key, and the digest of what it asks.
pub(super) struct Idempotency {
    key: String,
    digest: AtomicU64,
}

/// The commands of a request, each of which has a receipt.
#[derive(Clone, Copy)]
pub(super) enum Part {
    Change,
    Deploy,
}

impl Idempotency {
    /// `None` without the header.
    pub(super) async fn of(call: &Call, method: &str, uri: &http::Uri) -> Outcome<Option<Self>> {
        let Some(key) = call.header("idempotency-key")?.filter(|_| method != "GET") else { return Ok(None) };
        if !(1..=IDEMPOTENCY_HEADER_BYTES_MAX).contains(&key.len()) {
            let bytes = key.len();
            return Err(invalid(format!("Idempotency-Key has {bytes} bytes; 1 to {IDEMPOTENCY_HEADER_BYTES_MAX}")));
        }
        check_format(call, "Idempotency-Key").await?;
        // A repeat may wait for another time.
        let query = uri.query().unwrap_or_default().split('&');
        let mut query = Vec::from_iter(query.filter(|pair| !pair.is_empty() && !pair.starts_with("wait=")));
        query.sort_unstable();
        let digest = xxh3_64(format!("{method} {}?{}", uri.path(), query.join("&")).as_bytes());
        Ok(Some(Self { key: key.into(), digest: digest.into() }))
    }

    /// Adds the request's body to the digest.
    pub(super) fn add_body(&self, body: &[u8]) {
        self.digest.fetch_xor(xxh3_64(body), Ordering::Relaxed);
    }

    /// The digest is stored as it is, so it gets only enough of a secret to notice a mistake.
    pub(super) fn add_secret(&self, value: &[u8]) {
        self.digest.fetch_xor(xxh3_64(value) & 0xfff, Ordering::Relaxed);
    }

    fn receipt(&self, call: &Call, part: Part) -> (bytes::Bytes, u64) {
        let key = xxh3_128(format!("{} {} {}", part as u8, call.caller.user, self.key).as_bytes());
        (key.to_be_bytes().to_vec().into(), self.digest.load(Ordering::Relaxed))
    }
}

/// Whether the cluster stores deploys and receipts, as far as this member knows.
pub(super) fn has_format(call: &Call) -> Outcome<bool> {
    Ok(call.server.reader.shared_view().map_err(internal)?.0.format >= format::DEPLOYS)
}

pub(super) async fn check_format(call: &Call, what: &str) -> Outcome<()> {
    if !has_format(call)? {
        call.server.read_barrier(call.server.deadline_in(None)).await?;
    }
    match has_format(call)? {
        true => Ok(()),
        false => Err(conflict(format!("{what} needs format {} of the state: upgrade all members", format::DEPLOYS))),
    }
}

impl Request {
    /// Executes the request's change, unless an earlier request with its key has.
    pub(super) async fn execute(&self, kind: Kind) -> Outcome<reply::Kind> {
        self.execute_part(Part::Change, kind).await
    }

    pub(super) async fn execute_part(&self, part: Part, kind: Kind) -> Outcome<reply::Kind> {
        let mut command = self.call.caller.command(kind);
        if let Some(idempotency) = &self.idempotency {
            (command.receipt, command.receipt_digest) = idempotency.receipt(&self.call, part);
        }
        self.call.execute_command(command).await
    }

    /// The reply that an earlier request with this key has got.
    pub(super) async fn earlier(&self, part: Part) -> Outcome<Option<reply::Kind>> {
        let Some(idempotency) = &self.idempotency else { return Ok(None) };
        let (key, digest) = idempotency.receipt(&self.call, part);
        match ask!(self, GetReceipt(GetReceipt { key })).receipt {
            None => Ok(None),
            Some(found) if found.digest == digest => Ok(Reply::decode(found.reply).map_err(|_| unexpected())?.kind),
            Some(_) => {
                Err(conflict("this Idempotency-Key was used for another request; give each request a key of its own"))
            }
        }
    }
}
