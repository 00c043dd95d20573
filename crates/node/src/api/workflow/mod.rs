//! The services of workflows.
//!
//! | file | owns |
//! |---|---|
//! | `hosts` | the stream that tells a workflow host of its runs |
//! | `http`, `call` | the HTTP routes, and what they share |
//! | `spans` | the spans of runs and steps |

mod call;
pub(super) mod hosts;
pub(super) mod http;
pub(super) mod spans;
