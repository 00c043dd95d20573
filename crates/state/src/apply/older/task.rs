//! Tasks in older formats.

use cairn_model::error::Fault;
use cairn_model::limits::ASSIGN_TASKS_MAX;
use cairn_model::proto::v1::{AssignTasks, Task, TaskSpec};
use cairn_model::rules::format;

use crate::apply::Apply;
use crate::apply::assign::assign;
use crate::apply::task::has_spec;
use crate::wording::frozen;

/// Before format 7 assignments have no groups, no claims and no victims.
pub(crate) fn assign_each(apply: &mut Apply<'_>, request: &AssignTasks) -> Result<u64, Fault> {
    let each = request.assignments.chunks(1).take(ASSIGN_TASKS_MAX);
    each.map(|assignment| assign(apply, assignment)).sum()
}

/// Before format 8 a submission repeats the live task of its name even if that is stopping, or has other options. Before
/// format 6 the variable with the submitter's span counts like any other.
pub(crate) fn why_no_repeat(apply: &Apply<'_>, live: &Task, spec: &TaskSpec) -> Option<&'static str> {
    let is_same = if apply.has(format::TRACED) { has_spec(live, spec) } else { live.spec.as_ref() == Some(spec) };
    (!is_same).then_some(frozen::task::HAS_OTHER_SPEC)
}
