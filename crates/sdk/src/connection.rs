//! Connects a program to the cluster that its environment names. The command line shares these rules.

use std::env::VarError;
use std::path::PathBuf;
use std::time::Duration;

use cairn_model::error::{Context, Fault, lacks_subscriber};
use cairn_model::ids::Address;
use cairn_model::io::{Channel, Io};
use cairn_model::rules::namespace;
use cairn_model::spans;
use cairn_sys::access;
use cairn_sys::terminal::stderr::tell;
use tower::ServiceExt as _;

use crate::client::Client;
use crate::workflow::Host;

/// The address of `cairn dev`.
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Settings that take precedence over the environment.
#[derive(Default)]
pub struct Overrides {
    pub endpoints: Option<Vec<Address>>,
    pub tls_ca: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
}

/// The I/O, client and endpoints of a program.
pub(crate) fn of_environment(overrides: Overrides) -> Result<(Io, Client, Vec<Address>), Fault> {
    let endpoints = match overrides.endpoints {
        Some(endpoints) => endpoints,
        None => endpoints(variable("CAIRN_ENDPOINTS")?.as_deref().unwrap_or(DEFAULT_ENDPOINT))
            .context(|| "read CAIRN_ENDPOINTS".into())?,
    };
    let namespace = variable("CAIRN_NAMESPACE")?.unwrap_or_default();
    if !namespace.is_empty() {
        namespace::check_name(&namespace).context(|| "read CAIRN_NAMESPACE".into())?;
    }
    let tls_ca = file(overrides.tls_ca, "CAIRN_TLS_CA")?;
    let token_file = file(overrides.token_file, "CAIRN_TOKEN_FILE")?;
    let io = access::client_io(tls_ca.as_deref(), token_file.as_deref())?;
    let login = login(variable("CAIRN_USER")?.as_deref(), variable("CAIRN_PASSWORD")?.as_deref())?;
    let client = client(io.clone(), &endpoints, TIMEOUT, &namespace, login.as_ref());
    let client = client.with_notice(|why| match lacks_subscriber() {
        true => warn(&format!("still trying: {}", with_variables(why))),
        false => tracing::warn!("still trying: {}", with_variables(why)),
    });
    Ok((io, client, endpoints))
}

/// Parses addresses that are separated by commas. The result has at least one.
pub fn endpoints(text: &str) -> Result<Vec<Address>, String> {
    text.split(',').map(|address| address.parse::<Address>().map_err(|error| error.to_string())).collect()
}

fn variable(name: &str) -> Result<Option<String>, Fault> {
    match std::env::var(name) {
        Ok(value) => Ok(Some(value)),
        Err(VarError::NotPresent) => Ok(None),
        // The value may be a password, so the error omits it.
        Err(VarError::NotUnicode(_)) => Err(Fault::new(format!("{name} is not valid UTF-8"))),
    }
}

fn file(given: Option<PathBuf>, variable: &str) -> Result<Option<PathBuf>, Fault> {
    match (given, std::env::var_os(variable)) {
        (None, Some(path)) if path.is_empty() => {
            Err(Fault::new(format!("{variable} is empty: name a file, or unset it")))
        }
        (given, path) => Ok(given.or(path.map(PathBuf::from))),
    }
}

/// The name and password in `NAME[:PASSWORD]`. It prompts for a missing password.
pub fn login(user: Option<&str>, password: Option<&str>) -> Result<Option<(String, String)>, Fault> {
    let Some(user) = user else { return Ok(None) };
    Ok(Some(match (user.split_once(':'), password) {
        (split, Some(password)) => {
            if let Some((name, _)) = split {
                tell(format_args!(
                    "the password is given separately (--password or CAIRN_PASSWORD), so all of \
                     --user is the name, including what follows {name}:"
                ));
            }
            (user.into(), password.into())
        }
        (Some((name, password)), None) => (name.into(), password.into()),
        (None, None) => {
            let read = cairn_sys::read_secret(&format!("Password of {user}: "));
            let password = read.context(|| "read the password".into())?;
            if password.is_empty() {
                tell(format_args!("warning: no password is given for {user}; type it, or set CAIRN_PASSWORD"));
            }
            (user.into(), password)
        }
    }))
}

/// A client whose calls continue the trace of this process.
pub fn client(
    io: Io,
    endpoints: &[Address],
    timeout: Duration,
    namespace: &str,
    login: Option<&(String, String)>,
) -> Client {
    let channels = endpoints.iter().map(|address| (address.clone(), traced(io.network.connect(address)))).collect();
    let client = Client::over(io, channels, timeout).in_namespace(namespace);
    match login {
        Some((name, password)) => client.as_user(name, password),
        None => client,
    }
}

/// Wraps a channel so that its calls carry the trace context from the environment, if there is one.
fn traced(channel: Channel) -> Channel {
    let context = std::env::var(spans::VARIABLE).ok().and_then(|text| http::HeaderValue::from_str(&text).ok());
    let Some(context) = context else { return channel };
    Channel::new(channel.map_request(move |mut request: http::Request<_>| {
        request.headers_mut().insert(spans::HEADER, context.clone());
        request
    }))
}

/// The error of a program's first call, with what its user can do.
pub(crate) fn with_advice(error: &dyn std::fmt::Display, client: &Client) -> String {
    let advice = client.advice().map(|advice| format!(". {advice}")).unwrap_or_default();
    with_variables(&format!("{error}{advice}"))
}

/// Replaces the options in a message by the variables that a program has in their place.
fn with_variables(text: &str) -> String {
    text.replace("--tls-ca", "CAIRN_TLS_CA").replace("--token-file", "CAIRN_TOKEN_FILE")
}

/// The id of the task that runs this process; 0 outside a task.
pub(crate) fn own_task() -> u64 {
    std::env::var("CAIRN_TASK_ID").ok().and_then(|id| id.parse().ok()).unwrap_or(0)
}

/// Resolves on SIGINT or SIGTERM.
pub(crate) async fn stop_signal() {
    if cairn_sys::interrupted().await.is_err() {
        std::future::pending().await
    }
}

/// Prints a warning of the library.
pub(crate) fn warn(text: &str) {
    tell(format_args!("cairn: {text}"));
}

impl Host {
    /// Creates a workflow host from the same environment variables as the `cairn` commands use: `CAIRN_ENDPOINTS`,
    /// `CAIRN_TOKEN`, `CAIRN_USER`, and so on. A job with a `role` gets its endpoints and token that way. Without any,
    /// the host connects to `cairn dev`.
    ///
    /// The host hands its runs over on SIGINT or SIGTERM. Its warnings go to standard error, unless the program has a
    /// `tracing` subscriber.
    ///
    /// # Errors
    /// A variable is invalid, or names a file that cannot be read.
    pub fn connect() -> Result<Self, Fault> {
        let (io, client, _) = of_environment(Overrides::default())?;
        let label = format!("{} process {}", cairn_sys::host_name(), std::process::id());
        Ok(Self::new(io, client).labelled(label).in_task(own_task()).until(stop_signal()).warning_with(Some(warn)))
    }
}
