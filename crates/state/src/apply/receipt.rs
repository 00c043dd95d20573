//! Receipts make a command take effect once for a caller that has no session, such as one over HTTP. The caller
//! chooses the key. A refusal gets no receipt, because it has changed nothing.

use cairn_model::error::{Context as _, Fault};
use cairn_model::limits::RECEIPTS_PER_CALLER_MAX;
use cairn_model::proto::v1::{Command, Receipt, Reply, reply};
use cairn_model::rules::auth::principal;
use cairn_model::wire::Wire as _;

use crate::apply::Apply;
use crate::error::ApplyError;
use crate::rows::deploy::{has_expired, receipt};
use crate::schema::{RECEIPT_AGES, RECEIPTS, ReceiptAgeKey, ReceiptKey};
use crate::wording::RefusalDetail;

/// The expired receipts that each new one removes.
const SWEPT: usize = 4;

/// The reply for a command whose key has been used.
pub(crate) fn replay(apply: &Apply<'_>, command: &Command) -> Result<Option<Reply>, Fault> {
    if command.receipt.is_empty() {
        return Ok(None);
    }
    match receipt(&apply.head, &apply.rows, &command.user, &command.receipt)? {
        None => Ok(None),
        Some(found) if found.digest == command.receipt_digest => {
            Reply::decode(found.reply).context(|| "decode a receipt".into()).map(Some)
        }
        Some(_) => ApplyError::from(RefusalDetail::KeyReused {}).into_reply(apply.head.format).map(Some),
    }
}

pub(crate) fn store(apply: &mut Apply<'_>, command: &Command, reply: &Reply) -> Result<(), Fault> {
    if command.receipt.is_empty() || matches!(reply.kind, Some(reply::Kind::Rejection(_))) {
        return Ok(());
    }
    for row in RECEIPT_AGES.all().take(&apply.rows, SWEPT)? {
        let ReceiptAgeKey { at_ms, account, key } = row.key()?;
        if has_expired(&apply.head, at_ms) {
            remove(apply, ReceiptAgeKey { at_ms, account, key })?;
        }
    }

    let (account, key) = (principal::account(&command.user), &*command.receipt);
    if let Some(expired) = RECEIPTS.get(&apply.rows, ReceiptKey { account, key })? {
        remove(apply, ReceiptAgeKey { at_ms: expired.at_ms, account, key })?;
    }
    if RECEIPTS.under(account).count(&apply.rows, RECEIPTS_PER_CALLER_MAX)? == RECEIPTS_PER_CALLER_MAX {
        let all = RECEIPTS.under(account).map(&apply.rows, |row| Ok((row.value()?.at_ms, row.key()?.key.to_vec())))?;
        if let Some((at_ms, key)) = all.iter().min() {
            remove(apply, ReceiptAgeKey { at_ms: *at_ms, account, key })?;
        }
    }

    let at_ms = apply.head.cluster_time_ms;
    let receipt = Receipt { digest: command.receipt_digest, reply: reply.encode_to_vec().into(), at_ms };
    RECEIPTS.put(&mut apply.rows, ReceiptKey { account, key }, &receipt)?;
    RECEIPT_AGES.put(&mut apply.rows, ReceiptAgeKey { at_ms, account, key }, &())
}

fn remove(apply: &mut Apply<'_>, age: ReceiptAgeKey<'_>) -> Result<(), Fault> {
    RECEIPT_AGES.remove(&mut apply.rows, age)?;
    RECEIPTS.remove(&mut apply.rows, ReceiptKey { account: age.account, key: age.key }).map(drop)
}
