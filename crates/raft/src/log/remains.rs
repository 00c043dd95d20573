//! The entries that are intact in a damaged log, but that its repair has left out because an earlier one is lost.

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, Term};
use cairn_model::io::Disk;
use raft::eraftpb::Entry;

use super::{DAMAGED_LOG, Log, safeguards};
use crate::codec;
use crate::journal::remains::runs;

/// Stretches of entries, the oldest first. The entries of each have followed each other in the log.
#[derive(Debug, Default)]
pub(crate) struct Remains(Vec<Vec<Entry>>);

impl Remains {
    /// The entries that are known to follow this one, up to `bytes_max` but at least one.
    pub(crate) fn following(&self, (index, term): (Index, Term), bytes_max: u64) -> Vec<Entry> {
        for stretch in self.0.iter().rev() {
            let Some(at) = stretch.iter().position(|entry| entry.index - 1 == index.0) else { continue };
            // If the stretch begins here, equal terms prove that one leader has appended the one after the other.
            if stretch[at.saturating_sub(1)].term == term.0 {
                let mut entries = stretch[at..].to_vec();
                raft::util::limit_size(&mut entries, Some(bytes_max));
                return entries;
            }
        }
        Vec::new()
    }
}

impl Log {
    /// Reads the remains from the damaged file, if this log has a loss.
    pub(crate) fn remains(&self, disk: &dyn Disk) -> Result<Remains, Fault> {
        let what = || format!("read {DAMAGED_LOG} in {}", disk.describe());
        if !self.has_loss() || !safeguards::exists(disk, DAMAGED_LOG).context(what)? {
            return Ok(Remains::default());
        }
        let mut stretches = Vec::new();
        for run in runs(&disk.open(DAMAGED_LOG).context(what)?, self.journal.salt()).context(what)? {
            let records = run.numbered.range(self.last.0.0..);
            let entries = records.filter_map(|(index, record)| codec::entry_of_record(Index(*index), record).ok());
            let entries = Vec::from_iter(entries);
            stretches.extend(entries.chunk_by(|one, next| one.index + 1 == next.index).map(<[Entry]>::to_vec));
        }
        Ok(Remains(stretches))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_follow_only_their_own_predecessor() {
        let stretch = [(5, 2), (6, 2), (7, 4)].map(|(index, term)| Entry { index, term, ..Entry::default() });
        let remains = Remains(vec![stretch.into()]);
        for (index, term, following) in [(3, 2, 0), (4, 2, 3), (4, 1, 0), (6, 2, 1), (6, 3, 0), (6, 4, 0), (7, 4, 0)] {
            let entries = remains.following((Index(index), Term(term)), u64::MAX);
            assert_eq!(entries.len(), following, "after {index} of term {term}");
        }
        assert_eq!(remains.following((Index(4), Term(2)), 0).len(), 1);
    }
}
