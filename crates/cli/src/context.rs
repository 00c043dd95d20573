//! `cairn context`: connection options that are stored under a name. The file has no passwords or tokens.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_jobs::worker::check_name;
use cairn_model::error::{Context as _, Fault};
use cairn_model::headers::TOKEN_VARIABLE;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Subcommand};
use serde::{Deserialize, Serialize};

use crate::{Failure, Output, output, units};

const CREDENTIALS: [&str; 3] = [TOKEN_VARIABLE, "CAIRN_TOKEN_FILE", "CAIRN_USER"];

/// The commands for contexts.
#[derive(Subcommand)]
pub enum ContextCommand {
    /// Create a context, or change the given options of one; '' removes an option
    #[command(after_help = "Example:\n  cairn context set staging --endpoints n1:7400,n2:7400 --user alice")]
    Set {
        /// Name of the context
        #[arg(value_parser = check_name)]
        name: String,
        /// What the context stores
        #[command(flatten)]
        options: Options,
    },
    /// Make a context the default for commands without --endpoints or CAIRN_ENDPOINTS
    #[command(after_help = "Example:\n  cairn context use staging")]
    Use {
        /// Name of the context, or '' for none
        name: String,
    },
    /// List the contexts
    #[command(after_help = "Example:\n  cairn context list -o json")]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
    /// Show one context
    #[command(after_help = "Example:\n  cairn context status staging")]
    Status {
        /// Name of the context [default: the one in use]
        name: Option<String>,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
    /// Delete a context
    #[command(after_help = "Example:\n  cairn context delete staging")]
    Delete {
        /// Name of the context
        name: String,
    },
}

/// The options of a context.
#[derive(Args, Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Addresses of members, separated by commas
    #[arg(long, value_parser = |text: &str| cairn_sdk::connection::endpoints(text).map(|_| text.to_owned()))]
    endpoints: Option<String>,
    /// PEM file with the certificates of trusted authorities
    #[arg(long, value_name = "FILE", value_parser = file)]
    tls_ca: Option<String>,
    /// File with a token
    #[arg(long, value_name = "FILE", value_parser = file)]
    token_file: Option<String>,
    /// User to log in as; commands ask for the password, or take CAIRN_PASSWORD
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Namespace of jobs, tasks, VMs and volumes
    #[arg(short, long, value_name = "NAME")]
    namespace: Option<String>,
}

fn file(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Ok(String::new());
    }
    let path = Path::new(text).metadata().and(std::path::absolute(text));
    path.map(|path| path.to_string_lossy().into()).map_err(|error| error.to_string())
}

impl Options {
    /// Each with the id of its argument.
    fn all(&mut self) -> [(&'static str, &mut Option<String>); 5] {
        let Self { endpoints, tls_ca, token_file, user, namespace } = self;
        [
            ("endpoints", endpoints),
            ("tls_ca", tls_ca),
            ("token_file", token_file),
            ("user", user),
            ("namespace", namespace),
        ]
    }

    fn update(&mut self, mut given: Self) -> Result<(), String> {
        for ((_, own), (_, given)) in self.all().into_iter().zip(given.all()) {
            *own = given.take().or(own.take()).filter(|value| !value.is_empty());
        }
        self.endpoints.as_ref().ok_or("a context needs --endpoints")?;
        if self.user.as_ref().is_some_and(|user| user.contains(':')) {
            return Err("a context stores no password: give --user only the name".into());
        }
        self.namespace.iter().try_for_each(|name| units::namespace(name).map(drop))
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
struct Stored {
    current: String,
    context: BTreeMap<String, Options>,
}

#[derive(Serialize)]
struct ContextView<'a> {
    name: &'a str,
    current: bool,
    #[serde(flatten)]
    options: &'a Options,
}

fn path() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    Some(variable("XDG_CONFIG_HOME").or(variable("HOME").map(|home| home.join(".config")))?.join("cairn/contexts.toml"))
}

impl Stored {
    fn load() -> Result<Self, Fault> {
        let Some(path) = path().filter(|path| path.exists()) else { return Ok(Self::default()) };
        let what = || format!("read {}", path.display());
        toml::from_str(&cairn_sys::read_text(&path).context(what)?).context(what)
    }

    fn store(&self) -> Result<(), Fault> {
        let path = path().ok_or_else(|| Fault::new("there is no home directory for contexts; set XDG_CONFIG_HOME"))?;
        let what = || format!("write {}", path.display());
        path.parent().into_iter().try_for_each(cairn_sys::make_dir).context(what)?;
        cairn_sys::text::replace_private(&path, toml::to_string(self).context(what)?.as_bytes()).context(what)
    }

    fn get(&self, name: &str) -> Result<Options, Fault> {
        self.context
            .get(name)
            .cloned()
            .ok_or_else(|| Fault::new(format!("there is no context {name:?}; see: cairn context list")))
    }

    fn view<'a>(&'a self, name: &'a str) -> ContextView<'a> {
        ContextView { name, current: self.current == name, options: &self.context[name] }
    }

    fn table<'a>(&self, output: Output, names: impl IntoIterator<Item = &'a String>) {
        let row = |name: &String| {
            let values = self.context[name].clone().all().map(|(_, value)| value.take().unwrap_or("-".into()));
            [name.clone(), if self.current == *name { "yes" } else { "-" }.into()]
                .into_iter()
                .chain(values)
                .collect::<Vec<_>>()
        };
        let head = ["NAME", "IN USE", "ENDPOINTS", "TLS CA", "TOKEN FILE", "USER", "NAMESPACE"];
        output::table(output, &head, &names.into_iter().map(row).collect::<Vec<_>>());
    }
}

