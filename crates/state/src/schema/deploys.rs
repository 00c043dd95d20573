//! The rows of deploys, and the receipts of commands.

use cairn_model::proto::v1::{Deploy, Receipt};
use cairn_model::table::Table;

use crate::storage::{Plain, Proto, TableOf, key};

kinds! {
    /// The number of each namespace's newest deploy.
    pub(crate) const DEPLOY_COUNTS: TableOf<&str, Plain<u64>> = TableOf::tagged(Table::Deploys, b'c');
    /// The deploys that have not ended. They are apart, because the leader polls them.
    pub(crate) const OPEN_DEPLOYS: TableOf<DeployKey, Proto<Deploy>> = TableOf::tagged(Table::Deploys, b'o');
    /// The other deploys.
    pub(crate) const ENDED_DEPLOYS: TableOf<DeployKey, Proto<Deploy>> = TableOf::tagged(Table::Deploys, b'e');
    /// The replies to commands that must take effect once.
    pub(crate) const RECEIPTS: TableOf<ReceiptKey, Proto<Receipt>> = TableOf::tagged(Table::Receipts, b'r');
    /// An index of the receipts by age, oldest first.
    pub(crate) const RECEIPT_AGES: TableOf<ReceiptAgeKey, ()> = TableOf::tagged(Table::Receipts, b'a');
}

key! {
    /// A deploy of a namespace.
    struct DeployKey<'a> { namespace: &'a str, number: u64 }
}

key! {
    /// A receipt, under the [account](cairn_model::rules::auth::principal::account) of its caller.
    struct ReceiptKey<'a> { account: u64, key: &'a [u8] }
}

key! {
    /// A receipt, by the cluster time of its command.
    struct ReceiptAgeKey<'a> { at_ms: u64, account: u64, key: &'a [u8] }
}
