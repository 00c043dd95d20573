//! What `cairn snapshot` prints with `-o json`.

use serde::Serialize;

use super::Checked;

#[derive(Serialize)]
pub(super) struct BackupView<'a> {
    file: &'a str,
    cluster: String,
    revision: u64,
    index: u64,
    term: u64,
    rows: u64,
    bytes: u64,
    version: &'a str,
    executors: Vec<ExecutorView<'a>>,
    blobs: u64,
    blob_bytes: u64,
    blobs_missing: u64,
    sealing_keys: &'a [String],
}

#[derive(Serialize)]
struct ExecutorView<'a> {
    name: &'a str,
    version: u32,
}

impl<'a> BackupView<'a> {
    pub(super) fn new(file: &'a str, checked: &'a Checked) -> Self {
        Self {
            file,
            cluster: checked.cluster.hex(),
            revision: checked.revision,
            index: checked.index,
            term: checked.term,
            rows: checked.rows,
            bytes: checked.bytes,
            version: &checked.version,
            executors: checked
                .executors
                .iter()
                .map(|it| ExecutorView { name: &it.name, version: it.version })
                .collect(),
            blobs: checked.blobs.count,
            blob_bytes: checked.blobs.bytes,
            blobs_missing: checked.blobs.missing,
            sealing_keys: &checked.sealing_keys,
        }
    }
}

#[derive(Serialize)]
pub(super) struct EtcdView<'a> {
    pub(super) file: &'a str,
    pub(super) format: &'static str,
    pub(super) revision: u64,
    pub(super) compacted: u64,
    pub(super) keys_bytes: u64,
    pub(super) leases: u64,
    pub(super) users: u64,
    pub(super) roles: u64,
    pub(super) auth_enabled: bool,
}

#[derive(Serialize)]
pub(super) struct RestoredView<'a> {
    pub(super) cluster: &'a str,
    pub(super) id: u64,
    pub(super) revision: u64,
}

#[derive(Serialize)]
pub(super) struct FindingsView<'a> {
    pub(super) file: String,
    pub(super) findings: &'a [String],
    pub(super) finding_count: u64,
}
