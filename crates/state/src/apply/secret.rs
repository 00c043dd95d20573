//! Sets, reseals and deletes secrets. Their values arrive sealed, and stay so.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::{
    NAMESPACE_SECRETS_BYTES_MAX, NAMESPACE_SECRETS_MAX, PROXY_SECRETS_BYTES_MAX, PROXY_SECRETS_MAX,
};
use cairn_model::proto::v1::change_secret::Verb;
use cairn_model::proto::v1::{ChangeSecret, ChangeSecretReply, SealedValue, SecretRow};
use cairn_model::rules::format;
use cairn_model::rules::namespace;
use cairn_model::rules::route::PROXY_NAMESPACE;

use crate::apply::Apply;
use crate::error::ApplyError;
use crate::rows::calendar;
use crate::rows::secret::{find, key_of, list, user_of};
use crate::schema::{SEALED_VALUES, SECRETS};
use crate::wording::RefusalDetail;

pub(crate) fn change(apply: &mut Apply<'_>, request: &ChangeSecret) -> Result<ChangeSecretReply, ApplyError> {
    let secret = &*request.name;
    let before = find(&apply.rows, secret)?;
    // Only the first secret and a reseal bring in a key. Otherwise one server with a wrong file would leave all others
    // lacking its key.
    let keys = &apply.head.sealing_keys;
    let takes_any_key = keys.is_empty() || request.verb() == Verb::Reseal;
    let sealed = request.sealed.as_ref().filter(|value| takes_any_key || keys.contains(&value.sealing_key));
    match (request.verb(), &before, sealed) {
        (Verb::Delete | Verb::Reseal, None, _) => return Err(RefusalDetail::SecretNotFound { secret }.into()),
        (Verb::Delete, Some(_), _) => delete(apply, secret, request.force)?,
        // The server has resealed a value that is not the secret's any more.
        (Verb::Reseal, Some(row), _) if row.revision != request.resealed_revision => {}
        (Verb::Set | Verb::Reseal, _, None) => {
            return Err(RefusalDetail::SealingKeyMissing { member: request.server }.into());
        }
        (Verb::Reseal, Some(row), Some(value)) => store(apply, secret, value, row.clone())?,
        (Verb::Set, _, Some(value)) => set(apply, request, value, before.is_some())?,
    }
    if before.is_some() {
        forget_unused_keys(apply)?;
    }
    Ok(ChangeSecretReply { existed: before.is_some() })
}

fn set(apply: &mut Apply<'_>, request: &ChangeSecret, value: &SealedValue, exists: bool) -> Result<(), ApplyError> {
    let secret = &request.name;
    let (namespace, name) = namespace::split(secret);
    let mut others = list(&apply.rows, namespace)?;
    others.retain(|row| namespace::split(&row.name).1 != name);
    let (count_max, bytes_max) = if namespace == PROXY_NAMESPACE && apply.has(format::SHARED_PROXY) {
        (PROXY_SECRETS_MAX, PROXY_SECRETS_BYTES_MAX)
    } else {
        (NAMESPACE_SECRETS_MAX, NAMESPACE_SECRETS_BYTES_MAX)
    };
    if others.len() as u64 >= count_max {
        return Err(RefusalDetail::TooManySecrets { namespace, limit: count_max }.into());
    }
    let bytes = others.iter().map(|row| row.sealed_bytes).sum::<u64>() + value.sealed.len() as u64;
    if bytes > bytes_max {
        return Err(RefusalDetail::SecretsTooLarge { namespace, bytes, limit: bytes_max }.into());
    }
    let row = SecretRow {
        set_at_ms: calendar::now(&apply.head).unwrap_or_default().0,
        certificate: request.certificate.clone(),
        was_replaced: exists && apply.has(format::SHARED_PROXY),
        ..SecretRow::default()
    };
    Ok(store(apply, secret, value, row)?)
}

/// `row` has what is known of the plain value.
fn store(apply: &mut Apply<'_>, secret: &str, value: &SealedValue, row: SecretRow) -> Result<(), Fault> {
    apply.head.secret_changes += 1;
    if !apply.head.sealing_keys.contains(&value.sealing_key) {
        apply.head.sealing_keys.push(value.sealing_key.clone());
    }
    let row = SecretRow {
        name: namespace::qualify("", secret),
        revision: apply.head.secret_changes,
        sealing_key: value.sealing_key.clone(),
        sealed_bytes: value.sealed.len() as u64,
        ..row
    };
    SECRETS.put(&mut apply.rows, key_of(secret), &row)?;
    SEALED_VALUES.put(&mut apply.rows, key_of(secret), value)
}

fn delete(apply: &mut Apply<'_>, secret: &str, force: bool) -> Result<(), ApplyError> {
    if !force && let Some(job) = user_of(&apply.rows, secret)? {
        return Err(RefusalDetail::SecretInUse { secret, job }.into());
    }
    SECRETS.remove(&mut apply.rows, key_of(secret))?;
    SEALED_VALUES.remove(&mut apply.rows, key_of(secret))?;
    Ok(())
}

/// A new namespace of this name must not inherit the secrets.
pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    SECRETS.under(namespace).clear(&mut apply.rows)?;
    SEALED_VALUES.under(namespace).clear(&mut apply.rows)?;
    forget_unused_keys(apply)
}

/// Except during a rotation there is one key, so this reads one row.
fn forget_unused_keys(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut unused = apply.head.sealing_keys.clone();
    SECRETS.all().each(&apply.rows, |row| {
        unused.retain(|key| *key != row.sealing_key);
        Ok(if unused.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    apply.head.sealing_keys.retain(|key| !unused.contains(key));
    Ok(())
}
