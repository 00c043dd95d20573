//! A task's specification, from the command line and from a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::limits::{INPUT_BYTES_MAX, TASK_RETRIES_MAX};
use cairn_model::proto::v1::{EnvVar, Group, Limits, Mount, Resources, SubmitWith, TaskOptions, TaskSpec};
use cairn_model::rules::task;
use cairn_sdk::client::Client;
use cairn_sys::terminal::stdout;
use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use super::placement::{Placement, PlacementFile, Signed};
use super::{env, network, placement};
use crate::package::{ArtifactFile, ImageFile, PackageFile, Short, Targets, WasmFile, mounts, parse_mount};
use crate::units::{Amount, bytes, cpu, memory, signal, span, whole};
use crate::{Failure, upload};

/// Default reservations of a task.
pub(crate) const DEFAULT_CPU: u64 = 100;
const DEFAULT_MEMORY: u64 = 64 << 20;

/// The specification of a task.
#[derive(Args, Default)]
pub struct Spec {
    /// Name of the task, unique among live tasks, at most 63 bytes [default: chosen by the cluster]
    #[arg(long)]
    name: Option<String>,
    /// CPUs to reserve: 2, 0.5 or 500m [default: 100m]
    #[arg(long, value_parser = cpu)]
    cpu: Option<u64>,
    /// Memory to reserve: 64Mi or 2Gi [default: 64Mi]
    #[arg(long, value_parser = memory)]
    memory: Option<u64>,
    /// Disk space to reserve [default: 0]
    #[arg(long, value_parser = bytes)]
    disk: Option<u64>,
    /// Feature that the worker must have; repeatable
    #[arg(long = "feature")]
    features: Vec<String>,
    /// Environment variable, NAME=VALUE; repeatable
    #[arg(long = "env", value_parser = variable)]
    env: Vec<(String, String)>,
    /// Time limit of each attempt: 30s, 5m or 2h, at most 30 days [default: none]
    #[arg(long, value_parser = span)]
    timeout: Option<Duration>,
    /// Number of retries after failed exits, at most 1000 [default: 0]
    #[arg(long, value_parser = whole::<u32>("number of retries", 0..=TASK_RETRIES_MAX.into()))]
    retries: Option<u32>,
    /// Signal that asks the task to stop, such as INT or QUIT [default: TERM]
    #[arg(long, value_parser = signal, value_name = "SIGNAL")]
    kill_signal: Option<String>,
    /// Time between that signal and SIGKILL when an attempt is ended, at most 10m [default: 5s]
    #[arg(long, value_parser = span)]
    kill_grace: Option<Duration>,
    /// Read the specification from a TOML or JSON file, - for standard input; options on the command line take
    /// precedence
    #[arg(long)]
    file: Option<PathBuf>,
    /// File, directory or URL to ship into the working directory; archives are unpacked; repeatable
    #[arg(long = "artifact", value_name = "PATH|URL[#sha256=HASH]")]
    artifacts: Vec<ArtifactFile>,
    /// Container image to run; the command replaces the image's, and follows its entrypoint
    #[arg(long, conflicts_with = "wasm")]
    image: Option<ImageFile>,
    /// WebAssembly program to run; the command is its arguments
    #[arg(long, value_name = "FILE")]
    wasm: Option<WasmFile>,
    /// Show an artifact to the container or the WebAssembly program at this path, writable unless :ro follows; repeatable
    #[arg(long = "mount", value_name = "NAME=PATH[:ro]", value_parser = parse_mount)]
    mounts: Vec<Mount>,
    /// Give the container its own network, in which it reaches the services of its namespace by name
    #[arg(long)]
    network: bool,
    /// Project whose services it knows by their aliases, too, such as that of a Compose file
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Working directory, the same on each worker [default: a new one, removed when the attempt has ended]
    #[arg(long)]
    dir: Option<String>,
    /// User to run as, on workers that run as root
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Give each attempt a token with this role in CAIRN_TOKEN, and CAIRN_ENDPOINTS; you must hold the role
    #[arg(long)]
    role: Option<String>,
    /// Pass standard input to the task, at most 1 MiB
    #[arg(long)]
    stdin: bool,
    /// Memory limit; the task is killed if it exceeds it
    #[arg(long, value_parser = memory)]
    memory_max: Option<u64>,
    /// CPU limit: 2, 0.5 or 500m
    #[arg(long, value_parser = cpu)]
    cpu_max: Option<u64>,
    /// Limit on the number of processes and threads
    #[arg(long, value_parser = whole::<u32>("number of processes", 1..=u32::MAX.into()))]
    pids_max: Option<u32>,
    /// Idempotency key: if a task was submitted with it within seven days, report that task and submit nothing
    #[arg(long, value_name = "KEY")]
    once: Option<String>,
    /// How long an attempt keeps running after its worker has lost the cluster, at most 24h; it starts nowhere else
    /// meanwhile [default: it ends with the worker's lease of 10s]
    #[arg(long, value_parser = span, value_name = "DURATION")]
    disconnect: Option<Duration>,
    /// Never start the task again once it was assigned to a worker, even if that worker fails
    #[arg(long)]
    no_rerun: bool,
    #[command(flatten)]
    placement: Placement,
    /// Start together with the other tasks of this group, when all fit: train:8
    #[arg(long, help_heading = "Placement", value_parser = placement::sized_group, value_name = "NAME:SIZE")]
    group: Option<Group>,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

/// The specification of a task as a file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SpecFile {
    name: Option<String>,
    command: Vec<String>,
    env: BTreeMap<String, Value>,
    cpu: Option<Amount>,
    memory: Option<Amount>,
    disk: Option<Amount>,
    features: Vec<String>,
    timeout: Option<Amount>,
    retries: Option<u32>,
    kill_grace: Option<Amount>,
    disconnect: Option<Amount>,
    kill_signal: Option<String>,
    dir: Option<String>,
    run_as: Option<String>,
    role: Option<String>,
    no_rerun: bool,
    memory_max: Option<Amount>,
    cpu_max: Option<Amount>,
    pids_max: Option<u32>,
    artifacts: Vec<Short<ArtifactFile>>,
    image: Option<Short<ImageFile>>,
    wasm: Option<Short<WasmFile>>,
    mounts: BTreeMap<String, Targets>,
    network: Option<Value>,
    project: String,
    strategy: Option<String>,
    priority: Option<Signed>,
    worker: Option<Amount>,
    constraints: Vec<String>,
    prefer: BTreeMap<String, Signed>,
    affinity: Vec<Value>,
    anti_affinity: Vec<Value>,
    resources: BTreeMap<String, Amount>,
    group: Option<String>,
    /// Location of the file, if any, for resolving a relative program path.
    #[serde(skip)]
    beside: Option<PathBuf>,
}

