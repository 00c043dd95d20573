//! `cairn secret`.

use std::io::{IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use cairn_drivers::storage::user_files;
use cairn_model::error::{Context as _, Reject};
use cairn_model::limits::SECRET_BYTES_MAX;
use cairn_model::proto::v1::{SecretRow, StatusReply};
use cairn_model::rules::member::is_server;
use cairn_model::rules::namespace;
use cairn_model::rules::secret::{check_qualified, check_value, value_warning};
use cairn_sdk::client::{Client, ClientError};
use clap::Subcommand;
use serde::Serialize;

use crate::units::time_text;
use crate::{Connection, Failure, Output, output};

/// A reseal has no effect on a secret that is set meanwhile, so it may take further rounds.
const RESEAL_ROUNDS: usize = 5;
/// Linux drops the rest of a longer line at a terminal.
const TERMINAL_LINE_BYTES: usize = 4_095;

/// The commands for secrets.
#[derive(Subcommand)]
pub enum SecretCommand {
    /// Create or change a secret, from a prompt, standard input or a file
    ///
    /// If standard input is one line of text, its line end is left out. A variable gets the new value when its task next
    /// starts, and a template at once.
    #[command(after_help = "Examples:\n  cairn secret set db\n  cairn secret set site.key --file site.key")]
    Set {
        /// Name of the secret: letters and digits, and after the first also dots, hyphens and underscores
        name: String,
        /// Take the value from this file, byte for byte; - is standard input
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        // Without this, clap's error would repeat the value.
        #[arg(hide = true)]
        misplaced_value: Vec<String>,
    },
    /// List the secrets, without their values
    List,
    /// Delete a secret that no job uses
    #[command(after_help = "Example:\n  cairn secret delete db")]
    Delete {
        /// Name of the secret
        name: String,
        /// Delete it although a job uses it; that job's next tasks wait until it is set again
        #[arg(long)]
        force: bool,
    },
    /// Seal the secrets of all namespaces with the servers' newest key, after a rotation; nothing restarts
    Reseal,
}

#[derive(Serialize)]
struct Deleted<'a> {
    name: &'a str,
}

impl SecretCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let output = connection.output;
        match self {
            Self::Set { misplaced_value, name, .. } if !misplaced_value.is_empty() || name.contains('=') => {
                Err(Failure::usage(
                    "other users can read a command line; give the value at the prompt, on standard input, or with --file",
                ))
            }
            Self::Set { name, file, .. } => set(&client, &client.qualified(name), file.as_deref(), output).await,
            Self::List => {
                let has_namespace = connection.namespace.as_ref().is_some_and(|name| !name.is_empty());
                list(&if has_namespace { client.list_secrets().await? } else { all(&client).await? }, output);
                Ok(())
            }
            Self::Delete { name, force } => {
                let name = client.qualified(name);
                client.delete_secret(&name, *force).await?;
                output::told(output, &Deleted { name: &name }, &[&name], format_args!("secret {name} is deleted"));
                Ok(())
            }
            Self::Reseal => reseal(&client.in_namespace(""), output).await,
        }
    }
}

#[derive(Serialize)]
struct Stored<'a> {
    name: &'a str,
    created: bool,
}

async fn set(client: &Client, name: &str, file: Option<&Path>, output: Output) -> Result<(), Failure> {
    check_qualified(name).map_err(Failure::usage)?;
    let client = &client.in_namespace(namespace::of(name));
    let value = read_value(name, file)?;
    value_warning(name, &value).iter().for_each(|text| tell!("warning: {text}"));
    let existed = client.set_secret(name, value).await?;
    let done = if existed { "changed" } else { "created" };
    output::told(output, &Stored { name, created: !existed }, &[name], format_args!("secret {name} is {done}"));
    // The secret is set, whether or not the advice can be given.
    let _ = advise(client, name, existed).await;
    Ok(())
}

/// Names the servers that cannot open the secret, and the services that keep its former value.
async fn advise(client: &Client, name: &str, existed: bool) -> Result<(), Failure> {
    if let Some(row) = client.list_secrets().await?.into_iter().find(|row| row.name == name) {
        cairn_model::rules::route::chain_warning(&row).iter().for_each(|text| tell!("warning: {text}"));
        for server in servers(client).await?.iter().filter(|it| !it.sealing_keys.contains(&row.sealing_key)) {
            tell!(
                "warning: member {} lacks the sealing key for {}; give all servers the same file",
                server.id,
                row.sealing_key
            );
        }
    }
    if existed {
        for spec in cairn_operate::job::all(client).await?.into_iter().flat_map(|summary| summary.spec) {
            let mut variables = spec.steps.iter().flat_map(|step| &step.options).flat_map(|options| &options.secrets);
            if spec.service.is_some() && variables.any(|variable| variable.name == namespace::split(name).1) {
                tell!("running instances of {0} keep the former value until: cairn job restart {0}", spec.name);
            }
        }
    }
    Ok(())
}

