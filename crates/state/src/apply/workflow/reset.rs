//! Resets a run to one of its calls: that call and all later ones leave the journal, and the handler makes them again.

use std::collections::BTreeSet;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{ChangeRunReply, ResetRun, Run, RunEntry, RunState};
use cairn_model::rules::workflow::{is_ended, pending_calls};

use super::change::check_live;
use super::run::{clear, clear_timers, missing, put, store, take};
use super::{effect, kept, overflow, quarantine, retention, settings};
use crate::apply::{Apply, task};
use crate::error::{ApplyError, conflict, ignore_refusal};
use crate::rows::namespace::account::{self, Growth};
use crate::rows::workflow::{find, tail};
use crate::schema::RunKey;
use crate::wording::frozen;

pub(super) fn reset(
    apply: &mut Apply<'_>,
    workflow: &str,
    id: &str,
    to: &ResetRun,
) -> Result<ChangeRunReply, ApplyError> {
    let Some(mut run) = find(&apply.rows, workflow, id)? else { return Err(missing(workflow, id).into()) };
    if run.invocation.is_some() {
        return conflict(frozen::run::reset_of_call(workflow, id));
    }
    let entries = tail(&apply.rows, &run, 0)?;
    let dropped = overflow::tasks(&apply.rows, &run)?;
    run.pending.extend_from_slice(&dropped);
    if is_ended(&run) {
        check_live(apply)?;
        account::check(&apply.rows, workflow, Growth::Run(run.bytes))?;
    }
    let first = resolve(&run, &entries, to)?;
    detach_children(apply, &run, first)?;
    let Some(mut run) = take(apply, &RunKey::new(workflow, id))? else { return Err(missing(workflow, id).into()) };
    sometimes!("a run was reset");
    // The handler may await them again.
    run.pending.extend(dropped);
    let is_known = entries.iter().any(|entry| entry.call == first && !entry.is_cancelled)
        || pending_calls(&run).any(|it| it.call == first);
    let results = kept::collect(apply, &run, &entries, first)?;
    let journal = remaining(entries, first, is_known);
    clear(apply, &mut run)?;
    for entry in &journal {
        store(apply, &mut run, entry)?;
    }
    kept::store(apply, &mut run, &results)?;
    clear_timers(apply, &mut run, first)?;
    let tasks: Vec<_> = run.pending.extract_if(.., |pending| pending.call >= first).filter(|it| it.task > 0).collect();
    if first == 1 && run.protocol == 0 && (run.host == 0 || is_ended(&run)) {
        // Nothing is left that a handler has seen, so the next host's rules of replay apply.
        run.fence = 0;
    }
    run.cancelled = journal.iter().any(|entry| entry.kind() == Kind::Cancel);
    run.signals_set_aside = journal.iter().filter(|entry| entry.kind() == Kind::SetAside).count() as u64;
    run.resets += 1;
    (run.settled, run.trouble, run.blocked) = Default::default();
    quarantine::clear(&mut run);
    if is_ended(&run) {
        run.set_state(RunState::Running);
        retention::revive(apply, &mut run)?;
        effect::catch_up_on_tasks(apply, &mut run)?;
        settings::admit(apply, &mut run)?;
    } else {
        settings::readmit(apply, &mut run)?;
    }
    put(apply, &mut run)?;
    for pending in tasks {
        // The handler submits it again.
        ignore_refusal(task::stop(apply, TaskId(pending.task)))?;
    }
    Ok(ChangeRunReply { number: run.number, ..ChangeRunReply::default() })
}

/// The number of the call that the operator means.
fn resolve(run: &Run, entries: &[RunEntry], to: &ResetRun) -> Result<u64, Reject> {
    let name = frozen::noun::run(&run.workflow, &run.id);
    let recorded = entries.iter().filter(|entry| entry.call > 0).map(|entry| (entry.call, entry.name.clone()));
    let known: BTreeSet<_> = recorded.chain(pending_calls(run).map(|it| (it.call, it.name))).collect();
    // The call after the last may be executing, or may have ended the run without an entry.
    let next = known.last().map_or(0, |(call, _)| *call) + 1;
    if to.name.is_empty() {
        let beyond = || Reject::Conflict(frozen::run::call_not_reached(&name, to.call, next));
        return if to.call <= next { Ok(to.call) } else { Err(beyond()) };
    }
    let calls: Vec<u64> = known.iter().filter(|(_, name)| *name == to.name).map(|(call, _)| *call).collect();
    match calls[..] {
        [] => Err(Reject::Conflict(frozen::run::no_such_step(&name, &to.name, next))),
        [call] => Ok(call),
        [first, .., last] => {
            Err(Reject::Conflict(frozen::run::step_ambiguous(&name, calls.len(), &to.name, first, last)))
        }
    }
}

/// The journal without the calls from number `first` on. Signals and the results of earlier calls stay, and a
/// cancellation that came after that call is revoked. A call that a cancellation has interrupted is not `is_known`.
fn remaining(mut entries: Vec<RunEntry>, first: u64, is_known: bool) -> Vec<RunEntry> {
    entries.retain(|entry| entry.kind() != Kind::End);
    let last_earlier =
        entries.iter().rposition(|entry| (1..first).contains(&entry.call) && !entry.is_cancelled).unwrap_or(0);
    let is_cut = |(at, entry): (usize, &RunEntry)| {
        entry.call >= first || !is_known && entry.kind() == Kind::Cancel && at > last_earlier
    };
    let rest = entries.split_off(entries.iter().enumerate().position(is_cut).unwrap_or(entries.len()));
    let stays =
        |entry: &RunEntry| entry.kind() == Kind::Signal || (1..first).contains(&entry.call) && !entry.is_cancelled;
    entries.extend(rest.into_iter().filter(stays));
    entries
}

/// Keeps the children of removed calls from answering them. They go on, and the handler finds them again.
fn detach_children(apply: &mut Apply<'_>, run: &Run, first: u64) -> Result<(), Fault> {
    for key in overflow::children(&apply.rows, run, usize::MAX)? {
        let Some(mut child) = take(apply, &key)? else { continue };
        for parent in child.parent.iter_mut().filter(|parent| parent.call >= first) {
            parent.call = 0;
        }
        put(apply, &mut child)?;
    }
    Ok(())
}
