//! Stores which peers are suspects. The scheduler, the service controller and the assignment of runs prefer other peers.
//! Nothing ends here: a suspect keeps its leases, its attempts and the runs that it may have begun.

use cairn_model::error::Fault;
use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::{MEMBERS_MAX, SUSPICIONS_MAX};
use cairn_model::proto::v1::suspicion::Peer;
use cairn_model::proto::v1::{SetSuspicions, SetSuspicionsReply, Worker};

use crate::apply::{Apply, save, workflow};
use crate::rows::feed::Change;
use crate::rows::worker;

pub(crate) fn set(apply: &mut Apply<'_>, request: &SetSuspicions) -> Result<SetSuspicionsReply, Fault> {
    for suspicion in request.suspicions.iter().take(SUSPICIONS_MAX) {
        let is_suspect = suspicion.is_suspect;
        match suspicion.peer {
            Some(Peer::Server(id)) => {
                let servers = &mut apply.head.suspect_servers;
                servers.retain(|other| *other != id);
                if is_suspect && servers.len() < MEMBERS_MAX {
                    servers.push(id);
                    servers.sort_unstable();
                    workflow::reassign_unseen(apply, NodeId(id), Index(suspicion.last_index))?;
                }
            }
            Some(Peer::Worker(id)) => {
                let is_current = |row: &Worker| !is_suspect || row.renewed_ms <= suspicion.renewed_ms;
                if let Some(row) = worker::find(&apply.rows, NodeId(id))?.filter(is_current) {
                    mark(apply, row, is_suspect)?;
                }
            }
            Some(Peer::Host(id)) => workflow::suspect_host(apply, id, is_suspect)?,
            None => {}
        }
    }
    Ok(SetSuspicionsReply {})
}

fn mark(apply: &mut Apply<'_>, row: Worker, is_suspect: bool) -> Result<(), Fault> {
    if row.is_suspect == is_suspect {
        return Ok(());
    }
    sometimes!(is_suspect, "a worker became a suspect");
    apply.changes.push(Change::Service);
    save::worker(apply, &Worker { is_suspect, ..row })
}
