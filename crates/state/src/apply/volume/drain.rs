//! Begins and cancels a [drain](crate::rows::volume::drain) that moves volumes.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;

use super::{draw_token, orders, settle};
use crate::apply::Apply;
use crate::rows::volume::drain::on_worker;
use crate::wording::frozen;

pub(crate) fn draw_id(apply: &mut Apply<'_>) -> u64 {
    draw_token(apply)
}

/// Cancels the move that a worker's drain has under way.
pub(crate) fn on_resumed(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    for mut volume in on_worker(&apply.rows, id.0)? {
        if orders::cancel_moves(apply, &mut volume, |order| order.is_of_drain, frozen::volume::WORKER_RESUMED)? {
            settle(apply, volume)?;
        }
    }
    Ok(())
}
