//! Namespaces that are about to have runs refused.

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_state::namespace::{self, Fill};
use cairn_state::table::View;

use super::Findings;

pub(super) fn examine(rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    for Fill { namespace, option, used, max } in namespace::fills(rows)? {
        if used > max - max.div_ceil(5) {
            let cause = format!("The namespace {namespace} uses {used} of its quota `{option}` of {max}.");
            let remedy = format!("End runs, or run as root: cairn namespace update {namespace} --{option} MORE");
            let problem = Problem::new(Kind::QuotaNear, Subject::Member, "", cause).with_remedy(remedy);
            findings.problems.push(problem.within(Scope::Namespace(namespace.clone()), namespace));
        }
    }
    Ok(())
}
