//! Rewrites a damaged state file with the rows that are left in it, for a salvage.
//!
//! The head has the digest of all rows. If the rescued rows have that digest, the damage has cost nothing: it was in
//! redb's own pages, or it was a single bit that has been corrected.

use std::collections::BTreeSet;
use std::io;
use std::ops::{Bound, RangeBounds as _};

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, NodeId};
use cairn_model::io::Disk;
use cairn_model::limits::FINDINGS_MAX;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::{self, WorkerStatus};
use cairn_model::rules::auth::ROOT;
use cairn_model::table::{TABLES, Table};
use cairn_model::wire::Wire as _;
use redb::TableHandle as _;

use crate::check::Report;
use crate::rows::kv::Stored;
use crate::rows::task;
use crate::schema::{self, Position, TASKS, USERS, WORKERS};
use crate::storage::database::{HEAD, StateFile, file_name, remove_file};
use crate::storage::remains::{Bounds, Found, Remains};
use crate::storage::{Rows, make_tables, row_digest, row_name};

const NEW_FILE: &str = "state-rescued.redb";
/// The part of a user's key that a finding shows, in bytes.
const SHOWN_KEY_BYTES: usize = 200;

type Keep<'a> = &'a mut dyn FnMut(Table, &[u8], &[u8]) -> Result<(), Fault>;

/// Replaces the state file of the snapshot `installed`, which must be a copy. The log has dropped the entries up to
/// `compacted`. Returns what may be wrong or missing in the new file, which is nothing if it is exact.
///
/// # Errors
/// The disk failed, or the file has no head left.
pub fn rescue(disk: &dyn Disk, installed: Index, compacted: Index) -> Result<Report, Fault> {
    let name = file_name(installed);
    let what = || format!("rescue the rows of {name}");
    let file = disk.open(&name).context(what)?;
    let mut commits = Remains::all(&file).context(what)?;
    if commits.is_empty() {
        let applied_index = |head: &[u8]| v1::Head::decode(head).map_or(0, |head| head.applied_index);
        commits = Remains::search(&file, HEAD.name(), applied_index).context(what)?;
    }
    let (remains, mut head, mut doubts) = choose(&commits, compacted).context(what)?;

    remove_file(disk, NEW_FILE)?;
    let mut db = StateFile::open(disk, NEW_FILE, Index(0))?;
    let txn = db.begin_write().context(what)?;
    make_tables(&txn)?;
    let mut rows = Rows::new(&txn, 0);
    read_rows(remains, &head, &mut |table, key, value| rows.put(table, key, value)).context(what)?;
    if doubts.count > 0 {
        replace_vital_rows(&mut head, &mut rows, &mut doubts)?;
    }
    head.rows_digest = rows.digest();
    drop(rows);
    txn.open_table(HEAD).context(what)?.insert((), &*head.encode_to_vec()).context(what)?;
    txn.commit().context(what)?;
    db.rename(disk, &name).context(what)?;
    Ok(doubts)
}

/// Writes the rows without which an operator could not even repair the cluster.
fn replace_vital_rows(head: &mut v1::Head, rows: &mut Rows<'_>, doubts: &mut Report) -> Result<(), Fault> {
    if head.auth_enabled && !USERS.get(rows, ROOT)?.is_some_and(|user| user.roles.iter().any(|role| role == ROOT)) {
        USERS.put(rows, ROOT, &v1::UserRow { roles: vec![ROOT.into()], ..v1::UserRow::default() })?;
        add(doubts, "root has lost its password; start the restored server with --token-file, and use that".into());
    }
    // An attempt ends when its worker's lease does, so the worker needs a row.
    let mut busy = BTreeSet::new();
    TASKS.all().each(rows, |task| {
        busy.extend(task::current(&task).map(|attempt| attempt.worker));
        Ok(std::ops::ControlFlow::Continue(()))
    })?;
    for id in busy {
        if WORKERS.get(rows, NodeId(id))?.is_none() {
            let status = WorkerStatus::Online.into();
            WORKERS.put(
                rows,
                NodeId(id),
                &v1::Worker { id, status, renewed_ms: head.cluster_time_ms, ..Default::default() },
            )?;
        }
    }
    head.workers_live =
        WORKERS.all().values(rows)?.iter().filter(|it| it.status() != WorkerStatus::Offline).count() as u64;
    Ok(())
}

/// The commit that has lost least. The newer one may be torn by a crash, and the older one may be partly overwritten.
fn choose<'a>(commits: &'a [Remains<'a>], compacted: Index) -> io::Result<(&'a Remains<'a>, v1::Head, Report)> {
    let mut found = Vec::new();
    for remains in commits {
        let Some((head, is_suspect)) = head_of(remains)? else { continue };
        let mut doubts = read_rows(remains, &head, &mut |_, _, _| Ok(()))?;
        if is_suspect {
            add(
                &mut doubts,
                "the state's counters and settings may be wrong, such as whether users must log in".into(),
            );
        }
        if doubts.count == 0 && head.applied_index >= compacted.0 {
            return Ok((remains, head, doubts));
        }
        found.push((is_suspect || head.applied_index < compacted.0, remains, head, doubts));
    }
    let best = found.into_iter().min_by_key(|(has_bad_head, _, _, doubts)| (*has_bad_head, doubts.count));
    let lost = || io::Error::other("the page with its checkpoint is destroyed; restore a backup");
    best.map(|(_, remains, head, doubts)| (remains, head, doubts)).ok_or_else(lost)
}

