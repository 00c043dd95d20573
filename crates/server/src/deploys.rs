//! The queries about deploys, about the jobs that depend on a job, and about receipts.

use cairn_model::limits::DEPLOYS_KEPT;
use cairn_model::proto::v1::{self, Head, NamespacePermission, RunPhase};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::deploy::parse_id;
use cairn_model::rules::job::uses;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::namespace;
use cairn_state::table::View;
use cairn_state::{deploy, job};

use crate::query::Query;

const LISTED_BY_DEFAULT: u64 = 20;

/// The deploys of one namespace, or for an empty name of all that the caller may view.
pub(crate) struct DeployList(pub(crate) String, pub(crate) v1::ListDeploys);

impl Query for DeployList {
    type Answer = v1::ListDeploysReply;

    fn is_brief(&self) -> bool {
        !self.1.id.is_empty()
    }

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let Self(within, v1::ListDeploys { id, limit }) = self;
        if !id.is_empty() {
            rights.in_namespace(Some(parse_id(id)?.0), NamespacePermission::View)?;
            return Ok(v1::ListDeploysReply { deploys: Vec::from_iter(deploy::find(rows, id)?) });
        }
        let limit = if *limit == 0 { LISTED_BY_DEFAULT } else { u64::from(*limit).min(DEPLOYS_KEPT) };
        let is_visible = crate::listing::visibility(within, rows, rights)?;
        Ok(v1::ListDeploysReply { deploys: deploy::newest(rows, limit, is_visible)? })
    }
}

impl Query for v1::ListDependents {
    type Answer = v1::ListDependentsReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let may_view = |job: &str| rights.in_namespace(Some(namespace::of(job)), NamespacePermission::View);
        may_view(&self.job)?;
        let mut reply = v1::ListDependentsReply::default();
        for other in job::all(rows)?.into_iter().filter(|it| !it.stopped && !it.removed && it.name != self.job) {
            let specs = job::active_specs(rows, &other)?;
            let is_needed = other.needs.contains(&self.job);
            let Some(spec) = specs.iter().find(|spec| is_needed || uses(spec, &self.job)) else { continue };
            let runs_once = spec.service.is_none() && spec.schedule.is_empty();
            if runs_once && job::get(rows, &other.name)?.runs.iter().all(|run| run.phase() != RunPhase::Running) {
                continue;
            }
            match may_view(&other.name) {
                Ok(()) => reply.jobs.push(other.name),
                Err(_) => reply.hidden += 1,
            }
        }
        Ok(reply)
    }
}

/// A receipt of this user.
pub(crate) struct OwnReceipt(pub(crate) String, pub(crate) v1::GetReceipt);

impl Query for OwnReceipt {
    type Answer = v1::GetReceiptReply;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.in_namespace(None, NamespacePermission::Deploy)?;
        Ok(v1::GetReceiptReply { receipt: deploy::receipt(head, rows, &self.0, &self.1.key)? })
    }
}
