//! Puts a job for any command, and prints how that has ended.

use cairn_model::proto::v1::{JobSpec, PutJobReply};
use cairn_model::rules::{namespace, vm};
use cairn_operate::job::Outcome;
use cairn_operate::job::put::{Put, upload_checked};
use cairn_operate::workstation::Blobs;
use cairn_sdk::client::Client;
use serde::Serialize;

use super::runs::{RunView, run_row};
use crate::progress::Stderr;
use crate::{Connection, Failure, Output, output};

/// Qualifies the job's name with its namespace, and returns a client in that namespace.
pub(super) fn client_for(connection: &Connection, spec: &mut JobSpec) -> Result<Client, Failure> {
    let client = connection.client()?;
    spec.name = client.qualified(&spec.name);
    Ok(client.in_namespace(namespace::of(&spec.name)))
}

/// Creates or updates a job, waits for its rollout or immediate run if it has one, and returns the exit status.
pub(crate) async fn run(
    connection: &Connection,
    spec: JobSpec,
    replaces: Option<u64>,
    blobs: Blobs,
) -> Result<i32, Failure> {
    deploy(connection, Put { spec, replaces, ..Put::default() }, blobs).await
}

pub(super) async fn deploy(connection: &Connection, mut put: Put<'_>, blobs: Blobs) -> Result<i32, Failure> {
    let client = client_for(connection, &mut put.spec)?;
    upload_checked(&client, &Stderr, &put.spec, &blobs).await?;
    let outcome = put.deploy(&client, &Stderr).await?;
    conclude(connection, &client, &outcome).await
}

/// Creates or updates a job, and does not wait.
pub(super) async fn submit(connection: &Connection, mut put: Put<'_>, blobs: Blobs) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct View<'a> {
        name: &'a str,
        version: u64,
        changed: bool,
        run: Option<u64>,
    }
    let client = client_for(connection, &mut put.spec)?;
    upload_checked(&client, &Stderr, &put.spec, &blobs).await?;
    let name = &put.spec.name.clone();
    let PutJobReply { version, changed, run } = put.submit(&client, &Stderr, &client.get_job(name).await?).await?;
    let document = View { name, version, changed, run: (run > 0).then_some(run) };
    let words = format_args!("version {version} of job {name} is submitted; see: cairn job status {name}");
    output::told(connection.output, &document, &[name, &version.to_string(), &changed.to_string()], words);
    Ok(())
}

/// Prints the outcome of a put, and returns the exit status. It warns if a VM that has started is exposed.
pub(crate) async fn conclude(connection: &Connection, client: &Client, outcome: &Outcome) -> Result<i32, Failure> {
    let status = print(connection.output, outcome);
    // The put has succeeded, whether or not this advice can be given.
    if let Outcome::Rollout { job, .. } = outcome
        && outcome.is_success()
        && let Ok(reply) = client.get_job(job).await
        && vm::of(&cairn_jobs::status::newest(&reply)).is_some()
    {
        crate::vm::status::warn_if_exposed(client, job).await?;
    }
    Ok(status)
}

/// Returns the exit status.
pub(crate) fn print(output: Output, outcome: &Outcome) -> i32 {
    let row = match outcome {
        Outcome::Rollout { job, version, outcome, .. } => {
            vec![job.clone(), version.to_string(), outcome.result.name().into()]
        }
        Outcome::Scheduled { job, version, changed, .. } => vec![job.clone(), version.to_string(), changed.to_string()],
        Outcome::Run { run, .. } | Outcome::HeldRun { run, .. } => run_row(run),
    };
    output::told(output, &OutcomeView::new(outcome), &row, format_args!("{outcome}"));
    i32::from(!outcome.is_success())
}

/// An outcome as JSON. It owns its text, because `compose up` collects several before it prints them.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum OutcomeView {
    Rollout { name: String, version: u64, changed: bool, result: &'static str, why: String },
    Scheduled { name: String, version: u64, changed: bool, next: Vec<String> },
    Run(RunView),
}

impl OutcomeView {
    pub(crate) fn new(outcome: &Outcome) -> Self {
        match *outcome {
            Outcome::Rollout { ref job, version, changed, ref outcome } => Self::Rollout {
                name: job.clone(),
                version,
                changed,
                result: outcome.result.name(),
                why: outcome.why.clone(),
            },
            Outcome::Scheduled { ref job, version, changed, ref next, .. } => {
                Self::Scheduled { name: job.clone(), version, changed, next: next.clone() }
            }
            Outcome::Run { ref run, .. } | Outcome::HeldRun { ref run, .. } => Self::Run(RunView::new(run)),
        }
    }
}
