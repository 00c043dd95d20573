//! Oracle: a member that calls itself serving is not far behind the cluster (promised in docs/reference/monitoring.md).

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::{Channel, Clock};
use cairn_model::proto::health::HealthCheckRequest;
use cairn_model::proto::health::health_check_response::ServingStatus;
use cairn_model::proto::health::health_client::HealthClient;

use super::canonical::Canonical;
use super::watch::Watch;

const PERIOD: Duration = Duration::from_secs(2);
/// A slow read may be confirmed after five seconds, and the next one gets as long.
const BEHIND_MAX: Duration = Duration::from_secs(12);

/// Probes a member for as long as it runs. The probe has the member's own clock, and pauses with it.
pub(crate) async fn probe(member: NodeId, channel: Channel, clock: Arc<dyn Clock>, watch: Arc<Watch>) {
    let mut health = HealthClient::new(channel);
    loop {
        let due = watch.state().oracles.get::<Canonical>().last().0;
        let is_behind = || watch.state().statuses.get(&member).is_some_and(|status| status.applied < due);
        for number in 1.. {
            clock.sleep(PERIOD).await;
            if !is_behind() {
                break;
            }
            let answer = health.check(HealthCheckRequest::default()).await;
            if !answer.is_ok_and(|answer| answer.get_ref().status() == ServingStatus::Serving) {
                break;
            }
            if number * PERIOD > BEHIND_MAX {
                let what =
                    format!("member {member} says that it serves, and has lacked entry {due} for {BEHIND_MAX:?}");
                return watch.violations.add("a member that serves is up to date", what);
            }
        }
    }
}
