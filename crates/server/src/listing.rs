//! Queries about namespaces and what is in them, tokens, and the audit log.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{self, Head, NamespacePermission as Permission};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{audit, calendar, credential, event, format, job, namespace, network, task, volume, workflow};

use crate::query::Query;
use crate::{redaction, service_state};

/// A list of what is in namespaces.
pub(crate) trait Listing: Send + 'static {
    type Page: Send + 'static;

    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault>;

    /// Takes out of a page what the caller must not see.
    fn redact(_page: &mut Self::Page, _rights: Rights<'_>) {}
}

fn page_of<L: Listing>(listing: &L, named: &str, rows: &View, rights: Rights<'_>) -> Result<L::Page, NoAnswer> {
    let mut page = listing.page(rows, &visibility(named, rows, rights)?)?;
    L::redact(&mut page, rights);
    Ok(page)
}

/// A list of one namespace, or for an empty name of all that the caller may view.
pub(crate) struct Within<L>(pub(crate) String, pub(crate) L);

impl<L: Listing> Query for Within<L> {
    type Answer = L::Page;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<L::Page, NoAnswer> {
        page_of(&self.1, &self.0, rows, rights)
    }
}

/// Checks that the caller may list a namespace, or any if `named` is empty, and returns which ones the list shows.
pub(crate) fn visibility(named: &str, rows: &View, rights: Rights<'_>) -> Result<impl Fn(&str) -> bool, NoAnswer> {
    let only = Some(named).filter(|name| !name.is_empty());
    rights.in_namespace(only, Permission::View)?;
    check_exists(named, rows)?;
    Ok(move |it: &str| only.map_or_else(|| rights.in_namespace(Some(it), Permission::View).is_ok(), |only| only == it))
}

pub(crate) fn check_exists(named: &str, rows: &View) -> Result<(), NoAnswer> {
    match named.is_empty() || namespace::find(rows, named)?.is_some() {
        true => Ok(()),
        false => Err(namespace::not_found(named).into()),
    }
}

/// Makes a request a [`Listing`], and by itself a query of all namespaces that the caller may view.
macro_rules! listing {
    ($request:ty => $page:ty { $($methods:tt)* }) => {
        impl Listing for $request {
            type Page = $page;
            $($methods)*
        }

        impl Query for $request {
            type Answer = $page;

            fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<$page, NoAnswer> {
                page_of(self, "", rows, rights)
            }
        }
    };
}

listing!(v1::ListTasks => v1::ListTasksReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        task::list_in(rows, self, is_visible)
    }

    fn redact(page: &mut Self::Page, _: Rights<'_>) {
        page.tasks.iter_mut().for_each(redaction::task);
    }
});

listing!(v1::ListJobs => v1::ListJobsReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        let mut page = job::list_in(rows, self, is_visible)?;
        for summary in &mut page.jobs {
            service_state::add_to_summary(rows, summary)?;
        }
        Ok(page)
    }

    fn redact(page: &mut Self::Page, rights: Rights<'_>) {
        page.jobs.iter_mut().flat_map(|summary| &mut summary.spec).for_each(|spec| redaction::job(spec, rights));
    }
});

listing!(v1::ListVolumes => v1::ListVolumesReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        volume::list(rows, is_visible)
    }
});

listing!(v1::ListNetworks => v1::ListNetworksReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        let mut networks = network::all(rows)?;
        networks.retain(|network| is_visible(network.namespace()));
        Ok(v1::ListNetworksReply { networks })
    }
});

impl Query for v1::ListEvents {
    type Answer = v1::ListEventsReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Within(String::new(), self.clone()).answer(head, rows, rights)
    }
}

impl Query for Within<v1::ListEvents> {
    type Answer = v1::ListEventsReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let Self(named, asked) = self;
        if !asked.job.is_empty() {
            rights.in_namespace(Some(namespace::of(&asked.job)), Permission::View)?;
            check_exists(named, rows)?;
            // A job's events have an index.
            return Ok(event::list(rows, asked)?);
        }
        let shows = visibility(named, rows, rights)?;
        // Nodes and runs are in no namespace.
        let is_visible = |event: &v1::Event| match event.job.is_empty() && event.task == 0 {
            true if event.workflow.is_empty() => named.is_empty(),
            true => named.is_empty() && workflow::may_view(rights, &event.workflow, &event.run),
            false => shows(namespace::of(&event.job)),
        };
        Ok(event::list_in(rows, asked, &is_visible)?)
    }
}

impl Query for v1::ListNamespaces {
    type Answer = v1::ListNamespacesReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Ok(namespace::list(head, rows, rows.auth(), rights)?)
    }
}

/// The tokens that are valid at this time.
pub(crate) struct Tokens(pub(crate) ClusterTime);

impl Query for Tokens {
    type Answer = v1::ListTokensReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.all()?;
        Ok(credential::list(head, rows, calendar::at(head, self.0).unwrap_or_default())?)
    }
}

impl Query for v1::ListAudit {
    type Answer = v1::ListAuditReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.all()?;
        if head.format < format::ACCESS {
            let why = format!("the audit log begins with format {}; see: cairn cluster status", format::ACCESS);
            return Err(Reject::Conflict(why).into());
        }
        Ok(audit::list(head, rows, self)?)
    }
}

/// What the caller of this name is.
pub(crate) struct Identify(pub(crate) String);

impl Query for Identify {
    type Answer = v1::WhoAmIReply;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, _: &Head, _: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Ok(v1::WhoAmIReply { user: self.0.clone(), roles: rights.roles(), reads_metrics: rights.reads_metrics() })
    }
}
