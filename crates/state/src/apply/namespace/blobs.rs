//! Counts an upload against the quota of a namespace.

use cairn_model::error::{AuthReject, Fault, Reject};
use cairn_model::limits::{BLOB_RESERVATION, BLOB_RESERVATIONS_MAX};
use cairn_model::proto::v1::{BlobReservation, File, ReserveBlob, ReserveBlobReply};

use crate::apply::Apply;
use crate::error::{ApplyError, catch};
use crate::rows::namespace::blobs::{check, counted, is_recent, reservations};
use crate::rows::namespace::store::deployed_by;
use crate::schema::{BLOB_RESERVATIONS, BlobKey};
use crate::wording::frozen;

/// An upload names no namespace, so it counts against the first of its caller's that has space.
pub(crate) fn reserve(apply: &mut Apply<'_>, blob: &ReserveBlob, user: &str) -> Result<ReserveBlobReply, ApplyError> {
    let file = File { hash: blob.hash.clone(), bytes: blob.bytes, name: String::new() };
    let mut refusal = Reject::Auth(AuthReject::Denied);
    let Ok(rights) = apply.auth.rights(user) else { return Err(refusal.into()) };
    for namespace in deployed_by(&apply.rows, rights)? {
        let earlier = reservations(&apply.rows, &namespace)?;
        if earlier.iter().filter(|row| is_recent(&apply.head, row)).count() >= BLOB_RESERVATIONS_MAX {
            let what = frozen::limit::uploads(&namespace, BLOB_RESERVATION);
            refusal = Reject::LimitReached { what, limit: BLOB_RESERVATIONS_MAX as u64 };
        } else if let Err(reject) = catch(check(&apply.head, &apply.rows, &namespace, &[&file]))? {
            refusal = reject;
        } else {
            let sizes = counted(&apply.head, &apply.rows, &namespace, |_| false)?;
            for row in earlier.iter().filter(|row| !sizes.contains_key(&row.hash)) {
                BLOB_RESERVATIONS.remove(&mut apply.rows, BlobKey { namespace: &namespace, hash: &row.hash })?;
            }
            let bytes = sizes.get(&file.hash).map_or(file.bytes, |had| file.bytes.max(*had));
            let row = BlobReservation { hash: file.hash, bytes, at_ms: apply.head.cluster_time_ms };
            BLOB_RESERVATIONS.put(&mut apply.rows, BlobKey { namespace: &namespace, hash: &row.hash }, &row)?;
            return Ok(ReserveBlobReply {});
        }
    }
    Err(refusal.into())
}

/// Drops the reservations of a deleted namespace.
pub(super) fn forget(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    BLOB_RESERVATIONS.under(namespace).clear(&mut apply.rows).map(drop)
}
