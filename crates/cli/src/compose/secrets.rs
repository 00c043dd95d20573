//! Keeps a project's secrets in keys. Each value has a key of its own, so a changed secret is an update that can be rolled back.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::{AuthReject, Reject};
use cairn_model::ids::Revision;
use cairn_sdk::client::{Client, ClientError};

use super::mounts::{Mounted, Text};
use super::service::Service;
use crate::Failure;

pub(super) fn prefix(namespace: &str, project: &str) -> String {
    format!("/secrets/compose/{namespace}/{project}/")
}

/// The values of the secrets that services use, by name.
pub(super) fn used(services: &[Service]) -> BTreeMap<&String, &String> {
    let mounts = services.iter().flat_map(|service| service.mounts.values());
    mounts
        .filter_map(|it| {
            if let Mounted::File { text: Text::Secret { name, value }, .. } = it { Some((name, value)) } else { None }
        })
        .collect()
}

#[derive(Default)]
pub(super) struct Secrets {
    prefix: String,
    /// The key of each secret.
    pub(super) keys: BTreeMap<String, String>,
    /// The keys that do not exist yet, with their values.
    new: BTreeMap<String, String>,
    /// The keys of other values.
    old: BTreeSet<String>,
}

impl Secrets {
    /// Chooses the keys, and changes nothing.
    pub(super) async fn plan(client: &Client, prefix: String, services: &[Service]) -> Result<Self, Failure> {
        let (mut secrets, used) = (Self { prefix, ..Self::default() }, used(services));
        let stored = match client.list(&secrets.prefix).await {
            Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied))) if used.is_empty() => Vec::new(),
            stored => stored.map_err(|error| secrets.explain(error))?,
        };
        let stored: BTreeMap<String, _> =
            stored.into_iter().map(|it| (String::from_utf8_lossy(&it.key).into(), it.value)).collect();
        secrets.old = stored.keys().cloned().collect();
        for mounted in services.iter().flat_map(|service| service.mounts.values()) {
            if let Mounted::File { text: Text::Key(key), .. } = mounted
                && client.get(key).await.is_ok_and(|row| row.is_none())
            {
                return Err(Failure::Refused(format!(
                    "an external secret or config is missing; first: cairn kv put {key} VALUE"
                )));
            }
        }
        for (name, value) in used {
            let start = format!("{}{name}/", secrets.prefix);
            let same =
                stored.iter().find(|(key, it)| key.starts_with(&start) && **it == *value).map(|(key, _)| key.clone());
            let last = stored.keys().filter_map(|key| key.strip_prefix(&start)?.parse::<u32>().ok()).max().unwrap_or(0);
            let key = same.unwrap_or_else(|| format!("{start}{}", u64::from(last) + 1));
            if !secrets.old.remove(&key) {
                secrets.new.insert(key.clone(), value.clone());
            }
            secrets.keys.insert(name.clone(), key);
        }
        Ok(secrets)
    }

    fn explain(&self, error: ClientError) -> Failure {
        match error {
            ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => Failure::Refused(format!(
                "the project's secrets need permission to read and write the keys under {}",
                self.prefix
            )),
            error => error.into(),
        }
    }

    pub(super) async fn store(&self, client: &Client) -> Result<(), Failure> {
        for (key, value) in &self.new {
            client.put(key, value.clone(), Some(Revision(0))).await.map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    /// Deletes the earlier values that no version of these jobs reads.
    pub(super) async fn prune(mut self, client: &Client, jobs: impl Iterator<Item = &String>) -> Result<(), Failure> {
        for job in jobs {
            let specs = client.get_job(job).await?.versions.into_iter().flat_map(|version| version.spec);
            let templates = specs.flat_map(|spec| spec.steps).flat_map(|step| step.options).flat_map(|it| it.templates);
            self.old = &self.old - &templates.flat_map(|template| template.keys).collect();
        }
        for key in &self.old {
            client.delete(key, None).await.map_err(|error| self.explain(error))?;
        }
        Ok(())
    }
}
