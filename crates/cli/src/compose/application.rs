//! A project's services together: their order, which of them run once, and which has each shared volume.

use std::collections::{BTreeMap, BTreeSet};

use cairn_drivers::source::build::Builder;
use cairn_model::rules::job::check_name;
use serde_json::Value;

use super::fields::{Fields, Notes};
use super::load::Project;
use super::mounts::Declared;
use super::network::take_networks;
use super::service::Service;

/// The services of the active profiles, each after its dependencies.
pub(super) fn read(project: &Project, builder: Builder, notes: &Notes) -> Vec<Service> {
    let mut top = Fields::top(project.document.clone(), notes);
    top.take_set("version name");
    top.refuse("include", "name each file with -f");
    top.refuse("models", "a job has nothing like it");
    take_networks(&mut top);
    let declared = Declared::take(&mut top, project);
    let mut services = Vec::<Service>::new();
    for (name, mut fields) in top.tables("services") {
        let profiles = fields.texts("profiles");
        if !profiles.is_empty() && !project.profiles.iter().any(|it| it == "*" || profiles.contains(it)) {
            fields.take_all();
            continue;
        }
        let service = Service::take(name, fields, project, &declared, builder);
        if let Err(reject) = check_name("project", &project.name).and_then(|()| check_name("job", &service.job)) {
            top.error(&format!("services.{}", service.name), format_args!("{reject}; -p sets the project's name"));
        }
        if let Some(other) = services.iter().find(|other| other.job == service.job) {
            top.error(
                "services",
                format_args!("{} and {} would both be the job {}", other.name, service.name, other.job),
            );
        }
        services.push(service);
    }
    if services.is_empty() {
        top.error("services", "there is none, or none without a profile; --profile chooses one");
    }
    for name in project.variables.unset.take() {
        top.warn(&format!("${name}"), "not set, so an empty text is used");
    }
    link(&mut services, &top);
    sorted(services, &top)
}

/// Applies what services say of each other.
fn link(services: &mut [Service], top: &Fields<'_>) {
    let names: BTreeSet<String> = services.iter().map(|it| it.name.clone()).collect();
    let mut wishes = BTreeMap::<String, (bool, Vec<String>)>::new();
    let mut built = BTreeMap::new();
    for service in services.iter_mut() {
        for absent in service.dependencies.extract_if(.., |it| !names.contains(&it.service)).filter(|it| it.is_required)
        {
            let why = format_args!("there is no service {}, or its profile is not active", absent.service);
            top.error(&format!("services.{}.depends_on", service.name), why);
        }
        for dependency in &service.dependencies {
            let (must_complete, aliases) = wishes.entry(dependency.service.clone()).or_default();
            *must_complete |= dependency.must_complete;
            aliases.extend(dependency.alias.clone());
        }
        let tags = service.build.iter().flatten().filter_map(|it| it.strip_prefix("--tag="));
        built.extend(
            tags.map(|tag| (tag.trim_end_matches(":latest").to_owned(), service.keys["image"]["name"].clone())),
        );
    }
    for service in services {
        let (must_complete, aliases) = wishes.remove(&service.name).unwrap_or_default();
        if let Some(Value::Array(all)) = service.keys.pointer_mut("/network/aliases") {
            all.extend(aliases.into_iter().map(Value::from));
        }
        let image = &mut service.keys["image"]["name"];
        if let Some(local) = image.as_str().and_then(|name| built.get(name.trim_end_matches(":latest"))) {
            *image = local.clone();
        }
        let run = service.extension.get("run");
        service.runs_once = run.map_or(must_complete, |run| run != "always");
        let key = |key: &str| format!("services.{}.{key}", service.name);
        if service.may_end && !service.runs_once && run.is_none() {
            top.warn(
                &key("restart"),
                "the service is restarted after every exit; if it is meant to end, add x-cairn: {run: once}",
            );
        }
        if service.runs_once && service.keys["ports"].get(0).is_some() {
            top.warn(&key("ports"), "ignored; the service runs once");
        }
    }
}

fn sorted(mut left: Vec<Service>, top: &Fields<'_>) -> Vec<Service> {
    let mut done = Vec::<Service>::new();
    while let Some(at) =
        left.iter().position(|it| it.dependencies.iter().all(|one| done.iter().any(|it| it.name == one.service)))
    {
        done.push(left.remove(at));
    }
    if !left.is_empty() {
        let names = Vec::from_iter(left.iter().map(|it| &*it.name)).join(", ");
        top.error("services", format_args!("depends_on has a cycle among {names}"));
    }
    done
}

/// Where a cluster has a project's data.
#[derive(Default)]
pub(super) struct Stored {
    /// The jobs whose first instance has a volume.
    pub(super) owners: BTreeSet<String>,
    /// The project's named volumes, each with one of those jobs that has it.
    pub(super) directories: Vec<(String, String)>,
}

/// Gives all services that are connected by shared volumes one owner: the one that has their data already, or else the
/// first that keeps running.
pub(super) fn assign_volumes(services: &mut [Service], stored: &Stored) -> Result<(), String> {
    let mut groups = Vec::<BTreeSet<String>>::new();
    for service in services.iter() {
        let own: BTreeSet<String> = service.volumes().cloned().collect();
        let joined = groups.extract_if(.., |group| !group.is_disjoint(&own)).flatten().chain(own.clone()).collect();
        groups.push(joined);
    }
    for group in groups {
        let mut members: Vec<_> =
            services.iter_mut().filter(|it| it.volumes().any(|name| group.contains(name))).collect();
        let mut holders: BTreeSet<&String> =
            stored.directories.iter().filter(|(name, _)| group.contains(name)).map(|(_, job)| job).collect();
        if holders.is_empty() {
            holders = members.iter().filter_map(|it| stored.owners.get(&it.job)).collect();
        }
        let owner = match Vec::from_iter(holders)[..] {
            [] => members.iter().min_by_key(|it| it.runs_once).map(|it| it.job.clone()).unwrap_or_default(),
            [only] => only.clone(),
            [one, other, ..] => {
                let names = Vec::from_iter(group).join(", ");
                return Err(format!(
                    "the volumes {names} must be in one place, but both {one}/0 and \
                     {other}/0 have data; join them with cairn volume export, import and delete"
                ));
            }
        };
        members.iter_mut().for_each(|member| member.volume_owner.clone_from(&owner));
    }
    Ok(())
}
