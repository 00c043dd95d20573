//! A project's services together: their order, and which of them run once.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::progress::{Level, Progress};
use cairn_jobs::warning;
use cairn_model::error::Fault;
use cairn_model::rules::job::check_name;
use serde_json::Value;

use crate::fields::{Fields, Notes};
use crate::images::Builder;
use crate::load::Project;
use crate::mounts::Declared;
use crate::network::take_networks;
use crate::service::Service;
use crate::volumes::Stored;
use crate::{binds, defaults, labels};

/// What the meaning of a file depends on. The default is that of `convert`, which asks no cluster.
#[derive(Default)]
pub struct Setting {
    /// The project has chosen `--defaults docker`.
    pub has_docker_defaults: bool,
    /// A release that ignored the key `restart` has brought the project up, or is still a member.
    pub ignores_restart: bool,
    /// The cluster's proxy is enabled.
    pub has_proxy: bool,
    /// Where the cluster has data.
    pub stored: Stored,
    /// The namespace's jobs.
    pub jobs: BTreeMap<String, cairn_model::proto::v1::JobSpec>,
}

impl Setting {
    /// Whether 0.4 has brought the project up, and its file is to mean what it meant then.
    pub fn is_as_released(&self) -> bool {
        self.ignores_restart && !self.has_docker_defaults
    }
}

/// The services of the active profiles, each after its dependencies. It reports everything that is wrong, and with `warns`
/// what differs from Docker.
pub fn services(
    project: &Project,
    setting: &mut Setting,
    builder: Builder,
    progress: &dyn Progress,
    warns: bool,
) -> Result<Vec<Service>, Fault> {
    let notes = Notes::default();
    let services = read(project, setting, builder, &notes);
    if warns {
        for (why, keys) in notes.warnings.take() {
            warning!(progress, "{}: {why}", keys.join(", "));
        }
    }
    let errors = notes.errors.take();
    if errors.is_empty() {
        return Ok(services);
    }
    errors.into_iter().for_each(|error| progress.report(Level::Error, error));
    Err(Fault::new(format!("project {} is refused; nothing is changed", project.name)))
}

pub(crate) fn read(project: &Project, setting: &mut Setting, builder: Builder, notes: &Notes) -> Vec<Service> {
    let mut top = Fields::top(project.document.clone(), notes);
    top.take_set("version name");
    top.refuse("models", "a job has nothing like it");
    take_networks(&mut top);
    let declared = Declared::take(&mut top, project, &mut setting.stored);
    let mut services = Vec::<Service>::new();
    let mut inactive = Vec::new();
    for (name, mut fields) in top.tables("services") {
        let profiles = fields.texts("profiles");
        if !profiles.is_empty() && !project.profiles.iter().any(|it| it == "*" || profiles.contains(it)) {
            let unheard = Notes::default();
            let unset = project.variables.unset.take();
            inactive.push(Service::take(name, Fields::top(fields.take_all(), &unheard), project, &declared, builder));
            project.variables.unset.replace(unset);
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
    for name in project.unset_variables() {
        top.warn(&format!("${name}"), "not set, so an empty text is used");
    }
    link(&mut services, &top);
    labels::apply(&mut services, setting.has_proxy, &top);
    binds::resolve(&mut services, &inactive, project, setting, &top);
    defaults::apply(&mut services, setting, &top);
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

/// The named services, and unless they are to run `alone` those that they need. No names stand for all.
pub fn select(all: &[Service], names: &[String], alone: bool) -> Vec<Service> {
    let mut services = all.to_vec();
    if names.is_empty() {
        return services;
    }
    let mut chosen = BTreeSet::from_iter(names.iter().cloned());
    // Each service comes after its dependencies.
    for service in services.iter().rev() {
        if chosen.contains(&service.name) && !alone {
            chosen.extend(service.dependencies.iter().map(|it| it.service.clone()));
        }
    }
    services.retain(|service| chosen.contains(&service.name));
    for service in &mut services {
        service.dependencies.retain(|it| chosen.contains(&it.service));
    }
    services
}
