//! The options that say where a project is described, and the files of this machine from which it is read.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use cairn_compose::checkout::Entry;
use cairn_compose::images::{BUILDERS, Builder};
use cairn_compose::load::label;
use cairn_compose::{Checkout, Project};
use cairn_drivers::source::build;
use cairn_drivers::storage::user_files;
use cairn_model::error::Fault;
use cairn_operate::compose::Cluster;
use clap::{Args, ValueEnum};

use crate::progress::Stderr;
use crate::{Connection, Failure};

/// The heading of the options that all verbs share.
const PROJECT: &str = "Project";

/// Where a project is described.
#[derive(Args, Clone, Default)]
pub(crate) struct Source {
    #[command(flatten)]
    pub(super) files: Files,
    /// Name of the project, with which its jobs' names begin [default: the file's name key, or its directory]
    #[arg(short, long, global = true, help_heading = PROJECT, value_name = "NAME")]
    pub(super) project_name: Option<String>,
    /// File with variables for interpolation; repeatable [default: .env beside the Compose file]
    #[arg(long = "env-file", global = true, help_heading = PROJECT, value_name = "FILE")]
    pub(super) env_files: Vec<PathBuf>,
    /// Include the services of this profile; repeatable
    #[arg(long = "profile", global = true, help_heading = PROJECT, value_name = "NAME")]
    pub(super) profiles: Vec<String>,
    /// Directory at which relative paths start [default: that of the first Compose file]
    #[arg(long, global = true, help_heading = PROJECT, value_name = "DIR")]
    pub(super) project_directory: Option<PathBuf>,
}

/// This option is not global, because `logs` has another `-f`.
#[derive(Args, Clone, Default)]
pub(crate) struct Files {
    /// Compose file; repeatable, and later ones override earlier ones [default: compose.yaml or docker-compose.yml in
    /// this directory or above, and its override file]
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub(super) paths: Vec<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Defaults {
    /// Written directories become volumes, services can finish, tags move on request, and a failed update with a volume halts
    Docker,
    /// Those of job files
    Cairn,
}

impl Defaults {
    pub(super) fn is_docker(self) -> bool {
        self == Self::Docker
    }
}

impl Source {
    /// Files that follow a command replace those before it.
    pub(super) fn with(&self, files: &Files) -> Self {
        if files.paths.is_empty() { self.clone() } else { Self { files: files.clone(), ..self.clone() } }
    }

    pub(super) fn load(&self) -> Result<Project, Fault> {
        let Self { files, project_name, env_files, profiles, project_directory } = self.clone();
        cairn_compose::Source { files: files.paths, project_name, env_files, profiles, project_directory }
            .load(Rc::new(FileSystem))
    }

    /// For the commands that need no file if they have the project's name.
    pub(super) async fn open(&self, connection: &Connection) -> Result<(Cluster<'static>, Option<Project>), Failure> {
        let (name, project) = match (&self.project_name, self.load()) {
            (_, Ok(project)) => (project.name.clone(), Some(project)),
            (Some(name), Err(_)) => (label(name), None),
            (None, Err(fault)) => {
                return Err(Failure::Refused(format!(
                    "{fault}; with -p and the project's name, this command needs no file"
                )));
            }
        };
        let mut cluster = read_cluster(connection, &name).await?;
        if let Some(project) = &project {
            cluster.use_files(project).await?;
        }
        Ok((cluster, project))
    }
}

pub(super) async fn read_cluster(connection: &Connection, project: &str) -> Result<Cluster<'static>, Failure> {
    Cluster::read(&connection.client()?, &Stderr, project).await
}

pub(super) fn builder(name: &str) -> Result<Builder, String> {
    BUILDERS.into_iter().find(|it| it.program == name).ok_or_else(|| "write docker, podman or buildah".into())
}

/// The first builder that is installed, or else Docker.
pub(super) fn installed_builder() -> Builder {
    BUILDERS.into_iter().find(|it| build::is_installed(it.program)).unwrap_or(BUILDERS[0])
}

struct FileSystem;

impl Checkout for FileSystem {
    fn variables(&self) -> BTreeMap<String, String> {
        let own = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut values = BTreeMap::from_iter(own);
        if let Ok(dir) = std::path::absolute(".") {
            values.entry("PWD".into()).or_insert(dir.display().to_string());
        }
        values
    }

    fn home_of(&self, user: &str) -> Option<PathBuf> {
        Some(nix::unistd::User::from_name(user).ok()??.dir)
    }

    fn entry(&self, path: &Path) -> Entry {
        match path.metadata() {
            Ok(found) if found.is_file() => Entry::File,
            Ok(found) if found.is_dir() => Entry::Directory,
            Ok(_) => Entry::Other,
            Err(_) if path.is_symlink() => Entry::BrokenLink,
            Err(_) => Entry::Missing,
        }
    }

    fn has_contents(&self, path: &Path) -> bool {
        cairn_drivers::source::has_contents(path)
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        Ok(cairn_sys::text::with_unix_line_ends(&cairn_sys::read_text(path)?))
    }

    fn read_bytes(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        user_files::open(path)?.take(bytes_max as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}
