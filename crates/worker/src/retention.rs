//! Which ended attempts keep their output.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::ids::Token;
use cairn_model::limits::{LAST_FAILURES_KEPT, OUTPUTS_BYTES_KEPT, OUTPUTS_KEPT};
use cairn_model::proto::v1::Exit;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::rules::namespace;

/// An attempt that has ended, and is assigned no more.
pub(crate) struct Ended<'a> {
    pub(crate) token: Token,
    pub(crate) exit: &'a Exit,
    /// Of its task, if that is known.
    pub(crate) name: Option<&'a str>,
    pub(crate) bytes: u64,
}

/// The job of a task, or for one without a job its namespace.
fn owner(name: &str) -> (&str, bool) {
    name.split_once('/').map_or((namespace::of(name), false), |(job, _)| (job, true))
}

/// Selects the attempts whose output to delete. `ended` has the oldest first.
///
/// A job's last failure stays however many attempts of others end. So does the last attempt that was stopped: a worker
/// does not know that the cause was a failing health check. Beyond the limit in bytes, successful attempts go first, and
/// those last ones go last, the largest first.
pub(crate) fn outdated(ended: &[Ended<'_>]) -> Vec<Token> {
    let (well, other): (Vec<&Ended<'_>>, Vec<&Ended<'_>>) = ended.iter().partition(|it| it.exit.code == Some(0));
    let is_failure =
        |it: &Ended<'_>| matches!(it.exit.reason(), Reason::Exited | Reason::TimedOut | Reason::NotStarted);
    let last: BTreeMap<_, _> =
        other.iter().filter_map(|it| Some(((owner(it.name?), is_failure(it)), it.token))).collect();
    let last: BTreeSet<Token> = last.into_values().collect();
    let last: BTreeSet<Token> = last.into_iter().rev().take(LAST_FAILURES_KEPT).collect();
    let (mut last, other): (Vec<&Ended<'_>>, Vec<&Ended<'_>>) =
        other.into_iter().partition(|it| last.contains(&it.token));
    last.sort_by_key(|it| Reverse(it.bytes));
    let [well, other] = [&well, &other].map(|all| all.split_at(all.len().saturating_sub(OUTPUTS_KEPT)));
    let mut outdated: Vec<Token> = well.0.iter().chain(other.0).map(|it| it.token).collect();
    let kept = || well.1.iter().chain(other.1).chain(&last);
    let mut bytes: u64 = kept().map(|it| it.bytes).sum();
    for it in kept() {
        if bytes <= OUTPUTS_BYTES_KEPT {
            break;
        }
        bytes -= it.bytes;
        outdated.push(it.token);
    }
    outdated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_job_evicts_the_last_failure_of_another() {
        let exit = Exit { reason: Reason::Exited.into(), code: Some(1), ..Exit::default() };
        for bytes in [0, 32 << 20] {
            let names =
                ["web/0", "web/1", "a:web/0"].into_iter().chain(["noise/step", "task-9"].into_iter().cycle().take(900));
            let ended =
                names.zip(1..).map(|(name, token)| Ended { token: Token(token), exit: &exit, name: Some(name), bytes });
            let outdated = outdated(&ended.collect::<Vec<_>>());
            assert_eq!([1, 2, 3, 4].map(|token| outdated.contains(&Token(token))), [true, false, false, true]);
            assert_eq!(903 - outdated.len(), if bytes == 0 { OUTPUTS_KEPT + 4 } else { 64 });
        }
    }
}
