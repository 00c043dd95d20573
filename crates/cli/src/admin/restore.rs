//! `cairn restore`: the decisions after `cairn snapshot restore`.

use std::time::Duration;

use cairn_model::proto::v1::{GetRestoreReply, RestoreFinding, RestoreHold, TokenRow};
use cairn_model::rules::restore::SHARES_REPOSITORY;
use cairn_sdk::client::Client;
use clap::Subcommand;
use serde::Serialize;

use crate::units::time_text;
use crate::{Connection, Failure, Output, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The commands for a restored cluster.
#[derive(Subcommand)]
pub enum RestoreCommand {
    /// Show what happened after the backup, as far as the returned workers know, and what may repeat
    Status,
    /// End the hold: the workers stop their old instances, and the cluster starts its jobs
    #[command(after_help = "Example:\n  cairn restore release")]
    Release {
        /// Release although `status` lists something that needs a decision, such as a worker that is gone
        #[arg(long)]
        force: bool,
    },
    /// Let a waiting instance or VM start on the volume that the cluster has for it
    ///
    /// That may be an empty volume beside an orphaned one, or data that a newer release has used.
    #[command(after_help = "Example:\n  cairn restore accept db/0")]
    Accept {
        /// Name of the instance such as db/0, or of the VM
        name: String,
    },
}

#[derive(Serialize)]
struct Accepted<'a> {
    name: &'a str,
    accepted: bool,
}

impl RestoreCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        match self {
            Self::Status => print(&client.restore_status().await?, connection.output),
            Self::Release { force } => release(&client, *force, connection.output).await?,
            Self::Accept { name } => {
                client.accept_volume(name).await?;
                let document = Accepted { name, accepted: true };
                output::told(
                    connection.output,
                    &document,
                    &[name],
                    format_args!("{name} may start on the volume that it has"),
                );
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Released {
    released: bool,
}

async fn release(client: &Client, force: bool, output: Output) -> Result<(), Failure> {
    let status = client.restore_status().await?;
    if status.hold() == RestoreHold::Held {
        let open = Vec::from_iter(status.findings.iter().filter(|finding| finding.needs_decision));
        open.iter().for_each(|finding| tell!("{}", line(finding)));
        // If all of its workers have come here, the original cluster runs nothing.
        if status.findings.iter().any(|finding| finding.kind == "worker_missing") {
            let shared = status.findings.iter().filter(|finding| finding.kind == SHARES_REPOSITORY);
            shared.for_each(|finding| tell!("warning: {}", line(finding)));
        }
        if !open.is_empty() && !force {
            return Err(Failure::Refused("the cluster stays held; settle what is listed, or add --force".into()));
        }
        client.release_restore().await?;
        tell!("the workers stop their old instances");
    }
    while client.restore_status().await?.hold() != RestoreHold::None {
        client.pause(POLL_INTERVAL).await;
    }
    let was_held = status.hold() != RestoreHold::None;
    let words = if was_held {
        "the cluster is released, and starts its jobs; see: cairn cluster status"
    } else {
        "the cluster is not held"
    };
    output::told(output, &Released { released: was_held }, &[was_held.to_string()], format_args!("{words}"));
    Ok(())
}

fn line(RestoreFinding { kind, subject, text, .. }: &RestoreFinding) -> String {
    output::one_line(&format!("{subject} ({}): {text}", kind.replace('_', " ")))
}

#[derive(Serialize)]
struct StatusView<'a> {
    state: &'static str,
    backup_ms: Option<u64>,
    restored_ms: Option<u64>,
    returned_workers: u64,
    findings: Vec<FindingView<'a>>,
    omitted: u64,
    void_tokens: Vec<VoidToken<'a>>,
}

#[derive(Serialize)]
struct FindingView<'a> {
    kind: &'a str,
    subject: &'a str,
    text: &'a str,
    needs_decision: bool,
}

#[derive(Serialize)]
struct VoidToken<'a> {
    name: &'a str,
    role: &'a str,
}

fn print(status: &GetRestoreReply, output: Output) {
    let GetRestoreReply { record, returned_workers, findings, omitted, .. } = status;
    let tokens = record.as_ref().map_or(&[][..], |record| &record.tokens);
    let state = match status.hold() {
        _ if record.is_none() => "never restored",
        RestoreHold::Held => "held",
        RestoreHold::Releasing => "releasing",
        RestoreHold::None => "released",
    };
    if output == Output::Json {
        let findings = findings.iter().map(|it| FindingView {
            kind: &it.kind,
            subject: &it.subject,
            text: &it.text,
            needs_decision: it.needs_decision,
        });
        return output::json(&StatusView {
            state,
            backup_ms: record.as_ref().map(|record| record.backup_ms),
            restored_ms: record.as_ref().map(|record| record.restored_ms),
            returned_workers: *returned_workers,
            findings: findings.collect(),
            omitted: *omitted,
            void_tokens: tokens.iter().map(|it| VoidToken { name: &it.name, role: &it.role }).collect(),
        });
    }
    if output != Output::Table {
        return findings.iter().for_each(|it| output::simple(&[&it.kind, &it.subject, &it.text]));
    }
    match record {
        None => say!("The cluster has no record of a restore."),
        Some(record) => {
            let [restored, backup] = [record.restored_ms, record.backup_ms].map(time_text);
            say!(
                "Restored at {restored} from the state of {backup}, and {state}. Workers that have returned: {returned_workers}."
            );
        }
    }
    let lines =
        |needs_decision| Vec::from_iter(findings.iter().filter(|it| it.needs_decision == needs_decision).map(line));
    let token = |TokenRow { name, role, .. }: &TokenRow| format!("{name:?}, with the role {role:?}");
    let tokens = tokens.iter().map(token).collect();
    for (heading, lines) in
        [("To decide", lines(true)), ("To know", lines(false)), ("Tokens that the restore made void", tokens)]
    {
        if !lines.is_empty() {
            say!("\n{heading}:\n  {}", lines.join("\n  "));
        }
    }
    if *omitted > 0 {
        say!("\n{omitted} more findings are left out.");
    }
    if status.hold() == RestoreHold::Held {
        say!("\nTo start the jobs: cairn restore release");
    }
}
