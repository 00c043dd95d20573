//! Seals secrets before they are proposed, and opens them for the workers of their tasks.
//!
//! The sealed text begins with the secret's namespace and name, so a value that is copied to another row does not open.

use std::sync::Arc;

use cairn_model::error::{Fault, Reject};
use cairn_model::io::SealingKeys;
use cairn_model::io::issuer::Issuer;
use cairn_model::limits::PORTS_MAX;
use cairn_model::proto::v1::change_secret::Verb;
use cairn_model::proto::v1::{self, ChangeSecret, Head, NamespacePermission};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::namespace;
use cairn_model::rules::secret::{Part, check_qualified, check_value, has_secrets, parts_with_secrets};
use cairn_state::secret::{self, Opened};
use cairn_state::table::View;
use ring::digest::{SHA256, digest};
use tonic::Status;

use crate::listing::check_exists;
use crate::query::Query;
use crate::{Server, internal};

/// A server's sealing keys. By default it has none.
#[derive(Clone, Default)]
pub struct Keyring {
    keys: Option<Arc<dyn SealingKeys>>,
    /// It holds the certificates that these keys have opened.
    pub(crate) proxy_inputs: Arc<crate::routes::ProxyInputs>,
    issuer: Option<Arc<dyn Issuer>>,
}

fn label(name: &str) -> String {
    let (namespace, name) = namespace::split(name);
    format!("{namespace}:{name}\n")
}

impl Keyring {
    /// The public halves of the keys, with the newest last.
    pub fn public_keys(&self) -> Vec<String> {
        self.keys.as_ref().map(|keys| keys.public_keys()).unwrap_or_default()
    }

    /// Why the keys could not be read the last time, or an empty text.
    pub fn error(&self) -> String {
        self.keys.as_ref().and_then(|keys| keys.error()).unwrap_or_default()
    }

    /// The keys that this state's secrets need, and that are not here.
    pub fn lacking(&self, head: &Head) -> Vec<String> {
        head.sealing_keys.iter().filter(|key| !self.public_keys().contains(key)).cloned().collect()
    }

    fn seal(&self, name: &str, value: &[u8], among: &[String]) -> Option<v1::SealedValue> {
        self.keys.as_ref()?.seal(&[label(name).as_bytes(), value].concat(), among)
    }

    /// Opens a secret, whose name includes its namespace.
    pub fn open(&self, rows: &View, name: &str) -> Result<Opened, Fault> {
        Ok(secret::sealed(rows, name)?.map_or(Opened::Absent, |sealed| self.open_value(name, &sealed)))
    }

    /// Opens a certificate chain with its key, in the form that was checked.
    pub(crate) fn open_certificate(&self, rows: &View, name: &str) -> Result<Opened, Fault> {
        let opened = self.open(rows, name)?;
        if let Opened::Value(pem) = &opened
            && let Some(normal) = self.issuer.as_ref().and_then(|issuer| issuer.normalize(pem))
        {
            return Ok(Opened::Value(normal.into()));
        }
        Ok(opened)
    }

    fn open_value(&self, name: &str, sealed: &v1::SealedValue) -> Opened {
        let label = label(name);
        let key = &sealed.sealing_key;
        match self.keys.as_ref().and_then(|keys| keys.open(sealed)) {
            Some(plain) if plain.starts_with(label.as_bytes()) => Opened::Value(plain.slice(label.len()..)),
            _ if self.public_keys().contains(key) => {
                Opened::Failed(format!("the secret {name} is damaged; set it again"))
            }
            _ => Opened::Failed(format!("the secret {name} needs the sealing key for {key}, which the server lacks")),
        }
    }
}

impl Server {
    /// Gives this member its sealing keys, before it serves. It keeps the first ones.
    pub fn set_sealing_keys(&self, keys: Arc<dyn SealingKeys>) {
        self.sealing_keys.get_or_init(|| keys);
    }

    /// This member's sealing keys.
    pub fn keyring(&self) -> Keyring {
        Keyring {
            keys: self.sealing_keys.get().cloned(),
            proxy_inputs: self.proxy_inputs.clone(),
            issuer: self.issuer.get().cloned(),
        }
    }

