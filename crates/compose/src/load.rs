//! Finds a project's files, its variables and its name.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::JOB_NAME_BYTES_MAX;
use cairn_model::transfer::{checksum, hex};
use serde_json::{Map, Value};

use crate::Checkout;
use crate::document::{Loader, parse};
use crate::fields::text_of;
use crate::omissions::{self, Omissions};
use crate::variables::Variables;

const NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const PROJECT_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// Where a project is described. Each field is the option of its name.
#[derive(Clone, Default)]
pub struct Source {
    /// `-f`; later files override earlier ones.
    pub files: Vec<PathBuf>,
    /// `-p`
    pub project_name: Option<String>,
    /// `--env-file`
    pub env_files: Vec<PathBuf>,
    /// `--profile`
    pub profiles: Vec<String>,
    /// `--project-directory`
    pub project_directory: Option<PathBuf>,
}

/// A project's files as one document.
pub struct Project {
    /// What it was read from.
    pub checkout: Rc<dyn Checkout>,
    /// It begins the names of its jobs.
    pub name: String,
    /// The name by the rules of 0.4, which read fewer environment files.
    pub former_name: String,
    /// The name with which Docker's volumes begin.
    pub docker_name: String,
    /// Relative paths start here.
    pub dir: PathBuf,
    pub(crate) variables: Variables,
    pub(crate) profiles: Vec<String>,
    /// The merged files, with their variables filled in.
    pub document: Map<String, Value>,
    /// By the names of the services.
    pub(crate) omissions: BTreeMap<String, Omissions>,
    /// What the files mean with the variables that 0.4 would have found, if those are others.
    released: Option<Box<Reading>>,
    /// An `env_file` cannot refer to the service's `environment`, as in 0.4.
    pub(crate) is_read_as_released: bool,
}

/// The key of a service that has its former name.
pub(crate) const RENAMED_FROM: &str = "x-cairn-renamed-from";

/// The files with one set of variables.
struct Reading {
    variables: Variables,
    profiles: Vec<String>,
    document: Map<String, Value>,
    omissions: BTreeMap<String, Omissions>,
}

impl Project {
    /// Goes back to the rules by which 0.4 found variables, so that an upgrade of Cairn changes no service. `names` are
    /// the services that were [activated](Self::activate).
    pub fn read_as_released(&mut self, progress: &dyn Progress, names: &[String]) -> Result<(), Fault> {
        self.is_read_as_released = true;
        let Some(released) = self.released.take() else { return Ok(()) };
        if released.document != self.document {
            warning!(
                progress,
                "COMPOSE_ENV_FILES and the .env of this directory are ignored, as when this project was first \
                 brought up; --defaults docker changes that"
            );
        }
        Reading {
            variables: self.variables,
            profiles: self.profiles,
            document: self.document,
            omissions: self.omissions,
        } = *released;
        self.activate(names)
    }

    /// The variables that were used without a value or a default.
    pub fn unset_variables(&self) -> Vec<String> {
        self.variables.unset.borrow().iter().filter(|name| !name.ends_with(crate::variables::EMPTY)).cloned().collect()
    }

    /// All services of the file, whatever their profiles.
    pub fn services(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.document.get("services").and_then(Value::as_object).into_iter().flatten()
    }

    /// The job of a service.
    pub fn job_of(&self, service: &str) -> String {
        job_name(&self.name, self.original_name(service))
    }

    /// The name that a service's job and its anonymous volumes have. A job owns its volume and the backups of that, so a
    /// renamed service can keep its job.
    pub(crate) fn original_name<'a>(&'a self, service: &'a str) -> &'a str {
        let written = self.document.get("services").and_then(|all| all[service][RENAMED_FROM].as_str());
        written.unwrap_or(service)
    }

    /// Whether a service of the file, of any profile, is this job.
    pub fn has_job(&self, job: &str) -> bool {
        self.services().any(|(name, _)| self.job_of(name) == job)
    }

