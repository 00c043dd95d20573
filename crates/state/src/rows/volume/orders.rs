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

/// Checks that an order can be executed, and chooses the target of a move that names none.
pub(crate) fn admit(
    at: &At<'_, impl Read>,
    volume: &Volume,
    order: &mut VolumeOrder,
) -> Result<Result<(), String>, Fault> {
    let home = volume.home;
    let row = worker::find(at.rows, NodeId(volume.home))?;
    let needs_shim = volume.attempt > 0 && (order.is_for_shim() || order.suspends);
    let why = if volume.deletes_up_to.is_some() {
        "it is being deleted".into()
    } else if volume.place.is_some() && (order.verb() != Verb::Move || order.suspends) {
        "only a VM has snapshots and saved memory".into()
    } else if is_stranded(at.rows, volume)? {
        "its volume is on no worker of this cluster; see: cairn volume list".into()
    } else if !volume.is_made && volume.place.is_some() {
        "its volume has not been created yet; see: cairn job status".into()
    } else if !volume.is_made && order.verb() != Verb::PowerOff {
        "it has no disk yet; see: cairn vm status".into()
    } else if home > 0 && row.as_ref().is_some_and(|row| row.status() == WorkerStatus::Offline) {
        format!("its volume is on worker {home}, which is offline")
    } else if home > 0 && row.is_none_or(|row| row.understands < target::level(volume)) {
        format!("its volume is on worker {home}, which must be upgraded for this")
    } else if needs_shim && !volume.takes_orders {
        "it was started by an older version; stop and start it first".into()
    } else if volume.orders.len() >= ORDERS_MAX {
        format!("{} orders are waiting; at most {ORDERS_MAX}", volume.orders.len())
    } else if let Some(why) = borrow::in_use(at.rows, volume)? {
        why
    } else if order.verb() == Verb::Move && order.to != home {
        return Ok(target::choose(at, volume, order.to)?.map(|to| order.to = to));
    } else {
        return Ok(Ok(()));
    };
    Ok(Err(why))
}
