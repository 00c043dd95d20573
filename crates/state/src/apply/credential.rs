//! Creates and revokes [credentials](crate::rows::credential), and sets the key that signs them.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::TOKENS_MAX;
use cairn_model::proto::v1::{CreateToken, Member, SetCredentialKey, TokenRow};

use crate::apply::{Apply, actor};
use crate::error::{ApplyError, conflict, limit_reached, not_found};
use crate::rows::credential::{find, has_expired};
use crate::rows::feed::Change;
use crate::rows::{calendar, member};
use crate::schema::{REVOKED, TOKENS};
use crate::wording::frozen;

/// Sets the key unless there is one. Any tokens and actor nodes are from before a restore, and had another key.
pub(crate) fn set_key(apply: &mut Apply<'_>, set: &SetCredentialKey) -> Result<(), Fault> {
    if !apply.head.credential_key.is_empty() {
        return Ok(());
    }
    apply.head.credential_key = set.key.to_vec().into();
    actor::remove_all(apply)?;
    remove_where(apply, |_| true).map(drop)
}

/// Removes tokens, and returns how many are left.
fn remove_where(apply: &mut Apply<'_>, is_meant: impl Fn(&TokenRow) -> bool) -> Result<usize, Fault> {
    let (gone, left): (Vec<_>, Vec<_>) = TOKENS.all().values(&apply.rows)?.into_iter().partition(is_meant);
    for row in gone {
        TOKENS.remove(&mut apply.rows, row.id)?;
    }
    Ok(left.len())
}

pub(crate) fn create(apply: &mut Apply<'_>, create: &CreateToken) -> Result<TokenRow, ApplyError> {
    let CreateToken { name, role, ttl_ms, certifies } = create.clone();
    let now = match calendar::now(&apply.head) {
        Some(now) if !apply.head.credential_key.is_empty() => now,
        _ => return conflict(frozen::access::NO_SIGNING_KEY),
    };
    if !role.is_empty() && !apply.auth.has_role(&role) {
        return not_found(frozen::noun::role(&role));
    }
    if remove_where(apply, |row| has_expired(row, now))? >= TOKENS_MAX {
        return limit_reached("tokens", TOKENS_MAX as u64);
    }
    apply.head.tokens_created += 1;
    let expires_ms = if ttl_ms == 0 { 0 } else { now.0 + ttl_ms };
    let row = TokenRow { id: apply.head.tokens_created, name, role, created_ms: now.0, expires_ms, certifies };
    TOKENS.put(&mut apply.rows, row.id, &row)?;
    Ok(row)
}

pub(crate) fn revoke(apply: &mut Apply<'_>, id: u64) -> Result<(), ApplyError> {
    let now = calendar::now(&apply.head).unwrap_or_default();
    if find(&apply.rows, id)?.is_none_or(|row| has_expired(&row, now)) {
        return not_found(frozen::noun::valid_token(id));
    }
    TOKENS.remove(&mut apply.rows, id)?;
    Ok(())
}

/// Revokes the tokens of a deleted role, which a later role of its name must not revive.
pub(crate) fn revoke_role(apply: &mut Apply<'_>, role: &str) -> Result<(), Fault> {
    remove_where(apply, |row| row.role == role).map(drop)
}

pub(crate) fn revoke_worker(apply: &mut Apply<'_>, id: NodeId) -> Result<(), ApplyError> {
    match member::find(&apply.rows, id)? {
        None => not_found(frozen::noun::worker(id)),
        Some(Member { credential: 0, .. }) => conflict(frozen::access::no_own_credential(id)),
        Some(member) => {
            apply.changes.push(Change::Orders(id));
            Ok(REVOKED.put(&mut apply.rows, id, &member.credential)?)
        }
    }
}
