//! Finds a call that is queued for an object whose holder waits for that call.
//!
//! A queued call that another handler has made looks for such a cycle after `CYCLE_GRACE`. Having made a call is not
//! waiting for it: a handler may race it with a timeout, or never await it. An SDK says what it needs only when it
//! suspends. So the handlers on a possible cycle are asked to suspend, and the call looks again until the cycle is certain
//! or gone.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::limits::{CYCLE_GRACE, CYCLE_LENGTH_MAX, CYCLE_RUNS_MAX, RUN_CHILDREN_MAX};
use cairn_model::proto::v1::invocation::Stage;
use cairn_model::proto::v1::{Run, RunState};
use cairn_model::rules::format;
use cairn_model::rules::workflow::object::{OWN_TIMER, is_backing_off, is_deployed, target_text};
use cairn_model::table::Read;

use super::{invocation, queue, results};
use crate::apply::Apply;
use crate::apply::workflow::overflow;
use crate::apply::workflow::run::{has_large_runs, put, set_timer, short, since, take};
use crate::schema::{RUNS, RunKey};
use crate::wording::frozen;

/// The longest pause between two looks at a possible cycle.
const RECHECK_MAX_MS: u64 = 60_000;
/// From this wait on, one that is not certain is listed as a problem.
const REPORT_AFTER_MS: u64 = 30_000;

/// The runs by which a queued run certainly waits for itself, in words. The run is taken. Adds the runs that it has read
/// to `visits`.
pub(super) fn find(apply: &mut Apply<'_>, queued: &mut Run, visits: &mut usize) -> Result<Option<String>, Fault> {
    queued.blocked.clear();
    let text = |path: &[Run]| describe(path.iter().chain([&*queued]).map(name).collect());
    let Some(possible) = search(apply, queued, visits, |_, _| Ok(true))? else { return Ok(None) };
    if !has_large_runs(apply) {
        return Ok(Some(text(&possible)));
    }
    if let Some(certain) = search(apply, queued, visits, |run, child| needs(&apply.rows, run, child))? {
        return Ok(Some(text(&certain)));
    }
    for executing in possible.iter().filter(|run| is_deployed(run) && run.host > 0 && !run.idle) {
        let Some(mut run) = take(apply, &RunKey::of(executing))? else { continue };
        invocation(&mut run).wants_suspension = true;
        put(apply, &mut run)?;
    }
    let waited_ms = since(apply, queued.started_at_ms);
    let mut pause_ms = (waited_ms / 4).clamp(CYCLE_GRACE.as_millis() as u64 / 4, RECHECK_MAX_MS);
    if waited_ms >= REPORT_AFTER_MS {
        queued.blocked = short(&frozen::object::possible_cycle(text(&possible)));
    } else {
        pause_ms = pause_ms.min(REPORT_AFTER_MS - waited_ms);
    }
    set_timer(apply, queued, OWN_TIMER, pause_ms).map(|()| None)
}

/// Names the calls of a cycle. Of one that is longer than earlier formats could find, it names both ends.
fn describe(mut names: Vec<String>) -> String {
    const AT_EACH_END: usize = 4;
    if names.len() > CYCLE_RUNS_MAX + 1 {
        names.splice(AT_EACH_END..names.len() - AT_EACH_END, ["...".into()]);
    }
    names.join(" -> ")
}

fn name(run: &Run) -> String {
    match &run.invocation {
        Some(it) => target_text(&run.workflow, &it.key, &it.handler),
        None => format!("{}/{}", run.workflow, run.id),
    }
}

fn is_queued(run: &Run) -> bool {
    run.invocation.as_ref().is_some_and(|it| it.stage() == Stage::Queued)
}

/// Whether a run cannot go on before this child has ended.
fn needs(rows: &impl Read, run: &Run, child: &Run) -> Result<bool, Fault> {
    let is_behind = !is_deployed(run) && run.protocol > 0 && run.settled < run.entries;
    if !run.idle || is_behind || run.state() != RunState::Running || is_backing_off(run) {
        return Ok(false);
    }
    Ok(match run.invocation.as_ref().and_then(|it| it.needed.as_ref()) {
        Some(needed) => {
            results::calls_for(rows, &child.key, run)?.iter().any(|call| needed.calls.contains(&(*call as u32)))
        }
        // The call may race with any other wait. Hosts report those for signals only in words.
        None if is_deployed(run) && run.has_overflow => false,
        None => {
            run.timers.is_empty()
                && run.promises.is_empty()
                && !run.waits_for.contains(frozen::object::WAITS_FOR_SIGNAL)
        }
    })
}

/// The path from the object's holder to the run that `awaits` the queued one, if a bounded search finds one.
fn search(
    apply: &Apply<'_>,
    queued: &Run,
    visits: &mut usize,
    awaits: impl Fn(&Run, &Run) -> Result<bool, Fault>,
) -> Result<Option<Vec<Run>>, Fault> {
    let rows = &apply.rows;
    let free_length = if apply.has(format::LONG_CYCLES) { CYCLE_LENGTH_MAX - CYCLE_RUNS_MAX } else { 0 };
    let own = RunKey::of(queued);
    let mut seen = BTreeSet::new();
    let mut path: Vec<Run> = Vec::new();
    let mut open = Vec::from_iter(queue::holder(rows, queued)?.map(|holder| (holder, 0)));
    while seen.len() < CYCLE_RUNS_MAX + path.len().min(free_length)
        && let Some((key, depth)) = open.pop()
    {
        path.truncate(depth);
        *visits += 1;
        let Some(run) = RUNS.get(rows, &key)? else { continue };
        if let Some(caller) = path.last()
            && !is_queued(caller)
            && !awaits(caller, &run)?
        {
            continue;
        }
        if key == own {
            return Ok(Some(path));
        }
        if !seen.insert(key) {
            continue;
        }
        let mut next = overflow::children(rows, &run, if is_deployed(&run) { RUN_CHILDREN_MAX } else { 0 })?;
        next.extend(if is_queued(&run) { queue::holder(rows, &run)? } else { None });
        // The queued run itself comes first, however many others there are.
        next.sort_by_key(|key| *key == own);
        open.extend(next.into_iter().map(|key| (key, depth + 1)));
        path.push(run);
    }
    Ok(None)
}
