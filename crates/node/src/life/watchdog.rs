//! The watchdog: reports a stopped node's instances until the node is back.
//!
//! A node that stops for a restart and one whose machine shuts down say the same to the cluster. The watchdog tells them
//! apart. While it reports, the instances keep their addresses; when one ends, or the reports do, they lose them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use cairn_model::ids::{Address, ClusterId, Token};
use cairn_model::io::{Found, Io, Launcher, Tokens, presenting};
use cairn_model::limits::{
    EXIT_MESSAGE_BYTES_MAX, HEALTH_CHANGES_MAX, KEPT_LEASE, WORKER_ATTEMPT, WORKER_AWAY, WORKER_RENEWAL,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AwayAttempt, Exit, ReportAway};
use cairn_sdk::client::Client;
use cairn_state::task;
use cairn_worker::{Refusal, answer};
use serde::{Deserialize, Serialize};

use crate::Node;

/// How often the attempts are read.
const POLL: Duration = Duration::from_millis(250);

/// What a node leaves to its watchdog.
#[derive(Serialize, Deserialize)]
pub struct Watchdog {
    cluster: u64,
    worker: u64,
    life: u64,
    servers: Vec<String>,
    tokens: Vec<u64>,
    /// The `authorization` header of a worker with a credential.
    #[serde(default)]
    authorization: Option<String>,
}

impl Node {
    /// Has `start` start a watchdog if this node, which is about to stop, needs one. The cluster is told to expect its
    /// reports, so even a watchdog that is killed at once has done its part.
    #[doc(hidden)]
    pub fn leave_watchdog(&self, start: impl FnOnce(Watchdog) -> io::Result<()>) {
        let Some(worker) = &self.worker else { return };
        let Some((life, servers, tokens)) = worker.left_behind(self.keeps_tasks) else { return };
        let own = self.io.network.tokens().filter(Tokens::has_credential).and_then(|tokens| tokens.outgoing());
        let watchdog = Watchdog {
            authorization: own.and_then(|header| header.to_str().ok().map(String::from)),
            cluster: self.identity.cluster.0,
            worker: self.identity.id.0,
            life,
            servers: servers.iter().map(ToString::to_string).collect(),
            tokens: tokens.iter().map(|token| token.0).collect(),
        };
        match start(watchdog) {
            Ok(()) => worker.note_watched(),
            Err(error) => {
                tracing::warn!(%error, "no watchdog: instances that end stay published until the node is back")
            }
        }
    }
}

impl Watchdog {
    /// Reports until the node has registered again, nothing is left to watch, or the cluster has stopped waiting for the
    /// node.
    pub async fn run(self, io: Io, launcher: &dyn Launcher) {
        let clock = io.clock.clone();
        let servers: Vec<Address> = self.servers.iter().filter_map(|address| address.parse().ok()).collect();
        let connect = |address: Address| match (io.network.connect(&address), &self.authorization) {
            (channel, Some(header)) => (address, presenting(channel, header.parse().ok())),
            (channel, None) => (address, channel),
        };
        let channels = servers.into_iter().map(connect).collect();
        let client = Client::over(io, channels, WORKER_RENEWAL).with_attempt_timeout(WORKER_ATTEMPT);
        let mut until = clock.now() + WORKER_AWAY.max(KEPT_LEASE);
        let (mut seen, mut reported) = (BTreeMap::<u64, AwayAttempt>::new(), BTreeMap::new());
        let mut gone = BTreeSet::new();
        let mut next_report = clock.now();
        while clock.now() < until {
            for token in &self.tokens {
                if seen.get(token).is_some_and(|attempt| attempt.exit.is_some()) {
                    continue;
                }
                match launcher.find(Token(*token)) {
                    Ok(Some(found)) => drop(seen.insert(*token, describe(found))),
                    // Its directory was removed. Only a node can tell that nothing of it runs.
                    Ok(None) if let Some(attempt) = seen.get_mut(token) => {
                        attempt.healthy = false;
                        gone.insert(*token);
                    }
                    Ok(None) | Err(_) => {}
                }
            }
            let news = seen.values().filter(|attempt| reported.get(&attempt.token) != Some(*attempt));
            let attempts: Vec<_> = news.take(limit!(HEALTH_CHANGES_MAX)).cloned().collect();
            if !attempts.is_empty() || clock.now() >= next_report {
                let sent = clock.now();
                next_report = sent + WORKER_RENEWAL;
                let report = ReportAway { worker: self.worker, life: self.life, attempts: attempts.clone() };
                match client.execute_again(ClusterId(self.cluster), Kind::ReportAway(report)).await.map(answer) {
                    Ok(Ok(_)) => {
                        reported.extend(attempts.into_iter().map(|attempt| (attempt.token, attempt)));
                        // The cluster is there, so it decides where a crashed instance runs next.
                        for token in &self.tokens {
                            launcher.confirm_crash(Token(*token), sent);
                        }
                    }
                    Ok(Err(Refusal::Rejected(_))) => return,
                    // A report that may still arrive would contradict what is known to be reported.
                    Ok(Err(Refusal::Failed(_))) | Err(_) => {
                        reported.clear();
                        next_report = clock.now();
                    }
                }
            }
            if seen.values().all(|attempt| attempt.exit.is_some() || gone.contains(&attempt.token)) {
                // A machine that shuts down waits for this process.
                until = until.min(if seen == reported { clock.now() } else { clock.now() + WORKER_RENEWAL });
            }
            clock.sleep(POLL).await;
        }
    }
}

fn describe(found: Found) -> AwayAttempt {
    let (healthy, trouble) = found.health.unwrap_or_default();
    let exit = found.exit.map(|exit| Exit { message: task::cut(&exit.message, EXIT_MESSAGE_BYTES_MAX).into(), ..exit });
    // A single failed probe is no news.
    let trouble = if healthy { String::new() } else { trouble };
    AwayAttempt { token: found.token.0, exit, healthy, trouble }
}
