//! Oracle: a client that calls the published addresses. None stays published for long after its instance has ended or
//! hung, while the cluster can decide (promised in docs/reference/services.md).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::limits::OUTAGE_MIN;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_sdk::client::{Client, ClientError};
use madsim::time::TimeHandle;

use super::Violations;
use super::attempts::Ledger;
use super::served::Answer;
use crate::host::network::HostId;

const STALE: &str = "no published address is stale for long";

/// An instance that has ended is no longer published after this.
pub const STALE_MAX: Duration = Duration::from_secs(15);
/// The limit for a hung instance, which must first fail three health checks.
const HUNG_MAX: Duration = Duration::from_secs(23);

/// The host and the port that a published value names.
pub(crate) fn address(row: &KeyValue) -> Option<(HostId, u16)> {
    let value: serde_json::Value = serde_json::from_slice(&row.value).ok()?;
    let host = value["host"].as_str()?.strip_prefix("machine-")?.parse().ok()?;
    Some((host, u16::try_from(value["port"].as_u64()?).ok()?))
}

/// Calls a published address.
pub(crate) fn call(row: &KeyValue, ledger: &Ledger) -> Option<Answer> {
    ledger.served().call(address(row)?)
}

/// Tracks the published addresses across the client's polls.
#[derive(Default)]
pub struct Addresses {
    /// Since when an address has not answered, and since when nothing has listened there, by its key and revision.
    dead: BTreeMap<(Vec<u8>, i64), [Option<Duration>; 2]>,
    /// When the cluster last applied a command of this client.
    answered: Duration,
    /// The bound counts from the end of an outage.
    patient_until: Duration,
}

impl Addresses {
    /// Calls all published addresses, provided that the cluster serves both reads and writes.
    pub async fn look(&mut self, client: &Client, ledger: &Ledger, violations: &Violations) {
        // A follower may answer reads while no leader applies anything. For workers that is an outage, too.
        let decides = matches!(client.stop_job("absent", false).await, Err(ClientError::Rejected(_)));
        let Some(found) = client.list("/services/").await.ok().filter(|_| decides) else { return };
        let now = TimeHandle::current().elapsed();
        // Workers cannot always reach the leader that answers this client.
        if now - self.answered >= OUTAGE_MIN / 2 {
            self.patient_until = now + STALE_MAX;
        }
        self.answered = now;
        let mut dead = BTreeMap::new();
        for row in found.iter().filter(|row| call(row, ledger).is_none()) {
            let key = (row.key.to_vec(), row.mod_revision);
            let [mute, ended] = self.dead.get(&key).copied().unwrap_or_default();
            let has_ended = !address(row).is_some_and(|at| ledger.served().listens(at));
            let since = [mute.or(Some(now)), ended.or(Some(now)).filter(|_| has_ended)];
            let is_overdue =
                since.iter().zip([HUNG_MAX, STALE_MAX]).any(|(at, max)| at.is_some_and(|at| now - at > max));
            if is_overdue && now > self.patient_until {
                let name = String::from_utf8_lossy(&row.key);
                violations.add(STALE, format!("{name}, of revision {}: no answer since {:?}", key.1, since[0]));
            } else {
                dead.insert(key, since);
            }
        }
        self.dead = dead;
    }
}
