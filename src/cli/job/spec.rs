//! The file of a job.

use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Table;

use crate::cli::task::{Spec, SpecFile};
use crate::cli::vm::spec::{DEFAULT_MEMORY, Sources, VmSpec};
use crate::error::{Context, Fault};
use crate::os;
use crate::proto::v1::{
    GuestPort, HealthCheck, HealthProgram, JobSpec, JobStep, Port, Secret, Service, TaskOptions, health_check::Way,
};

/// Takes a value out of a table.
fn take<T: DeserializeOwned>(table: &mut Table, key: &str) -> Result<Option<T>, Fault> {
    let value = table.remove(key);
    value.map(|value| value.try_into().context(|| format!("read {key:?}"))).transpose()
}

/// Reads a choice between two words; true for the second.
fn choice(table: &mut Table, key: &str, words: [&str; 2]) -> Result<bool, Fault> {
    match take::<String>(table, key)?.as_deref() {
        None => Ok(false),
        Some(word) if word == words[0] => Ok(false),
        Some(word) if word == words[1] => Ok(true),
        Some(word) => Err(Fault::new(format!("{key} = {word:?}: write {:?} or {:?}", words[0], words[1]))),
    }
}

/// Takes the variables out of an environment whose values are those of keys: `{key:/secrets/db}`.
fn take_secrets(table: &mut Table) -> Result<Vec<Secret>, Fault> {
    let Some(toml::Value::Table(env)) = table.get_mut("env") else { return Ok(Vec::new()) };
    let mut secrets = Vec::new();
    for (variable, value) in std::mem::take(env) {
        match value.as_str().and_then(|text| text.strip_prefix("{key:")) {
            Some(rest) => match rest.strip_suffix('}').filter(|key| !key.is_empty()) {
                Some(key) => secrets.push(Secret { variable, key: key.into() }),
                None => {
                    let text = format!("env.{variable}: write the key alone, as in \"{{key:/secrets/db}}\"");
                    return Err(Fault::new(text));
                }
            },
            None => drop(env.insert(variable, value)),
        }
    }
    Ok(secrets)
}

/// Reads ports: names for free ones, and `{ http = 80 }` for fixed ones.
fn take_ports(table: &mut Table, forwards: &mut Vec<GuestPort>) -> Result<Vec<Port>, Fault> {
    let is_guest = table.contains_key("vm");
    let bad = |value: &dyn std::fmt::Display| {
        Fault::new(format!("ports: {value}: write \"http\" for a free port, or {{ http = 80 }}"))
    };
    let mut fixed = |table: &Table| -> Result<Vec<Port>, Fault> {
        let mut table = table.clone();
        // Beside the port of a virtual machine, the one in it that is meant.
        let inner = if is_guest { table.remove("guest") } else { None };
        for name in table.keys().filter(|_| inner.is_some()) {
            let number = inner.as_ref().and_then(toml::Value::as_integer).and_then(|number| u32::try_from(number).ok());
            forwards.push(GuestPort { name: name.clone(), number: number.unwrap_or(0) });
        }
        let port = |(name, value): (&String, &toml::Value)| {
            let number = value.as_integer().and_then(|number| u16::try_from(number).ok());
            let number = number.filter(|number| *number > 0 || is_guest);
            number.map(|number| Port { name: name.clone(), number: number.into() }).ok_or_else(|| bad(value))
        };
        table.iter().map(port).collect()
    };
    match table.remove("ports") {
        None => Ok(Vec::new()),
        Some(toml::Value::Table(table)) => fixed(&table),
        Some(toml::Value::Array(ports)) => {
            let mut all = Vec::new();
            for port in &ports {
                match port {
                    toml::Value::String(name) => all.push(Port { name: name.clone(), number: 0 }),
                    toml::Value::Table(table) => all.extend(fixed(table)?),
                    other => return Err(bad(other)),
                }
            }
            Ok(all)
        }
        Some(other) => Err(bad(&other)),
    }
}

/// The health check in a file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct HealthFile {
    http: Option<String>,
    banner: Option<String>,
    tcp: Option<String>,
    exec: Option<Vec<String>>,
    port: Option<String>,
}

