//! `cairn lease`.

use std::time::Duration;

use cairn_model::ids::LeaseId;
use cairn_sdk::client::ClientError;
use clap::Subcommand;
use serde::Serialize;

use crate::output::{BytesView, printable};
use crate::units::ttl;
use crate::{Connection, Failure, Output, output};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The commands for leases.
#[derive(Subcommand)]
pub enum Lease {
    /// Grant a lease and print its id; `cairn kv put --lease` attaches keys to it
    #[command(after_help = "Examples:\n  cairn lease grant 60\n  cairn lease grant 2h --id 4a1c\n  \
        lease=$(cairn lease grant 60 -o simple)")]
    Grant {
        /// Time to live: seconds, or a duration such as 90s, 5m or 2h; at least 2 seconds, and less is raised to that
        #[arg(value_parser = ttl(Duration::from_secs(1)))]
        ttl: Duration,
        /// Id of the lease, in hexadecimal [default: chosen by the cluster]
        #[arg(long)]
        id: Option<LeaseId>,
    },
    /// Revoke a lease and delete its keys
    #[command(after_help = "Example:\n  cairn lease revoke 4a1c")]
    #[command(name = "delete", visible_alias = "revoke")]
    Revoke {
        /// Id of the lease, in hexadecimal
        id: LeaseId,
    },
    /// Renew a lease until interrupted
    #[command(after_help = "Examples:\n  cairn lease keep-alive 4a1c\n  cairn lease keep-alive 4a1c --once -o simple")]
    KeepAlive {
        /// Id of the lease, in hexadecimal
        id: LeaseId,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
        /// Keep trying while the cluster is away, which does not end a lease [default: fail after the time to live]
        #[arg(long, conflicts_with = "once")]
        until_expired: bool,
    },
    /// Show the remaining time of a lease
    #[command(after_help = "Example:\n  cairn lease ttl 4a1c --keys")]
    #[command(name = "status", visible_alias = "ttl")]
    Ttl {
        /// Id of the lease, in hexadecimal
        id: LeaseId,
        /// Also list its keys
        #[arg(long)]
        keys: bool,
    },
    /// List leases, the first to expire first
    List,
}

/// A lease that is granted or renewed, with its time to live in seconds.
#[derive(Serialize)]
struct Granted {
    lease: String,
    ttl: u64,
}

#[derive(Serialize)]
struct Revoked {
    lease: String,
    revision: u64,
}

#[derive(Serialize)]
struct StatusView<'a> {
    lease: String,
    left: i64,
    ttl: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<BytesView<'a>>>,
}

impl Lease {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let mut patient = client.clone();
        match self {
            Self::Grant { ttl, id } => {
                let (id, ttl) = client.grant_lease(*id, *ttl).await?;
                let (name, seconds) = (id.to_string(), ttl.as_secs());
                let document = Granted { lease: name.clone(), ttl: seconds };
                output::told(connection.output, &document, &[name], format_args!("lease {id} lasts {seconds} s"));
            }
            Self::Revoke { id } => {
                let revision = client.revoke_lease(*id).await?;
                let document = Revoked { lease: id.to_string(), revision: revision.0 };
                let row = [revision.to_string()];
                output::told(connection.output, &document, &row, format_args!("lease {id} is revoked"));
            }
            Self::KeepAlive { id, once, until_expired } => loop {
                let renewed = patient.keep_lease_alive(*id).await;
                if let Err(error @ (ClientError::Unavailable(_) | ClientError::Unknown(_))) = &renewed {
                    if *until_expired {
                        tell!("warning: lease {id} is not renewed yet: {error}");
                        client.pause(RETRY_PAUSE).await;
                        continue;
                    }
                    if !once {
                        tell!("warning: a lease outlasts an outage of the cluster; to wait, add --until-expired");
                    }
                }
                let ttl = renewed?;
                let seconds = ttl.as_secs();
                match connection.output {
                    Output::Json => output::json_line(&Granted { lease: id.to_string(), ttl: seconds }),
                    Output::Simple => output::simple(&[id.to_string(), seconds.to_string()]),
                    Output::Table => say!("lease {id} lasts {seconds} s from now"),
                }
                if *once {
                    break;
                }
                client.pause(ttl / 3).await;
                // After that time the lease may have expired.
                patient = client.with_timeout(ttl * 2 / 3);
            },
            Self::Ttl { id, keys } => {
                let Some(lease) = client.lease(*id, *keys).await? else {
                    return Err(Failure::Refused(format!("lease {id} does not exist, or has ended")));
                };
                let names = || lease.keys.iter().map(|key| printable(key));
                let (left, ttl) = (lease.ttl, lease.granted_ttl);
                match connection.output {
                    Output::Json => {
                        let keys = keys.then(|| lease.keys.iter().map(|key| BytesView::new(key)).collect());
                        output::json(&StatusView { lease: id.to_string(), left, ttl, keys });
                    }
                    Output::Simple => {
                        output::simple(&[id.to_string(), left.to_string(), ttl.to_string()]);
                        lease.keys.iter().for_each(|key| output::simple(&[key]));
                    }
                    Output::Table => {
                        say!("lease {id} has {left} of {ttl} s left");
                        names().for_each(|name| say!("{name}"));
                    }
                }
            }
            Self::List => {
                let leases = client.leases().await?;
                match connection.output {
                    Output::Json => output::json_list(leases.iter().map(ToString::to_string)),
                    _ => leases.iter().for_each(|lease| say!("{lease}")),
                }
            }
        }
        Ok(())
    }
}
