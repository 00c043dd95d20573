//! Gives the volume of a VM or an instance an order, and shows what it waits for.

use std::time::Duration;

pub(crate) use cairn_jobs::rollout::is_suspending;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Snapshot, SnapshotsRequest, Volume, VolumeOrder, snapshots_request};
use cairn_model::rules::task::current;
use cairn_sdk::client::Client;
use cairn_sys::terminal::progress::Bar;
use serde_json::json;

use super::POLL_INTERVAL;
use super::status::Seen;
use crate::admin::worker::{Titles, title, titles};
use crate::{Connection, Failure, Output, output};

/// Polls after which a slow order says what it waits for: about five seconds.
const QUIET_POLLS: u32 = 50;

pub(super) fn order(verb: Verb) -> VolumeOrder {
    VolumeOrder { verb: verb.into(), ..VolumeOrder::default() }
}

/// Puts an order in the log, and waits for its result.
pub(crate) async fn execute(client: &Client, vm: &str, order: VolumeOrder) -> Result<(), Failure> {
    let id = cairn_sys::client_io(None)?.rng.stream("order").bits().max(1);
    let (mut bar, mut polls, mut told) = (Bar::start(), 0, String::new());
    let title = titles(client, Output::Table).await;
    let watch = |volume: &Volume| {
        let progress = volume.orders.first().and_then(|order| order.progress.as_ref());
        if let Some(progress) = progress.filter(|progress| progress.total_bytes > 0) {
            bar.show(progress.done_bytes, progress.total_bytes);
        }
        polls += 1;
        let is_copying = progress.is_some_and(|progress| progress.total_bytes > 0 && progress.trouble.is_empty());
        let waits = pending(volume, &title).unwrap_or_default();
        if polls > QUIET_POLLS && !is_copying && waits != told {
            bar.clear();
            tell!("{}", output::printable(format!("{vm}: {waits}").as_bytes()));
            told = waits;
        }
    };
    // The order goes on during an election or a restart, so the wait does, too.
    let client = client.with_timeout(client.timeout().max(Duration::from_secs(30)));
    Ok(client.order_volume(vm, VolumeOrder { id, ..order }, watch).await?)
}

/// Waits for the end of a suspend that is under way. It would undo a start.
pub(crate) async fn await_suspend(client: &Client, vm: &str) -> Result<(), Failure> {
    let mut is_told = false;
    while is_suspending(&client.get_job(vm).await?) {
        if !std::mem::replace(&mut is_told, true) {
            tell!("{vm} is being suspended, and starts after that; see: cairn vm status {vm}");
        }
        client.pause(POLL_INTERVAL).await;
    }
    Ok(())
}

/// What the first order of a volume waits for.
pub(crate) fn pending(volume: &Volume, title: Titles<'_>) -> Option<String> {
    let order = volume.orders.first()?;
    let progress = order.progress.clone().unwrap_or_default();
    let trouble =
        if progress.trouble.is_empty() { String::new() } else { format!("; retrying after: {}", progress.trouble) };
    Some(match order.verb() {
        Verb::Move if volume.attempt > 0 && volume.place.is_some() => {
            format!("stopping, to move to worker {}", title(order.to))
        }
        Verb::Move if volume.attempt > 0 => format!("powering off, to move to worker {}", title(order.to)),
        Verb::Move if volume.is_outgoing() => {
            // Before format 8 the total is lost when the target restarts.
            let percent =
                (u128::from(progress.done_bytes) * 100).checked_div(progress.total_bytes.into()).unwrap_or(0).min(100);
            format!("worker {} is copying the volume: {percent} %{trouble}", title(order.to))
        }
        _ => format!("worker {} has yet to {}{trouble}", title(volume.home), order.describe()),
    })
}

/// Moves a volume to a worker, with or without suspending its VM; or cancels that. Prints where it is then.
pub(crate) async fn move_or_cancel(
    connection: &Connection,
    client: &Client,
    owner: &str,
    (to, suspends): (Option<NodeId>, bool),
    cancels: bool,
) -> Result<(), Failure> {
    let home = match cancels {
        true => {
            execute(client, owner, order(Verb::CancelMove)).await?;
            client.get_volume(owner).await?.map_or(0, |volume| destination(&volume))
        }
        false => {
            let home = move_volume(client, owner, to.map_or(0, |to| to.0), suspends).await?;
            await_linked(client, owner, home).await?;
            home
        }
    };
    let worker = title(client, home).await;
    let words = format_args!("the volume of {owner} {} on worker {worker}", if cancels { "stays" } else { "is" });
    output::told(connection.output, &json!({ "name": owner, "home": home }), &[owner, &home.to_string()], words);
    Ok(())
}

/// Moves a volume, and returns its new home.
pub(crate) async fn move_volume(client: &Client, vm: &str, to: u64, suspends: bool) -> Result<u64, Failure> {
    execute(client, vm, VolumeOrder { to, suspends, ..order(Verb::Move) }).await?;
    Ok(client.get_volume(vm).await?.map_or(to, |volume| volume.home))
}

/// Takes, restores or removes a snapshot.
pub(super) async fn change_snapshot(client: &Client, seen: &Seen, order: VolumeOrder) -> Result<(), Failure> {
    if seen.takes_orders() || order.disk_only {
        return execute(client, &seen.spec.name, order).await;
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

/// Where a volume is once its moves are done. One that has arrived before its group's move was cancelled moves back.
fn destination(volume: &Volume) -> u64 {
    let last = volume.orders.iter().rfind(|order| order.verb() == Verb::Move && order.error.is_empty());
    last.map_or(volume.home, |order| order.to)
}

/// Waits for the volumes that go along with one that has arrived at `home`. Their orders have the same id.
async fn await_linked(client: &Client, owner: &str, home: u64) -> Result<(), Failure> {
    let Some(own) = client.get_volume(owner).await?.filter(|volume| volume.place.is_some()) else { return Ok(()) };
    let id = own.finished.iter().rfind(|order| order.verb() == Verb::Move && order.to == home).map(|order| order.id);
    let is_moving = |volume: &Volume| volume.orders.iter().any(|order| Some(order.id) == id);
    for mut linked in client.list_volumes().await?.volumes.into_iter().filter(is_moving) {
        let name = linked.owner();
        tell!("waiting for the volume of {name}, which moves with it");
        while is_moving(&linked) {
            client.pause(std::time::Duration::from_millis(250)).await;
            linked = client.get_volume(&name).await?.unwrap_or_default();
        }
        if let Some(order) = linked.finished.iter().find(|order| Some(order.id) == id && !order.error.is_empty()) {
            return Err(Failure::Refused(format!(
                "the volume of {name} has not moved: {}; see: cairn volume list",
                order.error
            )));
        }
    }
    match client.get_volume(owner).await?.map(|volume| destination(&volume)) {
        Some(other) if other != home && !own.sharers.is_empty() => {
            let other = title(client, other).await;
            Err(Failure::Refused(format!("another command has sent the volume of {owner} to worker {other}")))
        }
        _ => Ok(()),
    }
}