/// A commit's head if it decodes, and whether it is suspect.
pub(super) fn head_of(remains: &Remains<'_>) -> io::Result<Option<(v1::Head, bool)>> {
    let mut head = None;
    remains.walk(HEAD.name(), &mut |found| {
        if let Found::Row { value, is_suspect, .. } = found
            && let Ok(decoded) = v1::Head::decode(value)
            && decoded.format > 0
        {
            head = Some((decoded, is_suspect));
        }
        Ok(())
    })?;
    Ok(head)
}

/// Passes every row that decodes to `keep`, and returns what may be wrong.
fn read_rows(remains: &Remains<'_>, head: &v1::Head, keep: Keep<'_>) -> io::Result<Report> {
    let mut doubts = Report::default();
    let mut digest = 0_u64;
    // The ranges of keys' versions whose pages are damaged, and the versions that were found there all the same.
    let mut gaps = Vec::new();
    let mut in_gaps = BTreeSet::new();
    for table in TABLES {
        remains.walk(table.name(), &mut |found| {
            match found {
                Found::Gap(bounds) => {
                    add(&mut doubts, describe_gap(table, bounds));
                    if table == Table::Versions {
                        gaps.push((bounds.0.map(<[u8]>::to_vec), bounds.1.map(<[u8]>::to_vec)));
                    }
                }
                Found::Row { key, value, .. } if !is_usable(head, table, key, value) => {
                    add(&mut doubts, format!("{} does not decode, and is left out", describe_row(table, key, value)));
                }
                Found::Row { key, value, is_suspect } => {
                    if is_suspect {
                        add(&mut doubts, format!("{} may be wrong", describe_row(table, key, value)));
                        in_gaps.extend((table == Table::Versions).then(|| key.to_vec()));
                    }
                    digest = digest.wrapping_add(row_digest(table, key, value));
                    keep(table, key, value).map_err(io::Error::other)?;
                }
            }
            Ok(())
        })?;
    }
    // A version never changes and names its own revision, so any copy of it will do. That holds for no other table.
    if !gaps.is_empty() {
        let before = in_gaps.len();
        remains.strays(|key, value| {
            let is_version = is_usable(head, Table::Versions, key, value)
                && KeyValue::decode(value).is_ok_and(|row| row.mod_revision.cast_unsigned() == revision_of(key));
            if is_version && gaps.iter().any(|gap| gap.contains(&key.to_vec())) && in_gaps.insert(key.to_vec()) {
                digest = digest.wrapping_add(row_digest(Table::Versions, key, value));
                keep(Table::Versions, key, value).map_err(io::Error::other)?;
            }
            Ok(())
        })?;
        if let found @ 1.. = in_gaps.len() - before {
            add(
                &mut doubts,
                format!("{found} such changes were found in other pages; keys that were deleted may be back"),
            );
        }
    }
    if digest == head.rows_digest {
        return Ok(Report::default());
    }
    if doubts.count == 0 {
        add(&mut doubts, "a row has changed before its page was written, so no checksum tells which".into());
    }
    Ok(doubts)
}

fn is_usable(head: &v1::Head, table: Table, key: &[u8], value: &[u8]) -> bool {
    if table == Table::Versions {
        // A version from the future would come after the next changes of its key.
        let is_past = Position::of(key).is_ok_and(|at| (1..=head.revision).contains(&{ at.revision }));
        if !is_past || !Stored::decode(key, value).is_ok_and(|stored| !stored.key.is_empty()) {
            return false;
        }
    }
    schema::decodes(table, key, value)
}

fn add(doubts: &mut Report, text: String) {
    doubts.count += 1;
    if doubts.findings.len() < FINDINGS_MAX {
        doubts.findings.push(text);
    }
}

fn describe_row(table: Table, key: &[u8], value: &[u8]) -> String {
    if table != Table::Versions {
        return row_name(table, key);
    }
    match Stored::decode(key, value) {
        Ok(Stored { key: name, .. }) => {
            let shown = name[..name.len().min(SHOWN_KEY_BYTES)].escape_ascii();
            format!("the key \"{shown}\" at revision {}", revision_of(key))
        }
        Err(_) => format!("the change of a key at revision {}", revision_of(key)),
    }
}

fn describe_gap(table: Table, (start, end): Bounds<'_>) -> String {
    if table == Table::Volumes {
        return "services and VMs may have lost track of their volumes, and would then START EMPTY. Start the restored server \
                with --role server, stop those jobs before a worker joins, and see `cairn volume adopt`"
            .into();
    }
    if table != Table::Versions {
        return format!("rows of the table {:?} may be missing", table.name());
    }
    let name = |bound, otherwise: &str| match bound {
        Bound::Included(key) | Bound::Excluded(key) => format!("revision {}", revision_of(key)),
        Bound::Unbounded => otherwise.to_owned(),
    };
    format!(
        "changes of keys from {} to {} may be missing, so keys may be absent or have earlier values",
        name(start, "the first revision"),
        name(end, "the last checkpoint")
    )
}

/// The keys in a branch may be cut short.
fn revision_of(key: &[u8]) -> u64 {
    let mut whole = key.to_vec();
    whole.resize(schema::POSITION_BYTES, 0);
    Position::of(&whole).map_or(0, |at| at.revision)
}