impl SpecFile {
    /// Records the path from which the specification was read.
    pub fn read_from(self, path: &Path) -> Self {
        let beside = path.parent().filter(|_| path != Path::new("-")).map(Path::to_owned);
        Self { beside, ..self }
    }

    /// Takes the keys that name its package.
    pub(crate) fn take_package(&mut self) -> PackageFile {
        let mut package = PackageFile {
            artifacts: self.artifacts.drain(..).map(|short| short.0).collect(),
            image: self.image.take().map(|short| short.0),
            wasm: self.wasm.take().map(|short| short.0),
            mounts: mounts(std::mem::take(&mut self.mounts)),
        };
        package.image.iter_mut().for_each(|image| image.has_kill_signal = self.kill_signal.is_some());
        package.beside(self.beside.as_deref().unwrap_or(Path::new("")))
    }

    fn take_placement(&mut self) -> PlacementFile {
        use std::mem::take;
        PlacementFile {
            strategy: self.strategy.take(),
            priority: self.priority.take(),
            worker: self.worker.take(),
            constraints: take(&mut self.constraints),
            prefer: take(&mut self.prefer),
            affinity: take(&mut self.affinity),
            anti_affinity: take(&mut self.anti_affinity),
            resources: take(&mut self.resources),
            group: self.group.take(),
        }
    }

