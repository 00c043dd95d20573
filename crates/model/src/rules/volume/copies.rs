//! Validates workers' reports of volume copies.

use xxhash_rust::xxh3::xxh3_64;

use super::{check_manifest, check_name};
use crate::error::Reject;
use crate::limits::{EXIT_MESSAGE_BYTES_MAX, VOLUME_REPORTS_MAX, VOLUMES_MAX};
use crate::proto::v1::{CopyRole, Inventory, ReportVolumes, VolumeCopy};
use crate::rules::invalid;
use crate::wire::Wire as _;

/// The greatest generation that a worker may report. It leaves the counter of tokens room to grow.
pub(crate) const GENERATION_MAX: u64 = 1 << 62;

impl VolumeCopy {
    /// Whether a move has made or left it.
    #[doc(hidden)]
    pub fn is_of_move(&self) -> bool {
        matches!(self.role(), CopyRole::Outgoing | CopyRole::Incoming | CopyRole::Partial)
    }
}

/// The XXH3 hash of the encoded inventory; 0 if it has no copies.
pub fn inventory_hash(inventory: &Inventory) -> u64 {
    if inventory.copies.is_empty() { 0 } else { xxh3_64(&inventory.encode_to_vec()) }
}

/// Validates a report without reading the state.
pub fn check_report(report: &ReportVolumes) -> Result<(), Reject> {
    let copies = report.inventory.as_ref().map_or(&[][..], |inventory| &inventory.copies);
    let counts = [
        ("inventory", copies.len(), VOLUMES_MAX),
        ("volumes", report.volumes.len(), VOLUME_REPORTS_MAX),
        ("vms", report.vms.len(), VOLUME_REPORTS_MAX),
    ];
    if let Some((field, count, max)) = counts.into_iter().find(|(_, count, max)| count > max) {
        return invalid(field, format!("{count} entries; at most {max}"));
    }
    copies.iter().try_for_each(|copy| check_name(&copy.name))?;
    let manifests = || report.volumes.iter().filter_map(|volume| volume.manifest.as_ref());
    manifests().try_for_each(check_manifest)?;
    let generations = copies.iter().map(|copy| copy.generation).chain(manifests().map(|manifest| manifest.generation));
    if let Some(generation) = generations.max().filter(|generation| *generation > GENERATION_MAX) {
        return invalid("generation", format!("{generation}; at most {GENERATION_MAX}"));
    }
    let errors = report.volumes.iter().filter_map(|volume| Some(&volume.result.as_ref()?.error));
    let troubles = report.volumes.iter().filter_map(|volume| Some(&volume.progress.as_ref()?.trouble));
    let causes = report.vms.iter().flat_map(|vm| &vm.status).flat_map(|it| [&it.cause, &it.unreached]);
    match errors.chain(troubles).chain(causes).map(String::len).max().unwrap_or(0) {
        0..=EXIT_MESSAGE_BYTES_MAX => Ok(()),
        bytes => invalid("error", format!("{bytes} bytes; at most {EXIT_MESSAGE_BYTES_MAX}")),
    }
}
