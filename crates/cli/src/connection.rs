//! The options that say how to reach a cluster and what to print.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::{Io, JOIN_TOKEN_PREFIX};
use cairn_sdk::client::Client;
use cairn_sdk::connection;
use clap::Args;

use crate::access::Access;
use crate::{Failure, Output};

/// How to reach the cluster and how to print.
#[derive(Args)]
#[command(next_help_heading = crate::help::CONNECTION)]
pub struct Connection {
    /// Take the connection options from this context; see `cairn context`
    #[arg(long, global = true, env = "CAIRN_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Addresses of members, separated by commas; tried in turn until one answers
    #[arg(long, global = true, env = "CAIRN_ENDPOINTS", value_delimiter = ',', default_value = connection::DEFAULT_ENDPOINT)]
    pub endpoints: Vec<Address>,
    /// Time limit for reaching the cluster, in seconds, from 0.001 to 300
    #[arg(long, global = true, default_value = "10", value_parser = seconds)]
    pub command_timeout: Duration,
    /// The options for TLS and the cluster's token.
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
    if text.is_empty() { Ok(String::new()) } else { crate::units::namespace(text) }
}

impl Connection {
    /// Builds a client from the options, and may prompt for a password; a join token is a usage error.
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
        Ok(connection::login(self.user.as_deref(), self.password.as_deref())?)
    }

    /// The login name, for messages.
    pub fn user_name(&self) -> Option<&str> {
        self.user.as_deref()?.split(':').next()
    }

    /// Builds a client on the given `Io`; `login` is a user's name and password.
    pub fn connect(&self, io: Io, login: Option<&(String, String)>) -> Client {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        let client = connection::client(io, &self.endpoints, self.command_timeout, namespace, login)
            .with_notice(|why| tell!("still trying: {why}"));
        *latest_client() = Some(client.clone());
        client
    }
}

/// The client of this process's command, which knows why its calls have failed.
fn latest_client() -> MutexGuard<'static, Option<Client>> {
    static CLIENT: Mutex<Option<Client>> = Mutex::new(None);
    CLIENT.lock().expect("no code panics while it holds the client")
}

/// What the user can do if the command could not reach the cluster.
pub(crate) fn advice() -> Option<&'static str> {
    latest_client().as_ref()?.advice()
}
