//! Chooses one of the servers' backups in a repository. This needs no cluster, so it knows only what the snapshots say.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::io::restic::Snapshot;
use cairn_model::rules::repository::is_id;
use cairn_worker::repository::Listing;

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
    /// The short id and the time of a newer one that would match, and is gone.
    pub lost: Option<(String, u64)>,
}

fn cluster_of(snapshot: &Snapshot) -> &str {
    snapshot.tag("name").split('-').nth(1).unwrap_or_default()
}

/// A restored cluster inherits the first half of its id.
fn lineage_of(snapshot: &Snapshot) -> String {
    format!("{:.8}", cluster_of(snapshot))
}

/// The short id and the time of the backup that its member had stored before this one.
fn previous_of(snapshot: &Snapshot) -> Option<(String, u64)> {
    let (id, at_ms) = snapshot.tag("previous").split_once('-').filter(|(id, _)| is_id(id))?;
    Some((id.into(), at_ms.parse().ok()?))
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
        match (all.pop(), listing.doubt()) {
            (Some(newest), Some(doubt)) if self.id.is_none() => Err(Fault::new(format!(
                "{doubt}, and may be a newer backup. To take that of {}, give --backup {}",
                time_text(newest.at_ms),
                newest.short_id()
            ))),
            (Some(newest), _) => Ok(Chosen { snapshot: newest.clone(), lost: self.lost_after(newest, listing) }),
            (None, _) => Err(Fault::new(
                "the repository has no such backup of a cluster; see: restic snapshots --tag cairn-cluster",
            )),
        }
    }

    fn is_old_enough(&self, at_ms: u64) -> bool {
        self.until_ms.is_none_or(|until_ms| at_ms <= until_ms)
    }

    /// Each snapshot names the one before it. Nothing names the last backup of a member.
    fn lost_after(&self, chosen: &Snapshot, listing: &Listing) -> Option<(String, u64)> {
        if self.id.is_some() {
            return None;
        }
        let related = listing.snapshots.iter().filter(|it| lineage_of(it) == lineage_of(chosen));
        let newer = related.filter_map(previous_of).filter(|(_, at_ms)| *at_ms > chosen.at_ms);
        let is_gone = |id: &String| listing.snapshots.iter().all(|snapshot| !snapshot.id.starts_with(id));
        newer.filter(|(id, at_ms)| self.is_old_enough(*at_ms) && is_gone(id)).max_by_key(|(_, at_ms)| *at_ms)
    }
}
