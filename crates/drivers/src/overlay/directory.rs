//! The services of a network, in a file that the node writes and its containers' stages read. They outlive the node, so
//! this is a stored format: an encoded `NetworkPeers` that has only services.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cairn_model::ids::NetworkId;
use cairn_model::proto::v1::{NetworkPeers, NetworkService};
use cairn_model::wire::Wire as _;

use crate::storage::atomic::replace;

pub(crate) fn path(dir: &Path, network: NetworkId) -> PathBuf {
    dir.join(network.to_string())
}

pub(crate) fn decode(bytes: &[u8]) -> io::Result<Vec<NetworkService>> {
    Ok(NetworkPeers::decode(bytes)?.services)
}

/// Makes `dir` hold the files of these networks, and no others.
pub(super) fn replace_all(dir: &Path, networks: &[NetworkId], services: &[NetworkService]) -> io::Result<()> {
    for id in networks {
        let services = services.iter().filter(|it| u64::from(it.network_id) == id.0).cloned().collect();
        let bytes = NetworkPeers { services, ..NetworkPeers::default() }.encode_to_vec();
        if !fs::read(path(dir, *id)).is_ok_and(|found| found == bytes) {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            replace(dir, &id.to_string(), &bytes, false)?;
        }
    }
    let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
    let is_unused = |file: &PathBuf| networks.iter().all(|id| path(dir, *id) != *file);
    entries.flatten().map(|entry| entry.path()).filter(is_unused).try_for_each(fs::remove_file)?;
    if networks.is_empty() { fs::remove_dir(dir) } else { Ok(()) }
}
