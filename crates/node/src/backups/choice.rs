//! Chooses one of the servers' backups in a repository. This needs no cluster, so it knows only what the snapshots say.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::io::restic::Snapshot;
use cairn_worker::repository::Listing;

use super::gaps;
use super::gaps::Gap;
use super::repository::TAG;

/// What the operator has asked for. Without any of these, it is the newest backup.
#[derive(Default)]
pub struct Wanted {
    /// The last backup up to this time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// The beginning of a snapshot's id.
    pub id: Option<String>,
    /// The id of a cluster.
    pub cluster: Option<String>,
}

/// A backup that matches.
pub struct Chosen {
    /// Its snapshot.
    pub snapshot: Snapshot,
    /// Why the operator may have meant another.
    pub warnings: Vec<String>,
}

fn cluster_of(snapshot: &Snapshot) -> &str {
    snapshot.tag("name").split('-').nth(1).unwrap_or_default()
}

/// A restored cluster inherits the first half of its id.
fn lineage_of(snapshot: &Snapshot) -> String {
    format!("{:.8}", cluster_of(snapshot))
}

impl Wanted {
    /// The newest backup that matches. `time_text` formats a time for errors.
    ///
    /// # Errors
    /// None matches, or only the operator can choose: a new, empty cluster may have written to the repository too.
    pub fn choose(&self, listing: &Listing, time_text: fn(u64) -> String) -> Result<Chosen, Fault> {
        let mut all = Vec::from_iter(listing.snapshots.iter().filter(|snapshot| snapshot.has_tag(TAG)));
        all.retain(|it| self.id.as_ref().is_none_or(|id| it.id.starts_with(&id.to_lowercase())));
        if let (Some(id), 2..) = (&self.id, all.len()) {
            return Err(Fault::new(format!("{} backups have an id that begins with {id}", all.len())));
        }
        all.retain(|it| self.is_old_enough(it.at_ms) && self.cluster.as_ref().is_none_or(|id| cluster_of(it) == id));

        let newest_of_each = BTreeMap::from_iter(all.iter().map(|it| (lineage_of(it), it)));
        if newest_of_each.len() > 1 {
            let each =
                newest_of_each.values().map(|it| format!("{} (last at {})", cluster_of(it), time_text(it.at_ms)));
            return Err(Fault::new(format!(
                "the repository has backups of several clusters; give --cluster one of {}",
                Vec::from_iter(each).join(", ").replace(char::is_control, " ")
            )));
        }
        match (all.last().copied(), listing.doubt()) {
            (Some(newest), Some(doubt)) if self.id.is_none() => Err(Fault::new(format!(
                "{doubt}, and may be a newer backup. To take that of {}, give --backup {}",
                time_text(newest.at_ms),
                newest.short_id()
            ))),
            (Some(newest), _) => {
                let warnings = [self.loss(newest, listing, time_text), rival(newest, &all, time_text)];
                Ok(Chosen { snapshot: newest.clone(), warnings: warnings.into_iter().flatten().collect() })
            }
            (None, _) => Err(Fault::new(
                "the repository has no such backup of a cluster; see: restic snapshots --tag cairn-cluster",
            )),
        }
    }

    fn is_old_enough(&self, at_ms: u64) -> bool {
        self.until_ms.is_none_or(|until_ms| at_ms <= until_ms)
    }

    /// Warns if a backup is gone that may have matched, and is newer than the chosen one.
    fn loss(&self, chosen: &Snapshot, listing: &Listing, time_text: fn(u64) -> String) -> Option<String> {
        let may_match = |gap: &Gap<'_>| {
            let is_of_cluster = self.cluster.as_ref().is_none_or(|id| cluster_of(gap.before) == id);
            let is_related = is_of_cluster && lineage_of(gap.before) == lineage_of(chosen);
            self.id.is_none() && is_related && gap.lost.at_ms > chosen.at_ms && self.is_old_enough(gap.before.at_ms)
        };
        let Gap { before, lost } = gaps::find(listing).into_iter().find(may_match)?;
        Some(format!(
            "the backup {} of {} is gone, and perhaps others since {}; so this may be an older one than you have asked for",
            lost.id,
            time_text(lost.at_ms),
            time_text(before.at_ms)
        ))
    }
}

/// Warns if a restored cluster has run beside its original, as in a rehearsal. `all` are the backups that match.
fn rival(chosen: &Snapshot, all: &[&Snapshot], time_text: fn(u64) -> String) -> Option<String> {
    let first = all.iter().find(|it| cluster_of(it) == cluster_of(chosen))?;
    let other = all.iter().rfind(|it| cluster_of(it) != cluster_of(chosen) && it.at_ms > first.at_ms)?;
    let text = format!(
        "this backup is of the cluster {}, and the cluster {} has run beside that, with a last backup at {}; --cluster \
         chooses one",
        cluster_of(chosen),
        cluster_of(other),
        time_text(other.at_ms)
    );
    Some(text.replace(char::is_control, " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each backup has its time as its id.
    fn warnings(backups: &[(&str, u64, u64)], wanted: &Wanted) -> Vec<String> {
        let snapshot = |(cluster, at_ms, previous): &(&str, u64, u64)| Snapshot {
            id: format!("{at_ms:08}"),
            host: format!("cairn-aaaaaaaa{cluster}-1"),
            at_ms: *at_ms,
            tags: vec![
                TAG.into(),
                format!("name=cairn-aaaaaaaa{cluster}-1-x"),
                format!("previous={previous:08}-{previous}"),
            ],
            original: None,
        };
        let listing = Listing { snapshots: backups.iter().map(snapshot).collect(), unreadable: Vec::new() };
        wanted.choose(&listing, |at_ms| at_ms.to_string()).unwrap().warnings
    }

    #[test]
    fn a_gap_is_named_only_if_it_may_have_had_the_wanted_backup() {
        // Those of 20 and 30 are lost, and that of 5 has expired.
        let backups = [("a", 10, 5), ("a", 40, 30), ("a", 50, 40)];
        let count = |until_ms| warnings(&backups, &Wanted { until_ms, ..Wanted::default() }).len();
        assert_eq!([Some(25), Some(35), Some(45), None].map(count), [1, 1, 0, 0]);
    }

    #[test]
    fn a_restored_cluster_is_named_only_if_it_has_run_beside_its_original() {
        let in_turn = [("a", 10, 5), ("b", 40, 30)];
        assert_eq!(warnings(&in_turn, &Wanted::default()), [""; 0]);
        assert_eq!(warnings(&in_turn, &Wanted { cluster: Some("aaaaaaaaa".into()), ..Wanted::default() }), [""; 0]);
        let side_by_side = [("b", 10, 0), ("a", 20, 0), ("b", 30, 10)];
        assert!(warnings(&side_by_side, &Wanted::default())[0].contains("aaaaaaaaa has run beside"));
    }
}
