//! Every kind of row, with its key type and its value type. No other code knows how a key is laid out.
//!
//! These declarations are a stored format. The order and the types of a key's fields, and the tag of a kind, never
//! change once they are released.

/// Declares kinds of rows, and with them which stored bytes are one of those.
macro_rules! kinds {
    ($($(#[$doc:meta])* $visibility:vis const $name:ident: $type:ty = $kind:expr;)*) => {
        $($(#[$doc])* $visibility const $name: $type = $kind;)*

        pub(super) fn has_kind(table: cairn_model::table::Table, key: &[u8], value: &[u8]) -> bool {
            $($name.table == table && $name.decodes(key, value))||*
        }
    };
}

mod access;
mod deploys;
mod objects;
mod problems;
mod routes;
mod runs;
mod store;
#[cfg(test)]
mod tests;
mod tuples;
mod work;

use cairn_model::proto::v1::Run;
use cairn_model::table::Table;

pub use self::access::*;
pub(crate) use self::deploys::*;
pub use self::objects::*;
pub(crate) use self::problems::*;
pub(crate) use self::routes::*;
pub use self::runs::*;
pub(crate) use self::store::*;
pub(crate) use self::tuples::*;
pub use self::work::*;
use crate::storage::{Codec as _, Proto};

/// Whether stored bytes are a row of some kind in their table. A salvage leaves out all others.
pub fn decodes(table: Table, key: &[u8], value: &[u8]) -> bool {
    if table == Table::Runs {
        return Proto::<Run>::decode(value).is_ok();
    }
    let files = [
        access::has_kind,
        deploys::has_kind,
        objects::has_kind,
        problems::has_kind,
        routes::has_kind,
        runs::has_kind,
        store::has_kind,
        tuples::has_kind,
        work::has_kind,
    ];
    files.iter().any(|file| file(table, key, value))
}
