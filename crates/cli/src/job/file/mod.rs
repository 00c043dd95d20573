//! Parses a job's TOML file.

mod ports;
mod service;
mod template;
mod vars;

use std::path::{Path, PathBuf};

use cairn_model::error::{Context, Fault};
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{JobSpec, JobStep, Service, StepWorkflow, TaskOptions};
use cairn_model::rules::namespace;
use cairn_sdk::client::Client;
use clap::Args;
use prost::Message as _;
use serde::de::DeserializeOwned;
use toml::Table;

use self::ports::Ports;
use self::service::{take_health, take_service};
use self::vars::Vars;
pub(crate) use self::vars::escape;
use crate::package::PackageFile;
use crate::task::{Spec, SpecFile, env};
use crate::upload::Sources;
use crate::vm::spec::{DEFAULT_MEMORY, VmSpec};
use crate::{Connection, Failure};

/// A job's file, and the values of its placeholders.
#[derive(Args)]
pub struct JobFile {
    /// Specification of the job, a TOML file
    file: PathBuf,
    /// Value for {var:NAME} in the file; repeatable
    #[arg(long = "var", value_name = "NAME=VALUE", value_parser = vars::parse)]
    vars: Vec<(String, String)>,
}

/// The local files and external packages that a job's file refers to.
#[derive(Debug, Default)]
pub(crate) struct Local {
    sources: Sources,
    /// Each package with the name of its step.
    packages: Vec<(String, PackageFile)>,
}

impl JobFile {
    /// Reads the specification and pins its packages. Returns it with the files that are to be uploaded for it.
    ///
    /// # Errors
    /// The file is unreadable or invalid, or a package cannot be pinned.
    pub(super) async fn read(&self, connection: &Connection) -> Result<(JobSpec, Sources), Failure> {
        let what = || format!("read the job {}", self.file.display());
        let text = cairn_sys::read_text(&self.file).context(what)?;
        let (spec, local) = read_job(&text, &self.file, &self.vars).context(what)?;
        local.pin(&connection.client()?, spec).await
    }
}

impl Local {
    /// Completes the specification that was read with it, and returns that with the files to upload.
    pub(crate) async fn pin(mut self, client: &Client, mut spec: JobSpec) -> Result<(JobSpec, Sources), Failure> {
        let client = &client.in_namespace(namespace::of(&client.qualified(&spec.name)));
        for JobStep { name, task, options, .. } in &mut spec.steps {
            if let Some(((_, package), task)) = self.packages.iter().find(|(step, _)| step == name).zip(task.as_mut()) {
                self.sources.extend(package.pin(client, task, options, &mut spec.images).await?);
            }
        }
        if spec.encoded_len() > JOB_SPEC_BYTES_MAX {
            spec.images.clear();
        }
        Ok((spec, self.sources))
    }
}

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

/// The directory against which a file's relative paths are resolved.
fn beside(path: &Path) -> &Path {
    path.parent().filter(|_| path != Path::new("-")).unwrap_or(Path::new(""))
}

/// The keys that a job has beside those of a task.
const JOB_KEYS: &str = "`run`, `count`, `ports`, `health`, `volumes`, `volumes_of`, `update`, `template`, `spread`, `exclusive`, \
    `publish`, `rule`, `deployment`, `timezone`, `missed`, `overlap`, `step`, `var`, `vm`, `workflow`";

