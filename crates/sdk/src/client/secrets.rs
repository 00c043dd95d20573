//! Client calls for secrets. None returns a value.

use bytes::Bytes;
use cairn_model::proto::v1::change_secret::Verb;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeSecret, CompareSecret, ListSecrets, SecretRow, query_reply, query_request, reply};
use cairn_model::rules::format;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Sets a secret of up to 256 KiB, and returns whether it existed. It needs the permission to deploy in its namespace.
    ///
    /// # Errors
    /// See [`ClientError`]. A server without a sealing key refuses it.
    pub async fn set_secret(&self, name: &str, value: impl Into<Bytes>) -> Result<bool, ClientError> {
        self.change_secret(name, ChangeSecret { value: value.into(), ..ChangeSecret::default() }).await
    }

    /// Deletes a secret.
    ///
    /// # Errors
    /// See [`ClientError`]. Without `force`, it is refused if a job uses the secret.
    pub async fn delete_secret(&self, name: &str, force: bool) -> Result<(), ClientError> {
        self.change_secret(name, ChangeSecret { verb: Verb::Delete.into(), force, ..ChangeSecret::default() })
            .await
            .map(drop)
    }

    /// Seals a secret with the newest key, unless it is set at the same time. Only root may.
    #[doc(hidden)]
    pub async fn reseal_secret(&self, name: &str) -> Result<(), ClientError> {
        self.change_secret(name, ChangeSecret { verb: Verb::Reseal.into(), ..ChangeSecret::default() }).await.map(drop)
    }

    /// Lists the secrets of this client's [namespace](Self::in_namespace), or else of `default`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_secrets(&self) -> Result<Vec<SecretRow>, ClientError> {
        if self.is_before(format::SECRETS).await? {
            return Ok(Vec::new());
        }
        match self
            .query(query_request::Kind::ListSecrets(ListSecrets { namespace: self.namespace.to_string() }))
            .await?
        {
            query_reply::Kind::ListSecrets(reply) => Ok(reply.secrets),
            other => Err(unexpected(&other)),
        }
    }

    /// Whether a secret has this value. It needs the permission to deploy.
    #[doc(hidden)]
    pub async fn is_secret(&self, name: &str, value: Bytes) -> Result<bool, ClientError> {
        match self
            .query(query_request::Kind::CompareSecret(CompareSecret { name: self.qualified(name), value }))
            .await?
        {
            query_reply::Kind::CompareSecret(reply) => Ok(reply.is_equal),
            other => Err(unexpected(&other)),
        }
    }

    async fn change_secret(&self, name: &str, change: ChangeSecret) -> Result<bool, ClientError> {
        self.check_format(format::SECRETS).await?;
        let change = ChangeSecret { name: self.qualified(name), ..change };
        match self.execute(Kind::ChangeSecret(change)).await? {
            reply::Kind::ChangeSecret(reply) => Ok(reply.existed),
            other => Err(unexpected(&other)),
        }
    }
}
