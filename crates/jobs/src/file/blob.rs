//! `blob:SHA256/BYTES/NAME`, which stands for a stored file wherever a path can.

use std::path::Path;

use cairn_model::error::Fault;
use cairn_model::proto::v1::File;
use cairn_model::rules::vm::check_hash;

/// How a job's file names a blob.
pub fn text(File { hash, bytes, name }: &File) -> String {
    format!("blob:{hash}/{bytes}/{name}")
}

/// `None` for an ordinary path.
pub fn parse(path: &Path) -> Option<File> {
    let (hash, rest) = path.to_str()?.strip_prefix("blob:")?.split_once('/')?;
    let (bytes, name) = rest.split_once('/')?;
    check_hash("", hash).ok()?;
    Some(File { hash: hash.into(), bytes: bytes.parse().ok()?, name: name.into() })
}

pub(super) fn needed(key: &str) -> Fault {
    Fault::new(format!(
        "{key}: a server reads no files or URLs; upload it with PUT /v1/blobs/SHA256, and write the path from that answer"
    ))
}
