//! The deploys under which the cluster knows a command's changes.
//!
//! A command that changes several jobs has a `Record`: one deploy in each namespace of its files. Once a newer command
//! of the same folder or project has taken over any of them, this one stops. With a variable as their namespace, the
//! same files serve several environments, whose commands do not meet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_jobs::deploy::result_text;
use cairn_jobs::progress::{Level, Progress, one_line};
use cairn_jobs::warning;
use cairn_model::error::Reject;
use cairn_model::limits::DEPLOYS_KEPT;
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::{BeginDeploy, Deploy, DeployState, JobChange, JobNeeds, ListDeploys};
use cairn_model::rules::{deploy, format, namespace};
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;

/// How often a running deploy shows that it is alive, and learns whether it may go on.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// The deploy to which the change of a job belongs.
#[derive(Clone, Copy, Default)]
pub enum Tracking<'a> {
    /// None is stored.
    #[default]
    None,
    /// That of a folder or a project, by its id. The change is refused once that has ended.
    Within(&'a str),
    /// A new one, with this note.
    Own(&'a str),
}

impl<'a> Tracking<'a> {
    /// The id that the change carries; empty if there is none.
    pub(crate) fn id(self) -> &'a str {
        if let Self::Within(id) = self { id } else { "" }
    }

    /// Stores a change's own deploy. The change has been made, so a failure only warns.
    pub(crate) async fn record(self, client: &Client, progress: &dyn Progress, change: JobChange) {
        let Self::Own(note) = self else { return };
        if note.is_empty() && client.is_before(format::DEPLOYS).await.unwrap_or(true) {
            return;
        }
        let namespace = namespace::of(&change.job).into();
        let begin = BeginDeploy { namespace, note: note.into(), folder: String::new(), change: Some(change) };
        if let Err(error) = client.change_deploy(Change::Begin(begin)).await {
            warning!(progress, "the job is stored, but `cairn deploy list` may not show that: {error}");
        }
    }
}

/// How a command that is a stored deploy has ended.
pub struct Deployed<T> {
    /// The id of its first deploy, if the cluster has stored one.
    pub deploy: Option<String>,
    /// A newer command has taken over, which was reported. That explains any failure in `result`.
    pub is_superseded: bool,
    /// What it has done, or why it has not got that far.
    pub result: Result<T, Failure>,
}

pub(crate) struct Record<'a> {
    client: Client,
    progress: &'a dyn Progress,
    /// By namespace. One whose deploy the cluster does not store is absent.
    ids: BTreeMap<String, String>,
}

