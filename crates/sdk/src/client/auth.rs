//! Client login, and the management of users and roles.

use std::sync::{Arc, Mutex};

use cairn_model::ids::Revision;
use cairn_model::io::{Channel, USER_TOKEN};
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::etcdserverpb::auth_client::AuthClient;
use cairn_model::proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthStatusResponse, AuthUserGetRequest,
    AuthUserListRequest, AuthenticateRequest,
};
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeAuth, reply};
use cairn_model::time::Monotonic;
use http::HeaderValue;
use tonic::{Code, Request, Status};
use tower::ServiceExt;

use super::outage::Outage;
use super::{Client, ClientError, Failure, failure, unexpected};

/// A user's credentials and cached auth token.
pub struct Login {
    name: String,
    password: String,
    token: Mutex<Option<HeaderValue>>,
    /// Allows only one login at a time.
    turn: tokio::sync::Mutex<()>,
}

impl Login {
    fn token(&self) -> Option<HeaderValue> {
        self.token.lock().expect("no code panics while it holds the token").clone()
    }

    fn set(&self, token: Option<HeaderValue>) {
        *self.token.lock().expect("no code panics while it holds the token") = token;
    }
}

impl Client {
    /// Authenticates calls as the user `name`. The client logs in on first use, and again when its token becomes
    /// invalid. The credentials have no effect while authentication is disabled.
    pub fn as_user(self, name: &str, password: &str) -> Self {
        let login = Arc::new(Login {
            name: name.into(),
            password: password.into(),
            token: Mutex::default(),
            turn: Default::default(),
        });
        let with = |channel: &Channel| with_token(channel.clone(), &login);
        let endpoints = self.endpoints.iter().map(|(address, channel)| (address.clone(), with(channel))).collect();
        let (state, batches) = Default::default();
        Self { login: Some(login), endpoints: Arc::new(endpoints), state, batches, ..self }
    }

    /// Wraps a channel so that its calls carry the auth token.
    pub(super) fn signed(&self, channel: Channel) -> Channel {
        match &self.login {
            Some(login) => with_token(channel, login),
            None => channel,
        }
    }

    /// Logs in, if the client has credentials but no token.
    pub(super) async fn log_in(&self, channel: &Channel, until: Monotonic) -> Result<(), Failure> {
        let Some(login) = self.login.as_ref().filter(|login| login.token().is_none()) else { return Ok(()) };
        let clock = &self.io.clock;
        let late = |_| Failure::NotDone("log in: timed out waiting for a concurrent login".into());
        let _turn = clock.deadline(until, login.turn.lock()).await.map_err(late)?;
        self.log_in_at_once(channel, until).await
    }

    /// Like [`Self::log_in`], but does not wait for a concurrent login, whose member may be silent.
    pub(super) async fn log_in_at_once(&self, channel: &Channel, until: Monotonic) -> Result<(), Failure> {
        let Some(login) = self.login.as_ref().filter(|login| login.token().is_none()) else { return Ok(()) };
        let clock = &self.io.clock;
        let (name, password) = (login.name.clone(), login.password.clone());
        let mut request = Request::new(AuthenticateRequest { name, password });
        request.set_timeout(until.since(clock.now()));
        let mut client = AuthClient::new(channel.clone());
        let answer = clock.deadline(until, client.authenticate(request)).await;
        if let Ok(Err(status)) = &answer
            && status.code() != Code::FailedPrecondition
        {
            self.note_outage(Outage::of_login(status));
        }
        match answer.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))) {
            Ok(answer) => {
                let token = HeaderValue::from_str(&answer.into_inner().token);
                let bad = |_| Failure::Final(ClientError::Invalid("the server sent a malformed token".into()));
                login.set(Some(token.map_err(bad)?));
                Ok(())
            }
            // Authentication is disabled.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
            Err(status) => Err(match failure(status) {
                Failure::Unknown(why) | Failure::NotDone(why) => Failure::NotDone(format!("log in: {why}")),
                // The name may be `user:password` by mistake; keep the password out of the message.
                Failure::Final(ClientError::Invalid(why)) => {
                    let name = login.name.split(':').next().unwrap_or_default();
                    Failure::Final(ClientError::Invalid(format!("log in as {name:?}: {why}")))
                }
                refused @ Failure::Final(_) => refused,
            }),
        }
    }

    /// The current auth token.
    pub(super) fn token(&self) -> Option<HeaderValue> {
        self.login.as_ref()?.token()
    }

    /// Whether `status` rejects the token `used`. If so, discards that token, unless it was already replaced.
    pub(super) fn is_outdated(&self, status: &Status, used: Option<&HeaderValue>) -> bool {
        let Some(login) = self.login.as_ref().filter(|_| status.code() == Code::Unauthenticated && used.is_some())
        else {
            return false;
        };
        if login.token().as_ref() == used {
            login.set(None);
        }
        true
    }

    /// Changes users or roles, or enables or disables authentication. Returns the store's revision at that point.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the user or role is missing, or already exists.
    pub async fn change_auth(&self, change: Change) -> Result<Revision, ClientError> {
        match self.execute(Kind::ChangeAuth(ChangeAuth { change: Some(change), ..ChangeAuth::default() })).await? {
            reply::Kind::ChangeAuth(reply) => Ok(Revision(reply.revision)),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth_status(&self) -> Result<AuthStatusResponse, ClientError> {
        let answer = self.attempts(|channel, _| {
            Box::pin(async move { AuthClient::new(channel).auth_status(AuthStatusRequest {}).await })
        });
        answer.await.map_err(ClientError::of_read)
    }

    /// The names of all users.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn users(&self) -> Result<Vec<String>, ClientError> {
        let answer = self.attempts(|channel, _| {
            Box::pin(async move { AuthClient::new(channel).user_list(AuthUserListRequest {}).await })
        });
        Ok(answer.await.map_err(ClientError::of_read)?.users)
    }

    /// The roles of a user.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the user does not exist.
    pub async fn roles_of(&self, user: &str) -> Result<Vec<String>, ClientError> {
        let answer = self.attempts(|channel, _| {
            let request = AuthUserGetRequest { name: user.into() };
            Box::pin(async move { AuthClient::new(channel).user_get(request).await })
        });
        Ok(answer.await.map_err(ClientError::of_read)?.roles)
    }

    /// The names of all roles.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn roles(&self) -> Result<Vec<String>, ClientError> {
        let answer = self.attempts(|channel, _| {
            Box::pin(async move { AuthClient::new(channel).role_list(AuthRoleListRequest {}).await })
        });
        Ok(answer.await.map_err(ClientError::of_read)?.roles)
    }

    /// The permissions of a role.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the role does not exist.
    pub async fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, ClientError> {
        let answer = self.attempts(|channel, _| {
            let request = AuthRoleGetRequest { role: role.into() };
            Box::pin(async move { AuthClient::new(channel).role_get(request).await })
        });
        Ok(answer.await.map_err(ClientError::of_read)?.perm)
    }
}

fn with_token(channel: Channel, login: &Arc<Login>) -> Channel {
    let login = login.clone();
    Channel::new(channel.map_request(move |mut request: http::Request<_>| {
        if let Some(token) = login.token() {
            request.headers_mut().insert(USER_TOKEN, token);
        }
        request
    }))
}
