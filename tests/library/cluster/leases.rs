//! Renewals that the leader acknowledges without a write, in virtual time.

use std::time::Duration;

use cairn::client::Client;
use cairn::ids::LeaseId;
use cairn::testing::{Simulation, simulate_with};

use super::seconds;

const TTL: Duration = seconds(40);

/// Runs a test right after the last of many renewals, which has used most of the reserve.
fn after_renewals<F: Future<Output = ()> + Send + 'static>(test: fn(Simulation, Client, LeaseId) -> F) {
    simulate_with(
        0..2,
        |node| node,
        move |sim| {
            sim.clone().run(move |client| async move {
                let (lease, _) = client.grant_lease(None, TTL).await.unwrap();
                let before = client.status().await.unwrap().commit_index;
                for _ in 0..100 {
                    sim.sleep(seconds(1) / 4).await;
                    assert_eq!(client.keep_lease_alive(lease).await, Ok(TTL));
                }
                let written = client.status().await.unwrap().commit_index - before;
                assert!(written < 25, "{written} entries");
                test(sim, client, lease).await;
            })
        },
    );
}

/// The whole seconds until a lease is gone, with a leadership transfer at those that `transfers` names.
async fn lasts(sim: &Simulation, client: &Client, lease: LeaseId, transfers: fn(u64) -> bool) -> u64 {
    let began = sim.elapsed();
    for second in 0..200 {
        if transfers(second) {
            client.transfer_leader(None).await.unwrap();
        }
        if client.leases().await.unwrap() != [lease] {
            break;
        }
        sim.sleep(seconds(1)).await;
    }
    (sim.elapsed() - began).as_secs()
}

#[test]
fn an_abandoned_lease_ends_on_time() {
    after_renewals(|sim, client, lease| async move {
        assert_eq!(client.lease(lease, false).await.unwrap().unwrap().ttl, 39);
        let lasted = lasts(&sim, &client, lease, |_| false).await;
        assert!((39..=41).contains(&lasted), "{lasted}");
    });
}

#[test]
fn a_new_leader_keeps_it_until_the_end_of_its_reserve() {
    after_renewals(|sim, client, lease| async move {
        let lasted = lasts(&sim, &client, lease, |second| second == 1).await;
        assert!((40..=47).contains(&lasted), "{lasted}");
    });
}

#[test]
fn it_ends_under_repeated_elections() {
    after_renewals(|sim, client, lease| async move {
        let lasted = lasts(&sim, &client, lease, |second| second % 4 == 1).await;
        assert!((40..75).contains(&lasted), "{lasted}");
    });
}

#[test]
fn a_leader_without_a_quorum_acknowledges_no_renewal() {
    after_renewals(|sim, client, lease| async move {
        (0..3).for_each(|member| sim.isolate_member(member));
        assert!(client.keep_lease_alive(lease).await.is_err());
    });
}
