//! Which changes of its instances' health a worker reports.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::Found;
use cairn_model::limits::{HEALTH_CHANGES_MAX, TROUBLE_BYTES_MAX};
use cairn_model::proto::v1::{HealthChange, Task, TaskPhase};
use cairn_model::rules::task;
use cairn_model::time::Monotonic;

use crate::supervisor::health::Status;

/// How long an unhealthy instance's checks fail with a new cause before that is reported. A usual start is shorter, and
/// costs no command.
const CAUSE_DELAY: Duration = Duration::from_secs(5);

/// Since when each unhealthy attempt has had another cause than the state's.
#[derive(Default)]
pub(crate) struct Causes(BTreeMap<Token, Monotonic>);

impl Causes {
    /// The changes to report now. `is_stored` says whether the state's format stores a cause that changes alone.
    pub(crate) fn changes(
        &mut self,
        found: &[(Task, Found)],
        now: Monotonic,
        is_stored: impl Fn() -> bool,
    ) -> Vec<HealthChange> {
        let before = std::mem::take(&mut self.0);
        let running = found.iter().filter(|(task, found)| task.phase() == TaskPhase::Running && found.exit.is_none());
        let changed = running.filter_map(|(task, found)| {
            let (healthy, trouble) = found.health.clone()?;
            let instance = task.instance.as_ref()?;
            if instance.healthy == healthy {
                let has_failed = !healthy && !trouble.is_empty() && trouble != Status::starting().error;
                if !has_failed || instance.trouble == task::cut(&trouble, TROUBLE_BYTES_MAX) {
                    return None;
                }
                let since = before.get(&found.token).copied().unwrap_or(now);
                if now.since(since) < CAUSE_DELAY {
                    self.0.insert(found.token, since);
                    return None;
                }
                is_stored().then_some(())?;
            }
            Some(HealthChange { task: task.id, token: found.token.0, healthy, trouble })
        });
        changed.take(limit!(HEALTH_CHANGES_MAX)).collect()
    }
}
