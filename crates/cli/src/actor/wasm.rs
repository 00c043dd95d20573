//! `cairn app deploy`, and how `cairn app` shows the services that it makes.

use std::path::PathBuf;

use cairn_jobs::file::wasm::WasmFile;
use cairn_model::error::Reject;
use cairn_model::limits::INSTANCES_MAX;
use cairn_model::proto::v1::{ApplicationStatus, EnvVar, JobStep, JobSummary, TaskSpec};
use cairn_model::rules::service::wanted;
use cairn_sdk::client::wasm::program_of;
use cairn_sdk::client::{Client, ClientError};
use clap::Args;

use crate::package::wasm::pin;
use crate::units::whole;
use crate::{Connection, Failure, job};

/// Options of `cairn app deploy`. An upgrade keeps those that are not given.
#[derive(Args)]
pub struct Deploy {
    /// Name of the application, which is that of its job
    job: String,
    /// The wasi:http component
    file: PathBuf,
    /// Number of instances [default: 1]
    #[arg(long, value_parser = whole::<u32>("number of instances", 1..=INSTANCES_MAX.into()))]
    count: Option<u32>,
    /// Fixed port; an upgrade then stops an instance before its successor starts on that worker [default: any free one]
    #[arg(long)]
    port: Option<u16>,
    /// Variable, also for wasi:config, NAME=VALUE; repeatable. Secrets need a job file
    #[arg(long, value_parser = crate::task::variable)]
    env: Vec<(String, String)>,
    /// Prefix of the keys behind wasi:keyvalue; '' for none. With a token or users it needs --role
    #[arg(long, value_name = "PREFIX")]
    keys: Option<String>,
    /// Role with which it uses those keys; you must hold it
    #[arg(long)]
    role: Option<String>,
    /// Addresses that it may connect to, separated by commas; * is any host or port; '' for none
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    allow: Option<Vec<String>>,
}

impl Deploy {
    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let mut sources = Vec::new();
        let pinned = pin(&WasmFile::at(self.file.clone()), &mut TaskSpec::default(), &mut sources)?;
        let client = connection.client()?;
        let (mut spec, replaces) = client.wasm_application(&self.job, pinned.file.unwrap_or_default()).await?;
        if let Some((service, count)) = spec.service.as_mut().zip(self.count) {
            (service.count, service.on_all_workers) = (count, false);
        }
        let JobStep { task, options, .. } = &mut spec.steps[0];
        let (task, options) = (task.get_or_insert_default(), options.get_or_insert_default());
        for (name, value) in self.env.iter().cloned() {
            options.secrets.retain(|secret| secret.variable != name);
            task.env.retain(|other| other.name != name);
            task.env.insert(task.env.partition_point(|other| other.name < name), EnvVar { name, value });
        }
        if let Some((port, number)) = options.ports.first_mut().zip(self.port) {
            port.number = number.into();
        }
        self.role.iter().for_each(|role| options.role.clone_from(role));
        let wasm = options.package.get_or_insert_default().wasm.get_or_insert_default();
        self.keys.iter().for_each(|keys| wasm.keys.clone_from(keys));
        self.allow.iter().for_each(|allow| wasm.allow = allow.iter().filter(|it| !it.is_empty()).cloned().collect());
        job::change::run(connection, spec, Some(replaces), crate::upload::blobs(sources)).await
    }
}

/// The WebAssembly applications that the caller may view.
pub(super) async fn all(client: &Client) -> Result<Vec<ApplicationStatus>, Failure> {
    let status = |summary: JobSummary| {
        let (job, spec) = summary.job.zip(summary.spec).filter(|(_, spec)| program_of(spec).is_some())?;
        let (healthy, wanted) = (summary.healthy, wanted(&job, &spec));
        let state = match () {
            () if job.stopped || wanted == 0 => "stopped",
            () if healthy > 0 => "running",
            () => "starting",
        };
        let is_short = healthy < wanted && !job.stopped;
        let reason = if is_short { format!("{healthy} of {wanted} instances are healthy") } else { String::new() };
        Some(ApplicationStatus {
            name: job.name,
            version: job.version.to_string(),
            state: state.into(),
            reason,
            ..Default::default()
        })
    };
    match cairn_operate::job::all(client).await {
        // A user of actors need not be allowed to view any namespace.
        Err(Failure::Client(ClientError::Rejected(Reject::Auth(_)))) => Ok(Vec::new()),
        jobs => Ok(jobs?.into_iter().filter_map(status).collect()),
    }
}
