//! Replaces a damaged log by a new file with what is intact (Alagappan et al., "Protocol-aware recovery for
//! consensus-based storage", FAST 2018).
//!
//! The new log begins at the state's checkpoint, so damage before that loses nothing. If later entries are lost, the
//! log records the [`Loss`], and the [core](crate::core) gets them back from a leader. The damaged file is kept,
//! because it may have the last copy of an entry.

use std::collections::BTreeMap;
use std::io;

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, Term};
use cairn_model::io::Disk;

use super::safeguards::{self, HAS_PEERS, SALT};
use super::{
    COMPACTED, HARD_STATE, IDENTITY, INCARNATION, INSTALLED, LAST, LOG_FILE, LOSS, Loss, UUID, bytes_of, words,
};
use crate::codec;
use crate::journal::remains::{self, Run};
use crate::journal::{Batch, Journal};

/// The last log that was replaced because it was damaged. It stays until an operator deletes it.
pub const DAMAGED_LOG: &str = "damaged-log";
/// The log's replacement while it is written.
pub const NEW_FILE: &str = "log-new";

type Named = BTreeMap<String, Vec<u8>>;

/// Repairs a log that [`Log::open`](super::Log::open) has refused as damaged. `checkpoint` returns the last entry that is
/// durable in the state which was installed at an index.
///
/// # Errors
/// Why the log cannot be repaired. The files are then unchanged, unless the disk has failed.
pub fn repair(disk: &dyn Disk, checkpoint: &dyn Fn(Index) -> Result<(Index, Term), Fault>) -> Result<(), Fault> {
    let what = || format!("repair {LOG_FILE} in {}", disk.describe());
    let copy = safeguards::open_copy(disk).context(what)?.filter(|copy| copy.named(IDENTITY).is_some());
    let copy = copy.ok_or_else(|| Fault::new("there is no intact second copy of its term and vote"))?;
    let salt = u32::from_le_bytes(copy.named(SALT).unwrap_or_default().try_into().context(what)?);
    let runs = remains::runs(&disk.open(LOG_FILE).context(what)?, salt).context(what)?;
    let mut named = merge(&copy, &runs)?;
    let [installed] = read(&named, INSTALLED)?.unwrap_or_default();
    let base = checkpoint(Index(installed))?;

    let written = safeguards::read_end(disk, salt).context(what)?;
    let written = written.map(|frame| frame.max(safeguards::end_in_copy(&copy, salt).unwrap_or(0)));
    let last_run = runs.last().filter(|run| written.is_some_and(|frame| frame <= run.last_frame) && reaches(run, base));
    let kept = choose(&runs, last_run, base)?;
    let [term, vote, _] = read(&named, HARD_STATE)?.unwrap_or_default();
    // Without its last frame, the log may have had any number of entries of its current term.
    let [index, last_term] = last_run.map_or(Ok(None), |run| read(&run.named, LAST))?.unwrap_or([u64::MAX, term]);
    let earlier = read(&named, LOSS)?.map(Loss::of_words);
    let loss = earlier.max(Some(Loss { term: Term(last_term), index: Index(index) }));
    let loss = loss.filter(|loss| !loss.is_covered_by(kept.last));
    if loss.is_some() && copy.named(HAS_PEERS) != Some(&[1]) {
        return Err(Fault::new(format!("entries after {} are lost, and no other voter has them", kept.last.0)));
    }

    named.insert(HARD_STATE.into(), bytes_of([term, vote, kept.commit.0]));
    named.insert(COMPACTED.into(), bytes_of([base.0.0, base.1.0]));
    named.insert(LAST.into(), bytes_of([kept.last.0.0, kept.last.1.0]));
    named.insert(LOSS.into(), bytes_of(loss.unwrap_or_default().words()));
    let last_frame = runs
        .last()
        .map(|run| run.last_frame)
        .max(written)
        .max(safeguards::end_in_copy(&copy, salt))
        .unwrap_or_default();
    replace(disk, (salt, last_frame), &named, kept.records).context(what)?;
    match loss {
        None => tracing::error!("the log was damaged, and is repaired without a loss; check the disk"),
        Some(_) => tracing::error!(
            last = %kept.last.0,
            "the log was damaged, and has lost entries; this member gets them from a leader. Check the disk"
        ),
    }
    Ok(())
}

fn read<const N: usize>(named: &Named, name: &str) -> Result<Option<[u64; N]>, Fault> {
    named.get(name).map(|record| words(name, record)).transpose()
}

