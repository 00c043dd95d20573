//! Finds the volumes of a service's places.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::SERVICE_VOLUMES_MAX;
use cairn_model::proto::v1::Volume;
use cairn_model::rules::volume::name_prefix;
use cairn_model::table::Read;

use super::all;
use crate::rows::namespace;
use crate::schema::VOLUME_ROWS;

/// The volume of a service's place.
pub(crate) fn of_place(rows: &impl Read, job: &str, place: u32) -> Result<Option<Volume>, Fault> {
    let mut found = None;
    VOLUME_ROWS.starting_with(&name_prefix(job, place)).each(rows, |volume| {
        if !volume.is_deleted && volume.job == job && volume.place == Some(place) {
            found = Some(volume);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    // With `count = "all"`, a volume follows its worker to a new id, and keeps its name.
    if found.is_none() && crate::rows::member::is_live(rows, cairn_model::ids::NodeId(place.into()))? {
        found = of_job(rows, job)?.into_iter().find(|volume| volume.place == Some(place));
    }
    Ok(found)
}

/// The volumes of all places of a service.
pub(crate) fn of_job(rows: &impl Read, job: &str) -> Result<Vec<Volume>, Fault> {
    let mut volumes = VOLUME_ROWS.starting_with(&format!("{}-", namespace::flat(job))).values(rows)?;
    volumes.retain(|volume| !volume.is_deleted && volume.job == job);
    Ok(volumes)
}

/// Whether no place can get a new volume.
pub fn is_full(rows: &impl Read) -> Result<bool, Fault> {
    // Counting rows is cheaper than decoding them, and nearly always decides.
    let count = VOLUME_ROWS.all().count(rows, SERVICE_VOLUMES_MAX)?;
    let is_counted = |volume: &&Volume| volume.place.is_some() && !volume.is_deleted;
    Ok(count >= SERVICE_VOLUMES_MAX && all(rows)?.iter().filter(is_counted).count() >= SERVICE_VOLUMES_MAX)
}
