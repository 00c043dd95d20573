//! The states of a place, and what the leader does in each. A place is one of the numbered slots of a service.
//!
//! | state | the leader | next |
//! |---|---|---|
//! | vacant | begins an instance | starting |
//! | awaited | waits for a worker that an outage has cut off | serving, vacant |
//! | fenced | waits until the instance that may still run there has ended | outdated, serving, vacant |
//! | starting | keeps the predecessor, if there is one | proving, unplaced, outdated |
//! | unplaced | stops the predecessor first, if that makes room | starting |
//! | proving | keeps a healthy predecessor, which takes the address back if the successor fails | serving, starting |
//! | serving | retires all other instances | outdated, starting, awaited, fenced, vacant |
//! | outdated | begins a successor when it is this place's turn, and that has room | starting |

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::UPDATE_FAILURES;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Exit, Replacement};
use cairn_model::rules::service::has_old_files;
use cairn_model::time::ClusterTime;
use cairn_state::{scheduling, service, task};

use super::decide::Decision;
use super::fit::{self, Room, Way};
use super::prepare::Readiness;
use super::view::{Cluster, Seen, ServiceView, Version, is_port_refusal};

/// How long a place may be without a healthy instance before the replacements that wait for it count as blocked, unless
/// the deadline is shorter.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// The state of a place. An instance is *right* if nothing calls for its replacement.
#[derive(Clone, Copy)]
enum Place<'a> {
    Vacant,
    Awaited {
        missing: &'a Seen,
    },
    /// An instance that must be the only one has not ended.
    Fenced {
        holder: &'a Seen,
    },
    /// A right instance is not healthy yet.
    Starting {
        successor: &'a Seen,
        old: Option<&'a Seen>,
    },
    /// A right instance was to start beside the old one, and has found no worker.
    Unplaced {
        successor: &'a Seen,
        old: &'a Seen,
    },
    /// A right instance is healthy, but not for `min_healthy` yet.
    Proving {
        kept: &'a Seen,
        old: Option<&'a Seen>,
    },
    Serving {
        kept: &'a Seen,
    },
    /// No instance is right, and this one runs.
    Outdated {
        old: &'a Seen,
    },
}

impl<'a> Place<'a> {
    /// The instance that is to serve for now.
    fn relies_on(self) -> Option<&'a Seen> {
        match self {
            Self::Serving { kept } | Self::Proving { kept, .. } => Some(kept),
            Self::Unplaced { old, .. } | Self::Outdated { old } => Some(old),
            Self::Starting { old, .. } => old,
            Self::Vacant | Self::Awaited { .. } | Self::Fenced { .. } => None,
        }
    }
}

/// A running instance that is to be replaced.
pub(super) struct Move<'a> {
    pub(super) old: &'a Seen,
    version: Version,
    /// A successor that was to start beside it, and has found no worker.
    pub(super) stuck: Option<&'a Seen>,
}

/// How many places have no instance yet that may be relied on.
#[derive(Default)]
pub(super) struct Progress {
    /// Their instance is not healthy.
    pub(super) unhealthy: u32,
    /// Of those, the ones whose predecessor still runs.
    moving: u32,
    /// Their instance is healthy, but not for `min_healthy` yet.
    unproven: u32,
    /// One of those has yet to start its actors. Further instances would compete for a singleton that it gives up.
    awaits_actor_trial: bool,
    /// One that has been without a healthy instance for long.
    stalled: Option<u32>,
    /// A successor has found no worker.
    pub(super) lacks_room: bool,
}

/// Why a lost instance keeps its place from every other, if it does for longer than a lease.
pub(super) fn fence(cluster: &Cluster<'_>, seen: &Seen) -> Option<String> {
    let (name, worker) = (seen.name(), cluster.title(seen.worker));
    match () {
        () if !seen.is_silent() || !service::is_single(&seen.task) => None,
        () if service::lasts(&seen.task) => {
            Some(format!("{name} waits for worker {worker}, which is unreachable and has its volume"))
        }
        () if task::disconnect(&seen.task).is_zero() => None,
        () => {
            Some(format!("{name} may still run on the unreachable worker {worker}, until its `disconnect` has passed"))
        }
    }
}

impl<'a> ServiceView<'a> {
    fn is_right(&self, seen: &Seen, version: Version) -> bool {
        (seen.is_newest || version == Version::Good) && !seen.must_leave() && !self.is_outdated(seen)
    }

