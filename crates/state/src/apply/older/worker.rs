//! Workers in older formats.

use cairn_model::proto::v1::Worker;

use crate::apply::Apply;

/// Takes the properties out of a worker's row that its format does not store.
pub(crate) fn drop_newer_properties(apply: &Apply<'_>, worker: &mut Worker) {
    let format = apply.head.format;
    if format < 9 {
        (worker.clock_ahead_ms, worker.lacks_sealing_key, worker.volume_room_bytes) = Default::default();
        (worker.path_faults, worker.warnings) = Default::default();
    }
    if format < 7 {
        worker.counted.clear();
    }
    if format < 5 {
        worker.volumes.clear();
    }
    if format < 4 {
        worker.understands = 0;
    }
}
