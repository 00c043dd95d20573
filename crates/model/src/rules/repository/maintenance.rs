//! The schedule of a repository's maintenance, for the backups of volumes and for those of servers.
//!
//! The stored data is divided into [`DATA_SHARES`] shares by the hashes of its files. Each day's maintenance reads the share
//! that was read longest ago, so all data is read in four weeks. After missed days it also reads the shares that are overdue.

use std::time::Duration;

use super::catalog::describe_missing;
use crate::limits::{DATA_SHARES, MAINTENANCE_OVERDUE, MAINTENANCE_PERIOD, MAINTENANCE_RETRY};
use crate::proto::v1::repository_damage::Remedy;
use crate::proto::v1::{BackupReport, Maintenance, MaintenanceMode, RepositoryDamage};
use crate::time::WallTime;

/// How a maintenance has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has done all that it could. It may have found damage.
    Finished,
    /// It was stopped, or lost with its machine. That says nothing about the repository.
    Interrupted,
    /// Why it has failed.
    Failed(String),
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl Maintenance {
    /// Of a repository that has just become known.
    #[doc(hidden)]
    pub fn first(now: WallTime) -> Self {
        Self { since_ms: now.0, due_ms: now.0.saturating_add(millis(MAINTENANCE_PERIOD)), ..Self::default() }
    }

    /// Whether the next maintenance should start. One that is more than a period away means that the clock was set back.
    #[doc(hidden)]
    pub fn is_due(&self, now: WallTime) -> bool {
        now.0 >= self.due_ms || self.due_ms - now.0 > 2 * millis(MAINTENANCE_PERIOD)
    }

    /// The shares that a maintenance reads.
    #[doc(hidden)]
    pub fn shares(&self, mode: MaintenanceMode, now: WallTime) -> Vec<u32> {
        let all = 0..DATA_SHARES;
        if mode != MaintenanceMode::Routine {
            return all.collect();
        }
        let oldest = all.clone().min_by_key(|share| self.read_at(*share, now));
        let cycle = millis(MAINTENANCE_PERIOD * DATA_SHARES);
        let is_overdue = |share: u32| now.0.saturating_sub(self.read_at(share, now).max(self.since_ms)) >= cycle;
        let is_damaged = |share: u32| self.damage.iter().any(|damage| damage.shares.contains(&share));
        all.filter(|share| Some(*share) == oldest || is_overdue(*share) || is_damaged(*share)).collect()
    }

    /// A time in the future counts as never, or that share would not be read until then.
    fn read_at(&self, share: u32, now: WallTime) -> u64 {
        self.read_ms.get(share as usize).copied().filter(|time| *time <= now.0).unwrap_or(0)
    }

    /// Records the end of a maintenance that began at `began`, and was to read `shares`.
    #[doc(hidden)]
    pub fn record(&mut self, shares: &[u32], report: &BackupReport, outcome: Outcome, [began, now]: [WallTime; 2]) {
        self.since_ms = self.since_ms.min(now.0);
        self.read_ms.resize(DATA_SHARES as usize, 0);
        for share in shares.iter().filter(|share| report.read_shares.contains(share)) {
            self.read_ms[*share as usize] = began.0;
        }
        if report.is_checked {
            let unread = shares.iter().copied().filter(|share| !report.read_shares.contains(share)).collect();
            self.checked_ms = began.0;
            self.damage = report.damage.clone().map(|damage| RepositoryDamage { shares: unread, ..damage });
        } else if let Some(damage) = &report.damage {
            self.note_damage(damage);
        }
        self.due_ms = now.0.saturating_add(millis(MAINTENANCE_RETRY));
        match outcome {
            Outcome::Finished => {
                self.failure.clear();
                self.due_ms = self.due_ms.max(began.0.saturating_add(millis(MAINTENANCE_PERIOD)));
            }
            Outcome::Interrupted => {}
            Outcome::Failed(why) => self.failure = why,
        }
    }

    /// Records damage that a restore, a backup or an unfinished check has met. It may be in any share.
    #[doc(hidden)]
    pub fn note_damage(&mut self, damage: &RepositoryDamage) {
        self.damage.get_or_insert_with(|| RepositoryDamage { shares: (0..DATA_SHARES).collect(), ..damage.clone() });
    }

    /// The time since which all data has been read and found whole. It covers the backups that were stored before it.
    #[doc(hidden)]
    pub fn verified_ms(&self) -> Option<u64> {
        if self.damage.is_some() || self.read_ms.len() < DATA_SHARES as usize {
            return None;
        }
        self.read_ms.iter().copied().min().filter(|time| *time > 0)
    }

    /// Like [`Self::problem`], but only if some backups may not restore.
    #[doc(hidden)]
    pub fn loss(&self, command: &str) -> Option<String> {
        match (&self.damage, &self.missing) {
            (Some(damage), _) => Some(describe_damage(damage, command)),
            (None, Some(missing)) => Some(describe_missing(missing, command)),
            (None, None) => None,
        }
    }

    /// What is wrong, as the end of a sentence about the repository. `command` starts its maintenance.
    #[doc(hidden)]
    pub fn problem(&self, command: &str, now: WallTime) -> Option<String> {
        let failure = &self.failure;
        match self.loss(command) {
            Some(loss) if failure.is_empty() => return Some(loss),
            // The remedy of the loss is a maintenance too, and would fail in the same way.
            Some(loss) => return Some(format!("{loss}. But the last maintenance has failed: {failure}")),
            None if failure.is_empty() => {}
            None => return Some(format!("has a failed maintenance: {failure}. To try now: {command}")),
        }
        let unchecked = now.0.saturating_sub(self.checked_ms.max(self.since_ms));
        if unchecked >= millis(MAINTENANCE_OVERDUE) {
            let days = unchecked / millis(MAINTENANCE_PERIOD);
            return Some(format!("has not been checked for {days} days. To try now: {command}"));
        }
        None
    }
}

