//! Gives the volume of a VM or an instance an order, and reports what it waits for.

use std::time::Duration;

use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Volume, VolumeOrder};
use cairn_sdk::client::Client;

use crate::Failure;
use crate::worker::{Titles, title, titles};

/// Polls after which a slow order says what it waits for: about five seconds.
const QUIET_POLLS: u32 = 50;

/// An order without arguments.
pub fn order(verb: Verb) -> VolumeOrder {
    VolumeOrder { verb: verb.into(), ..VolumeOrder::default() }
}

/// Puts an order in the log, and waits for its result.
pub async fn execute(client: &Client, progress: &dyn Progress, vm: &str, order: VolumeOrder) -> Result<(), Failure> {
    let id = order_id(client);
    let (mut bar, mut polls, mut told) = (progress.bar(), 0, String::new());
    let title = titles(client).await;
    let watch = |volume: &Volume| {
        let status = volume.orders.first().and_then(|order| order.progress.as_ref());
        if let Some(progress) = status.filter(|progress| progress.total_bytes > 0) {
            bar.show(progress.done_bytes, progress.total_bytes);
        }
        polls += 1;
        let is_copying = status.is_some_and(|progress| progress.total_bytes > 0 && progress.trouble.is_empty());
        let waits = pending(volume, &title).unwrap_or_default();
        if polls > QUIET_POLLS && !is_copying && waits != told {
            bar.clear();
            note!(progress, "{vm}: {waits}");
            told = waits;
        }
    };
    // The order goes on during an election or a restart, so the wait does, too.
    let client = client.with_timeout(client.timeout().max(Duration::from_secs(30)));
    Ok(client.order_volume(vm, VolumeOrder { id, ..order }, watch).await?)
}

/// What the first order of a volume waits for.
pub fn pending(volume: &Volume, title: Titles<'_>) -> Option<String> {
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

/// Moves a volume, and returns its new home.
pub(crate) async fn move_volume(
    client: &Client,
    progress: &dyn Progress,
    vm: &str,
    to: u64,
    suspends: bool,
) -> Result<u64, Failure> {
    execute(client, progress, vm, VolumeOrder { to, suspends, ..order(Verb::Move) }).await?;
    Ok(client.get_volume(vm).await?.map_or(to, |volume| volume.home))
}

/// Where a volume is once its moves are done. One that has arrived before its group's move was cancelled moves back.
fn destination(volume: &Volume) -> u64 {
    let last = volume.orders.iter().rfind(|order| order.verb() == Verb::Move && order.error.is_empty());
    last.map_or(volume.home, |order| order.to)
}

/// Waits for the volumes that go along with one that has arrived at `home`. Their orders have the same id.
async fn await_linked(client: &Client, progress: &dyn Progress, owner: &str, home: u64) -> Result<(), Failure> {
    let Some(own) = client.get_volume(owner).await?.filter(|volume| volume.place.is_some()) else { return Ok(()) };
    let id = own.finished.iter().rfind(|order| order.verb() == Verb::Move && order.to == home).map(|order| order.id);
    let is_moving = |volume: &Volume| volume.orders.iter().any(|order| Some(order.id) == id);
    for mut linked in client.list_volumes().await?.volumes.into_iter().filter(is_moving) {
        let name = linked.owner();
        note!(progress, "waiting for the volume of {name}, which moves with it");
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

/// A stream gives the same numbers each time, so the label has the time.
fn order_id(client: &Client) -> u64 {
    client.io.rng.stream(&format!("order at {:?}", client.io.clock.now())).bits().max(1)
}

/// Moves a volume and those that are linked to it, to a worker or with 0 to the best one. Returns its new home.
pub async fn move_linked(
    client: &Client,
    progress: &dyn Progress,
    owner: &str,
    to: u64,
    suspends: bool,
) -> Result<u64, Failure> {
    let home = move_volume(client, progress, owner, to, suspends).await?;
    await_linked(client, progress, owner, home).await?;
    Ok(home)
}

/// Cancels a volume's move, and returns the worker on which it stays.
pub async fn cancel_move(client: &Client, progress: &dyn Progress, owner: &str) -> Result<u64, Failure> {
    execute(client, progress, owner, order(Verb::CancelMove)).await?;
    Ok(client.get_volume(owner).await?.map_or(0, |volume| destination(&volume)))
}
