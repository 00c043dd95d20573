//! `cairn token`.

use std::time::Duration;

use cairn_jobs::worker::WorkerName;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{CreateToken, ListTokensReply, TokenRow, WorkerCredential};
use cairn_model::rules::member::is_server;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Subcommand};
use serde::Serialize;

use crate::units::{span, time_text, whole};
use crate::{Connection, Failure, Output, output};

const JOIN_TTL: Duration = Duration::from_secs(3600);

/// The commands for tokens.
#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; it is shown only once
    ///
    /// A worker that is started with a join token in its --token-file exchanges it for a credential of its own, which does
    /// not expire. A role's token works in --token-file, in CAIRN_TOKEN, and as a bearer token.
    #[command(group(ArgGroup::new("kind").required(true)))]
    #[command(after_help = "Examples:\n  \
        cairn token create --worker --certificate\n  \
        cairn token create --role shop --name pipeline --ttl 90d")]
    Create {
        /// Create a join token, with which any number of workers can join until it expires
        #[arg(long, group = "kind")]
        worker: bool,
        /// Have the cluster issue those workers' certificates, so that they need no file
        #[arg(long, conflicts_with = "role")]
        certificate: bool,
        /// Create a token with the permissions of this role; cairn:metrics and cairn:dashboard are built in
        #[arg(long, group = "kind", value_parser = NonEmptyStringValueParser::new())]
        role: Option<String>,
        /// Time until it expires [default: 1h for a join token, which lasts at most 30d; never for a role's]
        #[arg(long, value_parser = span)]
        ttl: Option<Duration>,
        /// What it is for; `list` shows it
        #[arg(long, default_value = "")]
        name: String,
    },
    /// List the valid tokens, and what each worker-only node authenticates with
    List,
    /// Show a token, without its text
    #[command(after_help = "Example:\n  cairn token status 3")]
    Status {
        /// Id of the token
        #[arg(value_parser = whole::<u64>("token id", 1..=u64::MAX))]
        id: u64,
    },
    /// Revoke a token, or a worker's credential
    ///
    /// Revoking a join token does not affect the workers that have joined with it.
    #[command(group(ArgGroup::new("what").required(true)))]
    #[command(name = "delete", visible_alias = "revoke")]
    #[command(after_help = "Examples:\n  cairn token delete 3\n  cairn token delete --worker w2")]
    Revoke {
        /// Id of the token, as `list` shows it
        #[arg(group = "what", value_parser = whole::<u64>("token id", 1..=u64::MAX))]
        id: Option<u64>,
        /// Name or id of a worker; its tasks end with its lease, and it needs a new join token to come back
        #[arg(long, group = "what")]
        worker: Option<WorkerName>,
    },
}

#[derive(Serialize)]
struct Created<'a> {
    #[serde(flatten)]
    row: TokenView<'a>,
    token: &'a str,
}

impl TokenCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        match self {
            Self::Create { worker, certificate, role, ttl, name } => {
                let ttl_ms = ttl.or(worker.then_some(JOIN_TTL)).map_or(0, |ttl| ttl.as_millis() as u64);
                let create = CreateToken {
                    name: name.clone(),
                    role: role.clone().unwrap_or_default(),
                    ttl_ms,
                    certifies: *certificate,
                };
                let reply = client.change_access(Change::CreateToken(create)).await?;
                let row = reply.token.unwrap_or_default();
                let document = Created { row: TokenView::new(&row), token: &reply.secret };
                output::told(connection.output, &document, &[&reply.secret], format_args!("{}", reply.secret));
                if connection.output == Output::Table {
                    tell!("created token {} {}; it expires: {}", row.id, purpose(&row), expiry(&row));
                    if *certificate && let Ok(status) = client.status().await {
                        let servers = status.members.iter().flat_map(|row| &row.member).filter(|it| is_server(it));
                        // After `cairn init`, the first member has port 0 until it has announced its address.
                        let servers = servers.map(|it| if it.address.ends_with(":0") { "SERVER" } else { &it.address });
                        let servers = Vec::from_iter(servers).join(",");
                        tell!(
                            "on each worker, run: CAIRN_JOIN_TOKEN=TOKEN cairn start --data-dir DIR --join {servers}"
                        );
                    }
                }
            }
            Self::List => list(connection.output, &client.list_tokens().await?),
            Self::Status { id } => {
                let found = client.list_tokens().await?.tokens.into_iter().find(|it| it.id == *id);
                let found =
                    found.ok_or_else(|| Failure::Refused(format!("there is no token {id}; see: cairn token list")))?;
                output::one(connection.output, &TokenView::new(&found), &HEAD, &token_row(&found));
            }
            Self::Revoke { id, worker } => {
                let worker = crate::worker_names::optional_id(&client, worker).await?;
                let (change, what) = match (worker, id.unwrap_or_default()) {
                    (Some(worker), _) => {
                        let title = crate::worker_names::title(&client, worker.0).await;
                        (Change::RevokeWorker(worker.0), format!("the credential of worker {title}"))
                    }
                    (None, id) => (Change::RevokeToken(id), format!("token {id}")),
                };
                client.change_access(change).await?;
                output::told(connection.output, &output::DONE, &["done"], format_args!("{what} is revoked"));
            }
        }
        Ok(())
    }
}

