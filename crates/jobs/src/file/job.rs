//! A job's own keys, and those of its steps.

use std::collections::BTreeMap;

use cairn_model::error::{Context, Fault};
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{JobSpec, JobStep, Service, StepWorkflow, TaskOptions};
use cairn_model::rules::namespace;
use schemars::JsonSchema;
use serde::Deserialize;
use toml::{Table, Value};

use super::keys::{choice, from_toml, is_json, take_fields};
use super::package::PackageFile;
use super::ports::{self, Ports};
use super::schema::{Either, Step, schema};
use super::service::{HealthFile, read_health, take_service};
use super::task::SpecFile;
use super::template::{self, TemplateFile};
use super::vars::Vars;
use super::vm::{DEFAULT_MEMORY, VmSpec};
use super::{Origin, env};

/// A job whose file is read, and whose packages are not pinned yet.
#[derive(Debug)]
pub struct Draft {
    /// Its name has a prefix only if the file's has one.
    pub spec: JobSpec,
    /// The key `namespace`.
    pub namespace: Option<String>,
    /// Each package with the name of its step.
    pub packages: Vec<(String, PackageFile)>,
    /// The count is only that of a new service.
    pub keeps_count: bool,
    /// The jobs that `cairn apply` deploys first.
    pub needs: Vec<String>,
    /// The given values that it has no placeholder for.
    pub unknown_vars: Vec<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct JobKeys {
    /// Name of the job: 1 to 63 lower-case letters, digits or `-`.
    name: Option<String>,
    /// Its namespace. The file is refused while another is selected; `-n ''` selects none.
    namespace: Option<String>,
    /// "once", "always" for a service, or a schedule such as `0 3 * * *`. Default: "once", and for a VM "always".
    run: Option<String>,
    /// IANA time zone of the schedule. Default: UTC.
    timezone: String,
    /// After an outage: "run" for the latest missed time, if that is no older than a day, or "skip". Default: "run".
    missed: Option<String>,
    /// While the previous run has not ended: "skip" or "allow" the next. Default: "skip".
    overlap: Option<String>,
    /// Jobs that `cairn apply` deploys first. Those in `volumes_of`, `affinity` and a template's `service()` come first
    /// too, unless that makes a cycle.
    needs: Vec<String>,
    /// Backups of the volumes of a service or a VM.
    backup: Option<super::backup::BackupFile>,
    /// Where the cluster orders certificates; only in the job that `cairn proxy enable` makes.
    acme: Option<super::route::AcmeFile>,
    /// Steps by name, in place of one command.
    #[schemars(with = "BTreeMap<String, Step>")]
    step: Option<Table>,
    /// Defaults for `{var:NAME}`.
    #[serde(rename = "var")]
    #[schemars(with = "BTreeMap<String, Either<String, Either<i64, bool>>>")]
    _var: Table,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct StepKeys {
    /// Steps that must end before this one.
    after: Vec<String>,
    /// Run when all steps in `after` are "done", or when one has "failed". Default: "done".
    when: Option<String>,
    /// Workflow to start, in place of a command.
    workflow: Option<String>,
    /// Input of the workflow, which becomes JSON. Default: null.
    #[schemars(with = "serde_json::Value")]
    input: Option<Value>,
}

/// What a job's task has beyond a lone one.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct StepTaskKeys {
    /// "http" for a free port of the worker's `--service-ports` (20000-29999), `{ http = 80 }` for a fixed one, which
    /// no other job on that worker can use. `guest = 22` forwards it into a VM, and `container = 80` into a container
    /// with a network; 0 then means a free one.
    #[schemars(with = "ports::Written")]
    ports: Option<Value>,
    /// Health check of a service, or "image" for the image's own.
    #[schemars(with = "Either<String, HealthFile>")]
    health: Option<Value>,
    /// Directories that outlive each instance.
    volumes: Vec<String>,
    /// Instance whose volumes to use, such as "db/0".
    volumes_of: String,
    /// For a container: further directories, each with the instance that has it, as in `{ files = "web/0" }`.
    more_volumes: BTreeMap<String, String>,
    /// Use a private copy of one moment of those volumes. A time in place of `true` is the freeze limit.
    #[schemars(with = "Either<bool, String>")]
    capture: Option<Value>,
    /// Files to render, by name.
    #[schemars(with = "BTreeMap<String, TemplateFile>")]
    template: Table,
    /// Gives Traefik its sockets and routes; only in the job that `cairn proxy enable` makes.
    proxy: Option<super::route::ProxyFile>,
    /// Makes the job a virtual machine.
    vm: Option<VmSpec>,
}

impl Draft {
    /// Gives the job its stored name. `selected` is the caller's namespace, or empty.
    pub fn qualify(&mut self, selected: &str) -> Result<(), Fault> {
        let name = &self.spec.name;
        let other = name.split_once(':').map_or(selected, |(prefix, _)| prefix);
        let within = self.namespace.as_deref().unwrap_or(other);
        if !other.is_empty() && within != other {
            return Err(Fault::new(format!(
                "job {name} has namespace = {within:?}, but the namespace {other} is selected"
            )));
        }
        self.spec.name = namespace::qualify(within, name);
        Ok(())
    }

