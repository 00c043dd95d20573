//! Access to KVM on this machine.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use nix::unistd::Gid;

const DEVICE: &str = "/dev/kvm";

pub(in crate::driver) fn is_accessible() -> bool {
    File::options().read(true).write(true).open(DEVICE).is_ok()
}

/// The group that may open the device, unless that is root's.
pub(in crate::driver) fn group() -> Option<Gid> {
    let device = fs::metadata(DEVICE).ok()?;
    (device.gid() != 0 && device.mode() & 0o060 == 0o060).then(|| device.gid().into())
}

/// Whether another user can open the device, as a member of its [`group`].
pub(in crate::driver) fn is_open_to_others() -> bool {
    group().is_some() || fs::metadata(DEVICE).is_ok_and(|device| device.mode() & 0o006 == 0o006)
}

/// The CPU that a guest sees under KVM. Its saved memory depends on that CPU's features.
pub(in crate::driver) fn processor() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    model.map_or("unknown", |(_, model)| model).into()
}
