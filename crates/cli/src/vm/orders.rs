//! The commands that move a volume, and those for a VM's snapshots.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Snapshot, SnapshotsRequest, VolumeOrder, snapshots_request};
use cairn_model::rules::task::current;
use cairn_operate::volume::orders::{cancel_move, execute, move_linked};
use cairn_operate::worker::title;
use cairn_sdk::client::Client;

use super::status::Seen;
use crate::admin::volume::HomeView;
use crate::progress::Stderr;
use crate::{Connection, Failure, output};

/// Moves a volume to a worker, with or without suspending its VM; or cancels that. Prints where it is then.
pub(crate) async fn move_or_cancel(
    connection: &Connection,
    client: &Client,
    owner: &str,
    (to, suspends): (Option<NodeId>, bool),
    cancels: bool,
) -> Result<(), Failure> {
    let home = if cancels {
        cancel_move(client, &Stderr, owner).await?
    } else {
        move_linked(client, &Stderr, owner, to.map_or(0, |to| to.0), suspends).await?
    };
    let worker = title(client, home).await;
    let words = format_args!("the volume of {owner} {} on worker {worker}", if cancels { "stays" } else { "is" });
    output::told(connection.output, &HomeView { name: owner, home }, &[owner, &home.to_string()], words);
    Ok(())
}

/// Takes, restores or removes a snapshot.
pub(super) async fn change_snapshot(client: &Client, seen: &Seen, order: VolumeOrder) -> Result<(), Failure> {
    if seen.takes_orders() || order.disk_only {
        return execute(client, &Stderr, &seen.spec.name, order).await;
    }
    let call = match order.verb() {
        Verb::Snapshot => snapshots_request::Order::Save,
        Verb::Restore => snapshots_request::Order::Load,
        _ => snapshots_request::Order::Delete,
    };
    call_shim(client, seen, Some(call(order.snapshot))).await.map(drop)
}

pub(super) async fn list_snapshots(client: &Client, seen: &Seen) -> Result<Vec<Snapshot>, Failure> {
    match seen.manifest().filter(|_| seen.takes_orders()) {
        Some(manifest) => Ok(manifest.listed()),
        None => call_shim(client, seen, None).await,
    }
}

/// Reaches a VM directly, because its cluster, worker or shim predates orders in the log.
async fn call_shim(
    client: &Client,
    seen: &Seen,
    order: Option<snapshots_request::Order>,
) -> Result<Vec<Snapshot>, Failure> {
    let running = seen.task().and_then(|task| Some((task.id, current(task)?.token)));
    let off = || Failure::Refused(format!("{} is not running; start it first to access its snapshots", seen.spec.name));
    let (task, token) = running.ok_or_else(off)?;
    Ok(client.snapshots(SnapshotsRequest { task, token, order }).await?)
}