impl<'a> Record<'a> {
    pub(crate) async fn begin(
        client: &Client,
        progress: &'a dyn Progress,
        folder: &str,
        namespaces: BTreeSet<&str>,
        note: &str,
    ) -> Result<Self, Failure> {
        let mut record = Self { client: client.in_namespace(""), progress, ids: BTreeMap::new() };
        let warn = |why: &dyn std::fmt::Display| {
            warning!(
                progress,
                "this deploy is not stored, and does not keep an older one from changing the jobs: {why}"
            );
        };
        if folder.is_empty() || client.is_before(format::DEPLOYS).await? {
            warn(&format!("that needs format {}, so upgrade all members", format::DEPLOYS));
            return Ok(record);
        }
        for namespace in namespaces {
            let begin =
                BeginDeploy { namespace: namespace.into(), note: note.into(), folder: folder.into(), change: None };
            match client.change_deploy(Change::Begin(begin)).await {
                Ok(deploy) => drop(record.ids.insert(namespace.into(), deploy.id)),
                // The checks of the jobs say more about that, if it matters to them.
                Err(ClientError::Rejected(reject @ (Reject::Auth(_) | Reject::NotFound(_)))) => warn(&reject),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(record)
    }

    /// The id of the first deploy; empty if there is none.
    pub(crate) fn id(&self) -> &str {
        self.ids.values().next().map_or("", String::as_str)
    }

    /// The id of the deploy that a change of this job belongs to.
    pub(crate) fn id_for(&self, job: &str) -> &str {
        self.ids.get(namespace::of(job)).map_or(self.id(), String::as_str)
    }

    /// Takes the folder over from older deploys. Returns one of this command's deploys if that has ended instead.
    pub(crate) async fn proceed(&self) -> Result<Option<Deploy>, Failure> {
        for id in self.ids.values() {
            let deploy = self.client.change_deploy(Change::Proceed(id.clone())).await?;
            if deploy.state().is_final() {
                return Ok(Some(deploy));
            }
        }
        Ok(None)
    }

    /// Like [`Self::proceed`], but fails if the deploy has ended.
    pub(crate) async fn take_over(&self) -> Result<(), Failure> {
        match self.proceed().await? {
            Some(ended) => {
                Err(Failure::Refused(format!("deploy {} is {}; nothing is changed", ended.id, ended.state().name())))
            }
            None => Ok(()),
        }
    }

    /// Fails if the deploy has ended. It comes before a change that the cluster would not refuse then.
    pub(crate) async fn check_running(&self) -> Result<(), Failure> {
        match self.proceed().await? {
            Some(ended) => Err(Failure::Refused(format!("deploy {} is {}", ended.id, ended.state().name()))),
            None => Ok(()),
        }
    }

    /// The newest deploy that has given a job a new version since this command began.
    pub(crate) async fn later_deploy_of(&self, job: &str) -> Result<Option<Deploy>, Failure> {
        let Some(own) = self.ids.get(namespace::of(job)) else { return Ok(None) };
        let list = ListDeploys { id: String::new(), limit: DEPLOYS_KEPT as u32 };
        let deploys = self.client.in_namespace(namespace::of(job)).list_deploys(list).await?;
        let mut later = deploys.into_iter().take_while(|deploy| deploy.id != *own);
        Ok(later.find(|deploy| deploy.change.as_ref().is_some_and(|change| change.changed && change.job == job)))
    }

    /// Tells the cluster which jobs of other folders a job needs, so that their applies do not prune them.
    pub(crate) async fn store_needs(&self, job: &str, needs: &[String]) {
        let Some(id) = self.ids.get(namespace::of(job)) else { return };
        let request = JobNeeds { id: id.clone(), job: job.into(), needs: needs.into() };
        if let Err(error) = self.client.change_deploy(Change::Needs(request)).await {
            warning!(self.progress, "the --prune of another folder may not know what {job} needs: {error}");
        }
    }

    /// Keeps the deploys alive until the cluster has ended one, and says why it has.
    pub(crate) async fn until_ended(&self) -> String {
        loop {
            self.client.pause(HEARTBEAT).await;
            if let Ok(Some(deploy)) = self.proceed().await {
                return format!("deploy {} is {}", deploy.id, deploy.state().name());
            }
        }
    }

    /// Stores a command's state, and the result that `of` words for each namespace.
    pub(crate) async fn finish<T>(
        &self,
        result: Result<T, Failure>,
        state: impl Fn(&T) -> DeployState,
        of: impl Fn(&T, &str) -> String,
    ) -> Deployed<T> {
        let is_superseded = match &result {
            Ok(done) => self.end(state(done), |namespace| of(done, namespace)).await,
            Err(failure) if failure.is_outage() => self.end(DeployState::Abandoned, |_| failure.to_string()).await,
            Err(failure) => self.end(DeployState::Failed, |_| failure.to_string()).await,
        };
        Deployed { deploy: self.ids.values().next().cloned(), is_superseded, result }
    }

    /// Returns whether a newer command had taken over, and then says so.
    async fn end(&self, state: DeployState, of: impl Fn(&str) -> String) -> bool {
        // The command must not take much longer to end if the cluster has stopped answering.
        let client = self.client.clone().with_timeout(Duration::from_secs(3));
        let mut superseded = None;
        for (namespace, id) in &self.ids {
            match client.change_deploy(Change::End(deploy::end(id, state, &of(namespace)))).await {
                Ok(deploy) if deploy.state() == DeployState::Superseded => superseded = Some(deploy),
                Ok(_) => {}
                Err(error) => {
                    warning!(self.progress, "the result of deploy {id} may not be stored: {error}");
                    break;
                }
            }
        }
        let Some(deploy) = superseded else { return false };
        let newer = match find(&client, &deploy.superseded_by).await {
            Ok(Deploy { author, note, .. }) if note.is_empty() => format!(" of {author}"),
            Ok(Deploy { author, note, .. }) => format!(" of {author} ({note})"),
            Err(_) => String::new(),
        };
        let text = format!("deploy {} is {}{}, and has stopped", deploy.id, result_text(&deploy), one_line(&newer));
        self.progress.report(Level::Error, text);
        true
    }
}

/// Does some work, unless an interruption comes first. The outcome is then unknown.
pub(crate) async fn unless<T>(
    interruption: impl Future<Output = String>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        why = interruption => Err(ClientError::Unknown(why).into()),
        done = work => done,
    }
}

/// Reads a deploy by its id.
pub async fn find(client: &Client, id: &str) -> Result<Deploy, Failure> {
    let mut found = client.list_deploys(ListDeploys { id: client.qualified(id), limit: 0 }).await?;
    found.pop().ok_or_else(|| Failure::Refused(format!("there is no deploy {id}; see: cairn deploy list")))
}