fn purpose(row: &TokenRow) -> String {
    match &*row.role {
        "" if row.certifies => "for workers, with certificates".into(),
        "" => "for workers".into(),
        role => format!("for role {role}"),
    }
}

fn expiry(row: &TokenRow) -> String {
    if row.expires_ms == 0 { "never".into() } else { time_text(row.expires_ms) }
}

const HEAD: [&str; 5] = ["ID", "NAME", "USE", "CREATED", "EXPIRES"];

fn token_row(it: &TokenRow) -> Vec<String> {
    vec![it.id.to_string(), it.name.clone(), purpose(it), time_text(it.created_ms), expiry(it)]
}

#[derive(Serialize)]
struct TokenView<'a> {
    id: u64,
    name: &'a str,
    kind: &'static str,
    role: Option<&'a str>,
    certificate: bool,
    created_ms: u64,
    expires_ms: Option<u64>,
}

impl<'a> TokenView<'a> {
    fn new(row: &'a TokenRow) -> Self {
        Self {
            id: row.id,
            name: &row.name,
            kind: if row.role.is_empty() { "join" } else { "role" },
            role: output::non_empty(&row.role),
            certificate: row.certifies,
            created_ms: row.created_ms,
            expires_ms: (row.expires_ms > 0).then_some(row.expires_ms),
        }
    }
}

fn credential(worker: &WorkerCredential) -> &'static str {
    match worker {
        WorkerCredential { token: 0, .. } => "cluster token",
        WorkerCredential { is_revoked: true, .. } => "revoked",
        _ => "own",
    }
}

#[derive(Serialize)]
struct ListView<'a> {
    tokens: Vec<TokenView<'a>>,
    workers: Vec<CredentialView<'a>>,
}

#[derive(Serialize)]
struct CredentialView<'a> {
    id: u64,
    address: &'a str,
    credential: &'static str,
    join_token: Option<u64>,
}

fn list(output: Output, ListTokensReply { tokens, workers }: &ListTokensReply) {
    if output == Output::Json {
        let workers = workers.iter().map(|it| CredentialView {
            id: it.worker,
            address: &it.address,
            credential: credential(it),
            join_token: (it.token > 0).then_some(it.token),
        });
        let tokens = tokens.iter().map(TokenView::new).collect();
        return output::json(&ListView { tokens, workers: workers.collect() });
    }

    output::table(output, &HEAD, &tokens.iter().map(token_row).collect::<Vec<_>>());
    if output == Output::Table && !workers.is_empty() {
        let worker = |it: &WorkerCredential| {
            let join_token = if it.token == 0 { "-".into() } else { it.token.to_string() };
            vec![it.worker.to_string(), it.address.clone(), credential(it).into(), join_token]
        };
        say!("");
        let rows: Vec<_> = workers.iter().map(worker).collect();
        output::table(output, &["WORKER", "ADDRESS", "CREDENTIAL", "JOIN TOKEN"], &rows);
    }
}
