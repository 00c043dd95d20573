//! Deadlines that are set in the first moment after an outage, when calendar time is still behind.

use cairn::testing::simulate_with;
use cairn_model::proto::v1::CreateToken;
use cairn_model::proto::v1::change_access::Change;
use futures_util::future::join_all;

use super::seconds;

#[test]
fn a_token_does_not_expire_within_the_outage_before_it() {
    simulate_with(
        0..6,
        |node| node,
        |sim| {
            sim.clone().run(|client| async move {
                let expiry = async || {
                    let create = Change::CreateToken(CreateToken { ttl_ms: 60_000, ..CreateToken::default() });
                    client.change_access(create).await.unwrap().token.unwrap().expires_ms
                };
                sim.sleep(seconds(5)).await;
                let before = expiry().await;
                (0..3).for_each(|member| sim.kill_member(member));
                // The outage is much longer than the simulated wall clocks are apart.
                sim.sleep(seconds(10_000)).await;
                sim.restart_members();
                // One of these arrives between the election and the correction.
                let staggered = async |step: u32| {
                    sim.sleep(seconds(5) * step / 200).await;
                    expiry().await
                };
                let after = join_all((0..200).map(staggered)).await.into_iter().min().unwrap();
                assert!(after - before > 9_000_000, "{before}, {after}");
            })
        },
    );
}