    /// Replaces a command's value by the sealed one. Without a key, apply refuses the command once it has checked the
    /// caller's permission.
    pub fn seal(&self, change: &mut ChangeSecret) -> Result<(), Status> {
        let value = std::mem::take(&mut change.value);
        let name = &change.name;
        check_qualified(name)
            .and(check_value(&value))
            .map_err(|reject| Status::invalid_argument(reject.to_string()))?;
        let keyring = self.keyring();
        let (head, rows) = &*self.reader.shared_view().map_err(internal)?;
        change.certificate = self.issuer.get().and_then(|issuer| issuer.inspect(&value));
        change.server = self.identity.id.0;
        change.sealed = match change.verb() {
            Verb::Set => keyring.seal(name, &value, &head.sealing_keys),
            Verb::Delete => None,
            Verb::Reseal => {
                change.resealed_revision = secret::find(rows, name).map_err(internal)?.map_or(0, |row| row.revision);
                match keyring.open(rows, name).map_err(internal)? {
                    Opened::Value(value) => keyring.seal(name, &value, &[]),
                    Opened::Absent | Opened::Failed(_) => None,
                }
            }
        };
        Ok(())
    }

    /// Refuses a variable that has the placeholder of an existing secret as plain text. A command line before 0.5 sends
    /// that, and the program would take the placeholder for its password. `owner` names the job or the task.
    pub(crate) fn check_placeholders(
        &self,
        user: &str,
        owner: &str,
        task: &v1::TaskSpec,
        options: Option<&v1::TaskOptions>,
    ) -> Result<(), Status> {
        let mut texts: Vec<_> = task.env.iter().map(|variable| (&variable.name, &variable.value)).collect();
        if let Some(options) = options {
            let of_keys = options.secrets.iter().take(PORTS_MAX).filter(|it| !has_secrets(options, &it.variable));
            texts.extend(of_keys.map(|it| (&it.variable, &it.text)));
        }
        let names = texts.into_iter().flat_map(|(variable, text)| {
            let parts = parts_with_secrets(text).into_iter();
            parts.filter_map(move |part| if let Part::Secret(name) = part { Some((variable, name)) } else { None })
        });
        let within = namespace::of(owner);
        // A task has no more secrets than this.
        for (variable, name) in names.take(PORTS_MAX) {
            let (_, rows) = &*self.reader.shared_view().map_err(internal)?;
            let may_know =
                rows.auth().rights(user).and_then(|it| it.in_namespace(Some(within), NamespacePermission::View));
            if may_know.is_ok() && secret::find(rows, &namespace::qualify(within, name)).map_err(internal)?.is_some() {
                return Err(Status::invalid_argument(format!(
                    "env.{variable:.100} would get {{secret:{name}}} as text, and not that secret's value. Write it in a \
                     job's or a task's file, and submit that with cairn 0.5 or later"
                )));
            }
        }
        Ok(())
    }
}

impl Query for v1::ListSecrets {
    type Answer = v1::ListSecretsReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let within = if self.namespace.is_empty() { namespace::DEFAULT } else { &self.namespace };
        rights.in_namespace(Some(within), NamespacePermission::View)?;
        check_exists(within, rows)?;
        Ok(v1::ListSecretsReply { secrets: secret::list(rows, within)? })
    }
}

pub(crate) struct Comparison(pub(crate) Keyring, pub(crate) v1::CompareSecret);

impl Query for Comparison {
    type Answer = v1::CompareSecretReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let Self(keyring, asked) = self;
        rights.in_namespace(Some(namespace::of(&asked.name)), NamespacePermission::Deploy)?;
        check_qualified(&asked.name)?;
        let is_equal = match keyring.open(rows, &asked.name)? {
            // Comparing the values themselves would take longer for a right beginning.
            Opened::Value(value) => digest(&SHA256, &value).as_ref() == digest(&SHA256, &asked.value).as_ref(),
            Opened::Absent => false,
            Opened::Failed(why) => return Err(Reject::Conflict(why).into()),
        };
        Ok(v1::CompareSecretReply { is_equal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Transparent;

    impl SealingKeys for Transparent {
        fn public_keys(&self) -> Vec<String> {
            vec![String::new()]
        }

        fn seal(&self, plain: &[u8], _: &[String]) -> Option<v1::SealedValue> {
            Some(v1::SealedValue { sealed: plain.to_vec().into(), sealing_key: String::new() })
        }

        fn open(&self, value: &v1::SealedValue) -> Option<bytes::Bytes> {
            Some(value.sealed.clone())
        }
    }

    #[test]
    fn a_value_opens_only_under_its_own_namespace_and_name() {
        let keyring = Keyring { keys: Some(Arc::new(Transparent)), ..Keyring::default() };
        let sealed = keyring.seal("team:db", b"\n\xff", &[]).unwrap();
        assert!(matches!(keyring.open_value("team:db", &sealed), Opened::Value(value) if value == b"\n\xff"[..]));
        for other in ["db", "other:db", "team:d", "team:db2"] {
            assert!(matches!(keyring.open_value(other, &sealed), Opened::Failed(_)), "{other}");
        }
    }
}
