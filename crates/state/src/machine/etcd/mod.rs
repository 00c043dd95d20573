//! Converts a snapshot of etcd 3.4 to 3.6 into a state.
//!
//! A snapshot is a bbolt database, followed by its SHA-256. These buckets are read:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision (8, big-endian) ‖ `_` ‖ number of the change (8) ‖ `t` for a deletion | `mvccpb.KeyValue` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | a revision in that form |
//! | `lease` | id | `leasepb.Lease` |
//! | `auth`, `authUsers`, `authRoles` | see `users.rs` | |
//!
//! Members and alarms belong to the old cluster, and are left out.

pub mod bolt;
#[cfg(test)]
mod tests;
mod users;

use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;
use cairn_model::error::{Fault, ImportError};
use cairn_model::ids::{Index, LeaseId, Term};
use cairn_model::limits::{
    COMMAND_BYTES_MAX, ETCD_REVISION_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX, SNAPSHOT_CHUNK_BYTES,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::{Head, LeaseRow, SnapshotPart, SnapshotRow};
use cairn_model::rules::format;
use cairn_model::table::Table;
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use self::bolt::Bolt;
use super::head_digest;
use super::snapshot::Import;
use crate::rows::kv::signed;
use crate::schema::{LEASE_ENDS, LEASES, LeaseEndKey, Position};
use crate::storage::row_digest;

/// The entry that a converted state counts as having applied.
pub const APPLIED: (Index, Term) = (Index(1), Term(1));
/// A database is a multiple of this, so the checksum shows in the length of the file.
const BLOCK_BYTES: u64 = 512;

/// Receives the rows of a state, in the order of tables and keys.
type Sink<'a> = &'a mut dyn FnMut(Table, Bytes, Vec<u8>) -> Result<(), ImportError>;

fn invalid(why: impl Into<String>) -> ImportError {
    ImportError::Invalid(why.into())
}

fn unread(error: io::Error) -> ImportError {
    Fault::because("read etcd's snapshot", error).into()
}

/// etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    /// In seconds.
    #[prost(int64, tag = "2")]
    ttl: i64,
    /// At its last checkpoint; 0 without one.
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

/// What a snapshot holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// The newest revision.
    pub revision: u64,
    /// The oldest revision that can be read; 0 if it was never compacted.
    pub compacted: u64,
    /// Bytes of the keys with their history, as the quota counts them.
    pub keys_bytes: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// Whether clients must log in.
    pub is_auth_enabled: bool,
}

/// A snapshot whose every row has been checked.
pub struct Snapshot<R> {
    db: Bolt<R>,
    contents: Contents,
    rows_digest: u64,
}

impl<R: Read + Seek> Snapshot<R> {
    /// Reads and checks a whole snapshot. Without `needs_checksum` it also takes the file `member/snap/db`, which has none.
    ///
    /// # Errors
    /// It is damaged or truncated, exceeds a limit of Cairn, or cannot be read.
    pub fn open(mut file: R, needs_checksum: bool) -> Result<Self, ImportError> {
        let mut bytes = file.seek(SeekFrom::End(0)).map_err(unread)?;
        let has_checksum = bytes % BLOCK_BYTES == SHA256_OUTPUT_LEN as u64;
        if has_checksum {
            bytes -= SHA256_OUTPUT_LEN as u64;
            check_sum(&mut file, bytes)?;
        }
        let mut db = Bolt::open(file, bytes)?;
        if needs_checksum && !has_checksum {
            return Err(invalid(
                "it does not end with a checksum, so it may be truncated. Use a file of `etcdctl snapshot save`, or for the \
                 member/snap/db of a stopped etcd, --skip-hash-check",
            ));
        }
        let mut rows_digest = 0_u64;
        let contents = convert(&mut db, &mut |table, key, value| {
            rows_digest = rows_digest.wrapping_add(row_digest(table, &key, &value));
            Ok(())
        })?;
        Ok(Self { db, contents, rows_digest })
    }

    /// What it holds.
    pub fn contents(&self) -> Contents {
        self.contents
    }

    /// Reads the file again, and builds the state at [`APPLIED`].
    ///
    /// # Errors
    /// The file has changed since it was opened, or the database failed.
    pub fn import(mut self, mut import: Import) -> Result<(), ImportError> {
        let head = self.head();
        let mut part = SnapshotPart { head: Some(head.clone()), rows: Vec::new() };
        let mut bytes = 0;
        convert(&mut self.db, &mut |table, key, value| {
            bytes += key.len() + value.len();
            part.rows.push(SnapshotRow { table: table as u32, key, value: value.into() });
            if bytes >= SNAPSHOT_CHUNK_BYTES {
                bytes = 0;
                import.add(&std::mem::take(&mut part).encode_to_vec())?;
            }
            Ok(())
        })?;
        import.add(&part.encode_to_vec())?;
        import.finish(head_digest(&head))
    }

    fn head(&self) -> Head {
        let Contents { revision, compacted, leases, is_auth_enabled, .. } = self.contents;
        Head {
            applied_index: APPLIED.0.0,
            applied_term: APPLIED.1.0,
            // Members of earlier formats cannot check etcd's passwords.
            format: format::NEWEST,
            revision,
            compacted,
            // etcd may not have finished its compaction.
            sweep_from: (compacted > 0).then(Bytes::new),
            leases_live: leases,
            auth_enabled: is_auth_enabled,
            auth_revision: users::SINCE,
            rows_digest: self.rows_digest,
            ..Head::default()
        }
    }
}

