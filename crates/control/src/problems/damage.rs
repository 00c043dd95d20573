//! Jobs, tasks, runs and objects whose rows break an invariant.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::Head;
use cairn_state::damage::{self, Subject as Damaged};
use cairn_state::table::View;
use cairn_state::{job, namespace};

use super::Findings;

pub(super) fn examine(head: &Head, rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    let marked = damage::marked(rows)?.into_iter();
    let mut all: BTreeMap<_, _> = marked.map(|it| (it.subject.parse().unwrap_or(Damaged::Indexes), it.why)).collect();
    for job in job::all(rows)? {
        all.extend(damage::of_job(head, rows, &job)?.map(|why| (Damaged::Job(job.name), why)));
    }
    for (damaged, why) in all {
        let cause = format!("The state of {damaged} is damaged: {why}.");
        let remedy = format!(
            "Save a backup, and then run as root: cairn cluster repair. If that cannot correct it, add --delete {damaged}"
        );
        let problem = |subject, name: &str| Problem::new(Kind::Damaged, subject, name, &cause).with_remedy(&remedy);
        findings.problems.push(match damaged {
            Damaged::Job(name) => {
                problem(Subject::Job, &name).within(Scope::Namespace(namespace::of(&name).into()), "")
            }
            Damaged::Run(name, id) => problem(Subject::Run, &name).within(Scope::Workflow(name), id),
            Damaged::Object(name, _) => problem(Subject::Run, &name).within(Scope::Workflow(name), ""),
            Damaged::Task(id) => problem(Subject::Task, &id.to_string()),
            Damaged::Indexes => problem(Subject::Member, ""),
        });
    }
    Ok(())
}
