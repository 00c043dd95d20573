//! Hides the password in a repository's address from the callers who do not need it.
//!
//! A deployer gets a job's address whole, because clients read a job, change it and put it back. Nobody needs that of a task.

use cairn_model::proto::v1::{JobSpec, NamespacePermission, Task};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::repository::address;
use cairn_model::rules::{backup, namespace};

pub(crate) fn job(spec: &mut JobSpec, rights: Rights<'_>) {
    if let Some(policy) = &mut spec.backup
        && rights.in_namespace(Some(namespace::of(&spec.name)), NamespacePermission::Deploy).is_err()
    {
        address::redact(policy);
    }
}

pub(crate) fn task(task: &mut Task) {
    if backup::work(task).is_none() {
        return;
    }
    let options = task.options.get_or_insert_default();
    let work = options.backup.get_or_insert_default();
    work.repository = address::redacted(&work.repository);
    for secret in options.secrets.iter_mut().filter(|secret| secret.variable == address::VARIABLE) {
        secret.text = address::redacted(&secret.text);
    }
}