fn read_step(name: &str, mut table: Table, path: &Path, vars: &mut Vars, local: &mut Local) -> Result<JobStep, Fault> {
    let after = take(&mut table, "after")?.unwrap_or_default();
    let when_failed = choice(&mut table, "when", ["done", "failed"])?;
    if let Some(workflow) = take_workflow(&mut table)? {
        return Ok(JobStep { name: name.into(), after, when_failed, workflow: Some(workflow), ..JobStep::default() });
    }
    let Ports { ports, forwards, mappings } = Ports::take(&mut table)?;
    let (health, may_lack_check) = take_health(&mut table)?;
    let volumes = take(&mut table, "volumes")?.unwrap_or_default();
    let volumes_of = take(&mut table, "volumes_of")?.unwrap_or_default();
    let templates = template::take_all(&mut table, beside(path), vars)?;
    let machine = take::<VmSpec>(&mut table, "vm")?;
    if machine.is_some() && !table.contains_key("memory") {
        table.insert("memory".into(), format!("{}Mi", DEFAULT_MEMORY >> 20).into());
    }
    let with_job_keys = |error: toml::de::Error| match error.message().starts_with("unknown field")
        && error.message().contains("`retries`")
    {
        true => format!("{}, {JOB_KEYS}", error.message()),
        false => error.to_string(),
    };
    let mut file: SpecFile = table.try_into().map_err(with_job_keys).map_err(Fault::new).context(|| match name {
        "" => "read what the job runs".into(),
        step => format!("read the step {step:?}"),
    })?;
    let options =
        TaskOptions { ports, health, volumes, volumes_of, templates, ..file.take_options()?.unwrap_or_default() };
    let mut file = file.read_from(path);
    let mut package = file.take_package();
    package.image.iter_mut().for_each(|image| image.may_lack_check = may_lack_check);
    let (mut options, mut task) = (options, Spec::default().over(file, &package)?);
    options.network.iter_mut().for_each(|network| network.ports.clone_from(&mappings));
    local.packages.push((name.into(), package));
    if let Some(machine) = machine {
        local.sources.extend(machine.settle((&mut task, &mut options), forwards, beside(path))?);
    }
    let check = match options.health.as_ref().and_then(|check| check.way.as_ref()) {
        Some(Way::Exec(program)) => &program.command[..],
        _ => &[],
    };
    env::warn_of_placeholders(&[&task.command, check].concat(), &task.env, Some(&options));
    let options = (options != TaskOptions::default()).then_some(options);
    Ok(JobStep { name: name.into(), task: Some(task), after, when_failed, options, workflow: None })
}

/// Takes the keys of a step that starts a workflow. Nothing else may be left then.
fn take_workflow(table: &mut Table) -> Result<Option<StepWorkflow>, Fault> {
    let Some(name) = take(table, "workflow")? else { return Ok(None) };
    let input = table.remove("input").map_or(Ok(serde_json::Value::Null), json_of)?.to_string();
    match table.keys().next() {
        Some(key) => {
            Err(Fault::new(format!("{key:?} is for a task, and does not go with workflow; there is only input")))
        }
        None => Ok(Some(StepWorkflow { name, input })),
    }
}

/// A TOML value as JSON. Dates and times become text.
fn json_of(value: toml::Value) -> Result<serde_json::Value, Fault> {
    Ok(match value {
        toml::Value::String(text) => text.into(),
        toml::Value::Integer(number) => number.into(),
        toml::Value::Float(number) if number.is_finite() => number.into(),
        toml::Value::Float(number) => return Err(Fault::new(format!("input: JSON has no number {number}"))),
        toml::Value::Boolean(truth) => truth.into(),
        toml::Value::Datetime(time) => time.to_string().into(),
        toml::Value::Array(items) => items.into_iter().map(json_of).collect::<Result<_, _>>()?,
        toml::Value::Table(table) => {
            table.into_iter().map(|(key, it)| Ok((key, json_of(it)?))).collect::<Result<_, Fault>>()?
        }
    })
}

