//! Reads a server's files slowly and past the caches, to find damage in data that no client reads.
//!
//! | damage in | what follows |
//! |---|---|
//! | the state | The leader replaces it. If no other voter can help, the member goes on, and lists a problem. |
//! | the log | The member writes a new file. A checkpoint takes the place of damaged entries. |
//! | a blob | The copy is deleted, and fetched from another server. |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::io::as_member;
use cairn_model::problems::RECOVERY;
use cairn_model::proto::v1::StatusRequest;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_raft::log::DAMAGED_LOG;
use cairn_server::Server;
use cairn_server::pool::Pool;
use cairn_state::format;
use cairn_state::machine::SET_ASIDE;
use cairn_worker::blobs::Verification;
use futures_util::future::{join_all, try_join3};

use super::needed_blobs;

/// The default pause before each pass over the state, the log and the blobs.
pub(crate) const PAUSE: Duration = Duration::from_secs(60);
/// A pass takes one step in this time.
const STEP_PERIOD: Duration = Duration::from_secs(1);
const STATE_STEP_BYTES: usize = 1 << 20;
/// Appends wait during a step of the log, so it is short.
const LOG_STEP_BYTES: u64 = 128 << 10;

/// Scrubs for as long as the member lives.
pub(crate) async fn run(server: Arc<Server>, pause: Duration) {
    if let Err(fault) = try_join3(state(&server, pause), log(&server, pause), blobs(&server, pause)).await {
        server.io.spawn.fail_stop(fault);
    }
}

async fn state(server: &Server, pause: Duration) -> Result<(), Fault> {
    let thread = Pool::new(&*server.io.spawn, "scrub", 1, 1);
    let mut offset = None;
    loop {
        server.io.clock.sleep(if offset.is_some() { STEP_PERIOD } else { pause }).await;
        let reader = server.reader.clone();
        let disk = server.io.disk.clone();
        let step = thread.run(move |_| reader.scrub(&*disk, offset.unwrap_or(0), STATE_STEP_BYTES));
        let Ok(next) = step.await else { return Ok(()) };
        offset = next?;
        if server.reader.scrub_finding().is_some() && can_be_spared(server).await {
            server.reader.condemn_scrubbed();
        }
    }
}

/// Whether the other voters can serve while they replace this member's state. A state with an unread damaged page is
/// better than none.
async fn can_be_spared(server: &Server) -> bool {
    if !server.reader.shared_view().is_ok_and(|view| view.0.format >= format::HEALING) {
        return false;
    }
    let voters = server.raft.status().voters.clone();
    let others = voters.iter().filter(|id| **id != server.identity.id);
    let answers = join_all(others.map(|id| serves(server, *id))).await;
    let serving = answers.iter().filter(|serves| **serves).count();
    serving > voters.len() / 2 || serving > 0 && serving == answers.len()
}

/// A member whose state is corrupt refuses this call.
async fn serves(server: &Server, id: NodeId) -> bool {
    let Ok(Some(address)) = server.address_of(id) else { return false };
    let mut client = ClusterClient::new(server.channel(&address));
    let answer = server.io.clock.timeout(STEP_PERIOD, client.status(as_member(StatusRequest { servers_only: true })));
    matches!(answer.await, Ok(Ok(status)) if status.get_ref().id == id.0)
}

async fn log(server: &Server, pause: Duration) -> Result<(), Fault> {
    let mut has_ended = true;
    loop {
        server.io.clock.sleep(if has_ended { pause } else { STEP_PERIOD }).await;
        has_ended = server.raft.scrub_log(LOG_STEP_BYTES).await;
    }
}

async fn blobs(server: &Server, pause: Duration) -> Result<(), Fault> {
    let Some(store) = &server.files else { return Ok(()) };
    loop {
        server.io.clock.sleep(pause).await;
        let reader = server.reader.clone();
        let listed = store.ask(move |_| Ok(reader.view().and_then(|(_, rows)| needed_blobs::list(&rows))));
        let Ok(Ok(needed)) = listed.await else { continue };
        for blob in needed {
            let mut verification = Verification::of(blob.file.hash);
            loop {
                match store.scrub(verification).await {
                    Ok(Some(rest)) => verification = rest,
                    Ok(None) => break,
                    Err(_) => break server.blobs_wanted.notify_one(),
                }
                server.io.clock.sleep(STEP_PERIOD).await;
            }
        }
    }
}

/// The text of this member's problem `disk_damaged`, or an empty one.
pub(crate) fn describe_damage(server: &Server) -> String {
    let id = server.identity.id;
    if let Some(finding) = server.reader.scrub_finding() {
        return format!(
            "The state file of member {id} is damaged: {finding}. The member serves until it needs that page, or until \
             other voters can replace the file. See {RECOVERY}#a-damaged-disk"
        );
    }
    if server.has_set_aside.load(Ordering::Relaxed) {
        return format!(
            "Member {id} has replaced a damaged state file, and has lost no data. Check its disk, and then delete the \
             file {SET_ASIDE} in its data directory."
        );
    }
    if server.has_damaged_log.load(Ordering::Relaxed) {
        return format!(
            "Member {id} has repaired a damaged log. Check its disk. When the member is up to date, delete the file \
             {DAMAGED_LOG} in its data directory."
        );
    }
    String::new()
}
