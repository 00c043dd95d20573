//! Workers' credentials: how an operator hands out join tokens, and revokes what they were exchanged for.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::io::Io;
use cairn_model::limits::JOIN_TOKEN_TTL_MAX;
use cairn_model::proto::v1::CreateToken;
use cairn_model::proto::v1::change_access::Change;

use super::{Cluster, wait};
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::teams;
use crate::plan::fault::Place;

impl Cluster {
    /// Gives a node the token in its file.
    pub(super) fn admit(&self, place: Place, io: Io) -> Io {
        match self.join_tokens.lock().unwrap().get(&place) {
            Some(token) => io.with_tokens(token.parse().expect("the cluster has made it")),
            None => self.plan.admit(io),
        }
    }

    pub(super) fn wants_certificate(&self, place: Place) -> bool {
        self.join_tokens.lock().unwrap().get(&place).is_some_and(|token| token.contains('~'))
    }

    /// Restarts a worker with a new join token, if the cluster can make one.
    pub(crate) async fn enrol(self: &Arc<Self>, place: Place) {
        let certifies = self.plan.old == 0 && self.world.rng.stream(&format!("certificate of {place}")).chance(600);
        let create = CreateToken { ttl_ms: JOIN_TOKEN_TTL_MAX.as_millis() as u64, certifies, ..CreateToken::default() };
        let Ok(created) = self.operator.change_access(Change::CreateToken(create)).await else { return };
        self.join_tokens.lock().unwrap().insert(place, created.secret);
        let member = &self.members[place];
        if member.host.is_up() {
            self.stop(place, true).await;
            member.host.down(Down::Kill);
            *member.inside.lock().unwrap() = None;
            self.boot(place);
            wait(RECOVERY_MAX, || member.inside.lock().unwrap().is_some() || !member.host.is_up()).await;
        }
    }

    /// Revokes a worker's credential, if it has one, and enrols it after `span`.
    pub(super) async fn revoke(self: &Arc<Self>, place: Place, span: Duration) {
        let Some(id) = self.members[place].id() else { return };
        let revoked = self.operator.change_access(Change::RevokeWorker(id.0)).await.map(drop);
        self.world.trace.event(format_args!("revoke worker {id}: {revoked:?}"));
        let before = teams::revoked_lease(&self.operator, id).await;
        sleep(span).await;
        if let Some(before) = before.filter(|_| revoked.is_ok()) {
            teams::check_revoked(&self.operator, id, before, &self.watch.violations).await;
        }
        self.enrol(place).await;
    }

    /// Enrols the workers that are still revoked.
    ///
    /// # Errors
    /// One stays revoked, or does not start.
    pub(crate) async fn finish_enrolment(self: &Arc<Self>) -> Result<(), String> {
        let patience = Patience::begin(RECOVERY_MAX * 2);
        let places: Vec<Place> = self.join_tokens.lock().unwrap().keys().copied().collect();
        for place in places {
            let member = &self.members[place];
            let is_leaving = || self.condemned().iter().any(|it| it.place == place && Some(it.id) == member.id());
            // A replacement joins only after the lost worker's removal, which comes later.
            // A host that was removed is never booted again, even with a new disk.
            while !is_leaving() && !member.is_removed() && !member.waiting.load(Ordering::Relaxed) {
                self.boot(place);
                let listed = self.operator.list_tokens().await.map(|listed| listed.workers);
                let own = listed.iter().flatten().find(|worker| Some(worker.worker) == member.id().map(|id| id.0));
                match own.map(|worker| worker.is_revoked) {
                    Some(true) => self.enrol(place).await,
                    _ if self.wants_certificate(place) && !self.serves(place).await => {}
                    _ if listed.is_ok() && member.host.is_up() => break,
                    _ => {}
                }
                patience.pause(&format!("the worker at place {place} gets no credential or certificate")).await?;
            }
        }
        Ok(())
    }
}
