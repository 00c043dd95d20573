//! Validates and describes orders for a volume's worker.

use super::manifest::INTERNAL_PREFIX;
use crate::error::Reject;
use crate::limits::SNAPSHOT_NAME_BYTES_MAX;
use crate::proto::v1::volume_order::Verb;
use crate::proto::v1::{CopyRole, OrderVolume, Volume, VolumeOrder};
use crate::rules::invalid;
use crate::rules::task;

impl VolumeOrder {
    /// What the order does, as the rest of "has yet to …".
    /// The state stores this text, so it must not change.
    #[doc(hidden)]
    pub fn describe(&self) -> String {
        let name = &self.snapshot;
        match self.verb() {
            Verb::Snapshot => format!("take snapshot {name}"),
            Verb::Restore => format!("restore snapshot {name}"),
            Verb::Forget => format!("remove snapshot {name}"),
            Verb::Suspend => "suspend the VM".into(),
            Verb::PowerOff => "power the VM off".into(),
            Verb::Move => format!("move the volume to worker {}", self.to),
            Verb::Activate => "activate the volume".into(),
            Verb::CancelMove => "cancel the move".into(),
            Verb::Unspecified => "list the snapshots".into(),
        }
    }

    /// Whether the shim of a running VM executes it.
    #[doc(hidden)]
    pub fn is_for_shim(&self) -> bool {
        matches!(self.verb(), Verb::Snapshot | Verb::Restore | Verb::Forget | Verb::Suspend)
    }
}

impl Volume {
    /// The VM or the instance that it belongs to.
    #[doc(hidden)]
    pub fn owner(&self) -> String {
        self.place.map_or_else(|| self.job.clone(), |place| format!("{}/{place}", self.job))
    }

    /// Whether the first order is a move whose source is ready to be read.
    #[doc(hidden)]
    pub fn is_outgoing(&self) -> bool {
        let (Some(order), Some(manifest)) = (self.orders.first(), &self.manifest) else { return false };
        manifest.role() == CopyRole::Outgoing && manifest.generation == order.token
    }
}

/// Checks for 1 to `SNAPSHOT_NAME_BYTES_MAX` bytes, without control characters or the prefix `cairn-`.
pub fn check_snapshot_name(name: &str) -> Result<(), Reject> {
    let is_plain = !name.starts_with(INTERNAL_PREFIX) && !name.chars().any(char::is_control);
    if is_plain && (1..=SNAPSHOT_NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    let rule = format!("1 to {SNAPSHOT_NAME_BYTES_MAX} bytes, no control characters, and does not begin with cairn-");
    invalid(
        "snapshot",
        format!("{:?}; the name of a snapshot has {rule}", task::cut(name, 2 * SNAPSHOT_NAME_BYTES_MAX)),
    )
}

/// Validates an order without reading the state.
pub fn check_order(request: &OrderVolume) -> Result<(), Reject> {
    let Some(order) = &request.order else { return invalid("order", "missing".into()) };
    if order.id == 0 {
        return invalid("id", "0; a client draws a number".into());
    }
    match order.verb() {
        Verb::Snapshot | Verb::Restore | Verb::Forget => check_snapshot_name(&order.snapshot),
        Verb::Suspend | Verb::PowerOff | Verb::Move | Verb::CancelMove if order.snapshot.is_empty() => Ok(()),
        Verb::Suspend | Verb::PowerOff | Verb::Move | Verb::CancelMove => {
            invalid("snapshot", "this verb takes none".into())
        }
        Verb::Activate | Verb::Unspecified => invalid("verb", format!("{}; a client cannot order that", order.verb)),
    }
}
