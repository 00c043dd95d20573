//! Deploys count up in each namespace, the newer one of a folder wins, a result is final, and only a running deploy
//! changes jobs (promised in docs/guides/deploying.md).

use std::collections::BTreeMap;

use cairn_model::limits::DEPLOYS_KEPT;
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{DeployState, PutJob, StopJob, reply};
use cairn_model::rules::namespace;
use cairn_state::deploy;

use super::{Broken, Done, demand};

const ORDERED: &str = "a deploy has the state that its commands give it";
const FENCED: &str = "only a running deploy changes jobs";

#[derive(Clone, Default)]
pub(super) struct Deploys {
    /// By namespace and number.
    all: BTreeMap<(String, u64), Deploy>,
    /// The last number in each namespace.
    counts: BTreeMap<String, u64>,
}

#[derive(Clone)]
struct Deploy {
    folder: String,
    state: DeployState,
}

fn key_of(id: &str) -> (String, u64) {
    let (within, number) = namespace::split(id);
    (within.into(), number.parse().unwrap_or_default())
}

fn is_open(state: DeployState) -> bool {
    matches!(state, DeployState::Checking | DeployState::Running)
}

impl Deploys {
    pub(super) fn check(&mut self, done: &Done<'_>) -> Result<(), Broken> {
        match (done.kind, done.reply) {
            (Kind::PutJob(PutJob { deploy: id, .. }) | Kind::StopJob(StopJob { deploy: id, .. }), Some(_)) => {
                let state = self.all.get(&key_of(id)).map(|deploy| deploy.state);
                return demand(id.is_empty() || state == Some(DeployState::Running), FENCED, || {
                    format!("it is {state:?}")
                });
            }
            (Kind::ChangeDeploy(request), Some(reply::Kind::ChangeDeploy(reply))) => {
                let answered = reply.deploy.clone().unwrap_or_default();
                let key = self.change(request.change.as_ref().unwrap(), answered.expires_ms, done);
                let state = self.all.get(&key).map(|deploy| deploy.state);
                let is_right = key_of(&answered.id) == key && state == Some(answered.state());
                demand(is_right, ORDERED, || format!("the reply is {answered:?}, and {key:?} is {state:?}"))?;
            }
            _ if let Some(deleted) = done.deleted_namespace() => {
                for (within, number) in self.all.keys().filter(|(within, _)| within == deleted) {
                    let found = deploy::find(done.rows, &namespace::qualify(within, &number.to_string())).unwrap();
                    demand(found.is_none(), ORDERED, || format!("{found:?} has outlasted its namespace"))?;
                }
                self.all.retain(|(within, _), _| within != deleted);
            }
            _ => return Ok(()),
        }
        for ((within, number), deploy) in &self.all {
            let found = deploy::find(done.rows, &namespace::qualify(within, &number.to_string())).unwrap();
            let may_be_gone = number + DEPLOYS_KEPT <= self.counts[within];
            let is_right = found.as_ref().map_or(may_be_gone, |found| found.state() == deploy.state);
            demand(is_right, ORDERED, || format!("{within}:{number} is {found:?}, and not {:?}", deploy.state))?;
        }
        Ok(())
    }

    /// Returns the deploy that the change is about.
    fn change(&mut self, change: &Change, expires_ms: u64, done: &Done<'_>) -> (String, u64) {
        let key = match change {
            Change::Begin(begin) => {
                let count = self.counts.entry(begin.namespace.clone()).or_default();
                *count += 1;
                let state = if begin.change.is_some() { DeployState::Running } else { DeployState::Checking };
                let key = (begin.namespace.clone(), *count);
                self.all.insert(key.clone(), Deploy { folder: begin.folder.clone(), state });
                return key;
            }
            Change::Proceed(id) => key_of(id),
            Change::End(end) => key_of(&end.id),
            Change::Needs(needs) => key_of(&needs.id),
        };
        let Some(deploy) = self.all.get_mut(&key).filter(|deploy| is_open(deploy.state)) else { return key };
        match change {
            Change::End(end) if !end.if_expired || done.head.cluster_time_ms >= expires_ms => {
                deploy.state = end.state()
            }
            Change::Proceed(_) if deploy.state == DeployState::Checking && !deploy.folder.is_empty() => {
                deploy.state = DeployState::Running;
                let folder = deploy.folder.clone();
                for (_, older) in self.all.range_mut((key.0.clone(), 0)..key.clone()) {
                    if older.folder == folder && is_open(older.state) {
                        older.state = DeployState::Superseded;
                    }
                }
            }
            Change::Begin(_) | Change::Proceed(_) | Change::End(_) | Change::Needs(_) => {}
        }
        key
    }
}