/// Parses a job's specification from `text`, which was read from `path`.
pub(crate) fn read_job(text: &str, path: &Path, given: &[(String, String)]) -> Result<(JobSpec, Local), Fault> {
    let mut local = Local::default();
    let mut table: Table =
        toml::from_str(&cairn_sys::text::with_unix_line_ends(text)).context(|| "read it as TOML".into())?;
    env::warn_of_numbers(text);
    let mut vars = Vars::new(take(&mut table, "var")?.unwrap_or_default(), given)?;
    vars.fill_table(&mut table)?;
    let name = take(&mut table, "name")?.ok_or_else(|| Fault::new("the name is missing: write name = \"...\""))?;
    // A VM is a service by default.
    let usual = if table.contains_key("vm") { "always" } else { "once" };
    let run: String = take(&mut table, "run")?.unwrap_or_else(|| usual.into());
    if run.is_empty() {
        tell!("warning: run = \"\" means \"once\", so the job runs now; write \"once\", \"always\" or a schedule");
    }
    if !["once", "always"].contains(&&*run)
        && run.starts_with(char::is_alphabetic)
        && !run.contains(char::is_whitespace)
    {
        return Err(Fault::new(format!(
            "run = {run:?}: write \"once\", \"always\", or a schedule such as \"0 3 * * *\""
        )));
    }
    let mut service = match (take_service(&mut table)?, &*run) {
        (service, "always") => Some(service.unwrap_or(Service { count: 1, ..Service::default() })),
        (Some(_), _) => {
            let text = "count, spread, publish, rule, exclusive, update and deployment are for a service: write run = \"always\" beside them";
            return Err(Fault::new(text));
        }
        (None, _) => None,
    };
    let schedule = if ["once", "always"].contains(&&*run) { String::new() } else { run };
    let timezone = take(&mut table, "timezone")?.unwrap_or_default();
    let skip_missed = choice(&mut table, "missed", ["run", "skip"])?;
    let overlap = choice(&mut table, "overlap", ["skip", "allow"])?;
    let steps = match take::<Table>(&mut table, "step")? {
        None => vec![read_step("", table, path, &mut vars, &mut local)?],
        Some(steps) => {
            if let Some(key) = table.keys().next() {
                return Err(Fault::new(format!("{key:?} is set outside the steps: write it in each [step.NAME]")));
            }
            let tables = steps.into_iter().map(|(name, step)| match step {
                toml::Value::Table(step) => read_step(&name, step, path, &mut vars, &mut local),
                _ => Err(Fault::new(format!("step.{name} is not a table: write [step.{name}]"))),
            });
            tables.collect::<Result<_, _>>()?
        }
    };
    vars.check_used()?;
    local.packages.iter_mut().flat_map(|(_, it)| &mut it.image).for_each(|image| image.is_service = service.is_some());
    if let Some((update, (_, package))) = service.as_mut().and_then(|it| it.update.as_mut()).zip(local.packages.first())
    {
        update.before = package.locate(std::mem::take(&mut update.before), Some(beside(path)))?;
    }
    let hook = service.as_ref().and_then(|service| service.update.as_ref()).filter(|update| !update.before.is_empty());
    if let Some((update, JobStep { task: Some(task), options, .. })) = hook.zip(steps.first()) {
        env::warn_of_hook(&update.before, &task.env, &options.clone().unwrap_or_default());
    }
    Ok((JobSpec { name, schedule, timezone, steps, skip_missed, overlap, service, images: Vec::new() }, local))
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::health_check::Way;
    use cairn_model::proto::v1::template::OnChange;
    use cairn_model::proto::v1::{Port, Secret, Update};

    use super::*;

    fn read(text: &str) -> Result<JobSpec, Fault> {
        read_job(text, Path::new("-"), &[]).map(|(job, _)| job)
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
        assert_eq!(options.secrets, [Secret { variable: "DB".into(), key: "/secrets/db".into(), text: String::new() }]);
        assert_eq!((&*task.env[0].name, task.env.len()), ("LOG", 1));
    }

    #[test]
    fn a_database_has_volumes_an_update_and_templates() {
        let text = r#"
            name = "db"
            run = "always"
            count = "{var:count}"
            command = ["postgres", "{var:flag}"]
            volumes = ["data"]
            kill_signal = "SIGINT"
            health = { exec = ["true"], interval = "5s", restart_after = "off" }
            update = { canary = 1, min_healthy = "30s", before = ["migrate"] }
            env = { URL = "pg://{key:/user}:{key:/password}@db" }
            var = { count = 2, flag = "default" }
            [template."a.conf"]
            text = "{{ key('/a') }} {{ key( \"/b\", 1) }} {% for it in service('web') %}{% endfor %} monkey('/c')"
            on_change = "HUP"
        "#;
        let given = [("flag".to_owned(), "\"{var:count}".to_owned())];
        let (job, _) = read_job(text, Path::new("-"), &given).unwrap();
        let update =
            Update { canary: 1, min_healthy_ms: Some(30_000), before: vec!["migrate".into()], ..Update::default() };
        assert_eq!(job.service, Some(Service { count: 2, update: Some(update), ..Service::default() }));
        let (task, options) = (job.steps[0].task.clone().unwrap(), job.steps[0].options.clone().unwrap());
        assert_eq!(task.command[1], "\"{var:count}", "a value is text");
        assert_eq!((&*options.kill_signal, options.secrets.len(), task.env.len()), ("INT", 2, 0));
        let (health, template) = (options.health.unwrap(), &options.templates[0]);
        assert_eq!((health.interval_ms, health.restart_after_ms), (5_000, Some(0)));
        assert_eq!((template.on_change(), &*template.signal), (OnChange::Signal, "HUP"));
        assert_eq!([&template.keys, &template.optional_keys, &template.services], [&["/a"], &["/b"], &["web"]]);
        let unused = read_job(text, Path::new("-"), &[("flg".into(), String::new())]).unwrap_err().to_string();
        assert!(unused.contains("--var flg"), "{unused}");
    }

    #[test]
    fn line_ends_of_windows_do_not_reach_a_script() {
        let job = read("name = 'a'\r\ncommand = ['sh', '''\r\none\r\ntwo\r\n''', \"\\r\\n\"]\r\n").unwrap();
        assert_eq!(job.steps[0].task.as_ref().unwrap().command, ["sh", "one\ntwo\n", "\r\n"]);
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        for (text, why) in [
            ("command = ['a']", "the name is missing"),
            ("name = 'a'\ncommand = ['a']\ncolour = 1", "colour"),
            ("name = 'a'\ncommand = ['a']\nmissed = 'yes'", "missed = \"yes\""),
            ("name = 'a'\ncommand = ['a']\n[step.b]\ncommand = ['b']", "\"command\" is set outside the steps"),
            ("name = 'a'\nnetwork = 'lan'", "network = \"lan\""),
            ("name = 'a'\nnetwork = true\nports = { a = 1, b = 2, container = 3 }", "one port"),
            ("name = 'a'\nnetwork = true\nports = { a = 1, protocol = 'sctp' }", "sctp"),
            ("name = 'a'\nstep = 3", "read \"step\""),
            ("name = 'a'\ncommand = ['a']\ncount = 2", "write run = \"always\""),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = [80]", "ports: 80"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = { http = 70000 }", "ports: 70000"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nhealth = { https = '/' }", "https"),
            ("name = 'a'\ncommand = ['a']\nenv = { DB = '{key:/a' }", "env.DB: \"{key:/a\"; write a key"),
            ("name = 'a'\ncommand = ['a']\n[env]\nports = ['http']", "move it above [env]"),
            ("name = 'a'\ncommand = ['a']\nkill_signal = 'STOP'", "\"STOP\" is not a signal"),
            ("name = 'a'\ncommand = ['{var:x}']", "{var:x} has no value"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\ncount = 'every'", "count = \"every\""),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\nupdate = { parallel = 0 }", "update.parallel"),
            ("name = 'a'\nrun = 'always'\ncommand = ['a']\n[update]\nmemory = '1Gi'", "memory"),
            ("name = 'a'\ncommand = ['a']\n[template.a]\ntext = '{% if'", "syntax error"),
            ("name = 'a'\ncommand = ['a']\n[template.a.conf]\ntext = ''", "[template.\"a.conf\"]"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
