//! What services need for access outside the log: a check on the newest state, an audit record, and a way to a worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::{AuthReject, Reject};
use cairn_model::headers;
use cairn_model::ids::{Address, NodeId};
use cairn_model::io::certificates::Certificates;
use cairn_model::io::{CREDENTIAL_INVALID, Channel, bearer, presenting};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AuditRecord, Head, SetCredentialKey};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::Monotonic;
use cairn_state::command::Checked;
use cairn_state::table::View;
use cairn_state::{command, credential, format, member};
use tonic::Status;

use crate::{Caller, ReadOptions, Server, internal};

/// How long a repeated access, such as each key at a console, counts as the one that was recorded.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);
/// Accesses that are remembered for that. Others are recorded each time.
const REPEATS_MAX: usize = 1_024;

/// When each repeatable access was recorded, by its user, action and target.
pub(crate) type Recorded = Mutex<BTreeMap<[String; 4], Monotonic>>;

impl Server {
    /// Runs a check of permissions on a state that has every change before now.
    pub async fn authorize<T>(
        &self,
        deadline: Monotonic,
        check: impl FnOnce(&Head, &View) -> Result<T, NoAnswer>,
    ) -> Result<T, Status> {
        let (head, rows) = self.view(ReadOptions::linearizable(deadline)).await?;
        check(&head, &rows).map_err(|why| match why {
            NoAnswer::Rejected(Reject::Auth(AuthReject::TokenInvalid)) => Status::unauthenticated(CREDENTIAL_INVALID),
            NoAnswer::Rejected(reject @ Reject::Auth(_)) => Status::permission_denied(reject.to_string()),
            NoAnswer::Rejected(reject) => Status::not_found(reject.to_string()),
            NoAnswer::Fault(fault) => internal(fault),
            NoAnswer::Overtaken => Status::unavailable("the state has changed; ask again"),
        })
    }

    /// Commits an audit record. The access must not begin unless this succeeds.
    pub async fn audit(&self, caller: &Caller, record: AuditRecord, deadline: Monotonic) -> Result<(), Status> {
        if self.reader.shared_view().map_err(internal)?.0.format < format::ACCESS {
            return Ok(());
        }
        self.execute_own(Kind::RecordAudit(AuditRecord { user: caller.label(), ..record }), deadline).await
    }

    /// The same for an access that takes many calls: it is recorded once in `REPEAT_WINDOW`.
    pub async fn audit_once(&self, caller: &Caller, record: AuditRecord, deadline: Monotonic) -> Result<(), Status> {
        let key = [caller.label(), record.action.clone(), record.target.clone(), record.detail.clone()];
        let lock = || self.recorded.lock().expect("no code panics while it holds the accesses");
        let now = self.io.clock.now();
        lock().retain(|_, at| now.since(*at) < REPEAT_WINDOW);
        if !lock().contains_key(&key) {
            self.audit(caller, record, deadline).await?;
            let mut recorded = lock();
            if recorded.len() < REPEATS_MAX {
                recorded.insert(key, now);
            }
        }
        Ok(())
    }

    /// The command that gives the state a key for credentials, unless it has one by then.
    pub fn draw_credential_key(&self) -> Kind {
        Kind::SetCredentialKey(SetCredentialKey { key: self.draw::<{ credential::KEY_BYTES }>().to_vec().into() })
    }

    /// Generates and commits the key that signs credentials, unless the cluster already has one.
    pub async fn ensure_credential_key(&self, deadline: Monotonic) -> Result<(), Status> {
        let has_key = !self.reader.shared_view().map_err(internal)?.0.credential_key.is_empty();
        if has_key { Ok(()) } else { self.execute_own(self.draw_credential_key(), deadline).await }
    }

    /// Executes a command that prepares a caller's request. If it fails, that request is certainly not done.
    async fn execute_own(&self, kind: Kind, deadline: Monotonic) -> Result<(), Status> {
        let command =
            Checked::new(command::plain(ROOT, kind)).map_err(|it| Status::invalid_argument(it.to_string()))?;
        self.execute(command, deadline).await.map(drop).map_err(|status| match status.code() {
            tonic::Code::Aborted => crate::forward::not_done(tonic::Code::Unavailable, status.message().into()),
            _ => status,
        })
    }

    /// This server's TLS configuration.
    pub fn certificates(&self) -> Result<Arc<dyn Certificates>, Status> {
        self.io.network.certificates().ok_or_else(|| {
            Status::failed_precondition("this cluster does not use TLS, so its workers need no certificates")
        })
    }

    /// This server's TLS configuration, and the seed of the workers' CA.
    pub fn worker_authority(&self) -> Result<(Arc<dyn Certificates>, [u8; 32]), Status> {
        let seed = credential::authority_seed(&self.reader.shared_view().map_err(internal)?.0);
        let missing = || {
            Status::failed_precondition("the workers have no CA yet; first: cairn token create --worker --certificate")
        };
        Ok((self.certificates()?, seed.ok_or_else(missing)?))
    }

    /// A channel to a node that runs tasks, with its address. A worker with a credential gets the token that is for it
    /// alone, and never the cluster's.
    pub fn worker_channel(&self, id: NodeId) -> Result<Option<(Address, Channel)>, Status> {
        let (head, rows) = self.reader.view().map_err(internal)?;
        let Some(member) = member::find(&rows, id).map_err(internal)? else { return Ok(None) };
        let Ok(address) = member.address.parse() else { return Ok(None) };
        let channel = if member.is_certified {
            let (tls, seed) = self.worker_authority()?;
            tls.connect_worker(&address, id, &tls.worker_authority(&seed).map_err(internal)?)
        } else {
            self.io.network.connect(&address)
        };
        let channel = headers::within(self.identity.cluster, channel);
        let token = || bearer(&credential::of_worker(&head, &member)?.incoming);
        Ok(Some((address, if member.credential == 0 { channel } else { presenting(channel, token()) })))
    }
}
