//! The bounds of the audit log.

#![allow(clippy::unwrap_used)]

use cairn_generator::World;
use cairn_model::limits::AUDIT_KEPT;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AuditRecord, ListAudit};
use cairn_model::rules::auth::ROOT;
use cairn_state::{audit, command, format};

fn record(world: &mut World<'_>, user: &str, count: u64) {
    let one = command::plain(ROOT, Kind::RecordAudit(AuditRecord { user: user.into(), ..AuditRecord::default() }));
    for _ in 0..count {
        world.execute_command(&one);
    }
}

fn list(world: &World<'_>, after: Option<u64>, limit: u32) -> Vec<(u64, String)> {
    let (head, rows) = world.view();
    let page = audit::list(&head, &rows, &ListAudit { after, limit }).unwrap();
    page.records.into_iter().map(|it| (it.number, it.user)).collect()
}

#[test]
fn a_flood_displaces_only_its_own_records() {
    let mut world = World::new(&[], format::NEWEST);
    record(&mut world, "ann", 1);
    // Each attempt has a name of its own.
    record(&mut world, "task 1 (attempt 1, role app)", 10);
    record(&mut world, "task 2 (attempt 2, role app)", AUDIT_KEPT);
    record(&mut world, "bob", 1);

    let oldest = list(&world, Some(0), 2);
    assert_eq!(oldest[0].1, "ann");
    assert_eq!(oldest[1], (oldest[0].0 + 11, "task 2 (attempt 2, role app)".into()));
    assert_eq!(list(&world, None, 1)[0].1, "bob");
    assert_eq!(world.findings(), [""; 0]);
}