/// The newest named records. The log is written before its copy, so either may have them.
fn merge(copy: &Journal, runs: &[Run]) -> Result<Named, Fault> {
    let mut named: Named = runs.iter().flat_map(|run| run.named.clone()).collect();
    for name in [IDENTITY, UUID] {
        named.extend(copy.named(name).map(|record| (name.to_owned(), record.to_vec())));
    }
    for name in [INCARNATION, INSTALLED] {
        let of_copy: Option<[u64; 1]> = copy.named(name).map(|record| words(name, record)).transpose()?;
        let newest = read(&named, name)?.max(of_copy);
        named.extend(newest.map(|value| (name.to_owned(), bytes_of(value))));
    }
    // Within a term, the vote changes only from none, which is 0, to a member.
    let of_copy = copy.named(HARD_STATE).map(|record| words(HARD_STATE, record)).transpose()?;
    let of_log = read(&named, HARD_STATE)?.map(|[term, vote, _]| [term, vote]);
    let [term, vote] = of_log.max(of_copy).unwrap_or_default();
    named.insert(HARD_STATE.into(), bytes_of([term, vote, 0]));
    Ok(named)
}

/// Whether the log was at least as new as the checkpoint at the end of this run. If not, later frames are lost.
fn reaches(run: &Run, (index, term): (Index, Term)) -> bool {
    let is_replaced = run.numbered.get(&index.0).is_some_and(|record| term_of(index.0, record) != Some(term));
    let last: Option<[u64; 2]> = read(&run.named, LAST).unwrap_or_default();
    !is_replaced && last.is_some_and(|[last_index, last_term]| last_index >= index.0 && last_term >= term.0)
}

/// `None` if the record is damaged.
fn term_of(index: u64, record: &[u8]) -> Option<Term> {
    Some(Term(codec::entry_of_record(Index(index), record).ok()?.term))
}

/// The entries that follow the checkpoint in the new log.
struct Kept {
    records: Vec<(u64, Vec<u8>)>,
    last: (Index, Term),
    commit: Index,
}

/// Finds the newest run that continues the checkpoint `base`. The entries of the log's last run are those that it had in
/// the end. Those of an earlier run may have been replaced, so that run must have the checkpoint's own entry.
fn choose(runs: &[Run], last_run: Option<&Run>, base: (Index, Term)) -> Result<Kept, Fault> {
    let mut kept = Kept { records: Vec::new(), last: base, commit: base.0 };
    for run in runs.iter().rev() {
        let has_base = match run.numbered.get(&base.0.0) {
            Some(record) => term_of(base.0.0, record) == Some(base.1),
            None => read(&run.named, COMPACTED)?.unwrap_or_default() == [base.0.0, base.1.0],
        };
        let is_last = last_run.is_some_and(|last| last.last_frame == run.last_frame);
        if !(has_base || is_last) || !run.numbered.contains_key(&base.0.next().0) {
            continue;
        }
        for (index, record) in run.numbered.range(base.0.next().0..) {
            if *index != kept.last.0.next().0 {
                break;
            }
            let Some(term) = term_of(*index, record) else { break };
            kept.records.push((*index, record.clone()));
            kept.last = (Index(*index), term);
        }
        // A later run's commit index may be of other entries.
        let [_, _, commit] = read(&run.named, HARD_STATE)?.unwrap_or_default();
        kept.commit = Index(commit).clamp(base.0, kept.last.0);
        break;
    }
    Ok(kept)
}

/// Writes a new log, and puts it in the place of the damaged one. It keeps the salt and continues the numbers of the
/// frames, so that the safeguards fit both files.
pub(super) fn replace(
    disk: &dyn Disk,
    (salt, last_frame): (u32, u64),
    named: &Named,
    records: Vec<(u64, Vec<u8>)>,
) -> io::Result<Journal> {
    let mut batch = Batch::default();
    for name in [IDENTITY, UUID, INCARNATION, INSTALLED, HARD_STATE, COMPACTED, LAST, LOSS] {
        if let Some(record) = named.get(name) {
            batch.name(name, record.clone());
        }
    }
    records.into_iter().for_each(|(index, record)| batch.put(index, record));
    safeguards::remove(disk, NEW_FILE)?;
    let mut journal = Journal::open(disk.open(NEW_FILE)?)?;
    journal.resume(salt, last_frame);
    journal.commit(&batch)?;
    disk.sync_dir()?;
    for (from, to) in [(LOG_FILE, DAMAGED_LOG), (NEW_FILE, LOG_FILE)] {
        disk.rename(from, to)?;
        disk.sync_dir()?;
    }
    Ok(journal)
}

