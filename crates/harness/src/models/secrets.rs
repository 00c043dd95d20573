//! A secret has the value that was last set, in its own namespace, and stays while a job uses it (promised in
//! docs/reference/secrets.md).

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::proto::v1::change_secret::Verb;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeSecret, SealedValue, rejection, reply};
use cairn_model::rules::namespace;
use cairn_state::{job, secret};

use super::{Broken, Done, demand};

const KEPT: &str = "a secret is what was last set";
const IN_USE: &str = "a secret stays while a job uses it";

#[derive(Clone, Default)]
pub(super) struct Secrets {
    /// The value and the revision, by namespace and name.
    all: BTreeMap<(String, String), (SealedValue, u64)>,
    revision: u64,
}

impl Secrets {
    pub(super) fn check(&mut self, done: &Done<'_>) -> Result<(), Broken> {
        match done.kind {
            Kind::ChangeSecret(change) => self.change(change, done)?,
            _ if let Some(deleted) = done.deleted_namespace() => self.all.retain(|(within, _), _| within != deleted),
            _ => return Ok(()),
        }
        for within in ["default", "team"] {
            let mut stored = Vec::new();
            for row in secret::list(done.rows, within).unwrap() {
                let value = secret::sealed(done.rows, &row.name).unwrap().unwrap_or_default();
                stored.push((namespace::split(&row.name).1.to_owned(), (value, row.revision)));
            }
            let own = self.all.iter().filter(|((other, _), _)| other == within);
            let expected = Vec::from_iter(own.map(|((_, name), value)| (name.clone(), value.clone())));
            demand(stored == expected, KEPT, || format!("{within} has {stored:?}, and not {expected:?}"))?;
        }
        let keys = self.keys();
        let is_listed = BTreeSet::from_iter(&done.head.sealing_keys) == keys;
        demand(is_listed, KEPT, || format!("servers need the keys {:?}, and not {keys:?}", done.head.sealing_keys))
    }

    fn keys(&self) -> BTreeSet<&String> {
        self.all.values().map(|(value, _)| &value.sealing_key).collect()
    }

    fn change(&mut self, change: &ChangeSecret, done: &Done<'_>) -> Result<(), Broken> {
        let (within, name) = namespace::split(&change.name);
        let key = (within.to_owned(), name.to_owned());
        let before = self.all.get(&key).cloned();
        let Some(reply::Kind::ChangeSecret(reply)) = done.reply else {
            let is_denied = matches!(done.refusal, Some(rejection::Kind::NotFound(_))) && before.is_some();
            return demand(!is_denied, KEPT, || "it was not found".into());
        };
        demand(reply.existed == before.is_some(), KEPT, || format!("the reply is {reply:?}"))?;
        demand(change.verb() == Verb::Set || before.is_some(), KEPT, || "there was none".into())?;
        match (change.verb(), before) {
            (Verb::Delete, _) => {
                self.all.remove(&key);
                let user = if change.force { None } else { user_of(done, within, name) };
                demand(user.is_none(), IN_USE, || format!("{user:?} uses it"))
            }
            // A reseal must not bring an older value back.
            (Verb::Reseal, Some((_, revision))) if revision != change.resealed_revision => Ok(()),
            (verb, _) => {
                let value = change.sealed.clone().unwrap_or_default();
                let has_key = verb == Verb::Reseal || self.all.is_empty() || self.keys().contains(&value.sealing_key);
                demand(change.sealed.is_some() && has_key, KEPT, || "other servers could not open it".into())?;
                self.revision += 1;
                self.all.insert(key, (value, self.revision));
                Ok(())
            }
        }
    }
}

/// A job whose newest version has a variable with this secret.
fn user_of(done: &Done<'_>, within: &str, name: &str) -> Option<String> {
    for job in job::all(done.rows).unwrap() {
        let spec = job::spec(done.rows, &job).unwrap();
        let mut variables = spec.steps.iter().flat_map(|step| &step.options).flat_map(|options| &options.secrets);
        if !job.removed && namespace::of(&job.name) == within && variables.any(|secret| secret.name == name) {
            return Some(job.name);
        }
    }
    None
}
