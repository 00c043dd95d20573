//! Client calls for alarms, defragmentation, and the maintenance of a server's backups.

use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::proto::etcdserverpb::alarm_request::AlarmAction;
use cairn_model::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmRequest, DefragmentRequest, StatusRequest};
use cairn_model::proto::v1;
use tonic::{Request, Status};

use super::outage::Outage;
use super::{Client, ClientError, Failure, failure};

const BROKEN_CALL_PAUSE: Duration = Duration::from_millis(500);

impl Client {
    /// Lists the active alarms.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn alarms(&self) -> Result<Vec<AlarmMember>, ClientError> {
        self.alarm(AlarmRequest::default()).await.map_err(ClientError::of_read)
    }

    /// Disarms an alarm, and returns whether it was active. Idempotent.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn disarm(&self, alarm: AlarmMember) -> Result<bool, ClientError> {
        let AlarmMember { member_id, alarm } = alarm;
        let disarmed = self.alarm(AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm }).await?;
        Ok(!disarmed.is_empty())
    }

    /// Asks a server to maintain the repository of its scheduled backups. A repeated request has no second effect. Returns
    /// the server's schedule, which names the request as finished once it is. A call that breaks is repeated until the
    /// client's timeout.
    #[doc(hidden)]
    pub async fn maintain_backups(
        &self,
        member: &v1::Member,
        request: v1::MaintainBackups,
    ) -> Result<Option<v1::BackupSchedule>, ClientError> {
        let address: Address = member.address.parse().map_err(|error| ClientError::Invalid(format!("{error}")))?;
        let mut operator = v1::operator_client::OperatorClient::new(self.signed(self.io.network.connect(&address)));
        let deadline = self.io.clock.now() + self.timeout;
        loop {
            let answer = self.io.clock.deadline(deadline, operator.maintain(request)).await;
            let answer =
                answer.map_err(|_| ClientError::Unavailable(format!("no answer within {:?}", self.timeout)))?;
            match answer.map_err(failure) {
                Ok(reply) => return Ok(reply.into_inner().schedule),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::NotDone(why) | Failure::Unknown(why)) => {
                    // The request's id makes it safe to repeat.
                    if self.io.clock.now() + BROKEN_CALL_PAUSE >= deadline {
                        return Err(ClientError::Unavailable(why));
                    }
                    self.io.clock.sleep(BROKEN_CALL_PAUSE).await;
                }
            }
        }
    }

    /// Rewrites a member's database file to return free space, while the member keeps serving. Returns the file's size
    /// in bytes before and after. The call has no timeout, and dropping it does not stop the member's work.
    ///
    /// # Errors
    /// See [`ClientError`]. `Unavailable` if the member lacks space for a second file, or is already defragmenting.
    pub async fn defragment(&self, member: &v1::Member) -> Result<(u64, u64), ClientError> {
        let address: Address = member.address.parse().map_err(|error| ClientError::Invalid(format!("{error}")))?;
        let mut maintenance = MaintenanceClient::new(self.signed(self.io.network.connect(&address)));
        let refused = |status: Status| {
            self.note_outage(Outage::of(&status));
            match failure(status) {
                Failure::Final(error) => error,
                Failure::NotDone(why) | Failure::Unknown(why) => ClientError::Unavailable(why),
            }
        };
        let before = maintenance.status(StatusRequest {}).await.map_err(refused)?.into_inner();
        if before.header.is_none_or(|header| header.member_id != member.id) {
            return Err(ClientError::Unavailable(format!("the node at {address} is not member {}", member.id)));
        }
        maintenance.defragment(DefragmentRequest {}).await.map_err(refused)?;
        let after = maintenance.status(StatusRequest {}).await.map_err(refused)?.into_inner();
        Ok((before.db_size.cast_unsigned(), after.db_size.cast_unsigned()))
    }

    async fn alarm(&self, request: AlarmRequest) -> Result<Vec<AlarmMember>, ClientError> {
        let reply = self
            .attempts(|channel, deadline| {
                let mut request = Request::new(request);
                request.set_timeout(deadline.since(self.io.clock.now()));
                Box::pin(async move { MaintenanceClient::new(channel).alarm(request).await })
            })
            .await?;
        Ok(reply.alarms)
    }
}
