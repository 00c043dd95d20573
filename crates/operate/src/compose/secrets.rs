//! Stores a project's secrets in their [places](cairn_compose::secrets), and deletes the values that nothing reads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_compose::Service;
use cairn_compose::mounts::Text;
use cairn_compose::secrets::{Prefixes, is_key, texts};
use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::ids::Revision;
use cairn_model::rules::namespace;
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;

const SEAL: &str = "`x-cairn-seal-secrets: true`";

/// The places of a project's secrets, old and new.
#[derive(Clone, Default)]
pub(super) struct Secrets {
    prefixes: Prefixes,
    /// The place of each secret.
    pub(super) places: BTreeMap<String, String>,
    /// The places that do not exist yet, with their values.
    new: BTreeMap<String, Bytes>,
    /// The places of other values.
    old: BTreeSet<String>,
}

impl Secrets {
    /// Chooses the places, and changes nothing.
    pub(super) async fn plan(client: &Client, prefixes: Prefixes, services: &[Service]) -> Result<Self, Failure> {
        let used = prefixes.used(services);
        let mut secrets = Self { prefixes, ..Self::default() };
        let needs_keys = used.values().any(|(start, _)| is_key(start));
        let keys = match client.list(&secrets.prefixes.keys).await {
            Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied))) if !needs_keys => Vec::new(),
            keys => keys.map_err(|error| secrets.explain(error))?,
        };
        let keys: BTreeMap<String, Bytes> =
            keys.into_iter().map(|it| (String::from_utf8_lossy(&it.key).into(), it.value)).collect();
        let sealed: BTreeSet<String> =
            client.list_secrets().await?.iter().map(|row| namespace::split(&row.name).1.into()).collect();
        check_external(client, services, &sealed).await?;
        let own = sealed.into_iter().filter(|name| name.starts_with(&secrets.prefixes.sealed));
        secrets.old = keys.keys().cloned().chain(own).collect();

        for (name, (start, value)) in used {
            let mut last = 0;
            let mut same = None;
            for place in &secrets.old {
                let Some(Ok(number)) = place.strip_prefix(&start).map(str::parse::<u32>) else { continue };
                last = last.max(number);
                let is_same = match keys.get(place) {
                    Some(stored) => stored == value,
                    None => client.is_secret(place, value.clone()).await?,
                };
                if is_same {
                    same = Some(place.clone());
                    break;
                }
            }
            let place = same.unwrap_or_else(|| format!("{start}{}", u64::from(last) + 1));
            if !secrets.old.remove(&place) {
                secrets.new.insert(place.clone(), value.clone());
            }
            secrets.places.insert(name.clone(), place);
        }
        Ok(secrets)
    }

    fn explain(&self, error: ClientError) -> Failure {
        match error {
            ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => Failure::Refused(format!(
                "the project's secrets need permission to read and write the keys under {}, or {SEAL} at the top of its file",
                self.prefixes.keys
            )),
            error => error.into(),
        }
    }

    pub(super) async fn store(&self, client: &Client, progress: &dyn Progress) -> Result<(), Failure> {
        if self.new.keys().any(|place| is_key(place)) {
            warning!(
                progress,
                "the servers store the project's secrets as plain text; to seal them, write {SEAL} at the top"
            );
        }
        for (place, value) in &self.new {
            if let Some(text) = cairn_model::rules::secret::value_warning(place, value) {
                warning!(progress, "{text}");
            }
            if is_key(place) {
                client.put(place, value.clone(), Some(Revision(0))).await.map_err(|error| self.explain(error))?;
            } else {
                client.set_secret(place, value.clone()).await?;
            }
        }
        Ok(())
    }

    /// Leaves the values of other secrets than these services' alone. The deploy of another service may just have stored one.
    pub(super) fn limit_to(&mut self, services: &[Service]) {
        let used = self.prefixes.used(services);
        let is_version =
            |place: &str, start: &str| place.strip_prefix(start).is_some_and(|it| it.parse::<u32>().is_ok());
        self.old.retain(|place| used.values().any(|(start, _)| is_version(place, start)));
    }

    /// Deletes the earlier values that no version of these jobs reads.
    pub(super) async fn prune(mut self, client: &Client, jobs: impl Iterator<Item = &String>) -> Result<(), Failure> {
        for job in jobs {
            let specs = client.get_job(job).await?.versions.into_iter().flat_map(|version| version.spec);
            let templates = specs.flat_map(|spec| spec.steps).flat_map(|step| step.options).flat_map(|it| it.templates);
            self.old = &self.old - &templates.flat_map(|template| [template.keys, template.secrets].concat()).collect();
        }
        for place in &self.old {
            if is_key(place) {
                client.delete(place, None).await.map_err(|error| self.explain(error))?;
                continue;
            }
            match client.delete_secret(place, false).await {
                // A job outside the project may use it.
                Ok(()) | Err(ClientError::Rejected(Reject::Conflict(_) | Reject::NotFound(_))) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

async fn check_external(client: &Client, services: &[Service], sealed: &BTreeSet<String>) -> Result<(), Failure> {
    for text in texts(services) {
        let remedy = match text {
            Text::Key(key) if client.get(key).await.is_ok_and(|row| row.is_none()) => format!("kv put {key} VALUE"),
            Text::Sealed(name) if !sealed.contains(name) => format!("secret set {}", client.qualified(name)),
            _ => continue,
        };
        return Err(Failure::Refused(format!("an external secret or config is missing; first: cairn {remedy}")));
    }
    Ok(())
}
