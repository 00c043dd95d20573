//! A node's self-monitoring: its traffic, round-trip times to peers, and the reachability of its advertised address.

use std::sync::Arc;

use cairn_metrics::Metrics;
use cairn_metrics::logs::LogExporter;
use cairn_metrics::tracer::Tracer;
use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::io::FORWARDED;
use cairn_model::io::{Channel, ChannelError, Io, TaskHandle};
use cairn_model::limits::{CERTIFICATE_WARNING, NO_LEADER_PATIENCE, SAMPLE_PERIOD};
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::{StatusRequest, Worker};
use cairn_raft::log::Identity;
use cairn_server::Server;
use cairn_worker::shipper::Shipper;
use cairn_worker::{Outputs, WorkerConfig};
use futures_util::future::join_all;
use tonic::Request;

use crate::Node;
use crate::api::round_trip;

/// Samples traffic and round-trip times until the member stops.
pub(crate) async fn sample(server: Arc<Server>) {
    let (clock, metrics) = (&server.io.clock, &server.metrics);
    let period = SAMPLE_PERIOD.as_millis() as u64;
    let mut began = clock.now();
    let mut warned = None;
    loop {
        warn_of_expiry(&server.io, &mut warned);
        // Align to multiples of the period, so that all members' samples can be summed. Wait at least half a period.
        let wait = period * 3 / 2 - (clock.wall().0 + period / 2) % period;
        clock.sleep(std::time::Duration::from_millis(wait)).await;
        let now = clock.now();
        metrics.history.sample(clock.wall(), now.since(std::mem::replace(&mut began, now)));
        let status = server.raft.status();
        let others: Vec<NodeId> =
            status.voters.iter().chain(&status.learners).copied().filter(|id| *id != status.id).collect();
        let times = join_all(others.iter().map(|id| round_trip(&server, *id))).await;
        metrics.peers.forget_unused();
        metrics.round_trips.clear();
        for (id, seconds) in others.iter().zip(times) {
            metrics.round_trips.get_or_create(&[("peer", id.to_string())]).set(seconds.unwrap_or(f64::INFINITY));
        }
    }
}

/// Watches the certificate of a worker-only node, which takes no samples.
pub(crate) async fn watch_certificate(io: Io) {
    let mut warned = None;
    loop {
        warn_of_expiry(&io, &mut warned);
        io.clock.sleep(SAMPLE_PERIOD).await;
    }
}

/// Logs once a day that the certificate expires soon. `warned` has the days that were left at the last warning.
fn warn_of_expiry(io: &Io, warned: &mut Option<i64>) {
    let left = io.certificate_seconds().filter(|seconds| *seconds < CERTIFICATE_WARNING.as_secs().cast_signed());
    let days = left.map(|seconds| seconds.div_euclid(86_400));
    let certificate = || Some(io.network.expiring_certificate()).filter(|other| !other.is_empty());
    match days.filter(|_| std::mem::replace(warned, days) != days) {
        Some(days_left) if let Some(certificate) = certificate() => {
            tracing::warn!(days_left, certificate, "a certificate that this member relies on expires; replace it")
        }
        Some(..0) => {
            tracing::error!("this member's certificate has expired: new connections fail; replace its files")
        }
        Some(days_left) => tracing::warn!(days_left, "this member's certificate expires soon; replace its files"),
        None => {}
    }
}

/// Starts recording and exporting spans, if a collector is configured.
pub(crate) fn trace(
    io: &Io,
    collector: Option<Channel>,
    ratio: f64,
    identity: Identity,
    metrics: &Metrics,
) -> Option<(Arc<Tracer>, TaskHandle)> {
    let tracer = Tracer::new(io, collector?, ratio, identity.cluster, identity.id, metrics.spans_dropped.clone());
    let _ = metrics.tracer.set(tracer.clone());
    Some((tracer.clone(), io.spawn.spawn("spans", Box::pin(tracer.run()))))
}

/// Starts sending the output of tasks, if the node runs any and a collector is configured.
pub(crate) fn ship_logs(
    io: &Io,
    collector: Option<Channel>,
    (outputs, config): (Option<Outputs>, &WorkerConfig),
    identity: Identity,
    metrics: &Arc<Metrics>,
) -> Option<(Arc<Shipper>, TaskHandle)> {
    let worker = Worker { features: config.features.clone(), ..Worker::default() };
    let exporter = LogExporter::new(io, collector?, identity.cluster, identity.id, cairn_jobs::worker::name(&worker));
    let shipper = Shipper::new(io, outputs?, identity.cluster, exporter, metrics.clone())?;
    Some((shipper.clone(), io.spawn.spawn("logs", Box::pin(shipper.run()))))
}

impl Node {
    /// Calls this node at its advertised address. A failure is only a warning: behind NAT, the address may work only
    /// for other nodes.
    #[doc(hidden)]
    pub fn check_advertised(&self) -> TaskHandle {
        let (io, address, identity) = (self.io.clone(), self.advertised.clone(), self.identity);
        let remote = if let crate::Life::Worker(remote) = &self.life { Some(remote.clone()) } else { None };
        let check = async move {
            let mut request = Request::new(StatusRequest { servers_only: true });
            request.metadata_mut().insert(FORWARDED, "1".parse().expect("plain text"));
            let mut client = ClusterClient::new(match remote {
                Some(remote) => remote.connect_to_self(&address).await,
                None => io.connect_to_self(&address),
            });
            let why = match io.clock.timeout(NO_LEADER_PATIENCE, client.status(request)).await {
                Ok(Ok(reply)) => match (ClusterId(reply.get_ref().cluster_id), NodeId(reply.get_ref().id)) {
                    found if found == (identity.cluster, identity.id) => return,
                    (cluster, id) => format!("member {id} of cluster {} answers there", cluster.hex()),
                },
                Ok(Err(status)) => ChannelError::explain(&status),
                Err(_) => format!("no answer within {NO_LEADER_PATIENCE:?}"),
            };
            tracing::warn!(%address, why, "this node does not reach itself at its advertised address; check --advertise");
        };
        self.io.spawn.spawn("advertised address", Box::pin(check))
    }
}
