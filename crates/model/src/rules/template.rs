//! Validates a task's templates.

use super::{job, namespace, task};
use crate::error::Reject;
use crate::limits::{JOB_NAME_BYTES_MAX, TEMPLATE_INPUTS_MAX, TEMPLATES_BYTES_MAX, TEMPLATES_MAX};
use crate::proto::v1::template::OnChange;
use crate::proto::v1::{JobSpec, Task, Template};
use crate::wire::Wire as _;

/// The variable with the directory of the rendered templates.
pub const TEMPLATE_DIR: &str = "TEMPLATE_DIR";

/// The attributes of each instance that `service()` lists.
pub const INSTANCE_ATTRIBUTES: [&str; 6] = ["address", "host", "index", "port", "ports", "worker"];

/// The templates of a task.
pub fn of(task: &Task) -> &[Template] {
    task.options.as_ref().map_or(&[], |options| &options.templates)
}

/// The services whose addresses restart a service's instances when they change.
pub fn restarted_by(spec: &JobSpec) -> Vec<String> {
    if spec.service.is_none() {
        return Vec::new();
    }
    let options = spec.steps.iter().filter_map(|step| step.options.as_ref());
    let templates = options.flat_map(|options| &options.templates).filter(|it| it.on_change() == OnChange::Restart);
    let qualified = |service: &String| namespace::qualify(namespace::of(&spec.name), service);
    templates.flat_map(|template| &template.services).map(qualified).collect()
}

/// The signal that tells a program of changed files.
pub fn reload_signal(templates: &[Template]) -> Option<&str> {
    templates.iter().find(|template| template.on_change() == OnChange::Signal).map(|template| &*template.signal)
}

/// Checks the bounds of templates. Their syntax is not checked here, because another version may judge it otherwise.
pub(super) fn check(templates: &[Template], has_image: bool) -> Result<(), Reject> {
    let invalid = |why: String| Err(Reject::Invalid { field: "template".into(), why });
    let lists =
        templates.iter().flat_map(|it| [&it.keys, &it.optional_keys, &it.services, &it.secrets, &it.optional_secrets]);
    let inputs = lists.map(Vec::len).sum();
    let bytes = templates.iter().map(|template| template.encoded_len()).sum();
    for (count, what, max) in [
        (templates.len(), "templates", TEMPLATES_MAX),
        (bytes, "bytes in all templates", TEMPLATES_BYTES_MAX),
        (inputs, "keys and services", TEMPLATE_INPUTS_MAX),
    ] {
        if count > max {
            return invalid(format!("{count} {what}; at most {max}"));
        }
    }
    for (at, template) in templates.iter().enumerate() {
        let name = &template.name;
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || name.len() > JOB_NAME_BYTES_MAX || name.bytes().all(|byte| byte == b'.') {
            let rule = format!("1 to {JOB_NAME_BYTES_MAX} letters, digits, or any of - _ . and no directory");
            return invalid(format!("{name:?}; a file's name has {rule}"));
        }
        if templates[..at].iter().any(|other| other.name == *name) {
            return invalid(format!("{name:?} is there twice"));
        }
        if template.mode > 0o777 {
            return invalid(format!("{name:?} has the mode {:o}; at most 777", template.mode));
        }
        if !template.owner.is_empty() && !has_image {
            return invalid(format!("{name:?} has an owner, which names a user of an image; a process has run_as"));
        }
        if template.keys.iter().chain(&template.optional_keys).any(String::is_empty) {
            return invalid(format!("{name:?} reads a key without a name"));
        }
        for (namespace, service) in template.services.iter().map(|service| namespace::split(service)) {
            namespace::check_name(namespace).and_then(|()| job::check_name("template: service", service))?;
        }
        if template.on_change() == OnChange::Signal {
            task::check_signal("template: on_change", &template.signal)?;
            if reload_signal(templates) != Some(&template.signal) {
                return invalid(format!("{name:?} has the signal {}; all templates of a job use one", template.signal));
            }
        }
    }
    Ok(())
}

/// A hash that changes when the inputs do.
pub fn hash_of(inputs: &crate::proto::v1::TemplateInputs) -> u64 {
    let mut inputs = inputs.clone();
    if inputs.proxy_hash != 0 {
        inputs.routes.clear();
        inputs.certificates.clear();
    }
    xxhash_rust::xxh3::xxh3_64(&crate::wire::Wire::encode_to_vec(&inputs))
}
