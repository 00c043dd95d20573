//! `cairn apply`.

use std::path::PathBuf;

use cairn_model::error::Context as _;
use cairn_model::proto::v1::DeployState;
use cairn_operate::apply::{Action, Files, Plan, Request, Results, refuse_any};
use cairn_operate::deploy::Deployed;
use cairn_sdk::client::{Client, ClientError};
use clap::Args;
use futures_util::future::OptionFuture;
use serde::Serialize;

use super::deploys::{Note, SUPERSEDED};
use super::file::{self, Pull, Vars};
use crate::progress::Stderr;
use crate::{Connection, Failure, Output, output};

/// The exit status of `--check` if something would change.
const CHANGES: i32 = 5;
/// The exit status if the cluster stopped answering after the check.
const UNKNOWN: i32 = 4;
const NAME_BYTES_MAX: usize = 255;

/// Options of `cairn apply`.
#[derive(Args)]
#[group(skip)]
pub struct Apply {
    /// Folder whose *.toml files are jobs; its subfolders are not read
    dir: PathBuf,
    /// Only show what would change
    #[arg(long)]
    check: bool,
    /// Delete the jobs that this folder has applied and no longer has; volumes stay, and a VM is only stopped
    #[arg(long)]
    prune: bool,
    /// Name by which the cluster knows the folder, within the selected namespace [default: the folder's own]
    #[arg(long = "name", value_name = "NAME", value_parser = folder_name)]
    folder: Option<String>,
    /// Take over jobs that another folder has applied, or none
    #[arg(long)]
    adopt: bool,

    /// Stop waiting for the jobs after this long, and exit with 4; what has begun goes on [default: no limit]
    #[arg(long, value_parser = crate::units::span, value_name = "TIME")]
    timeout: Option<std::time::Duration>,
    #[command(flatten)]
    vars: Vars,
    #[command(flatten)]
    pull: Pull,
    #[command(flatten)]
    note: Note,
}

impl Apply {
    /// Returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let files = read(self, connection)?;
        let client = connection.client()?;
        let stem = |path: &PathBuf| path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let request = Request {
            name: self.name()?,
            is_named: self.folder.is_some(),
            prunes: self.prune,
            adopts: self.adopt,
            unread: file::paths(&self.dir, ".json")?.into_iter().map(|path| (stem(&path), path)).collect(),
            note: self.note.note.clone(),
            workstation: &self.pull.machine(),
        };
        if self.check {
            let plan = request.check(&client, &Stderr, files).await?;
            print(connection.output, &plan, None, None);
            return Ok(if plan.rows().all(|(_, action, _)| action == Action::Keep) { 0 } else { CHANGES });
        }
        let interruption = async { self.interruption(&client).await.to_owned() };
        let Deployed { deploy, is_superseded, result } = request.run(&client, &Stderr, files, interruption).await?;
        if let Ok(applied) = &result {
            print(connection.output, &applied.plan, Some(&applied.results), deploy.as_deref());
        }
        if is_superseded {
            return Ok(SUPERSEDED);
        }
        Ok(match result?.state() {
            DeployState::Succeeded => 0,
            DeployState::Abandoned => UNKNOWN,
            _ => 1,
        })
    }

    fn name(&self) -> Result<String, Failure> {
        if let Some(name) = &self.folder {
            return Ok(name.clone());
        }
        let path = self.dir.canonicalize().context(|| format!("find {}", self.dir.display()))?;
        folder_name(&path.file_name().unwrap_or_default().to_string_lossy()).map_err(Failure::Usage)
    }

    /// Waits for the time limit or a signal, and says which has come.
    async fn interruption(&self, client: &Client) -> &'static str {
        tokio::select! {
            biased;
            Ok(()) = cairn_sys::stop_signal() => "apply was interrupted",
            Some(()) = OptionFuture::from(self.timeout.map(|span| client.pause(span))) => "--timeout has passed",
            else => std::future::pending().await,
        }
    }
}

fn folder_name(text: &str) -> Result<String, String> {
    match (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(|it: char| it == ':' || it.is_control()) {
        true => Ok(text.into()),
        false => {
            Err(format!("{text:?} cannot name a folder: give --name with 1 to {NAME_BYTES_MAX} bytes and no colon"))
        }
    }
}

/// Parses the folder's files.
fn read(apply: &Apply, connection: &Connection) -> Result<Files, Failure> {
    let paths = file::paths(&apply.dir, ".toml")?;
    if paths.is_empty() && !(apply.prune && apply.folder.is_some()) {
        return Err(Failure::Refused(format!(
            "{} has no *.toml file; to delete all its jobs, give --prune and --name",
            apply.dir.display()
        )));
    }
    let (mut files, mut errors) = (Files::new(), Vec::new());
    for path in paths {
        match file::read(&path, &apply.vars, connection)
            .map(|it| files.insert(it.draft.spec.name.clone(), (path.clone(), it)))
        {
            Err(fault) => errors.push(fault.to_string()),
            Ok(Some((other, it))) => errors.push(format!(
                "{} and {} are both the job {}",
                other.display(),
                path.display(),
                it.draft.spec.name
            )),
            Ok(None) => {}
        }
    }
    errors.extend(cairn_operate::route::conflict(files.values().map(|(_, local)| &local.draft.spec)));
    refuse_any(&Stderr, &errors)?;
    apply.vars.check_used(files.values().map(|(_, local)| local))?;
    Ok(files)
}

#[derive(Serialize)]
struct PlanView<'a> {
    folder: &'a str,
    deploy: Option<&'a str>,
    jobs: Vec<JobView<'a>>,
}

#[derive(Serialize)]
struct JobView<'a> {
    name: &'a str,
    action: &'static str,
    changes: &'a [String],
    state: Option<&'static str>,
    error: Option<String>,
}

fn print(output: Output, plan: &Plan, results: Option<&Results>, deploy: Option<&str>) {
    let mut jobs = Vec::new();
    for (name, action, changes) in plan.rows() {
        let (state, error) = match results.map(|results| &results[name]) {
            None => (None, None),
            Some(Ok(readiness)) => (Some(readiness.name()), None),
            Some(Err(Failure::Client(ClientError::Unavailable(why)))) => {
                (None, Some(format!("the outcome is unknown: {why}")))
            }
            Some(Err(failure)) => (None, Some(failure.to_string())),
        };
        jobs.push(JobView { name, action: action.name(), changes, state, error });
    }
    if output == Output::Json {
        return output::json(&PlanView { folder: &plan.folder, deploy, jobs });
    }
    let row = |job: JobView<'_>| {
        let detail = job.error.or(job.state.map(String::from)).unwrap_or(job.changes.join(" "));
        vec![job.name.to_owned(), job.action.into(), detail]
    };
    let head = ["JOB", "ACTION", if results.is_some() { "RESULT" } else { "CHANGES" }];
    output::table(output, &head, &Vec::from_iter(jobs.into_iter().map(row)));
}
