//! The services of the load, and the versions that are drawn for them.

use cairn_model::io::RngStream;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{
    EnvVar, HealthCheck, JobSpec, JobStep, Port, Resources, Service, TaskOptions, TaskSpec, Template, Update,
};

use crate::oracle::served::{LABEL, MIGRATION};

/// Stateless, in several instances.
pub(in crate::load) const MANY: &str = "many";
/// Exclusive.
pub(super) const ONE: &str = "one";
/// With a volume.
pub(super) const DB: &str = "db";
/// On all workers, with a template that lists the addresses of [`MANY`].
pub(super) const PROXY: &str = "proxy";
pub(super) const NAMES: [&str; 4] = [MANY, ONE, DB, PROXY];

/// A program that runs until it is stopped.
pub(in crate::load) const GOOD: &str = "sim 1000000000 0";
pub(in crate::load) const SLOW: &str = "sim 1000000000 0 slow";
pub(in crate::load) const SICK: &str = "sim 1000000000 0 sick";
pub(in crate::load) const CRASHES: &str = "sim 300 1";
/// It is healthy first, but not for `min_healthy`.
pub(in crate::load) const CRASHES_LATE: &str = "sim 7000 1";
pub(super) const MISSING: &str = "no such program";

pub(super) fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// A service with only what format 5 has.
pub(in crate::load) fn service(name: &str, command: &str, count: u32) -> JobSpec {
    let resources = Some(Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 });
    let task = TaskSpec { command: words(command), resources, kill_grace_ms: 500, ..TaskSpec::default() };
    let ports = vec![Port { name: "http".into(), number: 0 }];
    let options = Some(TaskOptions { ports, ..TaskOptions::default() });
    let step = JobStep { task: Some(task), options, ..JobStep::default() };
    let service = Service { count, exclusive: name == ONE, ..Service::default() };
    JobSpec { name: name.into(), steps: vec![step], service: Some(service), ..JobSpec::default() }
}

/// The parts of a service's specification.
pub(in crate::load) fn parts(spec: &mut JobSpec) -> (&mut Service, &mut TaskSpec, &mut TaskOptions) {
    let JobStep { task, options, .. } = &mut spec.steps[0];
    (spec.service.get_or_insert_default(), task.get_or_insert_default(), options.get_or_insert_default())
}

/// A version of one of the four, which answers with `label`. It reserves nothing, so there is always room for it.
pub(in crate::load) fn version(name: &str, command: &str, label: &str) -> JobSpec {
    let mut spec = service(name, command, if name == MANY { 2 } else { 1 });
    let (service, task, options) = parts(&mut spec);
    task.resources = Some(Resources::default());
    task.env.push(EnvVar { name: LABEL.into(), value: label.into() });
    options.health = Some(HealthCheck { way: Some(Way::Tcp(true)), ..HealthCheck::default() });
    match name {
        DB => options.volumes = vec!["data".into()],
        PROXY => {
            (service.count, service.on_all_workers) = (0, true);
            options.templates = vec![Template {
                name: "upstreams".into(),
                text: "{% for it in service('many') %}{{ it.address }} {% endfor %}".into(),
                on_change: OnChange::Signal.into(),
                signal: "HUP".into(),
                services: vec![MANY.into()],
                ..Template::default()
            }];
        }
        _ => {}
    }
    spec
}

/// Makes a version need a migration of its own, which `command` is.
pub(super) fn add_migration(spec: &mut JobSpec, command: &str, id: u64) {
    let (service, task, _) = parts(spec);
    service.update.get_or_insert_default().before = words(command);
    task.env.push(EnvVar { name: MIGRATION.into(), value: id.to_string() });
}

/// Any version, with any of the options.
pub(super) fn draw(rng: &mut RngStream, name: &str) -> JobSpec {
    let others = ["sim 20000 0", "sim 9000 0 hangs", "sim 1000000000 0 wrapped", "sim 1000000000 0 stubborn"];
    let command = match rng.range(0, 4) {
        0 => *rng.pick(&others),
        1 => *rng.pick(&[SLOW, SICK, CRASHES, CRASHES_LATE, MISSING]),
        _ => GOOD,
    };
    // Clusters in older formats accept only these.
    if [MANY, ONE].contains(&name) && rng.chance(400) {
        let mut spec = service(name, command, if name == MANY { rng.range(1, 4) as u32 } else { 1 });
        parts(&mut spec).1.env.push(EnvVar { name: LABEL.into(), value: rng.range(0, 2).to_string() });
        return spec;
    }
    let mut spec = version(name, command, &rng.range(0, 2).to_string());
    let (service, task, options) = parts(&mut spec);
    if [MANY, DB].contains(&name) {
        service.count = rng.range(1, 4) as u32;
    }
    // These leave no room for a successor beside its predecessor.
    match rng.range(0, 6) {
        0 => options.ports[0].number = 80,
        1 => task.resources = Some(Resources { cpu_milli: 400, memory_bytes: 1 << 20, disk_bytes: 0 }),
        _ => {}
    }
    task.features.extend(rng.chance(80).then(|| "mistyped".into()));
    options.kill_signal = (*rng.pick(&["", "INT"])).into();
    options.templates.iter_mut().for_each(|template| template.on_change = *rng.pick(&[0, 1, 2]));
    let check = options.health.get_or_insert_default();
    check.interval_ms = *rng.pick(&[0, 500]);
    check.start_period_ms = *rng.pick(&[0, 0, 15_000]);
    check.restart_after_ms = *rng.pick(&[None, Some(0), Some(2_000)]);
    service.update = rng.chance(600).then(|| Update {
        parallel: rng.range(0, 3) as u32,
        canary: u32::from(rng.chance(300)),
        min_healthy_ms: *rng.pick(&[None, Some(0), Some(3_000)]),
        deadline_ms: *rng.pick(&[0, 12_000]),
        ..Update::default()
    });
    if rng.chance(300) {
        add_migration(&mut spec, rng.pick::<&str>(&["sim 500 0", "sim 6000 0", "sim 500 1"]), rng.bits());
    }
    spec
}
