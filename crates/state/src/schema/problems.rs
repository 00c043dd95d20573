//! The rows of problems, from format 10 on.

use cairn_model::proto::v1::{Problem, ProblemChange, ProblemLog};
use cairn_model::table::Table;

use crate::storage::{Proto, TableOf};

kinds! {
    /// The problems that have begun and not ended, by their ids.
    pub(crate) const OPEN_PROBLEMS: TableOf<&str, Proto<Problem>> = TableOf::tagged(Table::Problems, b'o');
    /// The latest starts and ends, by their numbers.
    pub(crate) const PROBLEM_CHANGES: TableOf<u64, Proto<ProblemChange>> = TableOf::tagged(Table::Problems, b'c');
    /// The counter of those, and the webhook, under the number 0.
    pub(crate) const PROBLEM_LOG: TableOf<u64, Proto<ProblemLog>> = TableOf::tagged(Table::Problems, b'l');
}
