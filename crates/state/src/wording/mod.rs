//! The words of events and refusals.
//!
//! All members must store the same bytes, so a stored sentence can never be improved. The state therefore stores a code
//! with fields, and words it when it is shown:
//!
//! ```text
//!   stored:  version_activated {"version":3}
//!   shown:   version 3 is current
//! ```
//!
//! A code and the names and types of its fields are a stored format. Its text may change with any version.
//!
//! | file | owns |
//! |---|---|
//! | `events`, `refusals` | each code with its fields and its text |
//! | `fields` | the fields that are more than a number or a name |
//! | `codes` | the macro that declares codes, and their stored form |
//! | `frozen` | the sentences that released formats store, which must never change |

mod codes;
mod events;
mod fields;
pub(crate) mod frozen;
mod refusals;
#[cfg(test)]
mod tests;

pub(crate) use self::events::{EventDetail, shown_event};
pub(crate) use self::fields::{ExitFacts, OrderFacts, PortFacts, TaskTitle, WorkerTitle};
pub(crate) use self::refusals::{CodedRefusal, RefusalDetail, word_reply};
