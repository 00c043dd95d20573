//! The order in which a folder's jobs are deployed.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::file::Draft;
use cairn_model::rules::job::USES;
use cairn_model::rules::namespace;

/// For each job, those that come before it.
pub type Order = BTreeMap<String, BTreeSet<String>>;

/// The stored name of a job that a file names.
pub(super) fn named(draft: &Draft, name: &str) -> String {
    namespace::qualify(namespace::of(&draft.spec.name), name)
}

/// `needs` always holds, so a cycle of them is an error. What follows from other keys gives way where it would close one.
pub fn of(drafts: &[&Draft]) -> Result<Order, String> {
    let mut order: Order = drafts.iter().map(|it| (it.spec.name.clone(), BTreeSet::new())).collect();
    for draft in drafts {
        if let Some(need) = draft.needs.iter().find(|need| !add(&mut order, draft, need)) {
            return Err(format!("job {} needs {need}, and so itself", draft.spec.name));
        }
    }
    for (kind, draft) in USES.into_iter().flat_map(|kind| drafts.iter().map(move |draft| (kind, draft))) {
        for other in draft.spec.steps.iter().flat_map(|step| &step.options).flat_map(kind) {
            add(&mut order, draft, other);
        }
    }
    Ok(order)
}

/// Puts `other` first if the folder has it. Returns false if that would close a cycle.
fn add(order: &mut Order, draft: &Draft, other: &str) -> bool {
    let other = named(draft, other);
    let (mut open, mut seen) = (vec![&other], BTreeSet::new());
    while let Some(name) = open.pop() {
        if *name == draft.spec.name {
            return false;
        }
        open.extend(order.get(name).into_iter().flatten().filter(|it| seen.insert(*it)));
    }
    if order.contains_key(&other) {
        order.entry(draft.spec.name.clone()).or_default().insert(other);
    }
    true
}
