//! The command line: the commands and their exit statuses.
//!
//! | status | meaning |
//! |--:|---|
//! | 0 | done |
//! | 1 | refused, not found or failed |
//! | 2 | invalid command line or configuration |
//! | 3 | not done: no member or no majority could be reached |
//! | 4 | the outcome is unknown |
//! | 5 | `apply --check` has found changes |
//! | 6 | a newer `apply` or `compose up` has taken over |
//! | 70 | the node stopped itself because it could not continue safely |
//! | 141 | the reader of the output has gone |

#[doc(inline)]
pub use cairn_cli::main;
