//! Restores a backup as a new single-member cluster.

use std::io::{Read, Seek};
use std::sync::Arc;

use cairn_model::error::{Context, Fault, ImportError};
use cairn_model::ids::{Address, ClusterId, Index, Term};
use cairn_model::io::Io;
use cairn_model::limits::REVISIONS_SKIPPED_MAX;
use cairn_model::proto::v1::{BackupHead, JoinReply, Member, MemberRole, RestoreRecord};
use cairn_raft::codec;
use cairn_raft::log::{Identity, Log};
use cairn_state::backup::Reader;
use cairn_state::snapshot::{Import, RestoreOptions, refound_with};
use cairn_state::{etcd, snapshot};
use raft::eraftpb::ConfState;

use super::identity::draw_uuid;
use super::reset::restored_id;

/// Restores a backup into a data directory without a member, as the only member of a new cluster. Keys, leases and tasks are
/// preserved, and revisions continue. The old members, workers and sessions are dropped.
///
/// Clients of the old cluster may have seen revisions later than the backup, and would miss the new cluster's changes
/// at those revisions. To prevent that, the revision is bumped by `skipped` and earlier ones are marked as compacted. A
/// watch that resumes there is cancelled as compacted, and its client reads again. Range: 0 (no bump) to
/// [`REVISIONS_SKIPPED_MAX`].
///
/// # Errors
/// The directory already holds a member, the backup is invalid or corrupt, or `skipped` is out of range. No member is
/// created.
pub fn restore<R: Read>(io: &Io, backup: R, address: &Address, skipped: u64) -> Result<(Identity, BackupHead), Fault> {
    restore_with(io, backup, address, skipped, false).map(|(identity, head, _)| (identity, head))
}

/// Like [`restore`], and also returns the record of the restore. A cluster that `holds` starts nothing until an operator
/// releases it; that needs a backup of format 9 or later.
pub fn restore_with<R: Read>(
    io: &Io,
    backup: R,
    address: &Address,
    skipped: u64,
    holds: bool,
) -> Result<(Identity, BackupHead, RestoreRecord), Fault> {
    check_skipped(skipped)?;
    let mut backup = Reader::open(backup).map_err(unusable)?;
    let mut head = backup.head().clone();
    let origin =
        Origin { cluster: ClusterId(head.cluster_id), applied: (Index(head.applied_index), Term(head.applied_term)) };
    let (identity, record) =
        found(io, address, origin, RestoreOptions { skipped, holds, now: io.clock.wall() }, |mut import| {
            while let Some(chunk) = backup.chunk()? {
                import.add(&chunk)?;
            }
            import.finish(head.digest)
        })?;
    head.revision += skipped;
    Ok((identity, head, record))
}

/// Like [`restore`], for a snapshot of etcd.
pub fn restore_etcd(
    io: &Io,
    snapshot: etcd::Snapshot<impl Read + Seek>,
    address: &Address,
    skipped: u64,
) -> Result<Identity, Fault> {
    check_skipped(skipped)?;
    let origin = Origin { cluster: ClusterId(io.rng.stream("lineage").bits()), applied: etcd::APPLIED };
    let options = RestoreOptions { skipped, holds: false, now: io.clock.wall() };
    found(io, address, origin, options, |import| snapshot.import(import)).map(|(identity, _)| identity)
}

fn check_skipped(skipped: u64) -> Result<(), Fault> {
    match skipped {
        0..=REVISIONS_SKIPPED_MAX => Ok(()),
        _ => Err(Fault::new(format!("revisions to skip {skipped}: must be at most {REVISIONS_SKIPPED_MAX}"))),
    }
}

fn unusable(error: ImportError) -> Fault {
    match error {
        ImportError::Invalid(why) => Fault::new(format!("the backup cannot be used: {why}")),
        ImportError::Fault(fault) => fault,
    }
}

/// The cluster that a state comes from, and the last entry that it has applied.
struct Origin {
    cluster: ClusterId,
    applied: (Index, Term),
}

/// Founds a cluster on the state that `build` imports.
fn found(
    io: &Io,
    address: &Address,
    Origin { cluster, applied }: Origin,
    options: RestoreOptions,
    build: impl FnOnce(Import) -> Result<(), ImportError>,
) -> Result<(Identity, RestoreRecord), Fault> {
    let place = io.disk.describe();
    let mut log = Log::open(&*io.disk)?;
    if let Some(identity) = log.identity()? {
        let text = format!(
            "{place} holds member {} of a cluster already; restore to a new directory, or run `cairn reset` on this one",
            identity.id
        );
        return Err(Fault::new(text));
    }
    // Write the uuid first: a directory with a state must never have an empty log.
    let uuid = log.uuid(|| draw_uuid(io))?;
    let index = applied.0;
    if let Err(error) = build(Import::begin(Arc::clone(&io.disk), index)?) {
        // It may have filled the disk.
        let _ = snapshot::remove(&*io.disk, index);
        return Err(match error {
            ImportError::Fault(fault) => Fault::because(format!("restore to {place}"), fault),
            invalid => unusable(invalid),
        });
    }
    let founder = |id: u64| Member {
        id,
        uuid: uuid.to_vec().into(),
        address: address.to_string(),
        role: MemberRole::Voter.into(),
        ..Member::default()
    };
    let conf_state = |id: u64| codec::conf_state_bytes(&ConfState { voters: vec![id], ..ConfState::default() });
    let mut auth_key = [0; 32];
    io.rng.stream("secrets").fill(&mut auth_key);
    let (founder, record) = refound_with(&*io.disk, index, founder, conf_state, auth_key, options)?;
    let founded = JoinReply {
        cluster_id: restored_id(cluster, io.rng.stream("cluster").bits()).0,
        id: founder.id,
        members: vec![founder],
        ..JoinReply::default()
    };
    // The commit point: after this write, the directory holds a member.
    log.establish_at(&founded, applied)?;
    io.disk.sync_dir().context(|| format!("restore to {place}"))?;
    Ok((Identity::of(&founded), record))
}