    /// The task options that the file sets, if any. Variables with secrets move there from its environment.
    ///
    /// # Errors
    /// A limit, the signal, a rule for placement or a placeholder is invalid.
    pub fn take_options(&mut self) -> Result<Option<TaskOptions>, Fault> {
        let (dir, run_as) = (self.dir.clone().unwrap_or_default(), self.run_as.clone().unwrap_or_default());
        let limits = Limits {
            memory_max: Amount::read("memory_max", self.memory_max.as_ref(), memory)?.unwrap_or(0),
            cpu_max_milli: Amount::read("cpu_max", self.cpu_max.as_ref(), cpu)?.unwrap_or(0),
            pids_max: self.pids_max.unwrap_or(0),
        };
        let limits = (limits != Limits::default()).then_some(limits);
        let secrets = env::take_secrets(&mut self.env)?;
        let kill_signal = self.kill_signal.as_deref().map(signal).transpose().context(|| "read kill_signal".into())?;
        // Omit the default signal, so that older workers can run the task.
        let kill_signal = kill_signal.filter(|name| name != "TERM").unwrap_or_default();
        let options = TaskOptions {
            dir,
            run_as,
            role: self.role.clone().unwrap_or_default(),
            no_rerun: self.no_rerun,
            disconnect_ms: Amount::read("disconnect", self.disconnect.as_ref(), span)?
                .map_or(0, |span| span.as_millis() as u64),
            limits,
            secrets,
            kill_signal,
            network: self.network.take().map(network::read).transpose()?.flatten(),
            project: self.project.clone(),
            scheduling: placement::if_set(self.take_placement().read()?),
            ..TaskOptions::default()
        };
        Ok((options != TaskOptions::default()).then_some(options))
    }
}

pub(crate) fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not a variable: write NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

fn read_file(path: &Path) -> Result<SpecFile, Fault> {
    let what = || format!("read the task {}", path.display());
    let text = cairn_sys::read_text(path).context(what)?;
    let is_json = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    // Standard input has no file extension, but TOML never starts with a brace.
    let file: SpecFile = match is_json || text.trim_start().starts_with('{') {
        true => serde_json::from_str(&text).context(what)?,
        false => toml::from_str(&cairn_sys::text::with_unix_line_ends(&text)).context(what)?,
    };
    env::warn_of_numbers(&text);
    env::warn_of_placeholders(&file.command, &[], None);
    Ok(file.read_from(path))
}

impl Spec {
    /// Builds the submission and uploads its package; reads standard input if the task receives it.
    pub async fn submission(&self, client: &Client) -> Result<SubmitWith, Failure> {
        let mut file = self.file.as_deref().map(read_file).transpose()?.unwrap_or_default();
        file.dir = self.dir.clone().or(file.dir);
        file.run_as = self.run_as.clone().or(file.run_as);
        file.role = self.role.clone().or(file.role);
        file.no_rerun |= self.no_rerun;
        file.network = file.network.filter(|it| *it != false).or(self.network.then_some(true.into()));
        file.project = self.project.clone().unwrap_or(file.project);
        file.memory_max = self.memory_max.map(Amount::Whole).or(file.memory_max);
        file.cpu_max = self.cpu_max.map(|milli| Amount::Text(format!("{milli}m"))).or(file.cpu_max);
        file.pids_max = self.pids_max.or(file.pids_max);
        file.kill_signal = self.kill_signal.clone().or(file.kill_signal);
        file.env.retain(|name, _| !self.env.iter().any(|(own, _)| own == name));
        let mut options = file.take_options()?.unwrap_or_default();
        options.disconnect_ms = self.disconnect.map_or(options.disconnect_ms, |span| span.as_millis() as u64);
        options.scheduling = self.placement.over(options.scheduling);
        if let Some(group) = &self.group {
            options.scheduling.get_or_insert_default().group = Some(group.clone());
        }
        let mut options = (options != TaskOptions::default()).then_some(options);
        let has_kill_signal = file.kill_signal.is_some();
        let mut package = file.take_package();
        package.artifacts.extend(self.artifacts.iter().cloned());
        package.mounts.extend(self.mounts.iter().cloned());
        package.image = self.image.clone().or(package.image);
        package.image.iter_mut().for_each(|image| image.has_kill_signal = has_kill_signal);
        package.wasm = self.wasm.clone().or(package.wasm);
        let input = match self.stdin {
            true => stdout::read_input(INPUT_BYTES_MAX).context(|| "read standard input".into())?,
            false => Vec::new(),
        };
        let mut spec = self.over(file, &package)?;
        let sources = package.pin(client, &mut spec, &mut options, &mut Vec::new()).await?;
        let once = self.once.clone().unwrap_or_default();
        let submission = SubmitWith { spec: Some(spec), options, input: input.into(), once };
        if !sources.is_empty() {
            task::check_with(&submission).map_err(Failure::usage)?;
            upload::send(client, &sources).await?;
        }
        Ok(submission)
    }

