//! Finds the peers that may be gone, in the traffic that they send anyway, and reports them to the log.
//!
//! | peer | who watches it | evidence |
//! |---|---|---|
//! | a server's invoker | the leader | it does not answer heartbeats, or its log falls behind |
//! | a server's worker | the leader | it does not answer heartbeats, and does not go through another server |
//! | a worker-only node | the server with its stream | the stream closes, or a poll is overdue |
//! | a workflow host | the server with its stream | the stream closes; apply sees a late renewal by itself |
//!
//! A report only steers new work, so a wrong or lost one costs time and no safety.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::consensus::{Role, Status};
use cairn_model::error::Fault;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::limits::{ELECTION_TIMEOUT, SUSPICION_SILENCE, SUSPICIONS_MAX, TICK, WATCH_PATIENCE};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::suspicion::Peer;
use cairn_model::proto::v1::{SetSuspicions, Suspicion, Worker};
use cairn_model::rules::format;
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_state::{service, worker};
use cairn_worker::Desired;
use tokio::sync::Notify;

use crate::Server;

/// How long a server stays a suspect after its log has stalled. Otherwise a slow disk would change that with each entry.
const STALL_MEMORY: Duration = Duration::from_secs(5);

/// How often a leader that suspects nobody reads the state. A report that has timed out may still be applied later.
const SETTLED_PERIOD: Duration = Duration::from_secs(1);

/// The reports that wait for the next command.
#[derive(Default)]
pub struct Suspicions {
    queue: Mutex<Vec<Suspicion>>,
    queued: Notify,
}

