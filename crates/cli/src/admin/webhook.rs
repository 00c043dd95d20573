//! `cairn webhook`.

use std::io::{IsTerminal as _, Read as _};
use std::time::Duration;

use cairn_model::error::Context as _;
use cairn_model::limits::WEBHOOK_BYTES_MAX;
use cairn_model::proto::v1::{ProblemLog, SetWebhook};
use cairn_model::rules::webhook;
use cairn_sdk::client::Client;
use clap::Subcommand;
use serde::Serialize;

use crate::{Connection, Failure, Output, output};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// They take longer than the leader waits for the receiver's answer.
const POLLS_MAX: usize = 60;

/// The commands for the webhook.
#[derive(Subcommand)]
pub enum WebhookCommand {
    /// Name the URL that gets the start and the end of each problem, and send it a test message
    ///
    /// Exits with 1 if it takes no message. The URL is kept even then, and the leader tries again.
    #[command(
        after_help = "Examples:\n  cairn webhook set https://chat.example.com/hooks/abc\n  cairn webhook set < url.txt"
    )]
    Set {
        /// The URL; without it, from a prompt or standard input, where other users cannot read it
        url: Option<String>,
    },
    /// Show the webhook's server, and whether it takes its messages
    Status,
    /// Stop calling the webhook
    Remove,
}

#[derive(Serialize)]
struct WebhookView<'a> {
    /// The URL without its path.
    server: Option<&'a str>,
    waiting: u64,
    failure: Option<&'a str>,
}

impl WebhookCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        match self {
            Self::Set { url } => return set(&client, url.clone().map_or_else(read_url, Ok)?, connection.output).await,
            Self::Status => print(&client.webhook().await?, connection.output),
            Self::Remove => print(&client.set_webhook("").await?, connection.output),
        }
        Ok(())
    }
}

fn read_url() -> Result<String, Failure> {
    if std::io::stdin().is_terminal() {
        return Ok(cairn_sys::read_secret_line("URL: ").context(|| "read the URL".into())?.unwrap_or_default());
    }
    let mut text = String::new();
    let mut input = std::io::stdin().lock().take(2 * WEBHOOK_BYTES_MAX as u64);
    input.read_to_string(&mut text).context(|| "read the URL from standard input".into())?;
    Ok(text)
}

async fn set(client: &Client, url: String, output: Output) -> Result<(), Failure> {
    let url = url.trim_start_matches('\u{feff}').trim();
    if url.is_empty() {
        return Err(Failure::usage(
            "the URL is empty, so nothing has changed; to have no webhook: cairn webhook remove",
        ));
    }
    webhook::check(&SetWebhook { url: url.into() }).map_err(Failure::usage)?;
    let mut log = client.set_webhook(url).await?;
    let before = log.delivered;
    for _ in 0..POLLS_MAX {
        if log.delivered > before || !log.failure.is_empty() {
            break;
        }
        client.pause(POLL_INTERVAL).await;
        log = client.webhook().await?;
    }
    print(&log, output);
    if log.failure.contains("UnknownIssuer") {
        tell!("add the receiver's CA to the file that the servers have as their --tls-ca");
    }
    if log.delivered == before || !log.failure.is_empty() {
        return Err(Failure::Refused("the webhook is set, but has taken no message".into()));
    }
    Ok(())
}

fn print(log: &ProblemLog, output: Output) {
    let ProblemLog { url, failure, .. } = log;
    let waiting = if url.is_empty() { 0 } else { log.last_number - log.delivered };
    let words = if url.is_empty() {
        "there is no webhook".into()
    } else if !failure.is_empty() {
        format!("the last call of the webhook at {url} has failed: {failure}; messages that wait: {waiting}")
    } else if waiting > 0 {
        format!("messages that wait for the webhook at {url}: {waiting}")
    } else {
        format!("the webhook at {url} has taken all messages")
    };
    let view = WebhookView { server: output::non_empty(url), waiting, failure: output::non_empty(failure) };
    output::told(output, &view, &[url, &waiting.to_string(), failure], format_args!("{words}"));
}
