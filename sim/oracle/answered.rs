//! Oracle: a member that acknowledges a write has applied it, so a following serializable read from that member sees
//! it, even after a restart (etcd's server: a proposal is answered when the member that took it has applied it).

use cairn_model::proto::etcdserverpb::ResponseHeader;

use super::Violations;

/// Compares a write's reply with a read from the same address right after it.
pub fn check(changed: &ResponseHeader, read: &ResponseHeader, violations: &Violations) {
    if changed.member_id == read.member_id && read.revision < changed.revision {
        let what = format!(
            "member {} answered a change at revision {}, and then read at revision {}",
            read.member_id, changed.revision, read.revision
        );
        violations.add("a member has what it answered", what);
    }
}
