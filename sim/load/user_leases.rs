//! Load: a user puts keys under its leases, and another user, who has no permission for those keys, tries to use the
//! leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::etcdserverpb::PutRequest;
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::CLIENT_TIMEOUT;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::Run;

/// Each may read and write the keys that begin with its name.
const USERS: [&str; 2] = ["owner", "stranger"];
const ROUNDS_MAX: u64 = 4;

/// Whether the users were added.
#[derive(Default)]
pub struct UserLeases(AtomicBool);

#[async_trait(?Send)]
impl Load for UserLeases {
    async fn prepare(self: Arc<Self>, run: &Run) {
        // The quota's oracle does not count these keys.
        if run.cluster.plan.users > 0 && run.cluster.plan.keys_quota.is_none() {
            let (client, node) = run.client(RECOVERY_MAX);
            let added = node.spawn(async move { add(&client).await }).await;
            self.0.store(matches!(added, Ok(Ok(()))), Ordering::Relaxed);
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !self.0.load(Ordering::Relaxed) || !Users::is_enabled(run) {
            return;
        }
        let (io, node) = run.cluster.world.host().boot();
        let [owner, stranger] =
            USERS.map(|name| Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT).as_user(name, name));
        let (watch, mut rng) = (run.cluster.watch.clone(), run.rng("user leases"));
        run.background.start(&node, move |goes_on| async move {
            for number in (0..ROUNDS_MAX).take_while(|_| goes_on()) {
                let wrong = match round(&owner, &stranger, number, rng.range(0, 3)).await {
                    Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied))) => Some("was refused its own lease"),
                    outcome => outcome.ok().flatten(),
                };
                if let Some(what) = wrong {
                    watch.violations.add("users do what they may", format!("a user {what}"));
                }
                owner.pause(Duration::from_millis(rng.range(1, 3_000))).await;
            }
        });
    }
}

async fn add(client: &Client) -> Result<(), ClientError> {
    for name in USERS {
        add_limited(client, name, [(name.into(), Type::Readwrite)]).await?;
    }
    Ok(())
}

/// Tests one lease. Returns the forbidden action that the stranger succeeded in, if any. Errors are from the owner's
/// requests.
async fn round(
    owner: &Client,
    stranger: &Client,
    number: u64,
    attempt: u64,
) -> Result<Option<&'static str>, ClientError> {
    let (lease, _) = owner.grant_lease(None, Duration::from_secs(5)).await?;
    let put = |user| PutRequest { key: format!("{user} {number}").into(), lease: lease.0, ..PutRequest::default() };
    owner.put_request(put(USERS[0])).await?;
    // The lease has that key for as long as it exists.
    let wrong = match attempt {
        0 => stranger.revoke_lease(lease).await.ok().map(|_| "revoked a lease with another's key"),
        1 => stranger.put_request(put(USERS[1])).await.ok().map(|_| "attached a key to a lease with another's key"),
        _ => stranger.lease(lease, true).await.ok().flatten().map(|_| "was told the keys of another's lease"),
    };
    if wrong.is_none() {
        owner.lease(lease, true).await?;
        owner.revoke_lease(lease).await?;
    }
    Ok(wrong)
}
