//! The sentences that released formats store. **Never change one, and add none.**
//!
//! They are in rows, in cached replies and in journals, so a member with other words computes another digest and
//! stops. Released clients also recognise some by their text (`cairn_model::error_text`). `tests/released` replays them.
//!
//! To improve a refusal, give it a code in [`super::refusals`], and have [`refusal`] call its sentence. If
//! `error_text::Cause` recognises the sentence, it must recognise the code too: a run waits or fails by that cause.

pub(crate) mod access;
pub(crate) mod audit;
mod codes;
pub(crate) mod damage;
pub(crate) mod job;
pub(crate) mod limit;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod noun;
pub(crate) mod object;
pub(crate) mod run;
pub(crate) mod store;
pub(crate) mod task;
pub(crate) mod volume;

use cairn_model::rules::format;

pub(crate) use self::codes::{event, refusal, reverted, rolled_back};

/// Format 8 has changed some words to those of the manual.
fn by_format(format: u32, from_format_8: &'static str, before: &'static str) -> &'static str {
    if format >= format::WORDING { from_format_8 } else { before }
}
