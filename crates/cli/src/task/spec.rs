//! A task's specification, from the command line and from a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_jobs::file::artifact::ArtifactFile;
use cairn_jobs::file::image::ImageFile;
use cairn_jobs::file::mount::parse_mount;
use cairn_jobs::file::package::PackageFile;
use cairn_jobs::file::task::SpecFile;
use cairn_jobs::file::wasm::WasmFile;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::{INPUT_BYTES_MAX, TASK_RETRIES_MAX};
use cairn_model::proto::v1::{EnvVar, Group, Mount, Resources, SubmitWith, TaskOptions, TaskSpec};
use cairn_model::rules::task;
use cairn_sdk::client::Client;
use cairn_sys::terminal::stdout;
use clap::Args;

use super::placement::{self, Placement};
use crate::package::Beside;
use crate::units::{Amount, bytes, cpu, memory, signal, span, whole};
use crate::{Failure, upload};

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

pub(crate) fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not a variable: write NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

fn read_file(path: &Path, origin: &Beside) -> Result<SpecFile, Fault> {
    let what = || format!("read the task {}", path.display());
    let is_json = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    SpecFile::parse(&cairn_sys::read_text(path).context(what)?, is_json, origin).context(what)
}

impl Spec {
    /// Builds the submission and uploads its package; reads standard input if the task receives it.
    pub async fn submission(&self, client: &Client) -> Result<SubmitWith, Failure> {
        let origin = self.file.as_deref().map(Beside::file).unwrap_or_default();
        let mut file = self.file.as_deref().map(|path| read_file(path, &origin)).transpose()?.unwrap_or_default();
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
        let mut options = file.take_options(&origin)?.unwrap_or_default();
        options.disconnect_ms = self.disconnect.map_or(options.disconnect_ms, |span| span.as_millis() as u64);
        options.scheduling = self.placement.over(options.scheduling);
        if let Some(group) = &self.group {
            options.scheduling.get_or_insert_default().group = Some(group.clone());
        }
        let mut options = (options != TaskOptions::default()).then_some(options);
        let has_kill_signal = file.kill_signal.is_some();
        let mut package = file.take_package(&origin);
        package.artifacts.extend(self.artifacts.iter().cloned());
        package.mounts.extend(self.mounts.iter().cloned());
        package.image = self.image.clone().or(package.image);
        package.image.iter_mut().for_each(|image| image.has_kill_signal = has_kill_signal);
        package.wasm = self.wasm.clone().or(package.wasm);
        let input = match self.stdin {
            true => stdout::read_input(INPUT_BYTES_MAX).context(|| "read standard input".into())?,
            false => Vec::new(),
        };
        let mut spec = self.over(file.into_task(&package, &origin)?, &package)?;
        let sources = crate::package::pin(&package, Some(client), &mut spec, &mut options, &mut Vec::new()).await?;
        let once = self.once.clone().unwrap_or_default();
        let submission = SubmitWith { spec: Some(spec), options, input: input.into(), once };
        if !sources.is_empty() {
            task::check_with(&submission).map_err(Failure::usage)?;
            cairn_operate::workstation::upload(client, &crate::progress::Stderr, &upload::blobs(sources)).await?;
        }
        Ok(submission)
    }

    /// Whether the task receives standard input.
    pub fn reads_input(&self) -> bool {
        self.stdin
    }

    /// Merges these options over the specification from a file.
    fn over(&self, file: TaskSpec, package: &PackageFile) -> Result<TaskSpec, Fault> {
        let millis = |span: Duration| span.as_millis() as u64;
        for (name, _) in self.env.iter().filter(|(_, value)| value.contains("{key:")) {
            tell!("warning: --env {name} keeps {{key:…}} as text; only the env of a task or job file reads keys");
        }
        for (name, _) in self.env.iter().filter(|(_, value)| value.contains("{secret:")) {
            tell!("warning: --env {name} keeps {{secret:…}} as text; only the env of a task or job file reads secrets");
        }
        let env: BTreeMap<_, _> = file.env.into_iter().map(|it| (it.name, it.value)).chain(self.env.clone()).collect();
        let reserved = file.resources.unwrap_or_default();
        Ok(TaskSpec {
            name: self.name.clone().unwrap_or(file.name),
            command: if self.command.is_empty() {
                file.command
            } else {
                package.locate(self.command.clone(), &Beside::default())?
            },
            env: env.into_iter().map(|(name, value)| EnvVar { name, value }).collect(),
            resources: Some(Resources {
                cpu_milli: self.cpu.unwrap_or(reserved.cpu_milli),
                memory_bytes: self.memory.unwrap_or(reserved.memory_bytes),
                disk_bytes: self.disk.unwrap_or(reserved.disk_bytes),
            }),
            features: [self.features.clone(), file.features].concat(),
            timeout_ms: self.timeout.map_or(file.timeout_ms, millis),
            retries: self.retries.unwrap_or(file.retries),
            kill_grace_ms: self.kill_grace.map_or(file.kill_grace_ms, millis),
        })
    }
}