impl Suspicions {
    /// Queues a report, in place of an earlier one about that peer. It is dropped if a whole command's worth waits.
    pub fn report(&self, suspicion: Suspicion) {
        let mut queue = self.lock();
        queue.retain(|earlier| earlier.peer != suspicion.peer);
        if queue.len() < SUSPICIONS_MAX {
            queue.push(suspicion);
        }
        self.queued.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Suspicion>> {
        self.queue.lock().expect("no code panics while it holds the suspicions")
    }
}

/// Watches the servers while this one leads, and proposes all reports. A cluster with a longer election timeout
/// expects longer silences.
///
/// # Errors
/// The database failed.
pub async fn run(server: Arc<Server>, election_timeout: Duration) -> Result<(), Fault> {
    tokio::select! {
        biased;
        failed = propose_reports(&server) => failed,
        failed = watch_servers(&server, election_timeout) => failed,
    }
}

/// The first report goes out at once, because work that a killed peer gets meanwhile waits for its lease.
async fn propose_reports(server: &Server) -> Result<(), Fault> {
    loop {
        server.suspicions.queued.notified().await;
        let suspicions = std::mem::take(&mut *server.suspicions.lock());
        propose(server, suspicions).await?;
        server.io.clock.sleep(TICK).await;
    }
}

async fn propose(server: &Server, suspicions: Vec<Suspicion>) -> Result<(), Fault> {
    if suspicions.is_empty() || server.reader.shared_view()?.0.format < format::SUSPICION {
        return Ok(());
    }
    let command = Kind::SetSuspicions(SetSuspicions { suspicions });
    if let Err(refusal) = Desired::execute(server, command, WATCH_PATIENCE).await {
        tracing::debug!(?refusal, "suspicions were not stored");
    }
    Ok(())
}

async fn watch_servers(server: &Server, election_timeout: Duration) -> Result<(), Fault> {
    let clock = &server.io.clock;
    let silence = SUSPICION_SILENCE * election_timeout.max(ELECTION_TIMEOUT).as_millis() as u32
        / ELECTION_TIMEOUT.as_millis() as u32;
    let mut servers = Servers { silence, ..Servers::default() };
    loop {
        clock.sleep(TICK).await;
        let status = server.raft.status();
        let now = clock.now();
        let heard_at = |id| if id == status.id { Some(now) } else { server.raft.heard_at(id) };
        let suspects = servers.find_suspects(&status, server.raft.persisted(), heard_at, now);
        if status.role != Role::Leader || suspects.is_empty() && now < servers.settled_until {
            continue;
        }
        let view = server.reader.shared_view()?;
        // A new leader's state may lack the last reports of the old one.
        if view.0.applied_term != status.term.0 {
            continue;
        }
        let mut changes = invoker_changes(&view.0.suspect_servers, &suspects);
        // A new leader has not watched for long enough to tell that a log advances.
        let is_new = servers.leadership.is_some_and(|(_, began)| now < began + 2 * silence);
        changes.retain(|change| change.is_suspect || !is_new);
        for id in status.matched.keys().chain([&server.identity.id]) {
            let Some(row) = worker::find(&view.1, *id)? else { continue };
            let is_silent = suspects.get(id).is_some_and(|suspect| suspect.is_silent);
            let is_suspect = servers.suspects_worker(&row, is_silent, server.raft.cluster_time());
            if row.is_suspect != is_suspect {
                let peer = Some(Peer::Worker(id.0));
                changes.push(Suspicion { peer, is_suspect, renewed_ms: row.renewed_ms, last_index: 0 });
            }
        }
        let is_settled = changes.is_empty() && suspects.is_empty() && !is_new;
        servers.settled_until = if is_settled { now + SETTLED_PERIOD } else { now };
        drop(view);
        propose(server, changes).await?;
    }
}

/// The reports that turn the stored suspects into these.
fn invoker_changes(stored: &[u64], suspects: &BTreeMap<NodeId, Suspect>) -> Vec<Suspicion> {
    let of = |id: u64| Suspicion { peer: Some(Peer::Server(id)), ..Suspicion::default() };
    let cleared = stored.iter().filter(|id| !suspects.contains_key(&NodeId(**id))).map(|id| of(*id));
    let new = suspects.iter().filter(|(id, _)| !stored.contains(&id.0));
    cleared.chain(new.map(|(id, it)| Suspicion { is_suspect: true, last_index: it.last.0, ..of(id.0) })).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct Suspect {
    /// The last entry that it may have.
    last: Index,
    /// Otherwise only its log has stalled, and its instances serve on.
    is_silent: bool,
}

/// What a leader knows of the servers.
#[derive(Default)]
struct Servers {
    silence: Duration,
    /// The last leader other than this server.
    predecessor: Option<NodeId>,
    /// This server's last index before it led. A lost predecessor may have had that entry, and no later one.
    inherited: Index,
    /// The term in which this server leads, and when it noticed that.
    leadership: Option<(Term, Monotonic)>,
    /// Its commit index at the recent ticks, the oldest first.
    commits: VecDeque<(Monotonic, Index)>,
    /// The servers whose logs have stalled, each of which is a suspect until then.
    stalled_until: BTreeMap<NodeId, Monotonic>,
    /// Those that looked suspect at the previous tick. One tick proves nothing: this server may have been paused, and
    /// not have read their frames yet.
    doubted: BTreeSet<NodeId>,
    /// The silent servers whose workers have been suspects during this silence.
    reported: BTreeSet<NodeId>,
    /// The state has listed no suspect, and need not be read again before this.
    settled_until: Monotonic,
}

impl Servers {
    /// They include the leader if its own log, which is durable up to `persisted`, lacks what the others have committed.
    fn find_suspects(
        &mut self,
        status: &Status,
        persisted: Index,
        heard_at: impl Fn(NodeId) -> Option<Monotonic>,
        now: Monotonic,
    ) -> BTreeMap<NodeId, Suspect> {
        if status.role != Role::Leader {
            self.predecessor = status.leader.or(self.predecessor);
            self.inherited = status.last;
            return BTreeMap::new();
        }
        if self.leadership.is_none_or(|(term, _)| term != status.term) {
            self.leadership = Some((status.term, now));
            self.doubted = self.predecessor.into_iter().collect();
            self.commits.clear();
            self.stalled_until.clear();
            self.reported.clear();
            self.settled_until = now;
        }
        let (_, began) = self.leadership.unwrap_or_default();
        let doubted_before = std::mem::take(&mut self.doubted);
        self.stalled_until.retain(|_, until| now < *until);
        let due = self.due_index(status.commit, now);
        let mut suspects = BTreeMap::new();
        for (&id, &matched) in status.matched.iter().chain([(&status.id, &persisted)]) {
            // Followers do not talk to each other, so only the old leader's silence before this term means anything.
            let heard = if Some(id) == self.predecessor { heard_at(id) } else { heard_at(id).max(Some(began)) };
            let since = heard.unwrap_or(began);
            let is_silent = now.since(since) + TICK >= self.silence;
            if is_silent || matched < due {
                self.doubted.insert(id);
            }
            let is_confirmed = self.doubted.contains(&id) && doubted_before.contains(&id);
            if is_confirmed && !is_silent {
                self.stalled_until.insert(id, now + STALL_MEMORY);
            }
            if is_confirmed || self.stalled_until.contains_key(&id) {
                let last = matched.max(self.inherited);
                suspects.insert(id, Suspect { last, is_silent: is_silent && is_confirmed });
            }
        }
        self.reported.retain(|id| suspects.get(id).is_some_and(|suspect| suspect.is_silent));
        suspects
    }

    /// Whether a server's worker is to be a suspect. If it goes through another server, that one ends the suspicion, and
    /// the worker is then trusted for as long as it renews its lease.
    fn suspects_worker(&mut self, row: &Worker, is_silent: bool, now: ClusterTime) -> bool {
        let id = NodeId(row.id);
        if is_silent && row.is_suspect {
            self.reported.insert(id);
        }
        let is_relayed = self.reported.contains(&id) && !row.is_suspect && !service::is_overdue(row, now);
        is_silent && !is_relayed
    }

    /// The index that every log should have by now. A log that merely advances proves nothing: a slow disk does that too.
    /// Only committed entries count, because otherwise the leader itself may be the slow one.
    fn due_index(&mut self, commit: Index, now: Monotonic) -> Index {
        self.commits.push_back((now, commit));
        // The sample and the confirmation each take a tick.
        let is_due = |(at, _): &&(Monotonic, Index)| now.since(*at) + 2 * TICK >= self.silence;
        while self.commits.get(1).filter(is_due).is_some() {
            self.commits.pop_front();
        }
        self.commits.front().filter(is_due).map_or(Index(0), |(_, index)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks at which member 1, which leads, suspects member 2, and whether for silence. The commit index is the tick.
    fn suspected(ticks: &[u64], heard: fn(u64) -> u64, matched: fn(u64) -> u64) -> Vec<(u64, bool)> {
        let mut servers = Servers { silence: SUSPICION_SILENCE, ..Servers::default() };
        let at = |tick| Monotonic::default() + TICK * tick as u32;
        let mut found = Vec::new();
        for &tick in ticks {
            let (id, other, commit) = (NodeId(1), NodeId(2), Index(tick));
            let status = Status {
                id,
                role: Role::Leader,
                leader: Some(id),
                term: Term(1),
                commit,
                applied: commit,
                first: Index(0),
                last: commit,
                matched: [(other, Index(matched(tick)))].into(),
                active: Vec::new(),
                voters: vec![id, other],
                learners: Vec::new(),
                joint: false,
            };
            let heard_at = |peer| Some(at(if peer == id { tick } else { heard(tick) }));
            let suspects = servers.find_suspects(&status, commit, heard_at, at(tick));
            found.extend(suspects.get(&other).map(|suspect| (tick, suspect.is_silent)));
        }
        found
    }

    fn until_ten_and_from_twenty(tick: u64) -> u64 {
        if (10..20).contains(&tick) { 10 } else { tick }
    }

    #[test]
    fn a_silent_server_is_a_suspect_until_it_answers() {
        let found = suspected(&Vec::from_iter(0..100), until_ten_and_from_twenty, until_ten_and_from_twenty);
        assert_eq!(found, [(17, true), (18, true), (19, true)]);
    }

    #[test]
    fn a_stalled_log_is_remembered() {
        let found = suspected(&Vec::from_iter(0..100), |tick| tick, until_ten_and_from_twenty);
        assert_eq!(found, Vec::from_iter((17..69).map(|tick| (tick, false))));
    }

    #[test]
    fn a_disk_that_writes_once_in_two_seconds_stays_a_suspect() {
        let found =
            suspected(&Vec::from_iter(0..100), |tick| tick / 20 * 20, |tick| (tick / 20 * 20).saturating_sub(20));
        assert_eq!(Vec::from_iter(found.iter().map(|(tick, _)| *tick)), Vec::from_iter(7..100));
    }

    #[test]
    fn a_leader_that_was_paused_suspects_no_server() {
        assert_eq!(suspected(&[9, 10, 19, 20, 21], until_ten_and_from_twenty, until_ten_and_from_twenty), []);
    }
}