    /// Whether the task receives standard input.
    pub fn reads_input(&self) -> bool {
        self.stdin
    }

    /// Merges these options over the specification from a file.
    pub(crate) fn over(&self, file: SpecFile, package: &PackageFile) -> Result<TaskSpec, Fault> {
        let millis = |span: Option<Duration>| span.map_or(0, |span| span.as_millis() as u64);
        let (command, beside) = match self.command.is_empty() {
            true => (file.command, file.beside.as_deref()),
            false => (self.command.clone(), None),
        };
        for (name, _) in self.env.iter().filter(|(_, value)| value.contains("{key:")) {
            tell!("warning: --env {name} keeps {{key:…}} as text; only the env of a task or job file reads keys");
        }
        let own = self.env.iter().cloned().map(Ok);
        let of_file = file.env.iter().map(|(name, value)| Ok((name.clone(), env::text(name, value)?)));
        let env: BTreeMap<String, String> = of_file.chain(own).collect::<Result<_, Fault>>()?;
        Ok(TaskSpec {
            name: self.name.clone().or(file.name).unwrap_or_default(),
            command: package.locate(command, beside)?,
            env: env.into_iter().map(|(name, value)| EnvVar { name, value }).collect(),
            resources: Some(Resources {
                cpu_milli: self.cpu.or(Amount::read("cpu", file.cpu.as_ref(), cpu)?).unwrap_or(DEFAULT_CPU),
                memory_bytes: self
                    .memory
                    .or(Amount::read("memory", file.memory.as_ref(), memory)?)
                    .unwrap_or(DEFAULT_MEMORY),
                disk_bytes: self.disk.or(Amount::read("disk", file.disk.as_ref(), bytes)?).unwrap_or(0),
            }),
            features: self.features.iter().chain(&file.features).cloned().collect(),
            timeout_ms: millis(self.timeout.or(Amount::read("timeout", file.timeout.as_ref(), span)?)),
            retries: self.retries.or(file.retries).unwrap_or(0),
            kill_grace_ms: millis(self.kill_grace.or(Amount::read("kill_grace", file.kill_grace.as_ref(), span)?)),
        })
    }
}

/// Resolves a relative path of the program, first `beside` the file that names it: the task runs in a directory of its
/// own.
pub(crate) fn with_absolute_program(mut command: Vec<String>, beside: Option<&Path>) -> Result<Vec<String>, Fault> {
    if let Some(program) = command.first_mut().filter(|program| program.contains('/') && !program.starts_with('$')) {
        let there = beside.map(|dir| dir.join(&*program)).filter(|path| path.exists());
        let path = there.unwrap_or_else(|| PathBuf::from(&*program));
        let path = std::path::absolute(path).context(|| format!("find {program}"))?;
        *program = path.to_string_lossy().into_owned();
    }
    Ok(command)
}
