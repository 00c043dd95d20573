//! Oracle 12: after a crash, a disk holds the last synced data or data that was being written. Corruption is detected
//! or harmless (Pillai et al., "All file systems are not created equal", 2014; Alagappan et al., "Protocol-aware
//! recovery for consensus-based storage", 2018).

use cairn_model::io::Disk;
use cairn_node::storage::state_machine::open_state;
use cairn_raft::log::{DAMAGED_LOG, Log};
use cairn_simdisk::SimDisk;
use cairn_state::format;
use cairn_state::machine::SET_ASIDE;

use super::promise::Promised;
use super::{Evidence, Oracle, Violations};
use crate::host::network::HostId;
use crate::host::world::Host;

/// What the value of every secret begins with.
pub(crate) const SECRET: &str = "top secret";

/// Checks that a booting host's log has not lost the term, vote or entries last seen on it.
pub fn on_boot(host: HostId, before: &Promised, now: &Result<Promised, String>, violations: &Violations) {
    let why = match now {
        Err(why) => why.clone(),
        Ok(now) if now.keeps(before) => return,
        Ok(now) => format!("it promised {before}, and after a restart {now}"),
    };
    violations.add("disks keep what was durable", format!("host {host}: {why}"));
}

/// Checks that after corruption the log either fails to open or has lost nothing.
pub fn on_damage(host: &Host, before: &Result<Promised, String>, violations: &Violations) {
    if let (Ok(before), Ok(now)) = (before, Promised::of(&host.disk))
        && !now.keeps(before)
    {
        let what = format!("host {}: it promised {before}, and after damage that nobody noticed {now}", host.id);
        violations.add("damage is found", what);
    }
}

/// Whether a node could start from what is durable on this host, without healing.
pub(crate) fn is_intact(host: &Host) -> bool {
    let copy = SimDisk::new("a copy".into());
    copy.swap(host.disk.copy());
    let disk = copy.boot();
    let Ok(log) = Log::open(&*disk) else { return false };
    !log.has_loss() && open_state(&disk, &log, format::NEWEST).is_ok()
}

/// Checks that no file has a secret. The log and the state have all events and statuses.
pub(crate) fn check_secrets(host: HostId, disk: &dyn Disk, violations: &Violations) {
    for name in disk.list().unwrap_or_default() {
        let mut bytes = vec![0; disk.size(&name).unwrap_or(0) as usize];
        if disk.read_uncached(&name, 0, &mut bytes).is_ok() && bytes.utf8_chunks().any(|it| it.valid().contains(SECRET))
        {
            violations.add("no server stores a secret as plain text", format!("{name} of host {host}"));
        }
    }
}

/// Checks the disks at the end of a run.
pub struct Durability;

impl Oracle for Durability {
    /// Checks that the state opens, and that its stored digest matches its rows.
    fn on_disk(&self, host: &Host, _: &Evidence<'_>, violations: &Violations) {
        let disk = host.disk.boot();
        // A failed read counts as damage.
        let is_sound = host.disk.counts().rotten == 0 && !host.disk.has_failed_read();
        for name in [SET_ASIDE, DAMAGED_LOG].into_iter().filter(|name| is_sound && disk.size(name).is_ok()) {
            violations.add("only a damaged file is replaced", format!("host {} has {name}", host.id));
        }
        check_secrets(host.id, &*disk, violations);
        let checked = Log::open(&*disk)
            .and_then(|log| open_state(&disk, &log, format::NEWEST))
            .and_then(|state| Ok((state.digest(), state.reader().full_digest()?)));
        match checked {
            Ok((kept, counted)) if kept == counted => {}
            Ok(_) => {
                let what = format!("the rows on host {} are not those that its digest counts", host.id);
                violations.add("the digest is of the rows", what);
            }
            Err(fault) => violations.add("the state opens", fault.to_string()),
        }
    }
}
