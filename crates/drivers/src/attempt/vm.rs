//! What node and shim exchange about a VM: the current order from the log, and the VM's status with the last result.

use std::path::Path;
use std::{fs, io};

use cairn_model::limits::EXIT_MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::{OrderResult, VmStatus, VolumeOrder};
use cairn_model::rules::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::overwrite;

const ORDER: &str = "vm-order";
const REPORT: &str = "vm-report";
/// The length of either file: a checksum, JSON, and spaces.
const RECORD_BYTES: usize = 8 * 1024;

/// What the shim publishes.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) status: VmStatus,
    pub(crate) result: Option<OrderResult>,
}

/// Bounds a text in a report. JSON at most doubles it then.
pub(crate) fn short(text: &str) -> String {
    task::cut(text, EXIT_MESSAGE_BYTES_MAX).replace(char::is_control, " ")
}

fn encode(value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value)?;
    let mut record = format!("{:08x}{json}", crc32c::crc32c(json.as_bytes()));
    record.extend(std::iter::repeat_n(' ', RECORD_BYTES.saturating_sub(record.len())));
    Ok(record)
}

/// Returns `None` for a missing file, and for half a write.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let record = fs::read_to_string(path).ok()?;
    let (checksum, json) = record.trim_end().split_at_checked(8)?;
    serde_json::from_str(json).ok().filter(|_| u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes())))
}

pub(super) fn create(dir: &Path) -> io::Result<()> {
    [ORDER, REPORT].into_iter().try_for_each(|name| fs::write(dir.join(name), " ".repeat(RECORD_BYTES)))
}

/// Gives the shim an order, unless it has answered it already.
pub(crate) fn give_order(dir: &Path, order: &VolumeOrder) -> io::Result<Option<OrderResult>> {
    let result = read_report(dir).and_then(|report| report.result).filter(|result| result.token == order.token);
    if result.is_none() && read_order(dir).is_none_or(|given| given.token < order.token) {
        overwrite(&dir.join(ORDER), &encode(order)?)?;
    }
    Ok(result)
}

pub(crate) fn read_order(dir: &Path) -> Option<VolumeOrder> {
    read(&dir.join(ORDER))
}

pub(crate) fn write_report(dir: &Path, report: &Report) -> io::Result<()> {
    overwrite(&dir.join(REPORT), &encode(report)?)
}

pub(crate) fn read_report(dir: &Path) -> Option<Report> {
    read(&dir.join(REPORT))
}