fn take_health(table: &mut Table) -> Result<Option<HealthCheck>, Fault> {
    let Some(file) = take::<HealthFile>(table, "health")? else { return Ok(None) };
    let port = file.port.unwrap_or_default();
    match (file.http, file.tcp, file.exec, file.banner) {
        (None, None, None, Some(text)) => Ok(Some(HealthCheck { port, way: Some(Way::Banner(text)) })),
        (Some(path), None, None, None) => Ok(Some(HealthCheck { port, way: Some(Way::Http(path)) })),
        (None, Some(port), None, None) => Ok(Some(HealthCheck { port, way: Some(Way::Tcp(true)) })),
        (None, None, Some(command), None) => {
            Ok(Some(HealthCheck { port, way: Some(Way::Exec(HealthProgram { command })) }))
        }
        _ => Err(Fault::new(
            "health: write one of http = \"/ready\", tcp = \"http\" (a port's name), exec = [\"./check\"] and banner = \"SSH-\"",
        )),
    }
}

/// What only a service has; `None` if none of it is there.
fn take_service(table: &mut Table) -> Result<Option<Service>, Fault> {
    const KEYS: [&str; 5] = ["count", "spread", "publish", "rule", "exclusive"];
    if !KEYS.iter().any(|key| table.contains_key(*key)) {
        return Ok(None);
    }
    Ok(Some(Service {
        count: take(table, "count")?.unwrap_or(1),
        spread: take(table, "spread")?.unwrap_or_default(),
        publish: take(table, "publish")?.unwrap_or_default(),
        rule: take(table, "rule")?.unwrap_or_default(),
        exclusive: take(table, "exclusive")?.unwrap_or_default(),
    }))
}

fn read_step(name: &str, mut table: Table, path: &Path, sources: &mut Sources) -> Result<JobStep, Fault> {
    let mut forwards = Vec::new();
    let ports = take_ports(&mut table, &mut forwards)?;
    let (secrets, health, machine) =
        (take_secrets(&mut table)?, take_health(&mut table)?, take::<VmSpec>(&mut table, "vm")?);
    if machine.is_some() && !table.contains_key("memory") {
        table.insert("memory".into(), format!("{}Mi", DEFAULT_MEMORY >> 20).into());
    }
    let after = take(&mut table, "after")?.unwrap_or_default();
    let when_failed = choice(&mut table, "when", ["done", "failed"])?;
    let file: SpecFile = table.try_into().context(|| match name {
        "" => "read what the job runs".into(),
        step => format!("read the step {step:?}"),
    })?;
    let options = TaskOptions { secrets, ports, health, ..file.options()?.unwrap_or_default() };
    let (mut options, mut task) = (options, Spec::default().over(file.read_from(path))?);
    if let Some(machine) = machine {
        let beside = path.parent().filter(|_| path != Path::new("-")).unwrap_or(Path::new(""));
        sources.extend(machine.settle((&mut task, &mut options), forwards, beside)?);
    }
    let options = (options != TaskOptions::default()).then_some(options);
    Ok(JobStep { name: name.into(), task: Some(task), after, when_failed, options })
}

/// Reads the specification of a job, from a file at this path.
fn read_job(text: &str, path: &Path) -> Result<(JobSpec, Sources), Fault> {
    let mut sources = Sources::new();
    let mut table: Table = toml::from_str(text).context(|| "read it as TOML".into())?;
    let name = take(&mut table, "name")?.ok_or_else(|| Fault::new("the name is missing: write name = \"...\""))?;
    // A virtual machine is there until somebody stops it.
    let usual = if table.contains_key("vm") { "always" } else { "once" };
    let run: String = take(&mut table, "run")?.unwrap_or_else(|| usual.into());
    let service = match (take_service(&mut table)?, &*run) {
        (service, "always") => Some(service.unwrap_or(Service { count: 1, ..Service::default() })),
        (Some(_), _) => {
            let text =
                "count, spread, publish, rule and exclusive are for a service: write run = \"always\" beside them";
            return Err(Fault::new(text));
        }
        (None, _) => None,
    };
    let schedule = if ["once", "always"].contains(&&*run) { String::new() } else { run };
    let timezone = take(&mut table, "timezone")?.unwrap_or_default();
    let skip_missed = choice(&mut table, "missed", ["run", "skip"])?;
    let overlap = choice(&mut table, "overlap", ["skip", "allow"])?;
    let steps = match take::<Table>(&mut table, "step")? {
        None => vec![read_step("", table, path, &mut sources)?],
        Some(steps) => {
            if let Some(key) = table.keys().next() {
                return Err(Fault::new(format!("{key:?} is set outside the steps: write it in each [step.NAME]")));
            }
            let tables = steps.into_iter().map(|(name, step)| match step {
                toml::Value::Table(step) => read_step(&name, step, path, &mut sources),
                _ => Err(Fault::new(format!("step.{name} is not a table: write [step.{name}]"))),
            });
            tables.collect::<Result<_, _>>()?
        }
    };
    Ok((JobSpec { name, schedule, timezone, steps, skip_missed, overlap, service }, sources))
}

