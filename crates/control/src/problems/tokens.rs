//! Tokens that are about to expire.

use cairn_model::error::Fault;
use cairn_model::limits::CERTIFICATE_WARNING;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::{Head, TokenRow};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{calendar, credential};

use super::Findings;

pub(super) fn examine(head: &Head, rows: &View, now: ClusterTime, findings: &mut Findings) -> Result<(), Fault> {
    let Some(today) = calendar::at(head, now) else { return Ok(()) };
    for TokenRow { id, name, role, expires_ms, .. } in credential::expiring(rows, today, CERTIFICATE_WARNING)? {
        let hours = (expires_ms - today.0) / 3_600_000;
        let name = if name.is_empty() { name } else { format!(" ({name})") };
        let cause = format!("Token {id}{name} of the role {role} expires in {hours} hours.");
        let remedy =
            format!("Give its users a new one (cairn token create --role {role}), and then: cairn token revoke {id}");
        // The team of the role's first namespace sees it. No grant has an empty name, so otherwise only root does.
        let grant = rows.auth().role(&role).and_then(|row| row.namespaces.first());
        let scope = Scope::Namespace(grant.map(|grant| grant.namespace.clone()).unwrap_or_default());
        let problem =
            Problem::new(Kind::TokenExpires, Subject::Member, format!("token {id}"), cause).with_remedy(remedy);
        findings.problems.push(problem.within(scope, ""));
    }
    Ok(())
}
