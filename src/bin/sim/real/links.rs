//! The links between members, which attacks cut and slow down, and the `/proc` lookup of which member opened a
//! connection.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cairn_sim::plan::fault::Place;
use tokio::sync::Notify;

use super::plan::{How, NODES};

/// The faults active on a link. Attacks overlap, so each adds its share and later subtracts it.
#[derive(Clone, Copy, Default)]
pub struct Flow {
    /// Active cuts that hold traffic back.
    pub stalls: u32,
    /// Active cuts that reset connections.
    pub resets: u32,
    /// The added latency.
    pub delay: Duration,
}

/// One direction between two members.
#[derive(Default)]
pub struct Link {
    flow: Mutex<Flow>,
    changed: Notify,
}

impl Link {
    /// The currently active faults.
    pub fn flow(&self) -> Flow {
        *self.flow.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Flow)) {
        change(&mut self.flow.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_waiters();
    }

    /// Waits until the link's state satisfies `holds`.
    pub async fn until(&self, holds: impl Fn(Flow) -> bool) {
        loop {
            // Subscribe before checking, so that a change in between is not missed.
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if holds(self.flow()) {
                return;
            }
            changed.await;
        }
    }
}

/// All links between members, and each member's process id.
#[derive(Default)]
pub struct Links {
    links: [[Link; NODES]; NODES],
    processes: Mutex<BTreeMap<Place, u32>>,
}

impl Links {
    /// Records a member's current process id.
    pub fn set_process(&self, place: Place, pid: u32) {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner).insert(place, pid);
    }

    /// Cuts a link. Each call needs a matching `mend`.
    pub fn cut(&self, from: Place, to: Place, how: How) {
        self.links[from][to].change(|flow| match how {
            How::Stall => flow.stalls += 1,
            How::Reset => flow.resets += 1,
        });
    }

    /// Undoes one `cut`.
    pub fn mend(&self, from: Place, to: Place, how: How) {
        self.links[from][to].change(|flow| match how {
            How::Stall => flow.stalls -= 1,
            How::Reset => flow.resets -= 1,
        });
    }

    /// Adds latency to a link.
    pub fn slow(&self, from: Place, to: Place, by: Duration) {
        self.links[from][to].change(|flow| flow.delay += by);
    }

    /// Removes latency added by `slow`.
    pub fn quicken(&self, from: Place, to: Place, by: Duration) {
        self.links[from][to].change(|flow| flow.delay -= by);
    }

    /// The directed link between two members.
    pub fn link(&self, from: Place, to: Place) -> &Link {
        &self.links[from][to]
    }

    /// The member whose process has the socket at `peer` that is connected to `own`.
    pub fn owner(&self, peer: SocketAddr, own: SocketAddr) -> Option<Place> {
        let processes = self.processes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        processes.into_iter().find(|(_, pid)| owns(*pid, peer, own).unwrap_or(false)).map(|(place, _)| place)
    }
}

/// Whether a process has the socket at `local` that is connected to `remote`.
fn owns(pid: u32, local: SocketAddr, remote: SocketAddr) -> io::Result<bool> {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp"))?;
    let Some(inode) = inode(&table, local.port(), remote.port()) else { return Ok(false) };
    let name = format!("socket:[{inode}]");
    let mut files = std::fs::read_dir(format!("/proc/{pid}/fd"))?;
    // Skip descriptors that were closed in the meantime.
    Ok(files.any(|file| file.and_then(|file| std::fs::read_link(file.path())).is_ok_and(|to| to.as_os_str() == &*name)))
}

/// The inode of the socket with these ports in the kernel's table: `sl local:port remote:port state … inode …`.
fn inode(table: &str, local: u16, remote: u16) -> Option<u64> {
    let port = |field: &str| u16::from_str_radix(field.rsplit(':').next()?, 16).ok();
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let here = port(fields.get(1)?) == Some(local) && port(fields.get(2)?) == Some(remote);
        here.then(|| fields.get(9)?.parse().ok()).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_table_is_read() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:1F90 0100007F:C350 01 00000000:00000000 00:00000000 00000000  1000        0 4711 1 0 20 4 30 10 -1\n";
        assert_eq!(inode(table, 0x1F90, 0xC350), Some(4711));
        assert_eq!(inode(table, 0xC350, 0x1F90), None);
    }
}
