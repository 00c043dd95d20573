//! Decides whether a volume can take an order.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::ORDERS_MAX;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Volume, VolumeOrder, WorkerStatus};
use cairn_model::table::Read;

use super::target::{self, At};
use super::{borrow, is_stranded};
use crate::rows::worker;
use crate::wording::frozen;

/// Like [`admit`], and for a move also admits the volumes that go along. Returns those.
pub(crate) fn admit_group(
    at: &At<'_, impl Read>,
    volume: &Volume,
    order: &mut VolumeOrder,
) -> Result<Result<Vec<Volume>, String>, Fault> {
    if let Err(why) = admit(at, volume, order)? {
        return Ok(Err(why));
    }
    let linked = at.group(volume)?.volumes.split_off(1);
    for other in &linked {
        if let Err(why) = admit(at, other, &mut order.clone())? {
            return Ok(Err(format!("{}: {why}", other.owner())));
        }
    }
    Ok(Ok(linked))
}

/// Checks that an order can be executed, and chooses the target of a move that names none.
fn admit(at: &At<'_, impl Read>, volume: &Volume, order: &mut VolumeOrder) -> Result<Result<(), String>, Fault> {
    let home = volume.home;
    let row = worker::find(at.rows, NodeId(volume.home))?;
    let needs_shim = volume.attempt > 0 && (order.is_for_shim() || order.suspends);
    let why = if volume.deletes_up_to.is_some() {
        frozen::volume::IS_BEING_DELETED.into()
    } else if volume.place.is_some() && (order.verb() != Verb::Move || order.suspends) {
        frozen::volume::ONLY_FOR_VM.into()
    } else if is_stranded(at.rows, volume)? {
        frozen::volume::IS_STRANDED.into()
    } else if !volume.is_made && volume.place.is_some() {
        frozen::volume::NOT_CREATED.into()
    } else if !volume.is_made && order.verb() != Verb::PowerOff {
        frozen::volume::NO_DISK.into()
    } else if home > 0 && row.as_ref().is_some_and(|row| row.status() == WorkerStatus::Offline) {
        frozen::volume::home_offline(home)
    } else if home > 0 && row.is_none_or(|row| row.understands < target::level(volume)) {
        frozen::volume::home_too_old(home)
    } else if needs_shim && !volume.takes_orders {
        frozen::volume::SHIM_TOO_OLD.into()
    } else if volume.orders.len() >= ORDERS_MAX {
        frozen::volume::too_many_orders(volume.orders.len(), ORDERS_MAX)
    } else if order.verb() != Verb::PowerOff
        && let Some(why) = borrow::blocks_move(at, volume)?
    {
        why
    } else if order.verb() == Verb::Move && order.to != home {
        return Ok(target::choose(at, volume, order.to)?.map(|to| order.to = to));
    } else {
        return Ok(Ok(()));
    };
    Ok(Err(why))
}