/// Reads the file of a job.
///
/// # Errors
/// What in it makes no sense.
pub(super) fn read_file(path: &Path) -> Result<(JobSpec, Sources), Fault> {
    let what = || format!("read the job {}", path.display());
    read_job(&os::read_text(path).context(what)?, path).context(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<JobSpec, Fault> {
        read_job(text, Path::new("-")).map(|(job, _)| job)
    }

    #[test]
    fn a_job_has_a_command_or_steps() {
        let job = read("name = 'backup'\nrun = '0 3 * * *'\ncommand = ['tar', 'c', '/etc']\nmemory = '1Gi'").unwrap();
        assert_eq!((&*job.schedule, job.steps.len(), &*job.steps[0].name), ("0 3 * * *", 1, ""));
        assert_eq!(job.steps[0].task.as_ref().unwrap().command, ["tar", "c", "/etc"]);
        let etl = "name = 'etl'\n[step.extract]\ncommand = ['a']\n[step.alert]\nafter = ['extract']\nwhen = 'failed'\ncommand = ['b']";
        let job = read(etl).unwrap();
        let alert = job.steps.iter().find(|step| step.name == "alert").unwrap();
        assert!(alert.when_failed && alert.after == ["extract"] && job.schedule.is_empty());
    }

    #[test]
    fn a_service_has_ports_a_check_and_secrets() {
        let text = "name = 'web'\nrun = 'always'\ncount = 3\ncommand = ['./web', '$PORT_HTTP']\nports = ['http', { admin = 81 }]\n\
                    health = { http = '/ready', port = 'http' }\nenv = { DB = '{key:/secrets/db}', LOG = 'debug' }";
        let job = read(text).unwrap();
        assert_eq!(job.service, Some(Service { count: 3, ..Service::default() }));
        let (task, options) = (job.steps[0].task.clone().unwrap(), job.steps[0].options.clone().unwrap());
        assert_eq!(
            options.ports,
            [("http", 0), ("admin", 81)].map(|(name, number)| Port { name: name.into(), number })
        );
        assert_eq!(options.health.unwrap().way, Some(Way::Http("/ready".into())));
        assert_eq!(options.secrets, [Secret { variable: "DB".into(), key: "/secrets/db".into() }]);
        assert_eq!((&*task.env[0].name, task.env.len()), ("LOG", 1));
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        for (text, why) in [
            ("command = ['a']", "the name is missing"),
            ("name = 'a'\ncommand = ['a']\ncolour = 1", "colour"),
            ("name = 'a'\ncommand = ['a']\nmissed = 'yes'", "missed = \"yes\""),
            ("name = 'a'\ncommand = ['a']\n[step.b]\ncommand = ['b']", "\"command\" is set outside the steps"),
            ("name = 'a'\nstep = 3", "read \"step\""),
            ("name = 'a'\ncommand = ['a']\ncount = 2", "write run = \"always\""),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = [80]", "ports: 80"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = { http = 70000 }", "ports: 70000"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nhealth = { https = '/' }", "https"),
            ("name = 'a'\ncommand = ['a']\nenv = { DB = '{key:/a}b' }", "env.DB: write the key alone"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
