//! The queries about the directory of actors and about tuples.

use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::ids::Index;
use cairn_model::proto::v1::find_tuples::Purpose;
use cairn_model::proto::v1::{self, FindTuples, FindTuplesReply, Head};
use cairn_model::rules::actor::{ActorAddress, DIRECTORY};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::{NoAnswer, prefix_end};
use cairn_state::table::View;
use cairn_state::{actor, tuple};
use tonic::Status;

use crate::query::Query;
use crate::{Answered, Caller, ReadOptions, Server, internal};

/// The pause after a wake-up that brought no match. Under load, a waiting call looks at most this often.
const FUTILE_PAUSE: Duration = Duration::from_millis(5);

impl Server {
    /// Looks for tuples, and waits for a match outside the log if that is asked for.
    pub async fn find_tuples(
        &self,
        options: ReadOptions,
        caller: &Caller,
        mut find: FindTuples,
    ) -> Result<Answered<FindTuplesReply>, Status> {
        let clock = &self.io.clock;
        let until = (clock.now() + Duration::from_millis(find.wait_ms)).min(options.deadline);
        let progress = || {
            let view = self.reader.shared_view().map_err(internal)?;
            Ok::<_, Status>((Index(view.0.applied_index), tuple::counters(&view.0).arrivals))
        };
        let (mut seen, mut arrivals) = progress()?;
        let mut answered = self.read(options, caller, find.clone()).await?;
        loop {
            match &answered.1 {
                Ok(reply) if reply.tuples.is_empty() && find.purpose() != Purpose::Count && clock.now() < until => {
                    find.after = Some(reply.cursor);
                }
                _ => return Ok(answered),
            }
            // A subscriber's page may have ended before the newest tuple.
            let written = tuple::counters(&self.reader.shared_view().map_err(internal)?.0).written;
            if find.purpose() != Purpose::Follow || find.after >= Some(written) {
                let _ = clock.deadline(until, self.raft.wait(|status| (status.applied > seen).then_some(()))).await;
                let before = arrivals;
                (seen, arrivals) = progress()?;
                if arrivals == before {
                    clock.sleep(FUTILE_PAUSE).await;
                    continue;
                }
            }
            answered = self.read(ReadOptions { serializable: true, ..options }, caller, find.clone()).await?;
            if answered.1.as_ref().is_ok_and(|reply| reply.tuples.is_empty()) {
                clock.sleep(FUTILE_PAUSE).await;
            }
        }
    }
}

impl Query for FindTuples {
    type Answer = FindTuplesReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<FindTuplesReply, NoAnswer> {
        tuple::find(head, rows, self, rights)
    }
}

impl Query for v1::ListTupleSpaces {
    type Answer = v1::ListTupleSpacesReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        Ok(tuple::spaces(rows, rights)?)
    }
}

impl Query for v1::LocateActor {
    type Answer = v1::LocateActorReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.read(DIRECTORY.as_bytes(), &prefix_end(DIRECTORY.as_bytes()))?;
        let address = ActorAddress::parse(&self.address, None);
        let address = address.map_err(|why| Reject::Invalid { field: "address".into(), why })?;
        let loads = if self.wants_loads { actor::loads(head, rows, &address)? } else { Vec::new() };
        Ok(v1::LocateActorReply { loads, ..actor::locate(head, rows, &address, self.burst, &self.unreachable)? })
    }
}

impl Query for v1::GetActorTicket {
    type Answer = v1::ActorTicket;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        actor::ticket(head, rows, self, rights)
    }
}
