//! Reads jobs' files from this machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cairn_jobs::change::keep_count;
use cairn_jobs::file::{Draft, vars};
use cairn_model::error::{Context, Fault};
use cairn_model::rules::namespace;
use cairn_operate::workstation::LocalJob;
use clap::Args;

use crate::workstation::{PullPolicy, ThisMachine, parse_job};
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

impl Pull {
    pub(super) fn machine(&self) -> ThisMachine {
        ThisMachine { pull: self.pull }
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

impl JobFile {
    /// Returns the pinned job, and the version that it must replace.
    pub(super) async fn read(&self, connection: &Connection) -> Result<(LocalJob, Option<u64>), Failure> {
        let mut local = read(&self.file, &self.vars, connection)?;
        self.vars.check_used([&local])?;
        let client = connection.client()?.in_namespace(namespace::of(&local.draft.spec.name));
        local.pin(&self.pull.machine(), Some(&client)).await?;
        let Draft { spec, keeps_count, .. } = &mut local.draft;
        let stored = if *keeps_count { Some(client.get_job(&spec.name).await?) } else { None };
        let replaces = stored.map(|stored| keep_count(spec, &stored));
        Ok((local, replaces))
    }
}

impl Vars {
    /// Refuses a value that no file uses, whose name is probably mistyped.
    pub(crate) fn check_used<'a>(&self, files: impl IntoIterator<Item = &'a LocalJob> + Clone) -> Result<(), Fault> {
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

/// Reads a file, and qualifies the job's name.
pub(crate) fn read(path: &Path, vars: &Vars, connection: &Connection) -> Result<LocalJob, Fault> {
    let what = || format!("read the job {}", path.display());
    let mut local = parse_job(&cairn_sys::read_text(path).context(what)?, path, &vars.vars).context(what)?;
    local.draft.qualify(connection.namespace.as_deref().unwrap_or_default()).context(what)?;
    Ok(local)
}

/// The files of a folder whose names end in `extension`.
pub(super) fn paths(dir: &Path, extension: &str) -> Result<BTreeSet<PathBuf>, Failure> {
    let paths = dir.read_dir().and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: BTreeSet<PathBuf> = paths.context(|| format!("read the folder {}", dir.display()))?;
    // Editors and archivers leave hidden files.
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        name.ends_with(extension) && !name.starts_with('.')
    });
    Ok(paths)
}
