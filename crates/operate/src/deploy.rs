//! The deploys under which the cluster knows one `cairn apply`: one in each namespace of its files. Once a newer apply of
//! the folder has taken over any of them, this one stops.
//!
//! With a variable as their namespace, the same files serve several environments, whose applies do not meet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_jobs::deploy::result_text;
use cairn_model::error::Reject;
use cairn_model::limits::DEPLOYS_KEPT;
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::{BeginDeploy, Deploy, DeployState, JobNeeds, ListDeploys};
use cairn_model::rules::{deploy, format, namespace};
use cairn_sdk::client::{Client, ClientError};

use crate::job::deploys;
use crate::{Failure, output};

/// How often a running deploy shows that it is alive, and learns whether it may go on.
const HEARTBEAT: Duration = Duration::from_secs(2);

pub(super) struct Record {
    client: Client,
    /// By namespace. One whose deploy the cluster does not store is absent.
    ids: BTreeMap<String, String>,
}

impl Record {
    pub(super) async fn begin(
        client: &Client,
        folder: &str,
        namespaces: BTreeSet<&str>,
        note: &str,
    ) -> Result<Self, Failure> {
        let mut record = Self { client: client.in_namespace(""), ids: BTreeMap::new() };
        let warn = |why: &dyn std::fmt::Display| {
            tell!("warning: this deploy is not stored, and does not keep an older one from changing the jobs: {why}");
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
    pub(super) fn id(&self) -> &str {
        self.ids.values().next().map_or("", String::as_str)
    }

    /// The id of the deploy that a change of this job belongs to.
    pub(super) fn id_for(&self, job: &str) -> &str {
        self.ids.get(namespace::of(job)).map_or(self.id(), String::as_str)
    }

    /// Takes the folder over from older deploys. Returns one of this apply's deploys if that has ended instead.
    pub(super) async fn proceed(&self) -> Result<Option<Deploy>, Failure> {
        for id in self.ids.values() {
            let deploy = self.client.change_deploy(Change::Proceed(id.clone())).await?;
            if deploy.state().is_final() {
                return Ok(Some(deploy));
            }
        }
        Ok(None)
    }

    /// The newest deploy that has given a job a new version since this apply began.
    pub(super) async fn later_deploy_of(&self, job: &str) -> Result<Option<Deploy>, Failure> {
        let Some(own) = self.ids.get(namespace::of(job)) else { return Ok(None) };
        let list = ListDeploys { id: String::new(), limit: DEPLOYS_KEPT as u32 };
        let deploys = self.client.in_namespace(namespace::of(job)).list_deploys(list).await?;
        let mut later = deploys.into_iter().take_while(|deploy| deploy.id != *own);
        Ok(later.find(|deploy| deploy.change.as_ref().is_some_and(|change| change.changed && change.job == job)))
    }

    /// Tells the cluster which jobs of other folders a job needs, so that their applies do not prune them.
    pub(super) async fn store_needs(&self, job: &str, needs: &[String]) {
        let Some(id) = self.ids.get(namespace::of(job)) else { return };
        let request = JobNeeds { id: id.clone(), job: job.into(), needs: needs.into() };
        if let Err(error) = self.client.change_deploy(Change::Needs(request)).await {
            tell!("warning: the --prune of another folder may not know what {job} needs: {error}");
        }
    }

    /// Keeps the deploys alive until the cluster has ended one, and says why it has.
    pub(super) async fn until_ended(&self) -> String {
        loop {
            self.client.pause(HEARTBEAT).await;
            if let Ok(Some(deploy)) = self.proceed().await {
                return format!("deploy {} is {}", deploy.id, deploy.state().name());
            }
        }
    }

    /// Stores the result that `of` words for each namespace. Returns whether a newer apply had taken over, and then says so.
    pub(super) async fn end(&self, state: DeployState, of: impl Fn(&str) -> String) -> bool {
        // The command must not take much longer to end if the cluster has stopped answering.
        let client = self.client.clone().with_timeout(Duration::from_secs(3));
        let mut superseded = None;
        for (namespace, id) in &self.ids {
            match client.change_deploy(Change::End(deploy::end(id, state, &of(namespace)))).await {
                Ok(deploy) if deploy.state() == DeployState::Superseded => superseded = Some(deploy),
                Ok(_) => {}
                Err(error) => {
                    tell!("warning: the result of deploy {id} may not be stored: {error}");
                    break;
                }
            }
        }
        let Some(deploy) = superseded else { return false };
        let newer = match deploys::find(&client, &deploy.superseded_by).await {
            Ok(Deploy { author, note, .. }) if note.is_empty() => format!(" of {author}"),
            Ok(Deploy { author, note, .. }) => format!(" of {author} ({note})"),
            Err(_) => String::new(),
        };
        tell!("error: deploy {} is {}{}, and has stopped", deploy.id, result_text(&deploy), output::one_line(&newer));
        true
    }
}