    /// Completes the specification with packages that name only blobs.
    pub fn pin_stored(&mut self) -> Result<(), Fault> {
        for JobStep { name, task, options, .. } in &mut self.spec.steps {
            if let Some(((_, package), task)) = self.packages.iter().find(|(step, _)| step == name).zip(task.as_mut()) {
                package.pin_stored(task, options)?;
            }
        }
        Ok(())
    }
}

/// Parses a job's file. `given` has the values of its placeholders, and `name` stands in for a missing key.
pub fn read_job(
    text: &str,
    origin: &dyn Origin,
    given: &[(String, String)],
    name: Option<&str>,
) -> Result<Draft, Fault> {
    let mut table: Table = match is_json(text) {
        true => serde_json::from_str(text).context(|| "read it as JSON, without nulls".into())?,
        false => from_toml(text).context(|| "read it as TOML".into())?,
    };
    env::warn_of_numbers(origin, text);
    let mut vars = Vars::take(&mut table, given)?;
    vars.fill_table(&mut table)?;
    let keys: JobKeys = take_fields(&mut table)?;
    let name =
        keys.name.or(name.map(String::from)).ok_or_else(|| Fault::new("the name is missing: write name = \"...\""))?;
    keys.namespace.iter().try_for_each(|it| namespace::check_name(it)).map_err(|it| Fault::new(it.to_string()))?;
    let run = keys.run.unwrap_or_else(|| if table.contains_key("vm") { "always" } else { "once" }.into());
    let schedule = schedule(&run, origin)?;
    let (service, keeps_count) = take_service(&mut table)?;
    let mut service = match (service, &*run) {
        (service, "always") => Some(service.unwrap_or(Service { count: 1, ..Service::default() })),
        (Some(_), _) => {
            let keys = "count, spread, publish, route, rule, exclusive, update and deployment";
            return Err(Fault::new(format!("{keys} are for a service: write run = \"always\" beside them")));
        }
        (None, _) => None,
    };
    let skip_missed = choice("missed", keys.missed, ["run", "skip"])?;
    let overlap = choice("overlap", keys.overlap, ["skip", "allow"])?;
    let mut reader = StepReader { origin, vars, packages: Vec::new() };
    let mut steps = reader.read_all(keys.step, table)?;
    if let Some(service) = &mut service {
        super::route::name_ports(&mut service.routes, &mut steps);
    }
    let StepReader { vars, mut packages, .. } = reader;
    let unknown_vars = vars.unknown(origin);
    packages.iter_mut().flat_map(|(_, it)| &mut it.image).for_each(|image| image.is_service = service.is_some());
    let hook = service.as_mut().and_then(|it| it.update.as_mut()).filter(|update| !update.before.is_empty());
    if let (Some(update), [(_, package)], [JobStep { task: Some(task), options, .. }]) =
        (hook, &packages[..], &steps[..])
    {
        update.before = package.locate(std::mem::take(&mut update.before), origin)?;
        env::warn_of_hook(origin, &update.before, &task.env, &options.clone().unwrap_or_default());
    }
    let backup = keys.backup.map(|backup| backup.read(origin)).transpose()?;
    let spec = JobSpec {
        name,
        schedule,
        timezone: keys.timezone,
        steps,
        skip_missed,
        overlap,
        service,
        backup,
        acme: keys.acme.map(Into::into),
        ..JobSpec::default()
    };
    Ok(Draft { spec, namespace: keys.namespace, packages, keeps_count, needs: keys.needs, unknown_vars })
}

fn schedule(run: &str, origin: &dyn Origin) -> Result<String, Fault> {
    const CHOICES: &str = "write \"once\", \"always\", or a schedule such as \"0 3 * * *\"";
    match run {
        "once" | "always" => return Ok(String::new()),
        "" => origin.warn(format!("run = \"\" means \"once\", so the job runs now; {CHOICES}")),
        _ if run.starts_with(char::is_alphabetic) && !run.contains(char::is_whitespace) => {
            return Err(Fault::new(format!("run = {run:?}: {CHOICES}")));
        }
        _ => {}
    }
    Ok(run.into())
}

struct StepReader<'a> {
    origin: &'a dyn Origin,
    vars: Vars,
    packages: Vec<(String, PackageFile)>,
}

