//! The services of workflows.
//!
//! | file | owns |
//! |---|---|
//! | `hosts` | the stream that tells a workflow host of its runs |
//! | `http`, `call` | the HTTP routes, and the run that a request names |
//! | `spans` | the spans of runs and steps |

mod call;
pub(super) mod hosts;
pub(super) mod http;
pub(super) mod spans;
