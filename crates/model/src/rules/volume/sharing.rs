//! Which volumes a task or a job names in `volumes_of` and `more_volumes`.

use std::collections::BTreeSet;

use crate::error::Reject;
use crate::limits::MORE_VOLUMES_MAX;
use crate::proto::v1::{JobSpec, SharedDirectory, TaskOptions};
use crate::rules::invalid;
use crate::rules::namespace;
use crate::rules::service::{instance_of, is_plain_name, owns_volume};

/// The names of all directories that a task has in volumes.
pub fn names(options: &TaskOptions) -> impl Iterator<Item = &String> {
    options.volumes.iter().chain(options.more_volumes.iter().map(|shared| &shared.name))
}

/// The instances whose volumes a task names, without their namespace.
pub fn owners(options: &TaskOptions) -> impl Iterator<Item = &String> {
    let more = options.more_volumes.iter().map(|shared| &shared.owner);
    [&options.volumes_of].into_iter().chain(more).filter(|owner| !owner.is_empty())
}

/// The instances whose volumes a job names, with their namespace.
pub fn owners_of_job(spec: &JobSpec) -> BTreeSet<String> {
    let all = spec.steps.iter().flat_map(|step| &step.options).flat_map(owners);
    all.map(|owner| namespace::qualify(namespace::of(&spec.name), owner)).collect()
}

/// The directories that a service has in the volume of one of its own places.
pub fn names_in(spec: &JobSpec, place: u32) -> Vec<String> {
    let Some(options) = spec.service.as_ref().and(crate::rules::route::options_of(spec)) else { return Vec::new() };
    let owner = format!("{}/{place}", namespace::split(&spec.name).1);
    let more = options.more_volumes.iter().filter(|shared| shared.owner == owner).map(|shared| &shared.name);
    options.volumes.iter().filter(|_| owns_volume(spec, place)).chain(more).cloned().collect()
}

pub(in crate::rules) fn check(options: &TaskOptions) -> Result<(), Reject> {
    let refuse = |why: String| invalid("more_volumes", why);
    let count = options.more_volumes.len();
    if count > MORE_VOLUMES_MAX {
        return refuse(format!("{count}; at most {MORE_VOLUMES_MAX}"));
    }
    if count > 0 && (options.volumes_of.is_empty() || options.image().is_none() || options.capture.is_some()) {
        return refuse(
            "it needs an image and volumes_of, which may name the job's own instance, and no capture".into(),
        );
    }
    for SharedDirectory { name, owner } in &options.more_volumes {
        if !is_plain_name(name) || !instance_of(owner).is_some_and(|(job, _)| is_plain_name(job)) {
            let entry = format!("{:.100} = {:.100}", name.escape_debug().to_string(), format!("{owner:?}"));
            return refuse(format!(
                "{entry}; write a directory and an instance of the namespace, as in data = \"db/0\""
            ));
        }
        if names(options).filter(|other| *other == name).count() > 1 {
            return refuse(format!("{name:?} is listed twice"));
        }
    }
    Ok(())
}
