//! Completes a command on the receiving member before it is proposed, because apply generates no random numbers and
//! hashes no passwords.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use cairn_model::limits::{AUTH_NAME_BYTES_MAX, JOB_STEPS_MAX, PASSWORD_BYTES_MAX};
use cairn_model::proto::v1;
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::Password;
use cairn_state::auth::{is_bcrypt, matches_bcrypt};
use ring::digest::{SHA256, digest};
use tokio::sync::OnceCell;
use tonic::Status;

use crate::Server;

/// Password checks in progress, keyed by a digest of the name, the stored hash and the password.
pub(crate) type Logins = Mutex<BTreeMap<Vec<u8>, Weak<OnceCell<bool>>>>;

impl Server {
    /// Fills in random ids and keys, seals a secret, and replaces a password with its hash.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if a password or a secret is too long, `RESOURCE_EXHAUSTED` if too many passwords wait to be hashed.
    pub async fn fill_in(&self, command: &mut v1::Command) -> Result<(), Status> {
        match &mut command.kind {
            // A retry in the same session gets the cached reply, whatever id is generated for it.
            Some(Kind::LeaseGrant(grant)) if grant.id == 0 => grant.id = self.draw_id().cast_signed(),
            // A client's own choice could be another session's id.
            Some(Kind::OpenSession(open)) => open.id = self.draw_id(),
            Some(Kind::ChangeRun(change)) => change.key = self.draw::<16>().to_vec().into(),
            Some(Kind::Invoke(invoke)) => invoke.id = self.draw::<16>().to_vec().into(),
            Some(Kind::ChangeSecret(change)) => self.seal(change)?,
            Some(Kind::PutJob(v1::PutJob { spec: Some(job), .. })) => {
                for step in job.steps.iter().take(JOB_STEPS_MAX) {
                    let Some(task) = &step.task else { continue };
                    self.check_placeholders(&command.user, &job.name, task, step.options.as_ref())?;
                }
            }
            Some(Kind::SubmitWith(v1::SubmitWith { spec: Some(task), options, .. })) => {
                self.check_placeholders(&command.user, &task.name, task, options.as_ref())?;
            }
            Some(Kind::SubmitTask(v1::SubmitTask { spec: Some(task) })) => {
                self.check_placeholders(&command.user, &task.name, task, None)?;
            }
            Some(Kind::ChangeAuth(change)) => match &mut change.change {
                Some(Change::Enable(_)) => change.key = self.draw::<32>().to_vec().into(),
                Some(Change::AddUser(add)) => add.hashed_password = self.hash(&mut add.password).await?,
                Some(Change::ChangePassword(change)) => {
                    change.hashed_password = self.hash(&mut change.password).await?;
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// A random id, unique for all practical purposes. It is positive as a signed number, too.
    fn draw_id(&self) -> u64 {
        let mut ids = self.ids.lock().expect("no code panics while it holds the stream");
        std::iter::repeat_with(|| ids.bits() >> 1).find(|id| *id != 0).expect("the stream has no end")
    }

    pub(crate) fn draw<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.secrets.lock().expect("no code panics while it holds the stream").fill(&mut bytes);
        bytes
    }

    /// Takes a password and returns its salted hash; an empty password has none.
    async fn hash(&self, password: &mut String) -> Result<String, Status> {
        let password = std::mem::take(password);
        match password.len() {
            0 => Ok(String::new()),
            1..=PASSWORD_BYTES_MAX => {
                let (salt, rounds) = (self.draw(), self.bounds.password_rounds);
                self.hashers.run(move |_| Password::make(&password, salt, rounds).to_string()).await
            }
            bytes => Err(Status::invalid_argument(format!("password: {bytes} bytes; at most {PASSWORD_BYTES_MAX}"))),
        }
    }

    /// [`Self::is_password`] for a login. Identical concurrent logins share one check, because all clients log in at
    /// once after a restart.
    pub async fn is_login(&self, name: &str, hash: Option<String>, password: String) -> Result<bool, Status> {
        if name.len() > AUTH_NAME_BYTES_MAX || password.len() > PASSWORD_BYTES_MAX {
            return Ok(false);
        }
        // The key includes the name. Otherwise unknown users would share a check, and its timing would reveal that they
        // do not exist.
        let key = digest(&SHA256, format!("{name:?} {hash:?} {password:?}").as_bytes()).as_ref().to_vec();
        let check = {
            let mut logins = self.logins.lock().expect("no code panics while it holds the logins");
            logins.retain(|_, check| check.strong_count() > 0);
            let check = logins.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            logins.insert(key, Arc::downgrade(&check));
            check
        };
        check.get_or_try_init(|| self.is_password(hash, password)).await.copied()
    }

    /// Whether a password matches a hash. It takes equally long without a hash, so that timing does not reveal which
    /// users exist.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if too many passwords wait to be hashed.
    pub async fn is_password(&self, hash: Option<String>, password: String) -> Result<bool, Status> {
        let (salt, rounds) = ([0; 16], self.bounds.password_rounds);
        self.hashers
            .run(move |_| match hash.as_deref().and_then(Password::read) {
                Some(hash) => hash.is(&password),
                None if let Some(hash) = hash.as_deref().filter(|it| is_bcrypt(it)) => matches_bcrypt(hash, &password),
                None => {
                    drop(Password::make(&password, salt, rounds));
                    false
                }
            })
            .await
    }
}