/// Completes a replacement that a crash has interrupted between its two renames.
pub(super) fn finish_replacement(disk: &dyn Disk) -> io::Result<()> {
    if safeguards::exists(disk, NEW_FILE)? && !safeguards::exists(disk, LOG_FILE)? {
        disk.rename(NEW_FILE, LOG_FILE)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::JoinReply;
    use cairn_simdisk::SimDisk;
    use raft::eraftpb::{Entry, HardState};
    use redb::StorageBackend as _;

    use super::super::{Change, END_FILE, Log, Protection, Write};
    use super::*;

    /// A log with the entries 1 to 5 of term 1, each in a frame of its own.
    fn five_entries(disk: &dyn Disk, has_peers: bool) -> Log {
        let mut log = Log::open(disk).unwrap();
        log.uuid(|| ([7; 16], 7)).unwrap();
        log.establish(&JoinReply { cluster_id: 1, id: 1, ..JoinReply::default() }, &[]).unwrap();
        log.protect(disk, Protection { keeps_copy: true, has_peers, loss: None }).unwrap();
        for index in 1..=5 {
            let entry = Entry { index, term: 1, data: format!("entry {index}").into(), ..Entry::default() };
            write(&mut log, vec![entry], [1, 0]);
        }
        log
    }

    fn write(log: &mut Log, entries: Vec<Entry>, [term, vote]: [u64; 2]) {
        let hard_state = HardState { term, vote, ..HardState::default() };
        log.write(&[Change::Write(Write { number: 0, snapshot: None, entries, hard_state })]).unwrap();
    }

    fn contents(disk: &dyn Disk, name: &str) -> Vec<u8> {
        let mut bytes = vec![0; disk.size(name).unwrap() as usize];
        disk.read_uncached(name, 0, &mut bytes).unwrap();
        bytes
    }

    /// Damages the last frame that has this text.
    fn damage(disk: &dyn Disk, text: &str) {
        let at = contents(disk, LOG_FILE).windows(text.len()).rposition(|bytes| bytes == text.as_bytes()).unwrap();
        disk.open(LOG_FILE).unwrap().write(at as u64, b"#").unwrap();
    }

    fn repaired(disk: &dyn Disk, checkpoint: u64) -> Result<Log, Fault> {
        assert!(Log::open(disk).is_err_and(|fault| fault.is_corruption()));
        repair(disk, &|_| Ok((Index(checkpoint), Term(1))))?;
        Log::open(disk)
    }

    fn loss(term: u64, index: u64) -> Option<Loss> {
        Some(Loss::of_words([term, index]))
    }

    #[test]
    fn what_is_lost_depends_on_the_damage_and_the_checkpoint() {
        for (damaged, checkpoint, last, lost) in [
            ("entry 2", 2, 5, None),
            ("entry 2", 5, 5, None),
            ("entry 3", 1, 2, loss(1, 5)),
            ("entry 5", 1, 4, loss(1, u64::MAX)),
        ] {
            for has_peers in [true, false] {
                let disk = &*SimDisk::new("disk".into()).boot();
                five_entries(disk, has_peers);
                damage(disk, damaged);
                let before = contents(disk, LOG_FILE);
                let log = repaired(disk, checkpoint);
                if lost.is_some() && !has_peers {
                    assert!(log.is_err() && contents(disk, LOG_FILE) == before, "{damaged}");
                    continue;
                }
                let mut log = log.unwrap();
                assert_eq!((log.last.0, log.loss()), (Index(last), lost), "{damaged}");
                assert_eq!(log.recover().unwrap().entries.len() as u64, last - checkpoint);
                assert_eq!(contents(disk, DAMAGED_LOG), before);
            }
        }
    }

    #[test]
    fn a_vote_in_a_damaged_last_frame_survives_a_power_cut() {
        let disk = &*SimDisk::new("disk".into()).boot();
        let mut log = five_entries(disk, true);
        let unsynced = contents(disk, END_FILE);
        write(&mut log, Vec::new(), [2, 3]);
        disk.open(END_FILE).unwrap().write(0, &unsynced).unwrap();
        damage(disk, HARD_STATE);
        let hard_state = repaired(disk, 1).unwrap().recover().unwrap().hard_state;
        assert_eq!((hard_state.term, hard_state.vote), (2, 3));
    }

    #[test]
    fn a_loss_survives_damage_to_the_frame_that_has_recorded_it() {
        let disk = &*SimDisk::new("disk".into()).boot();
        five_entries(disk, true);
        damage(disk, "entry 3");
        let mut log = repaired(disk, 2).unwrap();
        log.recover().unwrap();
        log.protect(disk, Protection { keeps_copy: true, has_peers: true, loss: log.loss() }).unwrap();
        damage(disk, COMPACTED);
        assert_eq!(repaired(disk, 2).unwrap().loss(), loss(1, 5));
    }
}
