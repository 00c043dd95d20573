//! The options that say how to reach a cluster and what to print.

use std::time::Duration;

use clap::{Args, Parser};
use tower::ServiceExt as _;

use super::access::Access;
use super::{Failure, Output};
use crate::client::Client;
use crate::error::{Context, Fault, lacks_subscriber};
use crate::ids::Address;
use crate::io::{Channel, Io, JOIN_TOKEN_PREFIX};
use crate::metrics::spans;
use crate::os;
use crate::workflow::Host;

/// How to reach the cluster and how to print.
#[derive(Args)]
#[command(next_help_heading = "Connection and output")]
pub struct Connection {
    /// Addresses of members, separated by commas; tried in turn until one answers
    #[arg(long, global = true, env = "CAIRN_ENDPOINTS", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub endpoints: Vec<Address>,
    /// Time limit for reaching the cluster, in seconds, from 0.001 to 300
    #[arg(long, global = true, default_value = "10", value_parser = seconds)]
    pub command_timeout: Duration,
    #[command(flatten)]
    pub access: Access,
    /// User to log in as; without a password, the command prompts for it or reads a line of standard input
    #[arg(long, global = true, env = "CAIRN_USER", value_name = "NAME[:PASSWORD]", hide_env_values = true)]
    user: Option<String>,
    /// Password of the user; --user is then the name alone
    #[arg(long, global = true, env = "CAIRN_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Namespace of jobs, tasks, VMs and volumes [default: names are in default, and lists show all that you may view]
    #[arg(short, long, global = true, env = "CAIRN_NAMESPACE", value_name = "NAME", value_parser = namespace_or_none)]
    pub namespace: Option<String>,
    /// Output format
    #[arg(short = 'o', long = "output", global = true, default_value = "table")]
    pub output: Output,
}

fn seconds(text: &str) -> Result<Duration, String> {
    match text.trim_end_matches('s').parse::<f64>() {
        Ok(value) if (0.001..=300.0).contains(&value) => Ok(Duration::from_secs_f64(value)),
        _ => Err(format!("{text:?} is not a number of seconds from 0.001 to 300")),
    }
}

/// An empty variable counts as unset.
fn namespace_or_none(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { super::units::namespace(text) }
}

impl Connection {
    pub fn client(&self) -> Result<Client, Failure> {
        let (io, login) = (self.access.client_io()?, self.login()?);
        let token = io.network.tokens().and_then(|tokens| tokens.signed()).filter(|_| login.is_none());
        if token.is_some_and(|token| token.starts_with(JOIN_TOKEN_PREFIX)) {
            return Err(Failure::usage("the token is a join token, which only `cairn start --role worker` can use"));
        }
        Ok(self.connect(io, login.as_ref()))
    }

    /// Name and password of the user, if one is given.
    pub fn login(&self) -> Result<Option<(String, String)>, Failure> {
        let Some(user) = &self.user else { return Ok(None) };
        let login = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        Ok(match (user.split_once(':'), &self.password) {
            (split, Some(password)) => {
                if let Some((name, _)) = split {
                    tell!(
                        "the password is given separately (--password or CAIRN_PASSWORD), so all of \
                         --user is the name, including what follows {name}:"
                    );
                }
                login(user, password)
            }
            (Some((name, password)), None) => login(name, password),
            (None, None) => {
                let read = os::read_secret(&format!("Password of {user}: "));
                login(user, &read.context(|| "read the password".into())?)
            }
        })
    }

    /// The login name, for messages.
    pub fn user_name(&self) -> Option<&str> {
        self.user.as_deref()?.split(':').next()
    }

    pub fn connect(&self, io: Io, login: Option<&(String, String)>) -> Client {
        let channels =
            self.endpoints.iter().map(|address| (address.clone(), traced(io.network.connect(address)))).collect();
        let client = Client::over(io, channels, self.command_timeout).with_notice(|why| {
            tell!("no member answers yet; still trying: {why}");
        });
        let client = client.in_namespace(self.namespace.as_deref().unwrap_or_default());
        match login {
            Some((name, password)) => client.as_user(name, password),
            None => client,
        }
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

/// Parses the connection options of a program that uses the library, mainly from the environment.
#[derive(clap::Parser)]
struct OfEnvironment {
    #[command(flatten)]
    connection: Connection,
}

/// The I/O, client and endpoints of a program. `options` are as on the command line, and win over the environment.
pub(crate) fn of_environment(
    options: impl IntoIterator<Item = impl Into<String>>,
) -> Result<(Io, Client, Vec<Address>), Fault> {
    let what = || "read how to reach the cluster".to_string();
    let words = ["program".into()].into_iter().chain(options.into_iter().map(Into::into));
    let options = OfEnvironment::try_parse_from(words).context(what)?.connection;
    let failed = |failure: Failure| Fault::because(what(), failure.to_string().as_str());
    let (io, login) =
        (options.access.client_io().map_err(Into::into).map_err(failed)?, options.login().map_err(failed)?);
    let client = options.connect(io.clone(), login.as_ref()).with_notice(|why| match lacks_subscriber() {
        true => warn(&format!("no member answers yet; still trying: {}", with_variables(why))),
        false => tracing::warn!("no member answers yet; still trying: {}", with_variables(why)),
    });
    Ok((io, client, options.endpoints))
}

/// Adds a hint to the error of a program's first call. The hint names environment variables instead of options.
pub(crate) fn with_hint(error: &str) -> String {
    let hint = super::failure::hint(error).map(|hint| format!(". {hint}")).unwrap_or_default();
    with_variables(&format!("{error}{hint}"))
}

fn with_variables(text: &str) -> String {
    text.replace("--tls-ca", "CAIRN_TLS_CA").replace("--token-file", "CAIRN_TOKEN_FILE")
}

/// Resolves on SIGINT or SIGTERM.
pub(crate) async fn stop_signal() {
    if os::interrupted().await.is_err() {
        std::future::pending().await
    }
}

/// Prints a warning of the library.
pub(crate) fn warn(text: &str) {
    tell!("cairn: {text}");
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
        let (io, client, _) = of_environment([""; 0])?;
        let label = format!("{} process {}", os::host_name(), std::process::id());
        Ok(Self::new(io, client).labelled(label).until(stop_signal()).warning_with(warn))
    }
}