    /// Overrides a service's count.
    pub fn scale(&mut self, name: &str, count: u32) -> Result<(), Fault> {
        let Some(Value::Object(service)) = self.document.get_mut("services").and_then(|all| all.get_mut(name)) else {
            return Err(Fault::new(format!("--scale: there is no service {name}")));
        };
        if let Some(Value::Object(deploy)) = service.get_mut("deploy") {
            deploy.remove("replicas");
        }
        service.insert("scale".into(), count.into());
        Ok(())
    }

    /// Activates the profiles of the services that a command names.
    pub fn activate(&mut self, names: &[String]) -> Result<(), Fault> {
        for name in names {
            let Some((_, service)) = self.services().find(|(other, _)| *other == name) else {
                return Err(Fault::new(format!("there is no service {name}; see: cairn compose config --services")));
            };
            let written = &service["profiles"];
            let profiles =
                Vec::from_iter(written.as_array().into_iter().flatten().chain([written]).filter_map(text_of));
            self.profiles.extend(profiles);
        }
        Ok(())
    }
}

/// A name of Compose as a name of Cairn.
pub fn label(name: &str) -> String {
    name.to_ascii_lowercase().replace(|it: char| !it.is_ascii_alphanumeric(), "-").trim_matches('-').into()
}

/// The job of a service. A name that is too long ends in a hash.
pub fn job_name(project: &str, service: &str) -> String {
    let name = format!("{project}-{}", label(service));
    if name.len() <= JOB_NAME_BYTES_MAX { name } else { format!("{name:.54}-{}", short_hash(&name)) }
}

/// Eight digits that keep shortened names apart. Jobs and volumes are found by them, so they never change.
pub fn short_hash(text: &str) -> String {
    format!("{:.8}", hex(&checksum(0, text.as_bytes())))
}

/// An absolute path without `.` and `..`.
pub fn absolute(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.into()).components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

/// How `path` is written in `dir`. Both are absolute.
pub(crate) fn relative(path: &Path, dir: &Path) -> PathBuf {
    let shared = dir.ancestors().enumerate().find_map(|(ups, above)| Some((ups, path.strip_prefix(above).ok()?)));
    shared.map_or(path.into(), |(ups, rest)| {
        Path::new(&if ups == 0 { "./".into() } else { "../".repeat(ups) }).join(rest)
    })
}

pub(crate) fn read(checkout: &dyn Checkout, path: &Path) -> std::io::Result<String> {
    let text = checkout.read_text(path)?;
    // Among other line ends, a CR is part of its value.
    Ok(if text.trim_end().contains('\n') { text } else { text.replace('\r', "\n") })
}

