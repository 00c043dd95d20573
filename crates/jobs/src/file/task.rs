//! The keys of a task, in its own file or in a job's.

use std::collections::BTreeMap;

use cairn_model::error::{Context, Fault};
use cairn_model::proto::v1::{EnvVar, Limits, Resources, TaskOptions, TaskSpec};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::artifact::ArtifactFile;
use super::image::ImageFile;
use super::mount::{Targets, mounts};
use super::package::{PackageFile, Short};
use super::placement::{self, PlacementFile, Signed};
use super::schema::Either;
use super::wasm::WasmFile;
use super::{Origin, env, keys, network};
use crate::units::{Amount, bytes, cpu, memory, signal, span};

/// Default reservations of a task.
pub const DEFAULT_CPU: u64 = 100;
const DEFAULT_MEMORY: u64 = 64 << 20;

/// The specification of a task as a file.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "TaskFile")]
pub struct SpecFile {
    /// Name of the task.
    name: Option<String>,
    /// The program and its arguments. A relative path is looked up beside the file, then in the current directory. For
    /// WebAssembly, only arguments; for a VM, the hypervisor with further arguments.
    command: Vec<String>,
    /// Environment variables. `{secret:NAME}` and `{key:KEY}` are replaced by the value of that secret or key.
    #[schemars(with = "BTreeMap<String, Either<String, Either<f64, bool>>>")]
    pub env: BTreeMap<String, Value>,
    /// CPUs to reserve: 2, 0.5 or "500m". Default: "100m".
    cpu: Option<Amount>,
    /// Memory to reserve. A VM gets that much, and reserves 128 MiB more. Default: "64Mi", and for a VM "512Mi".
    memory: Option<Amount>,
    /// Disk space to reserve.
    disk: Option<Amount>,
    /// Features or labels that the worker must have, such as "avx2" or "zone=a".
    features: Vec<String>,
    /// Time limit of each attempt.
    timeout: Option<Amount>,
    /// Retries after failed exits.
    retries: Option<u32>,
    /// Time between the kill signal and SIGKILL, at most "10m". Default: "5s", for a VM "60s", and for WebAssembly
    /// 5 s more than its `request_timeout`.
    kill_grace: Option<Amount>,
    /// How long it runs on after its worker has lost the cluster.
    disconnect: Option<Amount>,
    /// Signal that asks it to stop: TERM, INT, QUIT, HUP, USR1, USR2, WINCH, ABRT or KILL. Default: "TERM".
    pub kill_signal: Option<String>,
    /// Working directory. Default: a new one for each attempt.
    pub dir: Option<String>,
    /// Unix user to run as; the node must be root. Default: the task user, or the node's.
    pub run_as: Option<String>,
    /// Role of the token that each attempt gets.
    pub role: Option<String>,
    /// Never start it again once it was assigned to a worker.
    pub no_rerun: bool,
    /// Memory limit.
    pub memory_max: Option<Amount>,
    /// CPU limit.
    pub cpu_max: Option<Amount>,
    /// Limit of processes and threads.
    pub pids_max: Option<u32>,
    /// Files for the working directory: paths, URLs, `URL#sha256=HASH`, or tables.
    #[schemars(with = "Vec<Either<String, ArtifactFile>>")]
    artifacts: Vec<Short<ArtifactFile>>,
    /// Container image to run.
    #[schemars(with = "Either<String, ImageFile>")]
    image: Option<Short<ImageFile>>,
    /// WebAssembly program to run.
    #[schemars(with = "Either<String, WasmFile>")]
    wasm: Option<Short<WasmFile>>,
    /// Where a container or WebAssembly program sees each volume, artifact or template: a path, a table, or a list of
    /// those. A key that begins with / is a path of the worker.
    mounts: BTreeMap<String, Targets>,
    /// Gives a container its own network.
    #[schemars(with = "Either<bool, network::NetworkFile>")]
    pub network: Option<Value>,
    /// The application that it belongs to, such as a Compose project.
    pub project: String,
    /// Choice among equal workers: "spread", "pack", "round-robin" or "cheapest". Default: "spread".
    strategy: Option<String>,
    /// From -100 to 100. Higher ones are scheduled first, and preempt lower ones. Default: 0.
    priority: Option<Signed>,
    /// Name or id of the only worker that may run it. A node that joins anew keeps only its name.
    #[schemars(with = "Either<String, u64>")]
    worker: Option<Amount>,
    /// Rules for the worker's labels: "zone=a", "zone=a,b" (one of), or "zone!=a,b" (none of, or no such label).
    constraints: Vec<String>,
    /// Rules as in `constraints`, with weights from -100 to 100.
    prefer: BTreeMap<String, Signed>,
    /// Jobs to share a worker with: names, or tables with `job`. With `by`, any worker with the same value of that
    /// label will do. A `weight` from 1 to 100 makes it a preference.
    #[schemars(with = "Vec<Either<String, BTreeMap<String, Signed>>>")]
    affinity: Vec<Value>,
    /// The opposite of `affinity`. A job may name itself, to have at most one task on each worker or in each zone.
    #[schemars(with = "Vec<Either<String, BTreeMap<String, Signed>>>")]
    anti_affinity: Vec<Value>,
    /// Units of counted resources, such as `{ gpu = 2 }`.
    resources: BTreeMap<String, Amount>,
    /// Group whose tasks start together.
    group: Option<String>,
}

