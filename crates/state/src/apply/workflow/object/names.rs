//! Who may take the name of a service. It belongs to a namespace while a deployment has it, and afterwards for as long
//! as it has state or runs, which the next owner could read.

use cairn_model::error::Fault;
use cairn_model::limits::SERVICE_NAMES_MAX;
use cairn_model::proto::v1::durable_service::Kind;
use cairn_model::proto::v1::{Deployment, DurableService, NamespacePermission, WorkflowRow};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::table::Read;

use super::counters_mut;
use crate::apply::Apply;
use crate::apply::namespace::account;
use crate::apply::workflow::{host, settings};
use crate::error::{ApplyError, conflict, limit_reached};
use crate::rows::namespace::account::Delta;
use crate::rows::namespace::{self, store};
use crate::rows::workflow::object::counters;
use crate::rows::workflow::object::directory::{deployment, service};
use crate::rows::workflow::object::names::is_in_use;
use crate::rows::{self, workflow};
use crate::schema::WORKFLOWS;
use crate::wording::frozen;

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Service => frozen::noun::A_SERVICE,
        Kind::Object => frozen::noun::AN_OBJECT,
        Kind::Workflow => frozen::noun::A_WORKFLOW,
    }
}

/// Checks that a deployment may take a service's name.
pub(super) fn check(apply: &Apply<'_>, new: &DurableService, taker: &Deployment) -> Result<(), ApplyError> {
    let rows = &apply.rows;
    let name = &new.name;
    let current = service(rows, name)?;
    let row = rows::workflow::settings::find(rows, name)?;
    let serving = current.as_ref().filter(|it| it.is_deployed).map(|it| deployment(rows, it.version));
    let job = serving.transpose()?.flatten().map(|it| it.job).unwrap_or_default();
    let was_hosted = row.namespace.is_empty() && host::newest(apply, name)?.is_some();
    let owner = if row.namespace.is_empty() { namespace::DEFAULT } else { &row.namespace };
    let why = match current {
        // A job's deployer need not have the permission that a host of this name has needed.
        _ if rows::workflow::host::has_live(rows, name)? || was_hosted && !taker.job.is_empty() => {
            frozen::object::SERVED_BY_HOSTS.into()
        }
        _ if owner != taker.namespace && is_in_use(rows, name)? => frozen::object::name_of_namespace(owner),
        _ if !job.is_empty() && job != taker.job => frozen::object::served_by_job(&job),
        _ if row.namespace != taker.namespace && is_granted_elsewhere(apply, name, taker) => {
            frozen::object::name_granted_elsewhere(&taker.namespace, name)
        }
        Some(old) if old.kind != new.kind => frozen::object::kind_differs(kind_name(old.kind()), kind_name(new.kind())),
        _ if row.namespace.is_empty() && counters(&apply.head).names >= SERVICE_NAMES_MAX => {
            return limit_reached(frozen::limit::SERVICE_NAMES, SERVICE_NAMES_MAX);
        }
        _ => return Ok(()),
    };
    conflict(format!("{name} {why}"))
}

/// Whether a job would take a name for which only the deployers of other namespaces have the permission.
fn is_granted_elsewhere(apply: &Apply<'_>, name: &str, taker: &Deployment) -> bool {
    if taker.job.is_empty() || !apply.has(format::CONTAINMENT) {
        return false;
    }
    let deploys = |rights: &Rights<'_>, namespace| rights.in_namespace(namespace, NamespacePermission::Deploy).is_ok();
    let has = |rights: &Rights<'_>, name| {
        let (start, end) = workflow::paths(name);
        rights.write(&start, &end).is_ok()
    };
    let (own, others): (Vec<_>, Vec<_>) =
        apply.auth.limited().filter(|it| deploys(it, None)).partition(|it| deploys(it, Some(&taker.namespace)));
    // Only root deploys in a namespace without a team, and a grant of all names claims none.
    !own.is_empty() && !own.iter().any(|it| has(it, name)) && others.iter().any(|it| has(it, name) && !has(it, ""))
}

/// Checks that the new names among `services` stay within a namespace's share.
pub(super) fn check_share(rows: &impl Read, namespace: &str, services: &[DurableService]) -> Result<(), ApplyError> {
    let mut new = 0;
    for service in services {
        new += u64::from(rows::workflow::settings::find(rows, &service.name)?.namespace != namespace);
    }
    store::check_share(rows, namespace, (frozen::limit::SERVICE_NAMES, SERVICE_NAMES_MAX), new, || {
        Ok(WORKFLOWS.all().values(rows)?.iter().filter(|row| row.namespace == namespace).count() as u64)
    })
}

pub(super) fn take(apply: &mut Apply<'_>, name: &str, namespace: &str) -> Result<(), Fault> {
    let row = rows::workflow::settings::find(&apply.rows, name)?;
    counters_mut(apply).names += u64::from(row.namespace.is_empty());
    settings::write(apply, &WorkflowRow { namespace: namespace.into(), ..row })?;
    account::assign(apply, name, namespace)
}

/// Frees a name if nothing has it any more.
pub(crate) fn release(apply: &mut Apply<'_>, name: &str) -> Result<(), Fault> {
    let row = rows::workflow::settings::find(&apply.rows, name)?;
    if row.namespace.is_empty() || is_in_use(&apply.rows, name)? {
        return Ok(());
    }
    apply.found.subtract(&mut apply.head.objects.get_or_insert_default().names, 1, Subject::Indexes);
    match host::newest(apply, name)? {
        Some(_) => settings::write(apply, &WorkflowRow { namespace: String::new(), ..row }),
        None => {
            WORKFLOWS.remove(&mut apply.rows, name)?;
            // This drops the account if it is empty.
            account::add(apply, name, Delta::default())
        }
    }
}