fn check_sum(file: &mut (impl Read + Seek), bytes: u64) -> Result<(), ImportError> {
    let mut sha = Context::new(&SHA256);
    for at in (0..bytes).step_by(SNAPSHOT_CHUNK_BYTES) {
        sha.update(&bolt::read(file, at, (bytes - at).min(SNAPSHOT_CHUNK_BYTES as u64) as usize)?);
    }
    if bolt::read(file, bytes, SHA256_OUTPUT_LEN)? == sha.finish().as_ref() {
        Ok(())
    } else {
        Err(invalid("it is damaged or truncated: its sha256 does not match"))
    }
}

fn convert(db: &mut Bolt<impl Read + Seek>, sink: Sink<'_>) -> Result<Contents, ImportError> {
    let mut contents = Contents::default();
    let has_meta = db.each("meta", &mut |key, value| {
        if key == "scheduledCompactRev" || key == "finishedCompactRev" {
            contents.compacted = contents.compacted.max(position(&value)?.0.revision);
        }
        Ok(())
    })?;
    let mut last = Position { revision: 0, number: u32::MAX };
    let has_keys = db.each("key", &mut |key, value| {
        let (at, is_deletion) = position(&key)?;
        if at <= std::mem::replace(&mut last, at) {
            return Err(invalid(format!("its revision {} is damaged", { at.revision })));
        }
        // `etcdutl snapshot restore --bump-revision` leaves a row without a key.
        if value.is_empty() {
            return Ok(());
        }
        let row = version(at, is_deletion, value)?.encode_to_vec();
        contents.keys_bytes += (at.key().len() + row.len()) as u64;
        sink(Table::Versions, at.key().to_vec().into(), row)
    })?;
    if !has_meta || !has_keys {
        return Err(invalid("it is a bbolt database, and not one of etcd 3"));
    }
    // A compaction may have removed the newest change, if that was a deletion.
    contents.revision = contents.compacted.max(last.revision).max(1);
    contents.leases = leases(db, sink)?;
    contents.is_auth_enabled = users::is_enabled(db)?;
    contents.users = users::users(db, sink)?;
    contents.roles = users::roles(db, sink)?;
    Ok(contents)
}

/// Parses a key of the bucket `key`, and says whether it is a deletion's.
fn position(key: &[u8]) -> Result<(Position, bool), ImportError> {
    let parse = || {
        let (revision, rest) = key.split_first_chunk()?;
        let (number, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let at =
            Position { revision: u64::from_be_bytes(*revision), number: u64::from_be_bytes(*number).try_into().ok()? };
        (at.revision <= ETCD_REVISION_MAX && matches!(mark, [] | [b't'])).then_some((at, !mark.is_empty()))
    };
    parse().ok_or_else(|| invalid(format!("it has a damaged revision, or one above {ETCD_REVISION_MAX}")))
}

fn version(at: Position, is_deletion: bool, value: Bytes) -> Result<KeyValue, ImportError> {
    let revision = signed(at.revision);
    let bytes = value.len();
    let damaged = || invalid(format!("its change at revision {revision} is damaged"));
    let row = KeyValue::decode(value).ok().filter(|row| !row.key.is_empty()).ok_or_else(damaged)?;
    if bytes > COMMAND_BYTES_MAX {
        let key = String::from_utf8_lossy(&row.key[..row.key.len().min(256)]);
        return Err(invalid(format!(
            "the key {key:?} has {bytes} bytes at revision {revision}; at most {COMMAND_BYTES_MAX}. Shorten or delete it in \
             etcd, compact, and save another snapshot"
        )));
    }
    if is_deletion {
        return Ok(KeyValue { key: row.key, mod_revision: revision, ..KeyValue::default() });
    }
    let is_valid = row.mod_revision == revision
        && (1..=revision).contains(&row.create_revision)
        && (1..=signed(ETCD_REVISION_MAX)).contains(&row.version);
    is_valid.then_some(row).ok_or_else(damaged)
}

/// Cluster time begins at 0, so each lease has its remaining time from the new cluster's start.
fn leases(db: &mut Bolt<impl Read + Seek>, sink: Sink<'_>) -> Result<u64, ImportError> {
    let mut ends = Vec::new();
    db.each("lease", &mut |key, value| {
        let is_valid = |it: &Lease| it.id != 0 && key == LEASES.at(LeaseId(it.id)).key_bytes();
        let found =
            Lease::decode(value).ok().filter(is_valid).ok_or_else(|| invalid("one of its leases is damaged"))?;
        if ends.len() as u64 == LEASES_MAX {
            return Err(invalid(format!("it has more than {LEASES_MAX} leases")));
        }
        let ttl_s = (found.ttl.max(0) as u64).clamp(LEASE_TTL_MIN.as_secs(), LEASE_TTL_MAX.as_secs());
        let end_ms = 1_000 * if found.remaining_ttl > 0 { ttl_s.min(found.remaining_ttl as u64) } else { ttl_s };
        let end = LEASE_ENDS.at(LeaseEndKey { end_ms, lease: LeaseId(found.id) });
        ends.push(Bytes::copy_from_slice(end.key_bytes()));
        sink(Table::Leases, key, LeaseRow { ttl_s, end_ms, ..LeaseRow::default() }.encode_to_vec())
    })?;
    ends.sort_unstable();
    for end in &ends {
        sink(Table::LeaseEnds, end.clone(), Vec::new())?;
    }
    Ok(ends.len() as u64)
}