fn read_value(name: &str, file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    if let Some(path) = file {
        let path = if path == "-" { Path::new("/dev/stdin") } else { path };
        let value = user_files::open(path).and_then(read_bounded).context(|| format!("read {}", path.display()))?;
        check_value(&value).map_err(Failure::usage)?;
        if single_line(&value).is_some() {
            tell!(
                "warning: the file's line end is part of the secret; to leave it out: cairn secret set {name} < FILE"
            );
        }
        return Ok(value);
    }
    let value = if std::io::stdin().is_terminal() {
        let line = cairn_sys::read_secret_line(&format!("Value of {name}: ")).context(|| "read the value".into())?;
        let whole = line.filter(|line| line.len() < TERMINAL_LINE_BYTES);
        let long = || format!("the prompt takes one line of under {TERMINAL_LINE_BYTES} bytes; use --file");
        whole.ok_or_else(|| Failure::usage(long()))?.into_bytes()
    } else {
        let value = read_bounded(std::io::stdin().lock()).context(|| "read standard input".into())?;
        check_value(&value).map_err(Failure::usage)?;
        single_line(&value).map_or(&*value, str::as_bytes).to_vec()
    };
    // The command before a pipe may have failed.
    if value.is_empty() {
        return Err(Failure::usage(
            "the value is empty, so nothing has changed. If --user has read it as its password, set CAIRN_PASSWORD. For an \
             empty secret, give --file /dev/null",
        ));
    }
    Ok(value)
}

/// Reads one byte more than a secret may have.
fn read_bounded(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut value = Vec::new();
    from.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
    Ok(value)
}

/// The text of a value that is one line and its end, without a byte-order mark.
fn single_line(value: &[u8]) -> Option<&str> {
    let line = str::from_utf8(value).ok()?.strip_suffix('\n')?;
    let line = line.strip_suffix('\r').unwrap_or(line).trim_start_matches('\u{feff}');
    (!line.contains(|it: char| it.is_control() && it != '\t')).then_some(line)
}

/// The secrets of all namespaces that the caller may view.
async fn all(client: &Client) -> Result<Vec<SecretRow>, Failure> {
    let namespaces = client.list_namespaces().await?;
    // The server then says why the caller sees none.
    if namespaces.is_empty() {
        return Ok(client.list_secrets().await?);
    }
    let mut secrets = Vec::new();
    for namespace in namespaces.into_iter().flat_map(|status| status.namespace) {
        secrets.extend(client.in_namespace(&namespace.name).list_secrets().await?);
    }
    Ok(secrets)
}

#[derive(Serialize)]
struct SecretView<'a> {
    name: &'a str,
    set_at_ms: u64,
    sealing_key: &'a str,
}

fn list(secrets: &[SecretRow], output: Output) {
    if output == Output::Json {
        let views = secrets.iter().map(|it| SecretView {
            name: &it.name,
            set_at_ms: it.set_at_ms,
            sealing_key: &it.sealing_key,
        });
        return output::json_list(views);
    }
    let row = |it: &SecretRow| vec![it.name.clone(), time_text(it.set_at_ms), it.sealing_key.clone()];
    output::table(output, &["NAME", "SET", "SEALING KEY"], &secrets.iter().map(row).collect::<Vec<_>>());
}

/// The servers that answer.
pub(crate) async fn servers(client: &Client) -> Result<Vec<StatusReply>, Failure> {
    let reports = client.overview(false).await?.reports;
    Ok(reports.into_iter().flat_map(|report| report.status).filter(|status| status.role != "worker").collect())
}

/// The newest key, which must be the same on all servers.
async fn newest_key(client: &Client) -> Result<String, Failure> {
    let servers = servers(client).await?;
    let first = servers.first().cloned().unwrap_or_default();
    for member in first.members.iter().flat_map(|row| &row.member).filter(|member| is_server(member)) {
        let why = match servers.iter().find(|server| server.id == member.id) {
            None => "does not answer".into(),
            Some(server) if !server.sealing_key_error.is_empty() => format!("cannot read {}", server.sealing_key_error),
            Some(server) if server.sealing_keys.is_empty() => "has no sealing key".into(),
            Some(server) if !server.lacking_sealing_keys.is_empty() => {
                format!("lacks the sealing key for {}", server.lacking_sealing_keys.join(" and "))
            }
            Some(server) if server.sealing_keys.last() != first.sealing_keys.last() => {
                format!("has another newest key than member {}", first.id)
            }
            Some(_) => continue,
        };
        return Err(Failure::Refused(format!(
            "member {} {why}, so nothing was resealed. All servers must run with the same file of sealing keys",
            member.id
        )));
    }
    Ok(first.sealing_keys.last().cloned().unwrap_or_default())
}

#[derive(Serialize)]
struct Resealed<'a> {
    secrets: usize,
    sealing_key: &'a str,
}

async fn reseal(client: &Client, output: Output) -> Result<(), Failure> {
    // Only root may list tokens. Any other caller would see some of the secrets, and take them for all.
    client.list_tokens().await?;
    let key = newest_key(client).await?;
    for round in 0..RESEAL_ROUNDS {
        let secrets = all(client).await?;
        if secrets.iter().all(|secret| secret.sealing_key == key) {
            if round == 0 {
                tell!("warning: there was nothing to reseal; a new key goes at the end of the servers' file");
            }
            let document = Resealed { secrets: secrets.len(), sealing_key: &key };
            let words =
                format_args!("all secrets are sealed with {key}; keep the earlier keys for as long as their backups");
            output::told(output, &document, &[&key], words);
            return Ok(());
        }
        for secret in secrets.iter().filter(|secret| secret.sealing_key != key) {
            match client.reseal_secret(&secret.name).await {
                Ok(()) | Err(ClientError::Rejected(Reject::NotFound(_))) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Err(Failure::Refused("the servers' keys have changed meanwhile; run this command again".into()))
}