impl SpecFile {
    /// Parses a task's own file: as JSON if it `is_json` or looks like that, and otherwise as TOML.
    pub fn parse(text: &str, is_json: bool, origin: &dyn Origin) -> Result<Self, Fault> {
        let file: Self = match is_json || keys::is_json(text) {
            true => serde_json::from_str(text).map_err(|error| Fault::new(error.to_string()))?,
            false => keys::from_toml(text).map_err(|error| Fault::new(error.to_string()))?,
        };
        env::warn_of_numbers(origin, text);
        env::warn_of_placeholders(origin, &file.command, &[], None);
        Ok(file)
    }

    /// What is left after its options and its package were taken.
    pub fn into_task(self, package: &PackageFile, origin: &dyn Origin) -> Result<TaskSpec, Fault> {
        let millis = |key, amount: Option<Amount>| {
            Amount::read(key, amount.as_ref(), span).map(|it| it.unwrap_or_default().as_millis() as u64)
        };
        let variable = |(name, value): (String, Value)| Ok(EnvVar { value: env::text(origin, &name, &value)?, name });
        Ok(TaskSpec {
            name: self.name.unwrap_or_default(),
            command: package.locate(self.command, origin)?,
            env: self.env.into_iter().map(variable).collect::<Result<_, Fault>>()?,
            resources: Some(Resources {
                cpu_milli: Amount::read("cpu", self.cpu.as_ref(), cpu)?.unwrap_or(DEFAULT_CPU),
                memory_bytes: Amount::read("memory", self.memory.as_ref(), memory)?.unwrap_or(DEFAULT_MEMORY),
                disk_bytes: Amount::read("disk", self.disk.as_ref(), bytes)?.unwrap_or(0),
            }),
            features: self.features,
            timeout_ms: millis("timeout", self.timeout)?,
            retries: self.retries.unwrap_or(0),
            kill_grace_ms: millis("kill_grace", self.kill_grace)?,
        })
    }

    /// Takes the keys that name its package.
    pub fn take_package(&mut self, origin: &dyn Origin) -> PackageFile {
        let mut package = PackageFile {
            artifacts: self.artifacts.drain(..).map(|short| short.0).collect(),
            image: self.image.take().map(|short| short.0),
            wasm: self.wasm.take().map(|short| short.0),
            mounts: mounts(std::mem::take(&mut self.mounts)),
        };
        package.image.iter_mut().for_each(|image| image.has_kill_signal = self.kill_signal.is_some());
        package.beside(origin.dir())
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
    pub fn take_options(&mut self, origin: &dyn Origin) -> Result<Option<TaskOptions>, Fault> {
        let (dir, run_as) = (self.dir.clone().unwrap_or_default(), self.run_as.clone().unwrap_or_default());
        let limits = Limits {
            memory_max: Amount::read("memory_max", self.memory_max.as_ref(), memory)?.unwrap_or(0),
            cpu_max_milli: Amount::read("cpu_max", self.cpu_max.as_ref(), cpu)?.unwrap_or(0),
            pids_max: self.pids_max.unwrap_or(0),
        };
        let limits = (limits != Limits::default()).then_some(limits);
        let secrets = env::take_secrets(origin, &mut self.env)?;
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
