//! Incidents: an operator's verbs, and faults, in the middle of one service's rollout.
//!
//! | file | owns |
//! |---|---|
//! | `service` | the kinds of services, and their specifications |
//! | `operator` | the actions, and what their operator intends |
//! | `oracle` | what must hold after every decision, and in the end |
//! | `tests` | all pairs of actions, and single incidents with exact expectations |

mod operator;
mod oracle;
mod service;
#[cfg(test)]
mod tests;

pub use self::operator::{Action, Moment};
pub(crate) use self::operator::{Intent, QUOTA};
pub use self::service::{Kind, Room};
pub(crate) use self::service::{NAME, Quality, Release, has_actors};

/// Defines an enum with a list of its variants.
macro_rules! listed {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[allow(missing_docs)] // most names say it all
        pub enum $name { $($(#[$each])* $variant,)* }

        impl $name {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];
        }
    };
}
use listed;
