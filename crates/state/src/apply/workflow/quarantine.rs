//! Decides which run is to blame when workflow hosts are lost, and quarantines only that one.
//!
//! | losses | the run is | its next host |
//! |---|---|---|
//! | 0 | trusted | executes it at once; it counts as executing until the host reports it idle |
//! | 1 | a suspect | commits that it executes before it does, together with other suspects |
//! | 2 or more | on trial | does the same, for one such run at a time (`workflow::suspects`) |
//!
//! A run gets a strike if it was on trial and the only suspect that executed on a lost host, and two if no other run
//! executed there at all. Two strikes quarantine it. Losses and strikes are erased once its steps have returned.
//! When a run is quarantined, the hosts that were lost with it stop counting against its neighbours.
//!
//! The crashes of a deployment's process count in the same way. There the invoker weighs the evidence (`invoker::trials`).

use cairn_model::error::Fault;
use cairn_model::limits::{RUN_LOSSES_CEILING, RUN_LOSSES_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::attempt_progress::Crash;
use cairn_model::proto::v1::{Run, RunHost, RunState};
use cairn_model::rules::workflow::STRIKES_MAX;

use super::run::{has_large_runs, put, take};
use super::{object, settings};
use crate::apply::{Apply, older};
use crate::schema::{RUNS, RUNS_HOSTED, RunKey, STUCK_RUNS, SUSPECT_RUNS, SuspectKey};
use crate::storage::OwnedRow;
use crate::wording::frozen;

/// Weighs the evidence of a host that was just lost, before its runs are reassigned.
pub(super) fn judge(apply: &mut Apply<'_>, host: &mut RunHost) -> Result<(), Fault> {
    let first_on_trial = SuspectKey { host: host.id, is_on_trial: true, marked: 0, run: 0 };
    let on_trial = SUSPECT_RUNS.under(host.id).from(first_on_trial).take(&apply.rows, TURN_RUNS_MAX)?;
    let Some(OwnedRow { value: last, .. }) = on_trial.last() else { return Ok(()) };
    let is_sole_suspect = SUSPECT_RUNS.under(host.id).count(&apply.rows, 2)? == 1;
    let strikes = match is_sole_suspect {
        true if was_alone(apply, host, last)? => STRIKES_MAX,
        true => 1,
        false => 0,
    };
    let Some(mut run) = take(apply, last)? else { return Ok(()) };
    run.is_prime_suspect = true;
    run.strikes += strikes;
    put(apply, &mut run)?;
    if run.strikes < STRIKES_MAX || !has_large_runs(apply) {
        return Ok(());
    }
    host.explained = [&run.lost_hosts[..], &[host.id]].concat();
    for OwnedRow { value: key, .. } in SUSPECT_RUNS.all().take(&apply.rows, TURN_RUNS_MAX)? {
        if key != *last
            && let Some(mut neighbour) = take(apply, &key)?
        {
            acquit(&mut neighbour, &host.explained);
            put(apply, &mut neighbour)?;
        }
    }
    pardon(apply, host, &host.explained)
}

/// Takes back the losses of hosts that another run has killed.
fn acquit(run: &mut Run, explained: &[u64]) {
    let shared = run.lost_hosts.extract_if(.., |host| explained.contains(host)).count() as u32;
    if shared > 0 {
        (run.losses, run.strikes, run.is_prime_suspect) = (run.losses.saturating_sub(shared), 0, false);
    }
}

/// Whether no other run executed on the host. False if the host has too many runs to check.
fn was_alone(apply: &Apply<'_>, host: &RunHost, suspect: &RunKey) -> Result<bool, Fault> {
    let hosted = RUNS_HOSTED.under(host.id).take(&apply.rows, TURN_RUNS_MAX)?;
    for row in hosted.iter().filter(|row| row.value != *suspect) {
        let other = RUNS.get(&apply.rows, &row.value)?;
        if other.is_some_and(|other| other.state() == RunState::Running && !other.idle) {
            return Ok(false);
        }
    }
    Ok(hosted.len() < TURN_RUNS_MAX)
}

/// Counts the departure of a run's host. Returns whether that has quarantined the run.
pub(super) fn count_loss(apply: &Apply<'_>, run: &mut Run, host: &RunHost, is_lost: bool) -> bool {
    if !host.explained.is_empty() && run.strikes < STRIKES_MAX {
        acquit(run, &host.explained);
        return false;
    }

    // A deployment's code does not run in the member.
    if !is_lost || run.idle || host.member > 0 {
        // A host of protocol 0 does not report when a suspect is cleared.
        run.losses = if host.protocol == 0 { 0 } else { run.losses };
        return false;
    }
    run.losses += 1;
    if has_large_runs(apply) && host.protocol > 0 {
        run.lost_hosts.push(host.id);
    }
    let is_guilty = match host.protocol {
        0 => run.losses >= RUN_LOSSES_MAX,
        _ => run.strikes >= STRIKES_MAX || run.losses >= RUN_LOSSES_CEILING,
    };
    if is_guilty {
        run.set_state(RunState::Stuck);
        let losses = if host.protocol == 0 { RUN_LOSSES_MAX } else { run.losses };
        run.trouble = frozen::run::quarantined(losses, &host.label);
        run.lost_host = if host.protocol == 0 { 0 } else { host.id };
    }
    is_guilty
}

/// Counts the death of a deployment's process during a call's attempt.
pub(super) fn count_crash(run: &mut Run, crash: Crash) {
    run.invocation.iter_mut().for_each(|it| it.crashes = it.crashes.saturating_add(1));
    run.is_prime_suspect = matches!(crash, Crash::AfterStart | Crash::Alone);
    // Calls that are not on trial execute beside it, and may have caused an earlier strike.
    run.strikes = if crash == Crash::Alone { run.strikes.saturating_add(1) } else { 0 };
}

pub(super) fn clear(run: &mut Run) {
    run.invocation.iter_mut().for_each(|it| it.crashes = 0);
    (run.losses, run.strikes, run.is_prime_suspect, run.lost_host, run.lost_hosts) = Default::default();
}

/// Resumes the runs that the loss of an `explained` host has quarantined: it was only cut off, or killed by another run.
pub(super) fn pardon(apply: &mut Apply<'_>, host: &RunHost, explained: &[u64]) -> Result<(), Fault> {
    let mut workflows: Vec<&str> = host.serves.iter().map(|served| &*served.workflow).collect();
    workflows.dedup();
    let mut ranges: Vec<_> = workflows.iter().map(|workflow| STUCK_RUNS.under(workflow)).collect();
    // A culprit's earlier hosts may have served other workflows than its last.
    if !host.explained.is_empty() {
        ranges.push(STUCK_RUNS.all());
    }
    let mut left = TURN_RUNS_MAX;
    for stuck in ranges {
        for OwnedRow { value: key, .. } in stuck.take(&apply.rows, left)? {
            left -= 1;
            if RUNS.get(&apply.rows, &key)?.is_some_and(|run| explained.contains(&run.lost_host))
                && let Some(mut run) = take(apply, &key)?
            {
                resume(apply, &mut run)?;
                put(apply, &mut run)?;
            }
        }
    }
    Ok(())
}

/// Makes a stuck run go on, without suspicion.
pub(super) fn resume(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    run.trouble.clear();
    clear(run);
    object::on_resumed(apply, run)?;
    if has_large_runs(apply) { settings::readmit(apply, run) } else { older::workflow::resume(apply, run) }
}
