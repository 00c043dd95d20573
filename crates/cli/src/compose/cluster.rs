//! What a cluster has of a project, and its removal.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::proto::v1::{JobSpec, Task, TaskOptions, Volume};
use cairn_model::rules::job::check_name;
use cairn_model::rules::task::is_ended;
use cairn_model::rules::{format, namespace};
use cairn_sdk::client::Client;
use serde_json::{Value, json};

use super::application::Stored;
use super::load::{Project, label};
use super::secrets::{Prefixes, Secrets};
use crate::{Connection, Failure, Output, job, output};

pub(super) const POLL: Duration = Duration::from_millis(200);

pub(super) struct Cluster {
    /// It is in the project's namespace.
    pub(super) client: Client,
    pub(super) project: String,
    namespace: String,
    /// All jobs of the namespace, by their names in it.
    pub(super) jobs: BTreeMap<String, JobSpec>,
}

fn options(spec: &JobSpec) -> Option<&TaskOptions> {
    spec.steps.first()?.options.as_ref()
}

/// The jobs of all services in a project's file, whatever their profiles.
fn job_names(project: &Project) -> Vec<String> {
    let services = project.document.get("services").and_then(Value::as_object).into_iter().flatten();
    services.map(|(name, _)| format!("{}-{}", project.name, label(name))).collect()
}

impl Cluster {
    pub(super) async fn read(connection: &Connection, project: &str) -> Result<Self, Failure> {
        check_name("project", project).map_err(Failure::usage)?;
        let namespace = super::namespace(connection).to_owned();
        let client = connection.client()?.in_namespace(&namespace);
        let specs = job::all(&client).await?.into_iter().flat_map(|summary| summary.spec);
        let jobs = specs
            .filter(|it| namespace::of(&it.name) == namespace)
            .map(|it| (namespace::split(&it.name).1.into(), it))
            .collect();
        if client.is_before(format::CONTAINER_NETWORKS).await? {
            return Err(Failure::Refused(format!(
                "Compose needs format {} of the state: upgrade all members",
                format::CONTAINER_NETWORKS
            )));
        }
        Ok(Self { client, project: project.into(), namespace, jobs })
    }

    /// The project's jobs.
    pub(super) fn own(&self) -> impl Iterator<Item = (&String, &JobSpec)> {
        self.jobs.iter().filter(|(_, spec)| options(spec).is_some_and(|it| it.project == self.project))
    }

    /// Those of them that have no service in the file.
    pub(super) fn orphans(&self, project: &Project) -> Vec<String> {
        self.own().map(|(name, _)| name.clone()).filter(|name| !job_names(project).contains(name)).collect()
    }

    pub(super) fn secrets_prefixes(&self) -> Prefixes {
        Prefixes::new(&self.namespace, &self.project)
    }

    /// The volumes of the namespace's services, each with its job.
    async fn volumes(&self) -> Result<Vec<(String, Volume)>, Failure> {
        let all = self.client.list_volumes().await?.volumes.into_iter();
        let own = all.filter(|it| !it.is_deleted && it.place.is_some() && namespace::of(&it.job) == self.namespace);
        Ok(own.map(|volume| (namespace::split(&volume.job).1.into(), volume)).collect())
    }

    pub(super) async fn stored(&self) -> Result<Stored, Failure> {
        let mut stored = Stored::default();
        for (job, volume) in self.volumes().await?.into_iter().filter(|(_, it)| it.place == Some(0) && it.is_made) {
            if volume.project == self.project {
                stored.directories.extend(volume.directories.into_iter().map(|name| (name, job.clone())));
            }
            stored.owners.insert(job);
        }
        Ok(stored)
    }

    /// Removes jobs, and waits until their tasks have ended or are out of reach.
    pub(super) async fn remove(&self, jobs: &[String]) -> Result<(), Failure> {
        for name in jobs {
            if self.client.get_job(name).await?.job.is_some() {
                self.client.stop_job(name, true).await?;
            }
        }
        for name in jobs {
            loop {
                let reply = self.client.get_job(name).await?;
                let live: Vec<&Task> = reply.instances.iter().filter(|task| !is_ended(task)).collect();
                match reply.job {
                    None => break,
                    Some(job) if !job.removed => {
                        return Err(Failure::Refused(format!("the job {name} was started again during its removal")));
                    }
                    Some(_) if !live.is_empty() && live.iter().all(|task| job::service::health(task) == "silent") => {
                        job::service::tell_silent(&self.client, name).await?;
                        break;
                    }
                    Some(_) => self.client.pause(POLL).await,
                }
            }
        }
        Ok(())
    }

    /// `cairn compose down`.
    pub(super) async fn down(&self, deletes_volumes: bool, output: Output) -> Result<(), Failure> {
        let secrets = Secrets::plan(&self.client, self.secrets_prefixes(), &[]).await?;
        let jobs: Vec<String> = self.own().map(|(name, _)| name.clone()).collect();
        // Databases go last, so that their clients can finish.
        let (clients, stores): (Vec<_>, Vec<_>) =
            jobs.iter().cloned().partition(|it| options(&self.jobs[it]).is_some_and(|it| it.volumes.is_empty()));
        for some in [clients, stores].iter().filter(|some| !some.is_empty()) {
            tell!("stopping {}", some.join(", "));
            self.remove(some).await?;
        }
        secrets.prune(&self.client, jobs.iter()).await?;
        let mut volumes = Vec::new();
        for (_, volume) in
            self.volumes().await?.into_iter().filter(|(job, it)| it.project == self.project || jobs.contains(job))
        {
            if deletes_volumes {
                self.client.delete_volume(&volume.name, false).await?;
            }
            volumes.push(volume.owner());
        }
        let project = &self.project;
        let state =
            if jobs.is_empty() { format!("has no jobs in the namespace {}", self.namespace) } else { "is down".into() };
        let fate = if deletes_volumes { "deleted" } else { "kept" };
        let data = if volumes.is_empty() {
            String::new()
        } else {
            format!("; the volumes of {} are {fate}", volumes.join(", "))
        };
        let document =
            json!({ "project": project, "jobs": jobs, "volumes": volumes, "volumes_deleted": deletes_volumes });
        output::told(
            output,
            &document,
            &[project, &jobs.len().to_string()],
            format_args!("project {project} {state}{data}"),
        );
        Ok(())
    }
}
