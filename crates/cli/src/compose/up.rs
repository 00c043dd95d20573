//! `cairn compose up` and `revert`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_compose::images::{Builder, Policy};
use cairn_operate::compose::Done;
use cairn_operate::compose::plan::Change;
use cairn_operate::compose::prepare::Choices;
use cairn_operate::deploy::Deployed;
use cairn_operate::job::Outcome;
use clap::Args;
use serde::Serialize;

use super::source::{Defaults, Files, Source, builder, installed_builder};
use crate::job::change::{self, OutcomeView};
use crate::job::deploys::{Note, SUPERSEDED};
use crate::progress::Stderr;
use crate::workstation::ThisMachine;
use crate::{Connection, Failure, Output, output};

#[derive(Args)]
pub(crate) struct Up {
    /// Services to bring up, with those that they depend on [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Behaviour where the file says nothing; the project remembers it, and a new one has cairn
    #[arg(long, env = "CAIRN_COMPOSE_DEFAULTS")]
    defaults: Option<Defaults>,
    /// When to ask the registry for a tag, whatever pull_policy says: always, missing or never
    #[arg(long, value_name = "POLICY")]
    pull: Option<Policy>,
    /// Leave the services alone that these depend on
    #[arg(long)]
    no_deps: bool,
    /// Also replace the instances of the named services that are unchanged
    #[arg(long)]
    force_recreate: bool,
    /// Program that builds images: docker, podman or buildah [default: the first that is installed]
    #[arg(long, value_parser = builder)]
    builder: Option<Builder>,
    /// Use the images of the last build
    #[arg(long)]
    no_build: bool,
    /// Remove the project's jobs that have no service in the file; their volumes stay
    #[arg(long)]
    remove_orphans: bool,
    /// Run this many instances of a service, whatever the file says; repeatable
    #[arg(long, value_name = "SERVICE=COUNT", value_parser = scale)]
    scale: Vec<(String, u32)>,
    /// Only show what would change; images are still built
    #[arg(long)]
    dry_run: bool,
    /// Refuse an unset variable in a route or a backup, and refuse to drop either without --yes
    #[arg(long)]
    strict: bool,
    /// Confirm that routes and backups are dropped which the files do not have any more
    #[arg(short, long)]
    yes: bool,
    /// Update without the backups that `before: update` asks for
    #[arg(long)]
    skip_backup: bool,
    #[command(flatten)]
    note: Note,
    #[command(flatten)]
    timeout: super::Timeout,
    /// Accepted for Docker's sake: this is what the command always does
    #[arg(short, long, aliases = ["build", "wait", "quiet-pull"], action = clap::ArgAction::Count)]
    detach: u8,
}

fn scale(text: &str) -> Result<(String, u32), String> {
    let parsed = text.split_once('=').and_then(|(name, count)| Some((name.into(), count.parse().ok()?)));
    parsed.ok_or_else(|| "write a service and a number, as in web=3".into())
}

impl Up {
    /// Returns the exit status.
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        let project = source.with(&self.files).load()?;
        let name = project.name.clone();
        self.timeout.warn();
        let printer = Printer::new(connection.output);
        let up = cairn_operate::compose::up::Up {
            choices: Choices {
                services: &self.services,
                has_docker_defaults: self.defaults.map(Defaults::is_docker),
                builder: self.builder.unwrap_or_else(installed_builder),
                builds: !self.no_build,
                pull: self.pull,
                removes_orphans: self.remove_orphans,
                scale: &self.scale,
                warns: true,
            },
            no_deps: self.no_deps,
            force_recreate: self.force_recreate,
            confirms_drops: self.yes,
            is_strict: self.strict,
            skips_backup: self.skip_backup,
            note: &self.note.note,
            workstation: &ThisMachine::default(),
            on_outcome: &|service, outcome| printer.add(service, outcome),
        };
        let client = connection.client()?;
        if self.dry_run {
            printer.print_plan(&up.check(&client, &Stderr, project).await?);
            return Ok(0);
        }
        printer.finish(up.run(&client, &Stderr, project).await?, format!("project {name} is not up to date"))
    }
}

#[derive(Args)]
pub(crate) struct Revert {
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    note: Note,
}

impl Revert {
    /// Returns the exit status.
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        let (mut cluster, project) = source.open(connection).await?;
        let printer = Printer::new(connection.output);
        if self.dry_run {
            printer.print_plan(&cluster.check_revert().await?);
            return Ok(0);
        }
        let prefix = cluster.job_of("");
        let on_outcome = |job: &str, outcome: &Outcome| {
            let written = project.iter().flat_map(|it| it.services().filter(|(name, _)| it.job_of(name) == job)).next();
            printer.add(written.map_or(job.strip_prefix(&prefix).unwrap_or(job), |(name, _)| name), outcome);
        };
        let reverted = cluster.revert(project.as_ref(), &self.note.note, &on_outcome);
        let advice = "to see what another revert would do: cairn compose revert --dry-run";
        let deployed = unless_interrupted(reverted, advice).await?;
        printer.finish(deployed, format!("project {} is not reverted", cluster.project))
    }
}

/// Runs a procedure until a signal ends it. The failure then has the `advice`.
pub(super) async fn unless_interrupted<T>(
    procedure: impl Future<Output = Result<T, Failure>>,
    advice: &str,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        result = procedure => result,
        Ok(()) = cairn_sys::stop_signal() => {
            Err(Failure::Refused(format!("interrupted, and the project is as far as it has come; {advice}")))
        }
    }
}

#[derive(Serialize)]
struct DeployView<'a> {
    deploy: Option<&'a str>,
    changes: Vec<ChangeView<'a>>,
    services: BTreeMap<String, OutcomeView>,
}

#[derive(Serialize)]
struct ChangeView<'a> {
    job: &'a str,
    action: &'static str,
    changes: &'a [String],
}

/// Prints the outcome of each service when it is known, or with `-o json` all in one document.
struct Printer {
    output: Output,
    documents: RefCell<BTreeMap<String, OutcomeView>>,
}

impl Printer {
    fn new(output: Output) -> Self {
        Self { output, documents: RefCell::default() }
    }

    fn add(&self, service: &str, outcome: &Outcome) {
        if self.output == Output::Json {
            self.documents.borrow_mut().insert(service.into(), OutcomeView::new(outcome));
        } else {
            change::print(self.output, outcome);
        }
    }

    fn print_document(&self, deploy: Option<&str>, changes: &[Change]) {
        let changes = changes.iter().map(|it| ChangeView { job: &it.job, action: it.action.name(), changes: &it.keys });
        output::json(&DeployView { deploy, changes: changes.collect(), services: self.documents.take() });
    }

    fn print_plan(&self, changes: &[Change]) {
        if self.output == Output::Json {
            return self.print_document(None, changes);
        }
        let rows = changes.iter().map(|it| vec![it.job.clone(), it.action.name().into(), it.keys.join(" ")]);
        output::table(self.output, &["JOB", "ACTION", "CHANGES"], &Vec::from_iter(rows));
    }

    /// Returns the exit status. `what` begins the message of a failure.
    fn finish(&self, Deployed { deploy, is_superseded, result }: Deployed<Done>, what: String) -> Result<i32, Failure> {
        if self.output == Output::Json
            && let Ok(done) = &result
        {
            self.print_document(deploy.as_deref(), &done.changes);
        }
        if is_superseded {
            return Ok(SUPERSEDED);
        }
        let Done { failures, .. } = result?;
        if failures.is_empty() { Ok(0) } else { Err(Failure::Refused(format!("{what}: {}", failures.join("; ")))) }
    }
}
