//! The leader asks the instances of jobs for their services, and proposes what it has found.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_control::controller::Discovery;
use cairn_model::io::TaskHandle;
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeDeployment, RegisterJob};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::task::cut;
use cairn_model::time::Monotonic;
use cairn_state::command::{self, Checked};

use super::discovery::{NotDiscovered, discover};
use super::endpoint::Signer;
use crate::Server;

/// Jobs that are asked at once; each may send a whole manifest.
const ASKED_MAX: usize = 16;
/// How long after a request to a job the next one may follow.
const PAUSE: Duration = Duration::from_secs(2);

/// Runs the leader's service discovery requests: at most 16 at once, and at least 2 s apart for a job.
#[derive(Default)]
pub struct Registrar(BTreeMap<String, Asked>);

struct Asked {
    at: Monotonic,
    /// Its task has a clone until it ends.
    is_running: Arc<()>,
    _task: TaskHandle,
}

impl Asked {
    fn is_running(&self) -> bool {
        Arc::strong_count(&self.is_running) > 1
    }
}

impl Registrar {
    /// Starts the requests that are due, first those that have waited longest.
    pub fn ask(&mut self, server: &Arc<Server>, wanted: &BTreeMap<String, Discovery>) {
        let now = server.io.clock.now();
        self.0.retain(|job, _| wanted.contains_key(job));
        let is_due = |job: &String| self.0.get(job).is_none_or(|last| !last.is_running() && now >= last.at + PAUSE);
        let mut due: Vec<_> = wanted.iter().filter(|(job, _)| is_due(job)).collect();
        due.sort_by_key(|(job, _)| self.0.get(*job).map(|last| last.at));
        due.truncate(ASKED_MAX - self.0.values().filter(|asked| asked.is_running()).count());
        for (job, discovery) in due {
            let (is_running, asked) = (Arc::new(()), register(server.clone(), job.clone(), discovery.clone()));
            let held = is_running.clone();
            let work = async move {
                // After a failure, the controller requests the same discovery again.
                asked.await;
                drop(held);
            };
            let _task = server.io.spawn.spawn("discovery", Box::pin(work));
            self.0.insert(job.clone(), Asked { at: now, is_running, _task });
        }
    }
}

async fn register(server: Arc<Server>, job: String, Discovery { url, name, asked, error }: Discovery) -> Option<()> {
    server.ensure_credential_key(server.deadline_in(None)).await.ok()?;
    let signer = Signer::of(&server.reader.shared_view().ok()?.0)?;
    let register = RegisterJob { job, asked: Some(asked), ..RegisterJob::default() };
    let failed = |why: &str, is_refused| RegisterJob {
        error: cut(&format!("{name} is not registered: {why}"), 1_000).into(),
        is_refused,
        ..register.clone()
    };
    let checked = |register| {
        let change = Some(Change::Register(register));
        Checked::new(command::plain(ROOT, Kind::ChangeDeployment(ChangeDeployment { change })))
    };
    let register = match discover(&server, &signer, &url, false, &http::HeaderMap::new()).await {
        Ok(found) => RegisterJob { found: Some(found), ..register.clone() },
        Err(NotDiscovered { why, has_answered }) => failed(&why, has_answered),
    };
    if !error.is_empty() && register.error == error {
        return None;
    }
    let command = checked(register).or_else(|reject| checked(failed(&reject.to_string(), true))).ok()?;
    server.execute(command, server.deadline_in(None)).await.ok()?;
    server.deployed.notify_one();
    Some(())
}
