//! The keys and secrets that templates read, and cycles of restarts among them. `cairn-worker` renders templates.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::{INSTANCES_MAX, RENDERED_BYTES_MAX};
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::{EnvVar, JobSpec, SecretValue, Task, TaskPhase, Template, TemplateInputs};
use cairn_model::rules::kv::NoAnswer;
pub use cairn_model::rules::template::{of, restarted_by};
use cairn_model::table::Read;

use crate::error::{ApplyError, invalid};
use crate::rows::kv::Store;
use crate::rows::secret::{Open, Opened};
use crate::rows::view::View;
use crate::rows::{job, namespace, publish};
use crate::wording::frozen;

/// Refuses a service whose restarts would cause further restarts of itself, directly or through other services.
pub fn check_cycles(rows: &impl Read, spec: &JobSpec) -> Result<(), ApplyError> {
    // Each name comes with the service that reads it.
    let mut open: Vec<(String, String)> = restarted_by(spec).into_iter().map(|it| (it, spec.name.clone())).collect();
    let mut seen = BTreeSet::new();
    while let Some((name, reader)) = open.pop() {
        if name == spec.name {
            let whose = if reader == name {
                frozen::job::OWN_ADDRESSES.into()
            } else {
                frozen::job::addresses_of_reader(&reader)
            };
            let why = frozen::job::restart_cycle(&whose);
            return invalid("template", why);
        }
        if seen.insert(name.clone())
            && let Some(other) = job::find(rows, &name)?
        {
            open.extend(restarted_by(&job::spec(rows, &other)?).into_iter().map(|next| (next, name.clone())));
        }
    }
    Ok(())
}

/// Gives a task the present values of what its templates read.
pub fn supply(store: &Store<'_, View>, open: Open<'_>, task: &mut Task) -> Result<(), Fault> {
    // Only instances render their templates again.
    if of(task).is_empty() || task.instance.is_none() && task.phase() == TaskPhase::Running {
        return Ok(());
    }
    task.inputs = match read(store, open, namespace::of_task(task), of(task)) {
        Ok(inputs) => Some(inputs),
        Err(NoAnswer::Fault(fault)) => return Err(fault),
        Err(NoAnswer::Rejected(reject)) => Some(TemplateInputs { error: reject.to_string(), ..Default::default() }),
        Err(NoAnswer::Overtaken) => None,
    };
    Ok(())
}

fn read(
    store: &Store<'_, View>,
    open: Open<'_>,
    namespace: &str,
    templates: &[Template],
) -> Result<TemplateInputs, NoAnswer> {
    let keys = templates.iter().flat_map(|one| one.keys.iter().chain(&one.optional_keys));
    let services = templates.iter().flat_map(|one| &one.services);
    let prefixes = services.map(|service| publish::prefix(&namespace::qualify(namespace, service)));
    // The prefix ends with a slash, which 0 follows.
    let ranges = prefixes.map(|prefix| (prefix.clone(), format!("{}0", &prefix[..prefix.len() - 1])));
    let ranges: BTreeSet<_> = keys.map(|key| (key.clone(), String::new())).chain(ranges).collect();
    let failed = |error: String| Ok(TemplateInputs { error, ..Default::default() });
    let mut values = BTreeMap::new();
    let mut bytes = 0;
    for (key, end) in ranges {
        let limit = 2 * i64::from(INSTANCES_MAX);
        let range = RangeRequest { key: key.into(), range_end: end.into(), limit, ..RangeRequest::default() };
        for row in store.range(&range)?.kvs {
            let name = String::from_utf8_lossy(&row.key).into_owned();
            bytes += row.key.len() + row.value.len();
            if bytes > RENDERED_BYTES_MAX {
                return failed(format!("with {name} the keys have {bytes} bytes; at most {RENDERED_BYTES_MAX}"));
            }
            let Ok(value) = String::from_utf8(row.value.into()) else {
                return failed(format!("the value of {name} is not UTF-8"));
            };
            values.insert(name, value);
        }
    }
    let keys = values.into_iter().map(|(name, value)| EnvVar { name, value }).collect();
    let mut secrets = Vec::new();
    for name in BTreeSet::from_iter(templates.iter().flat_map(|one| one.secrets.iter().chain(&one.optional_secrets))) {
        let value = match open(&namespace::qualify(namespace, name))? {
            Opened::Value(value) => value,
            Opened::Absent => continue,
            // Not even a default may stand in for it, because that would restart the instances.
            Opened::Failed(why) => return failed(why),
        };
        bytes += value.len();
        if bytes > RENDERED_BYTES_MAX {
            return failed(format!(
                "with the secret {name} the inputs have {bytes} bytes; at most {RENDERED_BYTES_MAX}"
            ));
        }
        secrets.push(SecretValue { name: name.clone(), value });
    }
    Ok(TemplateInputs { keys, secrets, ..TemplateInputs::default() })
}
