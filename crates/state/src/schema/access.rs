//! The rows of users, credentials, namespaces and their quotas, secrets, and the audit log.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{
    Account, AuditRecord, BlobReservation, Namespace, RoleRow, SealedValue, SecretRow, TokenRow, Usage, UserRow,
};
use cairn_model::table::Table;

use crate::storage::{Plain, Proto, TableOf, key};

kinds! {
    /// Users by name.
    pub(crate) const USERS: TableOf<&str, Proto<UserRow>> = TableOf::new(Table::Users);
    /// Roles by name.
    pub(crate) const ROLES: TableOf<&str, Proto<RoleRow>> = TableOf::new(Table::Roles);
    /// Join tokens and the tokens of roles, by id.
    pub(crate) const TOKENS: TableOf<u64, Proto<TokenRow>> = TableOf::new(Table::Tokens);
    /// For a worker whose credential was revoked, the id of the join token behind that credential.
    pub(crate) const REVOKED: TableOf<NodeId, Plain<u64>> = TableOf::new(Table::Revoked);
    /// Audit records by number.
    pub(crate) const AUDIT: TableOf<u64, Proto<AuditRecord>> = TableOf::new(Table::Audit);
    /// The numbers of each caller's audit records, except those from before format 9.
    pub(crate) const AUDIT_OF_CALLERS: TableOf<AuditKey, ()> = TableOf::tagged(Table::AuditIndexes, b'r');
    /// How many those are, by the caller's account.
    pub(crate) const AUDIT_COUNTS: TableOf<u64, Plain<u64>> = TableOf::tagged(Table::AuditIndexes, b'c');
    /// Namespaces by name. `default` exists even without a row.
    pub const NAMESPACE_ROWS: TableOf<&str, Proto<Namespace>> = TableOf::new(Table::Namespaces);
    /// What Compose projects remember.
    pub(crate) const PROJECTS: TableOf<ProjectKey, Proto<cairn_model::proto::v1::Project>> = TableOf::new(Table::Projects);
    /// For each namespace, what its live tasks without a job reserve.
    pub(crate) const TASK_USAGE: TableOf<&str, Proto<Usage>> = TableOf::new(Table::TaskUsage);
    /// The runs and stored bytes of each namespace.
    pub(crate) const NAMESPACE_ACCOUNTS: Accounts = TableOf::tagged(Table::Accounts, b'n');
    /// The runs and stored bytes of each workflow or durable service.
    pub(crate) const WORKFLOW_ACCOUNTS: Accounts = TableOf::tagged(Table::Accounts, b'w');
    /// The uploads that count against a namespace's quota.
    pub(crate) const BLOB_RESERVATIONS: TableOf<BlobKey, Proto<BlobReservation>> = TableOf::new(Table::BlobReservations);
    /// Secrets without their values, so that a list reads little.
    pub(crate) const SECRETS: TableOf<SecretKey, Proto<SecretRow>> = TableOf::tagged(Table::Secrets, b's');
    /// The values of secrets.
    pub(crate) const SEALED_VALUES: TableOf<SecretKey, Proto<SealedValue>> = TableOf::tagged(Table::Secrets, b'v');
}

/// Accounts by name.
pub(crate) type Accounts = TableOf<&'static str, Proto<Account>>;

key! {
    /// An audit record, under the [account](cairn_model::rules::auth::principal::account) of its caller.
    struct AuditKey { account: u64, number: u64 }
}

key! {
    /// A blob that a namespace uploads.
    struct BlobKey<'a> { namespace: &'a str, hash: &'a str }
}

key! {
    /// A secret, by its name within its namespace.
    struct SecretKey<'a> { namespace: &'a str, name: &'a str }
}

crate::storage::key! {
    /// A project of a namespace.
    struct ProjectKey<'a> { namespace: &'a str, name: &'a str }
}