/// Damage and its remedy, as the end of a sentence about the repository. `command` starts its maintenance.
pub fn describe_damage(damage: &RepositoryDamage, command: &str) -> String {
    const DEPENDS: &str = "New backups may depend on the damaged data";
    let remedy = match damage.remedy() {
        Remedy::Repair => format!("{DEPENDS}. To take it out, which deletes no backup: {command} --repair"),
        Remedy::BackUp => format!(
            "Some backups lack data. New backups are whole, and may heal those. Take one, and then delete those that \
             still cannot be restored: {command} --delete-damaged"
        ),
        Remedy::DeleteDamaged => format!(
            "{DEPENDS}. To delete it, with the backups that cannot be restored: {command} --delete-damaged. With restic \
             0.17 or later, --repair keeps those backups"
        ),
        Remedy::ByHand if damage.files.is_empty() => {
            format!("The rest is in snapshots of other clients. Run restic check, repair those, and then: {command}")
        }
        Remedy::ByHand => format!(
            "restic cannot delete {}. Delete that from the repository's storage, and then: {command} --repair",
            damage.files.join(", ")
        ),
    };
    format!("is damaged: {}. {remedy}", damage.finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3_600_000;

    fn run(state: &mut Maintenance, mode: MaintenanceMode, now: u64, damaged: Option<u32>) -> Vec<u32> {
        let now = WallTime(now);
        let shares = state.shares(mode, now);
        let is_damaged = damaged.is_some_and(|share| shares.contains(&share));
        let report = BackupReport {
            read_shares: if is_damaged { Vec::new() } else { shares.clone() },
            is_checked: true,
            damage: is_damaged.then(RepositoryDamage::default),
            ..BackupReport::default()
        };
        state.record(&shares, &report, Outcome::Finished, [now; 2]);
        shares
    }

    #[test]
    fn all_data_is_read_within_a_month_whichever_days_are_missed() {
        for missed in [0..0, 3..9, 20..27, 40..41] {
            let mut state = Maintenance::first(WallTime(DAY));
            let mut last_read = [1; DATA_SHARES as usize];
            for day in (2..100).filter(|day| !missed.contains(day)) {
                assert!(state.is_due(WallTime(day * DAY)));
                let shares = run(&mut state, MaintenanceMode::Routine, day * DAY, None);
                assert!(!state.is_due(WallTime(day * DAY + DAY - 1)));
                assert!(shares.len() == 1 || !missed.is_empty(), "day {day}: {shares:?}");
                shares.iter().for_each(|share| last_read[*share as usize] = day);
                assert!(last_read.iter().all(|read| day - read < 28), "day {day}: {last_read:?}");
            }
            assert_eq!(state.verified_ms(), last_read.iter().min().map(|day| day * DAY));
        }
    }

    #[test]
    fn damage_stays_until_its_share_is_read_whole() {
        let mut state = Maintenance::first(WallTime(DAY));
        run(&mut state, MaintenanceMode::ReadAll, DAY, Some(17));
        run(&mut state, MaintenanceMode::Routine, 2 * DAY, Some(17));
        assert!(state.problem("maintain", WallTime(2 * DAY)).is_some_and(|text| text.ends_with("maintain --repair")));
        assert_eq!(state.verified_ms(), None);
        run(&mut state, MaintenanceMode::Routine, 3 * DAY, None);
        assert_eq!((state.problem("", WallTime(3 * DAY)), state.verified_ms()), (None, Some(3 * DAY)));
    }

    #[test]
    fn a_clock_that_was_ahead_postpones_nothing() {
        let mut state = Maintenance::first(WallTime(DAY));
        assert_eq!(run(&mut state, MaintenanceMode::Routine, 2 * DAY, None), [0]);
        run(&mut state, MaintenanceMode::ReadAll, 900 * DAY, None);
        assert!(state.is_due(WallTime(3 * DAY)));
        assert_eq!(run(&mut state, MaintenanceMode::Routine, 3 * DAY, None), [0]);
        assert_eq!(run(&mut state, MaintenanceMode::Routine, 4 * DAY, None), [1]);
    }
}