impl Source {
    /// Like Docker, this reads `.env` twice: where the search for files starts, and then beside the file that it finds.
    pub fn load(&self, shared: Rc<dyn Checkout>) -> Result<Project, Fault> {
        let checkout = &*shared;
        let dir_of = |files: &[PathBuf]| match (&self.project_directory, files.first()) {
            (Some(dir), _) => absolute(dir),
            (None, Some(file)) => absolute(&file.join("..")),
            (None, None) => absolute(Path::new(".")),
        };
        let mut variables = Variables::of(checkout);
        let mut env_files = self.env_files.clone();
        if let Some(listed) = variables.values.get("COMPOSE_ENV_FILES").filter(|_| env_files.is_empty()) {
            env_files.extend(listed.split(',').filter(|path| !path.is_empty()).map(PathBuf::from));
        }
        let start = dir_of(&self.files);
        add_env_files(checkout, &mut variables, &env_files, &start)?;
        let files = self.find_files(checkout, &start, &variables)?;
        let dir = dir_of(&files);
        if dir != start {
            add_env_files(checkout, &mut variables, &env_files, &dir)?;
        }
        let documents = files.iter().map(|file| parse(checkout, file)).collect::<Result<Vec<_>, _>>()?;
        let name = self.name(&documents, &dir, &variables)?;
        let mut fewer = Variables::of(checkout);
        let former_name = add_env_files(checkout, &mut fewer, &self.env_files, &dir)
            .and_then(|()| self.name(&documents, &dir, &fewer));
        let has_other_variables = former_name.is_ok() && fewer.values != variables.values;
        let read = |mut variables: Variables| {
            variables.values.insert(PROJECT_VARIABLE.into(), name.clone());
            let mut merged =
                Loader::new(checkout).combine(files.iter().zip(documents.clone()).collect(), &dir, &variables)?;
            let omissions = omissions::take(&mut merged);
            let listed = variables.values.get("COMPOSE_PROFILES").filter(|_| self.profiles.is_empty());
            let profiles =
                listed.map_or(self.profiles.clone(), |all| all.split(',').map(|it| it.trim().into()).collect());
            Ok::<_, Fault>(Reading {
                variables,
                profiles,
                document: merged.as_object().cloned().unwrap_or_default(),
                omissions,
            })
        };
        let Reading { variables, profiles, document, omissions } = read(variables)?;
        let released = if has_other_variables { read(fewer).ok().map(Box::new) } else { None };
        Ok(Project {
            checkout: shared,
            name: label(&name),
            former_name: label(former_name.as_ref().unwrap_or(&name)),
            docker_name: name
                .to_ascii_lowercase()
                .replace(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it), ""),
            dir,
            variables,
            profiles,
            document,
            omissions,
            released,
            is_read_as_released: false,
        })
    }

    fn name(&self, documents: &[Value], dir: &Path, variables: &Variables) -> Result<String, Fault> {
        let written = documents.iter().rev().find_map(|it| text_of(&it["name"])).map(|it| variables.interpolate(&it));
        let names = [
            self.project_name.clone(),
            variables.values.get(PROJECT_VARIABLE).cloned(),
            written.transpose().context(|| "read name".into())?,
            dir.file_name().map(|name| name.to_string_lossy().to_lowercase()),
        ];
        Ok(names.into_iter().flatten().find(|name| !name.is_empty()).unwrap_or_default())
    }

    fn find_files(&self, checkout: &dyn Checkout, here: &Path, variables: &Variables) -> Result<Vec<PathBuf>, Fault> {
        if !self.files.is_empty() {
            return Ok(self.files.clone());
        }
        let setting = |name: &str| variables.values.get(name).map(String::as_str).filter(|it| !it.is_empty());
        if let Some(listed) = setting("COMPOSE_FILE") {
            return Ok(listed.split(setting("COMPOSE_PATH_SEPARATOR").unwrap_or(":")).map(PathBuf::from).collect());
        }
        let main = here.ancestors().flat_map(|dir| NAMES.map(|name| dir.join(name))).find(|path| checkout.exists(path));
        let main = main.ok_or_else(|| Fault::new("there is no compose.yaml here or above; name the file with -f"))?;
        let overrides = NAMES.map(|name| main.with_file_name(name.replace('.', ".override.")));
        Ok([main].into_iter().chain(overrides.into_iter().find(|path| checkout.exists(path))).collect())
    }
}

/// Adds the variables that are not set yet from some files, or else from `.env` in `dir`.
pub(crate) fn add_env_files(
    checkout: &dyn Checkout,
    variables: &mut Variables,
    files: &[PathBuf],
    dir: &Path,
) -> Result<(), Fault> {
    let mut found = BTreeMap::new();
    let usual = Some(dir.join(".env")).filter(|path| files.is_empty() && checkout.is_file(path));
    for path in files.iter().chain(&usual) {
        let what = || format!("read {}", path.display());
        variables.read_file(&read(checkout, path).context(what)?, false, &mut found).context(what)?;
    }
    found.append(&mut variables.values);
    variables.values = found;
    Ok(())
}
