//! Load: read-only clients, each pinned to one member, to expose stale reads.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::RngStream;
use cairn_sdk::client::Client;

use super::Load;
use super::keys::{Ask, Notes};
use super::protocol::Protocol;
use crate::record::history::Op;
use crate::run::Run;

/// A reader's timeout. It is short because the next read may be the one that exposes a bug.
pub const READER_TIMEOUT: Duration = Duration::from_millis(400);
/// The first reader's client number in histories.
pub const FIRST_READER: u64 = 201;

/// The clients.
pub struct Readers;

impl Load for Readers {
    fn start(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        for number in 0..plan.nodes * plan.readers {
            let (io, node) = run.caller();
            let at: Vec<Address> = run.cluster.members[number % plan.nodes].addresses().collect();
            let protocol = Protocol::Cairn(Client::new(io, &at, READER_TIMEOUT));
            let (rng, notes) = (run.rng(&format!("reader {number}")), run.notes(FIRST_READER + number as u64));
            let what = (plan.keys, plan.readers_pause);
            run.background.start(&node, move |goes_on| async move {
                read(&protocol, what, rng, &*goes_on, notes).await;
            });
        }
    }
}

/// Reads until `goes_on` returns false. Meant for a client that is pinned to one member and has a short timeout. A
/// client that also wrote would block on its write just when a deposed leader may still believe that it leads.
pub async fn read(
    protocol: &Protocol,
    (keys, pause): (u64, Duration),
    mut rng: RngStream,
    goes_on: &(dyn Fn() -> bool + Sync),
    notes: Notes,
) {
    for turn in (0..).take_while(|_| goes_on()) {
        protocol.pause(Duration::from_millis(rng.range(1, pause.as_millis() as u64))).await;
        let key = rng.range(0, keys);
        let ask = match rng.chance(150) {
            true if turn % 2 == 0 => Ask::Look { keys, key, expected: 0 },
            true => Ask::All(keys),
            false => Ask::One(key, Op::Get),
        };
        notes.perform(protocol, ask).await;
    }
}
