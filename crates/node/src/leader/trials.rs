//! The leader has the actor nodes of a service's new version start their actors, and proposes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_control::controller::Trial;
use cairn_model::ids::TaskId;
use cairn_model::io::TaskHandle;
use cairn_model::limits::EXIT_MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::node_control::Verb;
use cairn_model::proto::v1::{ReportTrial, SelectNodes, TrialResult};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::command;
use cairn_model::rules::task::cut;
use cairn_server::Server;
use cairn_state::task;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;

use crate::api::grpc::actors::{ActorsService, REPORT_TIMEOUT};

/// The jobs that are tried at once.
const TRIALS_MAX: usize = 64;
/// How long a node may be gone or unreachable before it counts as one that only calls others.
const REACH_PATIENCE: Duration = Duration::from_secs(15);
/// A node bounds each start itself. This only ends the wait for one that hangs.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3_600);
const PAUSE: Duration = Duration::from_secs(2);
/// The time until a version that has failed may be tried again.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// The entries that are kept of each list in a node's result.
const LISTED_MAX: usize = 16;

/// The trials under way, by job.
#[derive(Default)]
pub(crate) struct Trials(BTreeMap<String, Running>);

struct Running {
    version: u64,
    /// It closes when the task has ended.
    ended: oneshot::Sender<()>,
    _task: TaskHandle,
}

impl Trials {
    /// Starts the trials that are due. One that is under way goes on until another version is wanted, because a failing
    /// start may make its instance unhealthy before the result has arrived.
    pub(crate) fn start(&mut self, server: &Arc<Server>, wanted: &BTreeMap<String, Trial>) {
        self.0
            .retain(|job, it| !it.ended.is_closed() && wanted.get(job).is_none_or(|trial| trial.version == it.version));
        for (job, trial) in wanted {
            if self.0.contains_key(job) || self.0.len() >= TRIALS_MAX {
                continue;
            }
            let (ended, guard) = oneshot::channel();
            let (member, asked) = (server.clone(), trial.clone());
            let work = async move {
                // Without a result, the controller asks again.
                if let Err(why) = run(&member, &asked).await {
                    tracing::warn!(task = asked.task, why, "the trial of an instance's actors has no result");
                }
                member.io.clock.sleep(PAUSE).await;
                drop(guard);
            };
            let _task = server.io.spawn.spawn("actor trial", Box::pin(work));
            self.0.insert(job.clone(), Running { version: trial.version, ended, _task });
        }
    }
}

async fn run(server: &Arc<Server>, trial: &Trial) -> Result<(), String> {
    if !trial.is_healthy && !has_failed_starts(server, trial).await {
        return Ok(());
    }
    let bounded =
        |list: Vec<String>| list.into_iter().take(LISTED_MAX).map(|it| cut(&it, EXIT_MESSAGE_BYTES_MAX).into());
    let mut result = TrialResult::default();
    // One failure decides, while another node may never answer.
    let mut answers = FuturesUnordered::from_iter(trial.nodes.iter().map(|node| try_node(server, trial, node)));
    while result.failures.is_empty()
        && let Some(answer) = answers.next().await
    {
        let TrialResult { proven, unproven, failures } = answer?;
        result.proven.extend(bounded(proven));
        result.unproven.extend(bounded(unproven));
        result.failures.extend(bounded(failures));
    }
    let has_failed = !result.failures.is_empty();
    if !has_failed {
        result.unproven.extend(bounded(dropped_kinds(server, trial)));
    }
    let report = ReportTrial { task: trial.task, token: trial.token, result: Some(result) };
    super::controllers::propose(server, command::plain(ROOT, Kind::ReportTrial(report))).await;
    if has_failed {
        server.io.clock.sleep(FAILURE_PAUSE).await;
    }
    Ok(())
}

async fn has_failed_starts(server: &Arc<Server>, trial: &Trial) -> bool {
    let actors = ActorsService::new(server.clone());
    let mut targets = actors.known_targets().unwrap_or_default();
    targets.retain(|(node, _)| trial.nodes.contains(&node.name));
    for target in targets {
        let reply = actors.control(target, Verb::Trial(false), server.io.clock.now() + REPORT_TIMEOUT).await;
        if reply.is_ok_and(|reply| reply.trial.is_some_and(|known| !known.failures.is_empty())) {
            return true;
        }
    }
    false
}

/// Names the kinds that only the old version serves. That may be intended, so it is no failure.
fn dropped_kinds(server: &Arc<Server>, trial: &Trial) -> Vec<String> {
    let targets = ActorsService::new(server.clone()).known_targets().unwrap_or_default();
    let kinds = |names: &[String]| {
        let nodes = targets.iter().filter(|(node, _)| names.contains(&node.name));
        BTreeSet::from_iter(nodes.flat_map(|(node, _)| &node.record.kinds))
    };
    let dropped = &kinds(&trial.predecessors) - &kinds(&trial.nodes);
    dropped.iter().map(|kind| format!("it does not serve the kind {kind}, which the old version serves")).collect()
}

fn is_running(server: &Server, trial: &Trial) -> bool {
    let found = server.reader.shared_view().and_then(|view| task::find(&view.1, TaskId(trial.task)));
    found.ok().flatten().is_some_and(|task| task::current(&task).is_some_and(|attempt| attempt.token == trial.token))
}

async fn try_node(server: &Arc<Server>, trial: &Trial, name: &str) -> Result<TrialResult, String> {
    let clock = &server.io.clock;
    let actors = ActorsService::new(server.clone());
    let unproven = |why| Ok(TrialResult { unproven: vec![why], ..TrialResult::default() });
    let began = clock.now();
    // The trial itself may hang or end a node. That is no pass, so the update runs into its deadline.
    let mut has_begun = false;
    while is_running(server, trial) {
        let is_late = !has_begun && clock.now().since(began) >= REACH_PATIENCE;
        let targets = actors.known_targets().map_err(|status| status.message().to_owned())?;
        if let Some(target) = targets.into_iter().find(|(node, _)| node.name == name) {
            let report = Verb::Report(SelectNodes::default());
            match actors.control(target.clone(), report, clock.now() + REPORT_TIMEOUT).await {
                Ok(reply) if reply.report.as_ref().is_some_and(|report| report.takes_trials) => {
                    has_begun = true;
                    let reply = actors.control(target, Verb::Trial(true), clock.now() + TRIAL_TIMEOUT).await;
                    match reply.and_then(|it| it.trial.ok_or_else(|| it.failure.unwrap_or_default().text)) {
                        Ok(result) => return Ok(result),
                        Err(why) => tracing::warn!(node = name, why, "the trial of an actor node has no result yet"),
                    }
                }
                Ok(_) => return unproven(format!("node {name} is built with an SDK older than 0.5")),
                // A node can register a kind only after a member has reached it.
                Err(_) if !target.0.record.kinds.is_empty() => has_begun = true,
                Err(why) if is_late => return unproven(format!("the leader cannot reach {why}")),
                Err(_) => {}
            }
        } else if is_late {
            return unproven(format!("node {name} is not running"));
        }
        clock.sleep(PAUSE).await;
    }
    Err("its attempt has ended".into())
}
