//! The protocol between actor nodes, under random frames.

use cairn::proto::v1::caller_frame::{Kind, Letter, Open, Watch};
use cairn::proto::v1::{ActorTicket, CallerFrame, CallerFrames};
use cairn_sim::host::timer::timeout;
use futures_util::{StreamExt as _, stream};

use super::*;

struct Echo;

impl Actor for Echo {
    type Message = u64;
    type Reply = u64;

    async fn handle(&mut self, number: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
        Ok(number)
    }
}

/// Any frame but the abnormal exit of a link, which may kill.
fn frame(sim: &Simulation) -> CallerFrame {
    let pick = |texts: &[&str]| texts[sim.random(0..texts.len() as u64) as usize].to_owned();
    let address = pick(&["echo@n", "echo@n", "echo/1", "echo@global", "echo@m", "other/1", "", "@", "/", "\0"]);
    let (id, seq) = (sim.random(0..4), [0, 1, 2, u64::MAX][sim.random(0..4) as usize]);
    let (mode, json) = (sim.random(0..4) as i32, pick(&["1", "1", "", "[", "-1"]).into());
    let watch = |address| Watch { id, address, linked_from: String::new(), has_ended: seq == 0, exit: None };
    let kind = match sim.random(0..12) {
        0..3 => Kind::Open(Open { may_decline: false, route: id, address }),
        3 => Kind::Close(id),
        4 | 5 => Kind::Watch(watch(address)),
        6 => Kind::Unwatch(id),
        7 => Kind::Synced(true),
        _ => Kind::Letter(Letter { is_for_any: true, route: id, seq, mode, json, timeout_ms: 0 }),
    };
    CallerFrame { kind: Some(kind) }
}

#[test]
fn frames_in_any_order_harm_no_actor() {
    simulate(0..2, |sim| async move {
        let boot = |system: System| async move {
            system.spawn("echo", Echo)?;
            system.register_kind("echo", |_: Activation| async { Ok(Echo) }).await
        };
        let (node, shared) = (sim.node("n", boot).await, sim.clone());
        let test = node.run(|system| async move {
            let mut answers = 0;
            let ticket = ActorTicket { node: "m".into(), incarnation: u64::MAX, ..ActorTicket::default() };
            for number in 1..=100 {
                let batch = |_| CallerFrames { frames: (0..8).map(|_| frame(&shared)).collect(), ..Default::default() };
                let requests = stream::iter((0..4).map(batch).map(Ok).collect::<Vec<_>>()).chain(stream::pending());
                let mut served = system.serve_frames(&ticket, number, requests.boxed()).unwrap();
                while let Ok(Some(Ok(_))) = timeout(Duration::from_millis(50), served.next()).await {
                    answers += 1;
                }
            }
            assert!(answers >= 100);
            for address in ["echo", "echo/1"] {
                assert_eq!(system.actor::<Echo>(address).unwrap().ask(7).await, Ok(7));
            }
        });
        test.await;
    });
}
