//! The queries about the history of problems, and about the webhook.

use std::collections::BTreeSet;

use cairn_model::limits::PROBLEM_CHANGES_PAGE_MAX;
use cairn_model::problems::Subject;
use cairn_model::proto::v1::problem_change::Event;
use cairn_model::proto::v1::{self, Head, NamespacePermission};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::{namespace, webhook};
use cairn_state::problem;
use cairn_state::table::View;

use crate::query::Query;

impl Query for v1::ListProblemChanges {
    type Answer = v1::ListProblemChangesReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.in_namespace(Some(namespace::of(&self.job)), NamespacePermission::View)?;
        let is_of_job =
            |it: &v1::Problem| it.name == self.job && [Subject::Job.name(), Subject::Vm.name()].contains(&&*it.subject);
        let mut changes = problem::changes(rows)?;
        changes.retain(|change| change.problem.as_ref().is_some_and(is_of_job));
        // A start is there again if a webhook was set while the problem was open.
        let mut begun = BTreeSet::new();
        changes.retain(|change| {
            change.event() != Event::Start
                || begun.insert(change.problem.as_ref().map(|it| (it.id.clone(), it.since_ms)))
        });
        changes.drain(..changes.len().saturating_sub(PROBLEM_CHANGES_PAGE_MAX));
        Ok(v1::ListProblemChangesReply { changes })
    }
}

impl Query for v1::GetWebhook {
    type Answer = v1::ProblemLog;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.all()?;
        let log = problem::log(rows)?;
        Ok(v1::ProblemLog { url: webhook::origin(&log.url), ..log })
    }
}
