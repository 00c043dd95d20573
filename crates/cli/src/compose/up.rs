//! `cairn compose up`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_compose::images::{Builder, Policy};
use cairn_operate::compose::prepare::Choices;
use cairn_operate::job::Outcome;
use clap::Args;

use super::source::{Defaults, Files, Source, builder, installed_builder};
use crate::job::change;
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
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<(), Failure> {
        let project = source.with(&self.files).load()?;
        let name = project.name.clone();
        self.timeout.warn();
        let documents = RefCell::new(BTreeMap::new());
        let on_outcome = |service: &str, outcome: &Outcome| match connection.output {
            Output::Json => drop(documents.borrow_mut().insert(service.to_owned(), change::document(outcome))),
            output => drop(change::print(output, outcome)),
        };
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
            workstation: &ThisMachine::default(),
            on_outcome: &on_outcome,
        };
        let failed = up.run(&connection.client()?, &Stderr, project).await?;
        if connection.output == Output::Json {
            output::json(&serde_json::json!({ "services": documents.take() }));
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(Failure::Refused(format!("project {name} is not up to date: {}", failed.join("; "))))
    }
}
