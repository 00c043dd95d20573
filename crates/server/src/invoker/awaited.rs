//! Reads from a suspension which answers the handler cannot do without.

use cairn_model::limits::RUN_CHILDREN_MAX;
use cairn_model::proto::restate::Awaited;
use cairn_model::proto::restate::awaited::Combinator;
use cairn_model::proto::v1::NeededCalls;
use cairn_model::rules::workflow::object::CANCEL_SIGNAL;

/// `None` if the suspension lists nothing.
pub(super) fn needed(awaited: &Awaited) -> Option<NeededCalls> {
    let mut calls = Vec::new();
    collect(awaited, &mut calls);
    calls.truncate(RUN_CHILDREN_MAX);
    (*awaited != Awaited::default()).then_some(NeededCalls { calls })
}

fn collect(awaited: &Awaited, calls: &mut Vec<u32>) {
    // Every wait races with the cancellation.
    let signals = awaited.signals.iter().filter(|it| **it != CANCEL_SIGNAL).count() + awaited.signal_names.len();
    let is_single = signals + awaited.completions.len() + awaited.nested.len() == 1;
    if is_single || matches!(awaited.combinator(), Combinator::All | Combinator::AllSettled) {
        calls.extend(&awaited.completions);
        awaited.nested.iter().for_each(|nested| collect(nested, calls));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_races_is_not_needed() {
        let node = |combinator: Combinator, completions: &[u32], signals: &[u32], nested| Awaited {
            completions: completions.into(),
            signals: signals.into(),
            nested,
            combinator: combinator.into(),
            ..Awaited::default()
        };
        let calls = |awaited| needed(&awaited).unwrap().calls;
        assert_eq!(calls(node(Combinator::Unknown, &[2], &[1], vec![])), [2]);
        assert_eq!(calls(node(Combinator::Unknown, &[2], &[1, 17], vec![])), [0; 0]);
        let all = node(Combinator::All, &[2, 4], &[17], vec![node(Combinator::Race, &[6, 7], &[], vec![])]);
        assert_eq!(calls(node(Combinator::Race, &[], &[1], vec![all])), [2, 4]);
        assert_eq!(needed(&Awaited::default()), None);
    }
}
