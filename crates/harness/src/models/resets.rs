//! A reset repeats no child that has succeeded, and a child that starts over keeps its key, whatever has become of its run
//! (promised in docs/reference/workflow-operations.md).

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{ChangeRun, Head, Run, RunEntry, RunName, RunRecord, run_entry};
use cairn_state::workflow;

use super::{Broken, Done, demand};

const ONCE: &str = "a reset repeats no child that has succeeded";
const SAME_KEY: &str = "a child keeps its key over its parent's reset";
const FIRST_FORMAT: u32 = 10;

/// A run's number and generation.
type Parent = (u64, u32);

#[derive(Clone, Default)]
pub(super) struct Resets {
    /// By the parent, its call, and the child's name.
    keys: BTreeMap<(Parent, u64, String), Bytes>,
    /// The call of each child whose success a parent has been told, and whether a reset has removed that call since.
    results: BTreeMap<(Parent, String), (u64, bool)>,
}

fn find(done: &Done<'_>, name: &RunName) -> Option<Run> {
    workflow::find(done.rows, &name.workflow, &name.id).unwrap()
}

fn last_entry(done: &Done<'_>, run: &Run) -> RunEntry {
    workflow::entry(done.rows, run, run.entries.saturating_sub(1)).unwrap().unwrap_or_default()
}

impl Resets {
    pub(super) fn check(&mut self, done: &Done<'_>, before: &Head) -> Result<(), Broken> {
        if done.reply.is_none() || before.format < FIRST_FORMAT {
            return Ok(());
        }
        match done.kind {
            Kind::ChangeRun(ChangeRun { workflow, id, change: Some(Change::Reset(to)), .. }) if to.name.is_empty() => {
                let Some(run) = workflow::find(done.rows, workflow, id).unwrap() else { return Ok(()) };
                for ((parent, _), (call, is_removed)) in &mut self.results {
                    *is_removed |= *parent == (run.number, run.generation) && *call >= to.call;
                }
                Ok(())
            }
            Kind::RecordRuns(request) => request.records.iter().try_for_each(|it| self.check_record(done, before, it)),
            _ => Ok(()),
        }
    }

    fn check_record(&mut self, done: &Done<'_>, before: &Head, record: &RunRecord) -> Result<(), Broken> {
        let Some(run) = record.run.as_ref().and_then(|name| find(done, name)) else { return Ok(()) };
        match &record.kind {
            Some(Said::Child(start)) => {
                self.check_start(done, before, &run, record.call, &start.run.clone().unwrap_or_default())
            }
            Some(Said::End(_)) => {
                self.note_result(done, &run);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Notes the result of a run that may just have ended, if its parent has got that.
    fn note_result(&mut self, done: &Done<'_>, child: &Run) {
        let name = format!("{}/{}", child.workflow, child.id);
        let Some(starter) = child.starter else { return };
        let runs = workflow::list(done.head, done.rows, &Default::default()).unwrap().runs;
        for parent in runs.iter().filter(|run| run.number == starter.number) {
            let told = last_entry(done, parent);
            if told.kind() == run_entry::Kind::Child && told.name == name && told.error.is_empty() && !told.is_cancelled
            {
                self.results.insert(((parent.number, parent.generation), name.clone()), (told.call, false));
            }
        }
    }

    fn check_start(
        &mut self,
        done: &Done<'_>,
        before: &Head,
        run: &Run,
        call: u64,
        child: &RunName,
    ) -> Result<(), Broken> {
        let parent = (run.number, run.generation);
        let name = format!("{}/{}", child.workflow, child.id);
        // Whatever has come of this call, the run has asked again.
        let had_succeeded = self.results.remove(&(parent, name.clone())).is_some_and(|(_, is_removed)| is_removed);
        let is_new = |child: &Run| {
            child.number > before.runs_started
                && child.parent.as_ref().is_some_and(|it| (it.number, it.call) == (run.number, call))
        };
        let Some(child) = find(done, child).filter(is_new) else { return Ok(()) };
        demand(!had_succeeded, ONCE, || format!("{name} starts again for {run:?}"))?;
        let first = self.keys.entry((parent, call, name.clone())).or_insert(child.key.clone());
        demand(*first == child.key, SAME_KEY, || format!("{name} had {first:?}, and has {:?}", child.key))
    }
}
