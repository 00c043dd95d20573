//! A follower that hears its leader, and whose answers are lost.

use std::time::Duration;

use cairn_model::headers::REQUIRES_LEADER;
use cairn_model::proto::etcdserverpb::WatchRequest;
use cairn_model::proto::etcdserverpb::watch_client::WatchClient;
use cairn_model::proto::health::HealthCheckRequest;
use cairn_model::proto::health::health_check_response::ServingStatus;
use cairn_model::proto::health::health_client::HealthClient;
use futures_util::stream;
use tonic::Request;

use super::simulate;
use crate::host::timer::timeout;

#[test]
fn it_stops_serving_and_ends_the_watches_that_require_a_leader() {
    simulate(0..2, |sim| async move {
        sim.wait(2).await;
        let (leader, follower) = (sim.0.members[0].clone(), sim.0.members[2].clone());
        let (io, node) = sim.0.world.host().boot();
        let test = node.spawn(async move {
            let channel = io.network.connect(&follower.address(0));
            let status = async || {
                let answer = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await;
                answer.unwrap().get_ref().status()
            };
            let mut request = Request::new(stream::pending::<WatchRequest>());
            request.metadata_mut().insert(REQUIRES_LEADER, "true".parse().unwrap());
            let mut watch = WatchClient::new(channel.clone()).watch(request).await.unwrap().into_inner();
            assert!(timeout(Duration::from_secs(20), watch.message()).await.is_err());
            assert_eq!(status().await, ServingStatus::Serving);

            sim.0.world.network.set_cut(follower.id, leader.id, true);
            let ended = timeout(Duration::from_secs(7), watch.message()).await.unwrap();
            assert_eq!(ended.unwrap_err().message(), "etcdserver: no leader");
            assert_eq!(status().await, ServingStatus::NotServing);

            sim.heal();
            sim.wait(4).await;
            assert_eq!(status().await, ServingStatus::Serving);
        });
        test.await.unwrap();
    });
}
