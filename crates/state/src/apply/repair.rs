//! `cairn cluster repair`: writes what the [checks](crate::check) have found to be right, and deletes damaged subjects.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Repair, RepairReply};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;

use crate::apply::damage::record;
use crate::apply::found::Found;
use crate::apply::workflow::damaged;
use crate::apply::{self, Apply, service, task};
use crate::check::{Check, tasks};
use crate::error::{ApplyError, conflict, ignore_refusal};
use crate::rows::damage::{find, marked};
use crate::schema::DAMAGE;
use crate::wording::frozen;

/// A correction can orphan another row, which the next pass finds.
const PASSES_MAX: usize = 4;

/// Writes the corrections of tasks, jobs, runs and objects, and returns their number. Afterwards, `apply.found` has
/// exactly what cannot be corrected.
fn correct(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let mut corrected = 0;
    for _ in 0..PASSES_MAX {
        let Check { head, corrections, counters, damaged, .. } = Check::of_work(&apply.head, &apply.rows)?;
        apply.head = head;
        apply.found = Found::new(&apply.head);
        for (subject, why) in damaged {
            apply.found.report(subject, why);
        }
        corrected += counters + corrections.len() as u64;
        if corrections.is_empty() {
            break;
        }
        for ((table, key), value) in corrections {
            match value {
                Some(value) => apply.rows.put(table, &key, &value)?,
                None => drop(apply.rows.remove(table, &key)?),
            }
            apply.changes.extend(tasks::change_of(table, &key)?);
        }
    }
    if apply.has(format::LOST_ADDRESSES) {
        corrected += service::withdraw_lost(apply)?;
    }
    Ok(corrected)
}

/// Corrects indexes and counters, deletes the named subject, and marks exactly what is still inconsistent.
pub(crate) fn repair(apply: &mut Apply<'_>, request: &Repair) -> Result<RepairReply, ApplyError> {
    let mut corrected = 0;
    match cairn_model::rules::damage::check(request)? {
        None => {}
        Some(subject) if find(&apply.head, &apply.rows, &subject)?.is_none() => {
            let why = frozen::damage::not_marked(&subject);
            return conflict(why);
        }
        Some(subject) => {
            // Deletion relies on the indexes.
            corrected += correct(apply)?;
            match &subject {
                Subject::Job(name) => apply::job::damaged::delete(apply, name)?,
                Subject::Task(id) => ignore_refusal(task::stop(apply, *id))?,
                Subject::Run(name, id) => damaged::delete_run(apply, name, id)?,
                Subject::Object(service, key) => damaged::delete_object(apply, service, key)?,
                Subject::Indexes => {}
            }
        }
    }
    corrected += correct(apply)?;
    DAMAGE.all().clear(&mut apply.rows)?;
    apply.head.damaged = 0;
    record(apply)?;
    damaged::admit_stranded(apply)?;
    Ok(RepairReply { corrected, damaged: marked(&apply.rows)? })
}
