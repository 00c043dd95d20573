//! Reads a job's file from this machine, and pins what it names.

use std::path::{Path, PathBuf};

use cairn_jobs::change::{keep_count, new_files};
use cairn_jobs::file::{self, Draft, Origin as _, vars};
use cairn_model::error::{Context, Fault};
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use cairn_model::proto::v1::{JobSpec, JobStep, PutJob};
use cairn_model::rules::job::check_put;
use cairn_model::rules::namespace;
use cairn_model::wire::Wire as _;
use cairn_sdk::client::Client;
use clap::Args;

use crate::package::{self, Beside};
use crate::upload::Sources;
use crate::{Connection, Failure};

/// The values of placeholders.
#[derive(Args)]
pub struct Vars {
    /// Value for {var:NAME} in a job's file; repeatable
    #[arg(long = "var", value_name = "NAME=VALUE", value_parser = vars::parse)]
    pub(crate) vars: Vec<(String, String)>,
}

/// When a tag is looked up.
#[derive(Args)]
pub struct Pull {
    /// When to ask a registry what an image's tag means
    #[arg(long, default_value = "always", value_name = "WHEN")]
    pull: PullPolicy,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum PullPolicy {
    /// Once in each command
    Always,
    /// Only if no job of the namespace has that tag, and no earlier version of this job
    Missing,
}

impl Pull {
    /// Pins a job by this policy. The client is in the job's namespace.
    pub(super) async fn pin(&self, local: &mut Local, client: &Client) -> Result<(), Failure> {
        if self.pull == PullPolicy::Missing {
            let job = &local.draft.spec.name;
            for file in local.draft.packages.iter_mut().flat_map(|(_, package)| &mut package.image) {
                file.kept = package::known::by_tag(client, job, file).await?;
            }
        }
        local.pin(Some(client)).await
    }
}

/// A job's file, and the values of its placeholders.
#[derive(Args)]
pub struct JobFile {
    /// Specification of the job, a TOML or JSON file
    file: PathBuf,
    #[command(flatten)]
    vars: Vars,
    #[command(flatten)]
    pull: Pull,
}

/// A job that was read, and the files that are to be uploaded for it.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) draft: Draft,
    pub(crate) sources: Sources,
}

impl JobFile {
    /// Returns the pinned job, and the version that it must replace.
    pub(super) async fn read(&self, connection: &Connection) -> Result<(Local, Option<u64>), Failure> {
        let mut local = Local::read(&self.file, &self.vars, connection)?;
        self.vars.check_used([&local])?;
        let client = connection.client()?.in_namespace(namespace::of(&local.draft.spec.name));
        self.pull.pin(&mut local, &client).await?;
        let Draft { spec, keeps_count, .. } = &mut local.draft;
        let stored = if *keeps_count { Some(client.get_job(&spec.name).await?) } else { None };
        let replaces = stored.map(|stored| keep_count(spec, &stored));
        Ok((local, replaces))
    }
}

impl Vars {
    /// Refuses a value that no file uses, whose name is probably mistyped.
    pub(crate) fn check_used<'a>(&self, files: impl IntoIterator<Item = &'a Local> + Clone) -> Result<(), Fault> {
        match self
            .vars
            .iter()
            .find(|(name, _)| files.clone().into_iter().all(|it| it.draft.unknown_vars.contains(name)))
        {
            Some((name, _)) => Err(Fault::new(format!("--var {name}: no file has {{var:{name}}}"))),
            None => Ok(()),
        }
    }
}

impl Local {
    /// Reads a file, and qualifies the job's name.
    pub(crate) fn read(path: &Path, vars: &Vars, connection: &Connection) -> Result<Self, Fault> {
        let what = || format!("read the job {}", path.display());
        let mut local = Self::parse(&cairn_sys::read_text(path).context(what)?, path, &vars.vars).context(what)?;
        local.draft.qualify(connection.namespace.as_deref().unwrap_or_default()).context(what)?;
        Ok(local)
    }

    /// Parses `text`, as if it was read from `path`.
    pub(crate) fn parse(text: &str, path: &Path, vars: &[(String, String)]) -> Result<Self, Fault> {
        let origin = Beside::file(path);
        let draft = file::read_job(text, &origin, vars, None)?;
        for warning in draft.spec.steps.iter().flat_map(cairn_drivers::render::try_out) {
            origin.warn(warning);
        }
        Ok(Self { draft, sources: origin.sources.take() })
    }

    /// Completes and checks the specification; see [`package::pin`]. The client is in the job's namespace.
    pub(crate) async fn pin(&mut self, client: Option<&Client>) -> Result<(), Failure> {
        let Draft { spec, packages, .. } = &mut self.draft;
        // A second call finds nothing left to pin.
        let packages = std::mem::take(packages);
        for JobStep { name, task, options, .. } in &mut spec.steps {
            if let Some(((_, package), task)) = packages.iter().find(|(step, _)| step == name).zip(task.as_mut()) {
                self.sources.extend(package::pin(package, client, task, options, &mut spec.images).await?);
            }
        }
        if let Some(client) = client.filter(|_| packages.iter().any(|(_, package)| package.image.is_some())) {
            package::known::keep_digests(spec, &client.get_job(&spec.name).await?);
        }
        if spec.encoded_len() > JOB_SPEC_BYTES_MAX {
            spec.images.clear();
        }
        check_put(&PutJob { spec: Some(spec.clone()), ..Default::default() })
            .map_err(|it| Failure::Refused(it.to_string()))?;
        match client {
            Some(client) => check_blobs(client, spec, &self.sources).await,
            None => Ok(()),
        }
    }
}

/// Refuses blobs that the cluster lacks and does not get, as those in the export of another cluster.
async fn check_blobs(client: &Client, spec: &JobSpec, sources: &Sources) -> Result<(), Failure> {
    let unsent = |stored| {
        Vec::from_iter(
            new_files(spec, &stored).into_iter().filter(|file| sources.iter().all(|it| it.file.hash != file.hash)),
        )
    };
    if unsent(Default::default()).is_empty() {
        return Ok(());
    }
    for file in unsent(client.get_job(&spec.name).await?) {
        if !client.restore_file(&file).await? {
            return Err(Failure::Refused(format!(
                "the cluster does not have the blob {}; write its path, or remove image.pinned",
                file.name
            )));
        }
    }
    Ok(())
}
