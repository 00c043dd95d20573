//! The rows of routes, granted domains and the orders of certificates.

use cairn_model::proto::v1::{AcmeAccount, CertificateOrder, DomainGrant, PortClaim, RouteClaim};
use cairn_model::table::Table;

use super::JobKey;
use crate::storage::{Proto, TableOf, key};

kinds! {
    /// The hosts and paths of each job.
    pub(crate) const ROUTE_CLAIMS: TableOf<RouteKey, Proto<RouteClaim>> = TableOf::tagged(Table::Routes, b'r');
    /// By host, the last claim that has ended on one that no grant covered. From format 10 on.
    pub(crate) const FORMER_CLAIMS: TableOf<&str, Proto<RouteClaim>> = TableOf::tagged(Table::Routes, b'f');
    /// The ports that each job has on every worker, by twice their number, plus one for UDP.
    pub(crate) const PORT_CLAIMS: TableOf<JobKey, Proto<PortClaim>> = TableOf::tagged(Table::Routes, b'p');
    /// The domains of each namespace.
    pub(crate) const DOMAIN_GRANTS: TableOf<GrantKey, Proto<DomainGrant>> = TableOf::tagged(Table::Routes, b'g');
    /// The account at the CA, under the number 0.
    pub(crate) const ACME_ACCOUNT: TableOf<u64, Proto<AcmeAccount>> = TableOf::tagged(Table::Routes, b'a');
    /// Orders by host.
    pub(crate) const CERTIFICATE_ORDERS: TableOf<&str, Proto<CertificateOrder>> = TableOf::tagged(Table::Routes, b'o');
}

key! {
    /// A job's host, followed by its path.
    struct RouteKey<'a> { job: &'a str, route: &'a str }
}

key! {
    /// A domain of a namespace.
    struct GrantKey<'a> { namespace: &'a str, domain: &'a str }
}