    /// Whether a place has a proven instance of the newest version.
    pub(super) fn is_done(&self, place: u32) -> bool {
        self.in_place(place).any(|seen| seen.counts() && seen.is_newest && self.is_proven(seen))
    }

    fn state(&'a self, place: u32, version: Version) -> Result<Place<'a>, Fault> {
        let (right, wrong): (Vec<&Seen>, Vec<&Seen>) =
            self.in_place(place).filter(|seen| seen.counts()).partition(|seen| self.is_right(seen, version));
        let old = wrong
            .into_iter()
            .filter(|seen| seen.worker > 0)
            .min_by_key(|seen| (!seen.is_healthy(), self.is_rejected(seen)));
        // The older of two stays, without a restart. But tasks were placed as if one that was silent had ended.
        let has_rules = |seen: &Seen| scheduling::of(&seen.task).affinities.iter().any(|rule| rule.is_required());
        let healthy = right.iter().copied().filter(|seen| seen.is_healthy());
        let kept = healthy.reduce(|older, newer| if has_rules(newer) { newer } else { older });
        let is_blameless = |(_, exit): (u64, &Exit)| is_port_refusal(exit) || exit.reason() == Reason::Lost;
        let is_unplaced = |seen: &Seen| seen.worker == 0 && seen.exits().all(is_blameless);
        Ok(match (kept, right.first().copied(), old) {
            (Some(kept), ..) if self.is_proven(kept) => Place::Serving { kept },
            (Some(kept), _, old) => Place::Proving { kept, old },
            (None, Some(successor), Some(old)) if is_unplaced(successor) => Place::Unplaced { successor, old },
            (None, Some(successor), old) => Place::Starting { successor, old },
            (None, None, Some(old)) => Place::Outdated { old },
            (None, None, None) if let Some(missing) = self.awaited(place) => Place::Awaited { missing },
            (None, None, None) => {
                // A single instance ends with its lease or stays with its volume, however silent its worker is.
                let is_single = self.update.stops_first || service::is_single(&self.prototype(version, place)?);
                let holds = |seen: &&Seen| {
                    // Before format 7, a pending VM may yet be assigned, and rename the disk that its successor has named.
                    let may_run = seen.worker > 0 || !self.cluster.has_rollouts() && service::has_volume(&seen.task);
                    may_run && (service::is_single(&seen.task) || is_single && !seen.is_silent())
                };
                self.in_place(place).find(holds).map_or(Place::Vacant, |holder| Place::Fenced { holder })
            }
        })
    }

    /// Whether there are surplus instances, and a wanted place is empty for lack of room.
    pub(super) fn is_crowded(&self, room: &mut Room<'_>) -> Result<bool, Fault> {
        let (wanted, surplus): (Vec<&Seen>, Vec<&Seen>) =
            self.instances.iter().filter(|seen| seen.counts()).partition(|it| self.wanted.contains(&it.instance.place));
        let is_empty =
            |seen: &&Seen| self.in_place(seen.instance.place).all(|it| it.worker == 0 && it.instance.reserved_on == 0);
        for seen in wanted.into_iter().filter(|_| !surplus.is_empty()).filter(is_empty) {
            if room.lacks(&seen.task)?.is_none() && room.obstacle(seen.instance.place, &seen.task)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The instance of a place that is not replaced yet after an outage: the first workers to return would get all
    /// instances. An operator's update, restart or lower count ends the wait.
    fn awaited(&self, place: u32) -> Option<&Seen> {
        let missing = self.in_place(place).filter(|seen| seen.may_return()).last()?;
        let is_surplus = |seen: &Seen| seen.is_wanted() && !self.wanted.contains(&seen.instance.place);
        let is_awaited = service::is_awaited(self.cluster.head, self.cluster.worker(missing.worker)?, self.cluster.now)
            && !service::is_single(&missing.task)
            && !self.may_roll_back
            && missing.task.id > self.job.restart_up_to
            && (self.is_on_all_workers() || !self.instances.iter().any(is_surplus));
        is_awaited.then_some(missing)
    }
}

impl<'a> Decision<'a> {
    /// Does what needs no room in one place, and returns the running instance that is to be replaced, if any.
    pub(super) fn settle(
        &mut self,
        place: u32,
        version: Version,
        may_begin: bool,
        progress: &mut Progress,
    ) -> Result<Option<Move<'a>>, Fault> {
        let view = self.view;
        let state = view.state(place, version)?;
        let is = |seen: &Seen, other: Option<&Seen>| other.is_some_and(|other| other.task.id == seen.task.id);
        let is_surplus = |seen: &&Seen| match state {
            Place::Serving { kept } => !is(seen, Some(kept)) && !view.backs_untried(seen, kept),
            Place::Proving { kept, .. } => {
                let is_fallback = seen.is_healthy() || view.awaits_actor_trial(kept);
                !is(seen, Some(kept)) && (view.is_right(seen, version) || !is_fallback)
            }
            Place::Starting { old, .. } => !view.is_right(seen, version) && !is(seen, old),
            Place::Unplaced { old, .. } => !view.is_right(seen, version) && !is(seen, Some(old)),
            Place::Outdated { old } => may_begin && !is(seen, Some(old)),
            Place::Vacant | Place::Awaited { .. } | Place::Fenced { .. } => may_begin,
        };
        for seen in view.in_place(place).filter(|seen| seen.counts()).filter(is_surplus) {
            // While the place relies on an instance on trial, another version may turn out to be the sound one.
            let rival =
                state.relies_on().filter(|it| seen.is_healthy() && it.instance.version != seen.instance.version);
            if rival.is_none_or(|rival| self.is_due(view.proven_at(rival))) {
                self.retire(seen);
            }
        }
        match state {
            // It stays while the newest version is held back, and no other place may count on it.
            Place::Serving { kept } if view.is_untried(kept) => progress.unproven += 1,
            Place::Serving { .. } => {}
            Place::Proving { kept, old } => {
                self.is_due(view.proven_at(kept));
                progress.unproven += 1;
                progress.awaits_actor_trial |= view.awaits_actor_trial(kept);
                self.note_trouble(kept, old, progress);
            }
            Place::Starting { successor, old: None } if view.awaits_shrinking(successor) => {}
            Place::Starting { successor, old } => {
                progress.unhealthy += 1;
                progress.moving += u32::from(old.is_some());
                self.note_trouble(successor, old, progress);
            }
            Place::Unplaced { successor, old } => return Ok(Some(Move { old, version, stuck: Some(successor) })),
            Place::Outdated { old } if may_begin => return Ok(Some(Move { old, version, stuck: None })),
            Place::Outdated { old } => self.note_kept(old, progress),
            Place::Awaited { missing } => {
                progress.unhealthy += 1;
                let (name, worker) = (missing.name(), self.view.cluster.title(missing.worker));
                self.blocked.get_or_insert(format!(
                    "{name} waits for worker {worker}, for at most a minute after the cluster's outage"
                ));
            }
            Place::Fenced { holder } => {
                progress.unhealthy += 1;
                if let Some(why) = fence(self.view.cluster, holder) {
                    progress.stalled.get_or_insert(place);
                    self.blocked.get_or_insert(why);
                }
            }
            Place::Vacant if !may_begin => {}
            Place::Vacant => {
                progress.unhealthy += 1;
                match fit::beyond_limits(view.cluster, &view.prototype(version, place)?)? {
                    Some(why) => drop(self.blocked.get_or_insert(format!("{}/{place}: {why}", view.job.name))),
                    None => self.begin(place, version),
                }
            }
        }
        Ok(None)
    }

    fn begin(&mut self, place: u32, version: Version) {
        match version {
            Version::Newest => self.change.begin.push(place),
            Version::Good => self.change.begin_good.push(place),
        }
    }

    /// Notes a successor that has been unhealthy for long, or keeps failing before it is proven.
    fn note_trouble(&mut self, successor: &Seen, old: Option<&Seen>, progress: &mut Progress) {
        let view = self.view;
        let deadline = Some(Duration::from_millis(view.update.deadline_ms)).filter(|deadline| !deadline.is_zero());
        let patience =
            deadline.map_or(STALLED_AFTER, |deadline| deadline.min(STALLED_AFTER)) + successor.start_period();
        let is_long_ago = |at_ms| view.cluster.now >= ClusterTime(at_ms) + patience;
        let since_ms = successor.task.submitted_ms.max(successor.instance.health_since_ms);
        let failures_max = if is_long_ago(successor.task.submitted_ms) { 1 } else { UPDATE_FAILURES };
        let is_failing = view.is_on_trial(successor) && successor.failures() >= failures_max;
        if is_failing || !successor.is_healthy() && is_long_ago(since_ms) {
            progress.stalled.get_or_insert(successor.instance.place);
            if let Some(old) = old.filter(|_| !view.may_roll_back) {
                let how = if is_failing { "stay" } else { "get" };
                let cause = if has_old_files(&old.task) { " with the changed templates" } else { "" };
                self.blocked
                    .get_or_insert(format!("{} stays, since its successor does not {how} healthy{cause}", old.name()));
            }
        }
    }

    /// Begins a replacement if it is its turn and its successor has room.
    pub(super) fn replace(
        &mut self,
        one: &Move<'_>,
        room: &mut Room<'_>,
        progress: &mut Progress,
    ) -> Result<(), Fault> {
        let (view, Move { old, version, stuck }) = (self.view, one);
        if old.must_leave() && old.task.options.as_ref().is_some_and(|options| options.guest.is_some()) {
            // A drain powers a VM off, although it can start nowhere else.
            self.retire(old);
            return Ok(());
        }
        let parallel = view.update.parallel.max(1);
        let busy = progress.unhealthy + progress.unproven;
        let busy_beside = match () {
            () if old.must_leave() => progress.moving,
            // The old instances keep running meanwhile, so the default `min_healthy` need not slow the update down.
            () if view.update.min_healthy_ms.is_none() && !progress.awaits_actor_trial => progress.unhealthy,
            () => busy,
        };
        // An instance that serves nothing is no loss, and may need the others' new version to become healthy.
        let is_turn = |busy: u32| busy < parallel || !old.is_healthy();
        if stuck.is_none() && !is_turn(busy_beside) {
            self.note_stalled(old, progress);
            return Ok(());
        }
        let new = view.prototype(*version, old.instance.place)?;
        let has_begun = match room.replace(old, &new)? {
            Way::Beside => {
                if stuck.is_none() {
                    self.begin(old.instance.place, *version);
                }
                true
            }
            Way::After(worker) if is_turn(busy) => {
                match self.preparations.require(&new, *version, worker) {
                    Readiness::Ready => {
                        stuck.iter().for_each(|stuck| self.retire(stuck));
                        self.replace_after(old, *version, worker);
                    }
                    Readiness::UnderWay => {}
                    Readiness::Failing(why) => {
                        self.blocked.get_or_insert(format!("{} stays, and has no successor: {why}", old.name()));
                    }
                }
                true
            }
            Way::After(_) => {
                self.note_stalled(old, progress);
                false
            }
            Way::Soon => false,
            Way::Blocked(why) => {
                progress.lacks_room |= room.lacks(&new)?.is_none();
                let verb = if old.must_leave() { "moved" } else { "replaced" };
                let worker = view.cluster.title(old.worker);
                let text = format!("{} stays on worker {worker}, and cannot be {verb}: {why}", old.name());
                self.blocked.get_or_insert(text);
                false
            }
        };
        if has_begun || stuck.is_some() {
            progress.unhealthy += 1;
            progress.moving += 1;
        } else {
            self.note_kept(old, progress);
        }
        Ok(())
    }

    /// Counts an outdated instance that stays for now, if it cannot be relied on.
    fn note_kept(&mut self, old: &Seen, progress: &mut Progress) {
        if !old.is_healthy() {
            progress.unhealthy += 1;
        } else if !self.is_due(self.view.proven_at(old)) {
            progress.unproven += 1;
        }
    }

    /// Says what a replacement waits for, if no deadline will end the wait.
    fn note_stalled(&mut self, old: &Seen, progress: &Progress) {
        if let Some(place) = progress.stalled.filter(|_| !self.view.may_roll_back) {
            let (name, job) = (old.name(), &self.view.job.name);
            let text =
                format!("{name} is replaced only when {job}/{place} is healthy, or with a higher update.parallel");
            self.blocked.get_or_insert(text);
        }
    }

    fn replace_after(&mut self, old: &Seen, version: Version, worker: u64) {
        match self.view.cluster.has_rollouts() {
            true => {
                self.change.replace.push(Replacement { task: old.task.id, worker, is_good: version == Version::Good })
            }
            // Earlier formats have no reservations. The fit was checked, but another task may take the room.
            false => self.retire(old),
        }
    }
}
