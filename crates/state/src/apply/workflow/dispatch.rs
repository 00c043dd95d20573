//! Gives due runs to the hosts that have room. It is the same for workflow hosts and for the members' invokers.
//!
//! ```text
//!   due ──(a host has room)──► assigned ──(the host has no room after all)──┐
//!    └──(none has)──► queue ◄───────────────────────────────────────────────┘
//! ```
//!
//! Only a host knows its room. It gets any number of a workflow's runs until it gives one back, and from then on as many as
//! it asks for. So a cluster below its capacity pays nothing for this.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{HostRoom, Run};
use cairn_model::rules::format;
use cairn_model::rules::workflow::is_on_trial;

use super::host::{drain, fence};
use super::run::{self, put, take_listed};
use crate::apply::Apply;
pub(super) use crate::rows::workflow::dispatch::Preference;
use crate::rows::workflow::dispatch::{
    choose, has_taker, is_unversioned, needs_room, queues, room_key, wanted_version,
};
use crate::rows::workflow::host::{find, served_row};
use crate::rows::workflow::object::is_deployed;
use crate::schema::{DueKey, HOST_ROOMS, RUNS, RoomKey, RunKey, SERVED_VERSIONS};
use crate::storage::{OwnedRow, Range};

/// Assigns a run to a host that serves its version, speaks its protocol and has room. Without one, the run waits.
pub(crate) fn place(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    // One invoker orders all trials.
    let is_tried = is_deployed(run) && is_on_trial(run);
    place_with(apply, run, if is_tried { Preference::First } else { Preference::Next })
}

pub(super) fn place_with(apply: &mut Apply<'_>, run: &mut Run, preference: Preference) -> Result<(), Fault> {
    run.host = 0;
    run.blocked.clear();
    let version = wanted_version(&apply.rows, run)?;
    let mut served = served_row(&apply.rows, version)?.unwrap_or_default();
    let chosen = choose((&apply.head, &apply.rows), run, version, (served.hosts, served.last), preference)?;
    let Some(choice) = chosen else {
        if run.due_since_ms == 0 && apply.has(format::RUN_QUEUES) {
            run.due_since_ms = run::steady(apply).0.max(1);
        }
        return Ok(());
    };
    served.last = choice.host;
    SERVED_VERSIONS.put(&mut apply.rows, version.key(), &served)?;
    if let Some(room) = choice.room {
        HOST_ROOMS.put(&mut apply.rows, room_key(run, choice.host), &(room - 1))?;
    }
    if is_unversioned(run) {
        run.version = version.number;
    }
    if is_deployed(run) && !needs_room(run) {
        run.due_since_ms = 0;
    }
    run.host = choice.host;
    if run.fence == 0 {
        // No handler has seen this journal yet.
        run.protocol = choice.protocol;
        run.has_large_limits = run::has_large_runs(apply)
            && !is_deployed(run)
            && find(&apply.rows, run.host)?.is_some_and(|host| host.has_large_limits);
    }
    if apply.has(format::SUSPICION) && is_deployed(run) {
        run.placed_index = apply.head.applied_index + 1;
    }
    fence(apply, run);
    Ok(())
}

/// Takes a run back from its host, which either has no room for it, or stops. Its handler has `seen` so many entries.
pub(super) fn release(apply: &mut Apply<'_>, run: &mut Run, lacks_room: bool, seen: u64) -> Result<(), Fault> {
    if lacks_room {
        sometimes!("a host without room gave a run back");
        HOST_ROOMS.put(&mut apply.rows, room_key(run, run.host), &0)?;
        run.waits_for.clear();
        if !is_deployed(run) {
            run.idle = seen >= run.entries;
        }
    } else {
        sometimes!("a stopping host released a run");
        drain(apply, run.host)?;
    }
    place(apply, run)
}

/// Notes how many runs a host asks for.
pub(super) fn set_room(apply: &mut Apply<'_>, host: u64, room: &HostRoom) -> Result<(), Fault> {
    let key = RoomKey { host, deployment: room.deployment, workflow: &room.workflow };
    match room.runs {
        // Only a run that is given back adds a row, which bounds their number.
        _ if !HOST_ROOMS.contains(&apply.rows, key)? => Ok(()),
        Some(runs) => HOST_ROOMS.put(&mut apply.rows, key, &runs),
        None => HOST_ROOMS.remove(&mut apply.rows, key).map(drop),
    }
}

/// Assigns up to `most` waiting runs, and returns their number. Queues may share a host's room, so the oldest run of all
/// goes first.
pub(super) fn place_waiting(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let mut heads = BTreeMap::new();
    for queue in queues(&apply.rows)? {
        note_head(apply, &mut heads, queue)?;
    }
    let mut placed = 0;
    while placed < most
        && let Some((_, (first, queue))) = heads.pop_first()
    {
        if let Some(run) = RUNS.get(&apply.rows, &first.value)?
            && !has_taker(&apply.head, &apply.rows, &run)?
        {
            continue;
        }
        placed += 1;
        if let Some(mut run) = take_listed(apply, &first)? {
            place(apply, &mut run)?;
            put(apply, &mut run)?;
        }
        note_head(apply, &mut heads, queue)?;
    }
    Ok(placed)
}

type Queue = Range<DueKey<'static>, RunKey>;
/// The first row of each queue, by when its run became due, and by that run's number.
type Heads = BTreeMap<(u64, u64), (OwnedRow<DueKey<'static>, RunKey>, Queue)>;

fn note_head(apply: &Apply<'_>, heads: &mut Heads, queue: Queue) -> Result<(), Fault> {
    if let Some(first) = queue.clone().first(&apply.rows)? {
        let DueKey { since_ms, run, .. } = first.key()?;
        heads.insert((since_ms, run), (first, queue));
    }
    Ok(())
}
