//! This machine, as the procedures of `cairn-operate` reach it.

use std::io::{IsTerminal as _, Write as _};
use std::path::Path;

use async_trait::async_trait;
use cairn_compose::images::Builder;
use cairn_compose::imports::Directories;
use cairn_jobs::file::{self, Draft, Origin as _};
use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::JobStep;
use cairn_operate::workstation::{Blobs, LocalJob};
use cairn_operate::{Failure, Workstation};
use cairn_sdk::client::Client;

use crate::admin::volume::archive::{self, Input};
use crate::package::{self, Beside};
use crate::upload::{self, Sources};

#[derive(Default)]
pub(crate) struct ThisMachine {
    pub(crate) pull: PullPolicy,
}

#[derive(Clone, Copy, Default, PartialEq, clap::ValueEnum)]
pub(crate) enum PullPolicy {
    /// Once in each command
    #[default]
    Always,
    /// Only if no job of the namespace has that tag, and no earlier version of this job
    Missing,
}

#[async_trait(?Send)]
impl Workstation for ThisMachine {
    async fn pin_packages(&self, draft: &mut Draft, client: Option<&Client>) -> Result<Blobs, Failure> {
        let mut packages = std::mem::take(&mut draft.packages);
        let spec = &mut draft.spec;
        if self.pull == PullPolicy::Missing
            && let Some(client) = client
        {
            for file in packages.iter_mut().flat_map(|(_, package)| &mut package.image) {
                file.kept = package::known::by_tag(client, &spec.name, file).await?;
            }
        }
        let mut sources = Sources::new();
        for JobStep { name, task, options, .. } in &mut spec.steps {
            if let Some(((_, package), task)) = packages.iter().find(|(step, _)| step == name).zip(task.as_mut()) {
                sources.extend(package::pin(package, client, task, options, &mut spec.images).await?);
            }
        }
        if let Some(client) = client
            && packages.iter().any(|(_, package)| package.image.is_some())
        {
            package::known::keep_digests(spec, &client.get_job(&spec.name).await?);
        }
        Ok(upload::blobs(sources))
    }

    fn parse_job(&self, text: &str, path: &Path) -> Result<LocalJob, Fault> {
        parse_job(text, path, &[])
    }

    fn ask(&self, question: &str) -> Option<bool> {
        if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
            return None;
        }
        let _ = write!(std::io::stderr(), "{question} [y/N] ");
        let mut answer = String::new();
        let is_answered = std::io::stdin().read_line(&mut answer).is_ok();
        Some(is_answered && ["y", "yes"].contains(&&*answer.trim().to_ascii_lowercase()))
    }

    fn build(&self, builder: Builder, arguments: &[String]) -> std::io::Result<()> {
        cairn_drivers::source::build::run(builder.program, &builder.command(arguments)[1..])
    }

    async fn import(
        &self,
        client: &Client,
        owner: &str,
        directories: &Directories,
        worker: Option<NodeId>,
    ) -> Result<u64, Failure> {
        archive::import(client, owner, Input::Directories(directories), (worker, false)).await
    }
}

/// Parses `text`, as if it was read from `path`.
pub(crate) fn parse_job(text: &str, path: &Path, vars: &[(String, String)]) -> Result<LocalJob, Fault> {
    let origin = Beside::file(path);
    let draft = file::read_job(text, &origin, vars, None)?;
    for warning in draft.spec.steps.iter().flat_map(cairn_drivers::render::try_out) {
        origin.warn(warning);
    }
    Ok(LocalJob { draft, blobs: upload::blobs(origin.sources.take()) })
}
