//! Queries about namespaces and what is in them, tokens, and the audit log.

use super::query::Query;
use crate::error::{Fault, Reject};
use crate::proto::v1::{self, Head, NamespacePermission as Permission};
use crate::state::auth::Rights;
use crate::state::kv::NoAnswer;
use crate::state::table::View;
use crate::state::{audit, calendar, credential, event, format, job, namespace, network, task, volume};
use crate::time::ClusterTime;

/// A list of what is in namespaces.
pub(super) trait Listing: Send + 'static {
    type Page: Send + 'static;

    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault>;

    /// The one namespace that the request itself names.
    fn namespace(&self) -> Option<&str> {
        None
    }
}

/// A list of one namespace, or for an empty name of all that the caller may view.
pub(super) struct Within<L>(pub(super) String, pub(super) L);

impl<L: Listing> Query for Within<L> {
    type Answer = L::Page;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<L::Page, NoAnswer> {
        let Self(named, listing) = self;
        list(listing, Some(&**named).filter(|name| !name.is_empty()), rows, rights)
    }
}

fn list<L: Listing>(listing: &L, named: Option<&str>, rows: &View, rights: Rights<'_>) -> Result<L::Page, NoAnswer> {
    let only = listing.namespace().or(named);
    rights.in_namespace(only, Permission::View)?;
    if let Some(name) = named
        && namespace::find(rows, name)?.is_none()
    {
        return Err(namespace::not_found(name).into());
    }
    let is_visible =
        |it: &str| only.map_or_else(|| rights.in_namespace(Some(it), Permission::View).is_ok(), |only| only == it);
    Ok(listing.page(rows, &is_visible)?)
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
                list(self, None, rows, rights)
            }
        }
    };
}

listing!(v1::ListTasks => v1::ListTasksReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        task::list_in(rows, self, is_visible)
    }
});

listing!(v1::ListJobs => v1::ListJobsReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        job::list_in(rows, self, is_visible)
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

listing!(v1::ListEvents => v1::ListEventsReply {
    fn page(&self, rows: &View, is_visible: &dyn Fn(&str) -> bool) -> Result<Self::Page, Fault> {
        // A job's events have an index.
        if self.job.is_empty() { event::list_in(rows, self, is_visible) } else { event::list(rows, self) }
    }

    fn namespace(&self) -> Option<&str> {
        (!self.job.is_empty()).then(|| namespace::of(&self.job))
    }
});

impl Query for v1::ListNamespaces {
    type Answer = v1::ListNamespacesReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Ok(namespace::list(rows, rows.auth(), rights)?)
    }
}

/// The tokens that are valid at this time.
pub(super) struct Tokens(pub(super) ClusterTime);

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
pub(super) struct Identify(pub(super) String);

impl Query for Identify {
    type Answer = v1::WhoAmIReply;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, _: &Head, _: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Ok(v1::WhoAmIReply { user: self.0.clone(), roles: rights.roles(), reads_metrics: rights.reads_metrics() })
    }
}
