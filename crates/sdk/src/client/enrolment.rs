//! Client calls about workers whose certificates the cluster issues.

use cairn_model::proto::v1::enrolment_client::EnrolmentClient;
use cairn_model::proto::v1::{AuthoritiesReply, AuthoritiesRequest, CertifyRequest, ProbeWorkerRequest, StatusReply};

use super::{Client, ClientError};

impl Client {
    /// The certificates of the servers' CAs and of the workers'.
    #[doc(hidden)]
    pub async fn authorities(&self) -> Result<AuthoritiesReply, ClientError> {
        self.attempts(|channel, _| {
            Box::pin(async move { EnrolmentClient::new(channel).authorities(AuthoritiesRequest {}).await })
        })
        .await
        .map_err(ClientError::of_read)
    }

    /// A certificate for the worker whose credential this client has.
    #[doc(hidden)]
    pub async fn certify(&self, public_key: Vec<u8>) -> Result<String, ClientError> {
        let reply = self.attempts(|channel, _| {
            let request = CertifyRequest { public_key: public_key.clone().into() };
            Box::pin(async move { EnrolmentClient::new(channel).certify(request).await })
        });
        Ok(reply.await.map_err(ClientError::of_read)?.certificate)
    }

    /// Has a server ask a worker whether it is serving, and for its status.
    pub(super) async fn probe_through_server(&self, id: u64) -> Result<(bool, StatusReply), String> {
        let reply = self.attempts(|channel, _| {
            Box::pin(async move { EnrolmentClient::new(channel).probe(ProbeWorkerRequest { id }).await })
        });
        let reply = reply.await.map_err(|error| error.to_string())?;
        Ok((reply.is_serving, reply.status.ok_or(reply.failure)?))
    }
}
