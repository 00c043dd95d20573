//! How soon a restarted member counts again, in virtual time.

use cairn::testing::Test;

use super::seconds;

#[test]
fn a_member_that_was_down_for_long_is_reached_as_soon_as_it_is_back() {
    Test::new().members(3, |node| node).seeds(6).run(async |sim| {
        sim.member(1).kill();
        // The pauses between the leader's attempts to connect reach their maximum.
        sim.sleep(seconds(10)).await;
        sim.member(1).start();
        sim.sleep(seconds(1) / 2).await;
        sim.member(2).kill();

        let began = sim.elapsed();
        sim.client().put("key", "value", None).await.unwrap();
        assert!(sim.elapsed() - began < seconds(1) / 2, "the put took {:?}", sim.elapsed() - began);
    });
}
