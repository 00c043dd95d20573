//! `cairn lock` and `cairn elect`.

use std::time::Duration;

use cairn_model::error::Context;
use cairn_model::limits::LEASE_TTL_MIN;
use cairn_model::proto::etcdserverpb::WatchCreateRequest;
use cairn_sdk::client::{Client, HeldLease, Line, Turn};
use cairn_sys::process::child::Child;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde::Serialize;

use super::watch::Watch;
use crate::failure::client_status;
use crate::output::{BytesView, printable};
use crate::units::ttl;
use crate::{Connection, Failure, Output, output};

/// Exit status after an interrupt.
const INTERRUPTED: i32 = 130;

/// Options of `cairn lock`.
#[derive(Args)]
pub struct LockCommand {
    /// Name of the lock
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Time to live of the lock's lease: how long the lock stays held after this machine fails. Seconds, or a duration
    /// such as 5m; at least 2, and below 5 a failover of the cluster can end it
    #[arg(long, default_value = "10", value_parser = ttl(LEASE_TTL_MIN))]
    ttl: Duration,
    /// Command to run while holding the lock, with its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Options of `cairn elect`.
#[derive(Args)]
pub struct ElectCommand {
    /// Name of the election
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Value to publish while leading, such as a name or an address
    #[arg(required_unless_present = "listen")]
    value: Option<String>,
    /// Observe: print the leader, and each change of it, until interrupted
    #[arg(long, conflicts_with = "value")]
    listen: bool,
    /// Time to live of the leader's lease: how long leadership lasts after this machine fails. Seconds, or a duration
    /// such as 5m; at least 2, and below 5 a failover of the cluster can end it
    #[arg(long, default_value = "10", value_parser = ttl(LEASE_TTL_MIN))]
    ttl: Duration,
}

async fn interrupted() -> Result<(), Failure> {
    Ok(cairn_sys::stop_signal().await.context(|| "wait for signals".into())?)
}

/// Waits in the lock queue while renewing the lease; `None` after an interrupt.
async fn wait_turn(client: &Client, lease: &mut HeldLease, name: &str, says: &str) -> Result<Option<Turn>, Failure> {
    let id = lease.id();
    tokio::select! {
        biased;
        result = interrupted() => result.map(|()| None),
        lost = lease.keep() => Err(lost.into()),
        turn = client.wait_turn(name, id, says.as_bytes()) => Ok(Some(turn?)),
    }
}

impl LockCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        let mut lease = client.hold_lease(self.ttl).await?;
        let status = match wait_turn(&client, &mut lease, &self.name, "").await {
            Ok(Some(turn)) => self.run_under(&mut lease, &turn).await,
            Ok(None) => Ok(INTERRUPTED),
            Err(failure) => Err(failure),
        };
        // This deletes the key in the lock queue. If it fails, the key expires with the lease.
        let _ = lease.revoke().await;
        status
    }

    async fn run_under(&self, lease: &mut HeldLease, turn: &Turn) -> Result<i32, Failure> {
        let environment = [("CAIRN_LOCK_KEY", printable(&turn.key)), ("CAIRN_LOCK_TOKEN", turn.token.to_string())];
        let mut child = Child::start(&self.command, &environment).context(|| "run under the lock".into())?;
        let ended = |status: std::io::Result<i32>| status.context(|| "wait for the program".into());
        let lost = tokio::select! {
            biased;
            status = child.wait() => return Ok(ended(status)?),
            result = interrupted() => result.map(|()| None)?,
            lost = lease.keep() => Some(lost),
        };
        if let Some(lost) = &lost {
            tell!("error: the lock is about to be lost; stopping the command: {lost}");
        }
        child.terminate();
        let is_wanted = lost.is_none();
        let too_late = async {
            // After an interrupt the lock is held until the command has ended.
            if is_wanted {
                lease.keep().await;
            }
            lease.end().await;
        };
        let status = tokio::select! {
            biased;
            status = child.wait() => Some(ended(status)?),
            // A second interrupt does not wait.
            result = interrupted() => result.map(|()| None)?,
            () = too_late => None,
        };
        // No process of the command may keep running without the lock.
        if !child.kill() {
            tell!(
                "error: the command belongs to another user and keeps running without the lock; run \
                 `sudo cairn lock` instead of `cairn lock … sudo`"
            );
        }
        let status = match status {
            Some(status) => status,
            None => ended(child.wait().await)?,
        };
        Ok(if is_wanted { status } else { 1 })
    }
}

impl ElectCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        let Some(value) = &self.value else { return self.listen(&client, connection).await };
        let mut lease = client.hold_lease(self.ttl).await?;
        let result = match wait_turn(&client, &mut lease, &self.name, value).await {
            Ok(Some(turn)) => {
                print_leader(&turn.key, value.as_bytes(), turn.token.0, connection.output);
                tokio::select! {
                    biased;
                    result = interrupted() => result.map(|()| 0),
                    lost = lease.keep() => {
                        tell!("error: {value} lost leadership because its lease cannot be renewed: {lost}");
                        Ok(client_status(&lost))
                    }
                }
            }
            Ok(None) => Ok(INTERRUPTED),
            Err(failure) => Err(failure),
        };
        let _ = lease.revoke().await;
        result
    }

    async fn listen(&self, client: &Client, connection: &Connection) -> Result<i32, Failure> {
        let (mut leader, revision) = client.whose_turn(&self.name).await?;
        let (key, range_end) = Line::new(self.name.as_bytes()).keys();
        let watch = client.watch(WatchCreateRequest {
            key,
            range_end,
            start_revision: revision.0.cast_signed() + 1,
            ..WatchCreateRequest::default()
        });
        let mut watch = Watch::new(watch, connection);
        let mut told = None;
        while output::unprinted().is_none() {
            if let Some(row) = leader.filter(|row| Some(row.mod_revision) != told) {
                told = Some(row.mod_revision);
                print_leader(&row.key, &row.value, row.create_revision.cast_unsigned(), connection.output);
            }
            watch.next().await?;
            leader = client.whose_turn(&self.name).await?.0;
        }
        Ok(output::status())
    }
}

#[derive(Serialize)]
struct LeaderView<'a> {
    key: BytesView<'a>,
    leader: BytesView<'a>,
    token: u64,
}

fn print_leader(key: &[u8], value: &[u8], token: u64, output: Output) {
    match output {
        Output::Json => {
            output::json_line(&LeaderView { key: BytesView::new(key), leader: BytesView::new(value), token })
        }
        Output::Simple => output::simple(&[token.to_string().as_bytes(), value, key]),
        Output::Table => say!("{} leads, token {token}", printable(value)),
    }
}
