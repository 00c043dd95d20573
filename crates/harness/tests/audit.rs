//! The bounds of the audit log.

#![allow(clippy::unwrap_used)]

use cairn_harness::Cluster;
use cairn_model::limits::AUDIT_KEPT;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AuditRecord, ListAudit};
use cairn_model::rules::auth::ROOT;
use cairn_state::{audit, command, format};

fn record(cluster: &mut Cluster, user: &str, count: u64) {
    let one = command::plain(ROOT, Kind::RecordAudit(AuditRecord { user: user.into(), ..AuditRecord::default() }));
    for _ in 0..count {
        cluster.execute_command(&one);
    }
}

fn list(cluster: &Cluster, after: Option<u64>, limit: u32) -> Vec<(u64, String)> {
    let (head, rows) = cluster.view();
    let page = audit::list(&head, &rows, &ListAudit { after, limit }).unwrap();
    page.records.into_iter().map(|it| (it.number, it.user)).collect()
}

#[test]
fn a_flood_displaces_only_its_own_records() {
    let mut cluster = Cluster::new(format::NEWEST);
    record(&mut cluster, "ann", 1);
    // Each attempt has a name of its own.
    record(&mut cluster, "task 1 (attempt 1, role app)", 10);
    record(&mut cluster, "task 2 (attempt 2, role app)", AUDIT_KEPT);
    record(&mut cluster, "bob", 1);

    let oldest = list(&cluster, Some(0), 2);
    assert_eq!(oldest[0].1, "ann");
    assert_eq!(oldest[1], (oldest[0].0 + 11, "task 2 (attempt 2, role app)".into()));
    assert_eq!(list(&cluster, None, 1)[0].1, "bob");
    assert_eq!(cluster.findings(), [""; 0]);
}