impl StepReader<'_> {
    fn read_all(&mut self, steps: Option<Table>, rest: Table) -> Result<Vec<JobStep>, Fault> {
        let Some(steps) = steps else { return Ok(vec![self.read("", rest)?]) };
        if let Some(key) = rest.keys().next() {
            return Err(Fault::new(format!("{key:?} is set outside the steps: write it in each [step.NAME]")));
        }
        let read = |(name, step): (String, Value)| match step {
            Value::Table(step) => self.read(&name, step).context(|| format!("read the step {name:?}")),
            _ => Err(Fault::new(format!("step.{name} is not a table: write [step.{name}]"))),
        };
        steps.into_iter().map(read).collect()
    }

    fn read(&mut self, name: &str, mut table: Table) -> Result<JobStep, Fault> {
        let StepKeys { after, when, workflow, input } = take_fields(&mut table)?;
        let when_failed = choice("when", when, ["done", "failed"])?;
        let step = JobStep { name: name.into(), after, when_failed, ..JobStep::default() };
        match (workflow, table.keys().next()) {
            (None, _) if input.is_some() => Err(Fault::new("\"input\" goes only with workflow")),
            (None, _) => self.read_task(step, table),
            (Some(_), Some(key)) => {
                Err(Fault::new(format!("{key:?} is for a task, and does not go with workflow; there is only input")))
            }
            (Some(name), None) => {
                let input = input.map_or(Ok(serde_json::Value::Null), json_of)?.to_string();
                Ok(JobStep { workflow: Some(StepWorkflow { name, input }), ..step })
            }
        }
    }

    fn read_task(&mut self, step: JobStep, mut table: Table) -> Result<JobStep, Fault> {
        let origin = self.origin;
        let StepTaskKeys { ports, health, volumes, volumes_of, more_volumes, capture, template, proxy, vm } =
            take_fields(&mut table)?;
        let Ports { ports, forwards, mappings } = Ports::read(ports, &table, vm.is_some(), origin)?;
        let (health, may_lack_check) = read_health(health, table.contains_key("image"))?;
        let templates = template::read_all(template, origin, &mut self.vars)?;
        if vm.is_some() && !table.contains_key("memory") {
            table.insert("memory".into(), format!("{}Mi", DEFAULT_MEMORY >> 20).into());
        }
        let mut file: SpecFile = take_fields(&mut table)?;
        if let Some(key) = table.keys().next() {
            return Err(unknown(key, !step.name.is_empty()));
        }
        let mut options = TaskOptions {
            ports,
            health,
            volumes,
            volumes_of,
            more_volumes: more_volumes
                .into_iter()
                .map(|(name, owner)| cairn_model::proto::v1::SharedDirectory { name, owner })
                .collect(),
            capture: super::backup::read_capture(capture)?,
            templates,
            proxy: proxy.map(|it| cairn_model::proto::v1::Proxy { address: it.address, has_raw_paths: it.raw_paths }),
            ..file.take_options(origin)?.unwrap_or_default()
        };
        let mut package = file.take_package(origin);
        package.image.iter_mut().for_each(|image| image.may_lack_check = may_lack_check);
        let mut task = file.into_task(&package, origin)?;
        options.network.iter_mut().for_each(|network| network.ports.clone_from(&mappings));
        self.packages.push((step.name.clone(), package));
        vm.into_iter().try_for_each(|vm| vm.settle((&mut task, &mut options), forwards.clone(), origin))?;
        let check = match options.health.as_ref().and_then(|check| check.way.as_ref()) {
            Some(Way::Exec(program)) => &program.command[..],
            _ => &[],
        };
        env::warn_of_placeholders(origin, &[&task.command, check].concat(), &task.env, Some(&options));
        Ok(JobStep { task: Some(task), options: (options != TaskOptions::default()).then_some(options), ..step })
    }
}

/// The Jaro-Winkler similarity from which a key is suggested for an unknown one.
const SIMILARITY_MIN: f64 = 0.85;

fn unknown(key: &str, is_in_step: bool) -> Fault {
    let schema = schema();
    let known = if is_in_step { &schema["$defs"]["Step"] } else { &schema }["properties"].as_object();
    let known = known.into_iter().flatten().map(|(known, _)| (strsim::jaro_winkler(key, known), known));
    Fault::new(match known.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((_, known)) => format!("unknown field `{key}`; did you mean `{known}`?"),
        None => format!("unknown field `{key}`; docs/reference/job-file.md lists the keys"),
    })
}

/// A TOML value as JSON. Dates and times become text.
fn json_of(value: Value) -> Result<serde_json::Value, Fault> {
    Ok(match value {
        Value::String(text) => text.into(),
        Value::Integer(number) => number.into(),
        Value::Float(number) if number.is_finite() => number.into(),
        Value::Float(number) => return Err(Fault::new(format!("input: JSON has no number {number}"))),
        Value::Boolean(truth) => truth.into(),
        Value::Datetime(time) => time.to_string().into(),
        Value::Array(items) => items.into_iter().map(json_of).collect::<Result<_, _>>()?,
        Value::Table(table) => {
            table.into_iter().map(|(key, it)| Ok((key, json_of(it)?))).collect::<Result<_, Fault>>()?
        }
    })
}
