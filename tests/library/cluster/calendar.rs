//! Deadlines that are set in the first moment after an outage, when calendar time is still behind.

use cairn::testing::simulate_with;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{CreateToken, Resources, SubmitWith, TaskSpec};
use cairn_sdk::client::Client;
use futures_util::future::join_all;

use super::seconds;

#[test]
fn a_token_does_not_expire_within_the_outage_before_it() {
    check_after_outage(|client, _| async move {
        let create = Change::CreateToken(CreateToken { ttl_ms: 60_000, ..CreateToken::default() });
        client.change_access(create).await.unwrap().token.unwrap().expires_ms
    });
}

#[test]
fn an_idempotency_key_does_not_age_by_the_outage_before_it() {
    check_after_outage(|client, number| async move {
        let (command, features) = (vec!["true".into()], vec!["absent".into()]);
        let spec = Some(TaskSpec { command, features, resources: Some(Resources::default()), ..TaskSpec::default() });
        let submitted =
            client.submit_with(SubmitWith { spec, once: number.to_string(), ..SubmitWith::default() }).await;
        client.get_task(By::Id(submitted.unwrap().id)).await.unwrap().found.unwrap().submitted_at_ms
    });
}

/// `stamp` sends the command with this number, and returns the calendar time that it was given.
fn check_after_outage<F: Future<Output = u64> + Send + 'static>(stamp: fn(Client, u32) -> F) {
    simulate_with(
        0..6,
        |node| node,
        move |sim| {
            sim.clone().run(move |client| async move {
                sim.sleep(seconds(5)).await;
                let before = stamp(client.clone(), 0).await;
                (0..3).for_each(|member| sim.kill_member(member));
                // The outage is much longer than the simulated wall clocks are apart.
                sim.sleep(seconds(10_000)).await;
                sim.restart_members();
                // One of these arrives between the election and the correction.
                let staggered = async |step: u32| {
                    sim.sleep(seconds(5) * step / 200).await;
                    stamp(client.clone(), step).await
                };
                let after = join_all((1..=200).map(staggered)).await.into_iter().min().unwrap();
                assert!(after - before > 9_000_000, "{before}, {after}");
            })
        },
    );
}