/// Fails if the context with this name belongs to another cluster than the one with this authority.
pub fn check_free(name: &str, authority: &Path) -> Result<(), Fault> {
    let Some(taken) = Stored::load()?.context.remove(name) else { return Ok(()) };
    let other = taken.tls_ca.map(PathBuf::from);
    if let (Some(other), Ok(own)) = (&other, cairn_sys::read_text(authority)) {
        // The directory may have been copied, or moved.
        if !other.exists() || cairn_sys::read_text(other).is_ok_and(|text| text == own) {
            return Ok(());
        }
    }
    if let Some(gone) = other.as_ref().filter(|other| !other.exists()) {
        return Err(Fault::new(format!(
            "the context {name} uses {}, which is gone. If you have moved that directory, give it as --dir. To start over, \
             run: cairn context delete {name}",
            gone.display()
        )));
    }
    let mut text = format!("the context {name} is for another cluster. For a new cluster, give another --name");
    match other.as_deref().and_then(Path::parent) {
        Some(dir) if dir.join("ca.key").exists() => {
            text += &format!(". To add a machine to that one, give --dir {}", dir.display());
        }
        _ => text += ". To set up machines of that one, you need a copy of its directory of secrets",
    }
    Err(Fault::new(text))
}

/// Stores the context of a cluster. It is put in use only if it is new and no other is, so that no command silently goes
/// to another cluster than before.
pub fn store(name: &str, endpoints: &str, authority: &Path, token: &Path) -> Result<(), Fault> {
    let path = |path: &Path| file(&path.to_string_lossy()).map(Some).map_err(Fault::new);
    let mut stored = Stored::load()?;
    if stored.current.is_empty() && !stored.context.contains_key(name) {
        stored.current = name.into();
    }
    let options = stored.context.entry(name.into()).or_default();
    options.endpoints = Some(endpoints.into());
    options.tls_ca = path(authority)?;
    let has_token = options.token_file.as_ref().is_some_and(|file| Path::new(file).exists());
    if !has_token && options.user.is_none() {
        options.token_file = path(token)?;
    }
    stored.store()?;
    if stored.current == name {
        say!("context {name} is in use, with {endpoints}");
        warn_of_variables();
    } else {
        tell!("warning: commands do not go to this cluster yet; run: cairn context use {name}");
    }
    Ok(())
}

fn warn_of_variables() {
    for variable in ["CAIRN_CONTEXT", "CAIRN_ENDPOINTS"].into_iter().filter(|it| std::env::var_os(it).is_some()) {
        tell!("warning: {variable} is set, and takes precedence");
    }
}

/// The options that a context adds to a command, by their ids. A context that is named takes precedence over the
/// environment. The one in use does not, and is ignored with other endpoints, which must not get its token.
pub(crate) fn options_for(command: &ArgMatches) -> Result<Vec<(&'static str, String)>, Fault> {
    if !command.ids().any(|id| id == "command_timeout") {
        return Ok(Vec::new());
    }
    let named = command.get_one::<String>("context");
    let is_given = |id| match command.value_source(id) {
        Some(ValueSource::CommandLine) => true,
        source => source == Some(ValueSource::EnvVariable) && named.is_none(),
    };
    if is_given("endpoints") && command.value_source("context") != Some(ValueSource::CommandLine) {
        return Ok(Vec::new());
    }
    let stored = Stored::load()?;
    let mut options = match named.unwrap_or(&stored.current) {
        name if name.is_empty() => return Ok(Vec::new()),
        name => stored.get(name)?,
    };
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if command.value_source("context") == Some(ValueSource::CommandLine)
        && let Some(variable) = CREDENTIALS.into_iter().find(is_set)
    {
        let hint = "unset it, or to use it, choose the context with CAIRN_CONTEXT";
        return Err(Fault::new(format!("{variable} is set, and may be for another cluster than --context; {hint}")));
    }
    if CREDENTIALS.iter().any(is_set) || is_given("token_file") || is_given("user") {
        (options.token_file, options.user) = (None, None);
    }
    Ok(options
        .all()
        .into_iter()
        .filter(|(id, _)| !is_given(id))
        .filter_map(|(id, value)| Some((id, value.take()?)))
        .collect())
}

impl ContextCommand {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let mut stored = Stored::load()?;
        match self {
            Self::List { output: Output::Json } => output::json_list(stored.context.keys().map(|it| stored.view(it))),
            Self::List { output } => stored.table(output, stored.context.keys()),
            Self::Status { name, output } => {
                let name = Some(name.unwrap_or(stored.current.clone()))
                    .filter(|it| !it.is_empty())
                    .ok_or_else(|| Fault::new("no context is in use"))?;
                stored.get(&name)?;
                if output == Output::Json { output::json(&stored.view(&name)) } else { stored.table(output, [&name]) }
            }
            Self::Set { name, options } => {
                stored.context.entry(name.clone()).or_default().update(options).map_err(Failure::Usage)?;
                stored.store()?;
                say!("context {name} is stored");
            }
            Self::Use { name } if name.is_empty() => {
                Stored { current: name, ..stored }.store()?;
                say!("no context is in use");
            }
            Self::Use { name } => {
                stored.get(&name)?;
                Stored { current: name.clone(), ..stored }.store()?;
                say!("context {name} is in use");
                warn_of_variables();
            }
            Self::Delete { name } => {
                stored.get(&name)?;
                stored.context.remove(&name);
                if stored.current == name {
                    stored.current.clear();
                }
                stored.store()?;
                say!("context {name} is deleted");
            }
        }
        Ok(())
    }
}
