//! Every kind of row, with its key type and its value type. No other code knows how a key is laid out.
//!
//! These declarations are a stored format. The order and the types of a key's fields, and the tag of a kind, never
//! change once they are released.

mod access;
mod deploys;
mod kinds;
mod objects;
mod problems;
mod routes;
mod runs;
mod store;
#[cfg(test)]
mod tests;
mod tuples;
mod work;

pub use self::access::*;
pub(crate) use self::deploys::*;
pub use self::kinds::decodes;
pub use self::objects::*;
pub(crate) use self::problems::*;
pub(crate) use self::routes::*;
pub use self::runs::*;
pub(crate) use self::store::*;
pub(crate) use self::tuples::*;
pub use self::work::*;
