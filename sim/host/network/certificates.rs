//! Simulated certificates of workers. Nothing is encrypted, but a worker that shows no valid one cannot be called.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cairn_model::error::Fault;
use cairn_model::ids::{Address, NodeId};
use cairn_model::io::certificates::Certificates;
use cairn_model::io::{Channel, ChannelError, Network as _};
use cairn_model::time::WallTime;
use tower::{ServiceExt as _, service_fn};

use super::port::Port;

/// The certificate of each listener, by its number. A restart therefore loses it.
pub(super) type Shown = Mutex<BTreeMap<u64, String>>;

fn certificate(worker: NodeId, authority: &str) -> String {
    format!("worker {worker} by {authority}")
}

impl Certificates for Port {
    fn authorities(&self) -> Vec<Vec<u8>> {
        vec![b"the servers' CA".into()]
    }

    fn trust(&self, _: &str) -> Result<(), Fault> {
        Err(Fault::new("simulated servers never change their CA"))
    }

    fn generate_key(&self) -> Result<(Vec<u8>, String), Fault> {
        Ok(Default::default())
    }

    fn show(&self, certificate: &str, _: &str) -> Result<(), Fault> {
        let state = self.network.state.lock().unwrap();
        let own = state.listeners.values().filter(|it| it.host == self.host);
        self.network.shown.lock().unwrap().extend(own.map(|it| (it.number, certificate.into())));
        Ok(())
    }

    fn worker_authority(&self, seed: &[u8; 32]) -> Result<String, Fault> {
        Ok(format!("{:x?}", &seed[..4]))
    }

    fn issue(&self, seed: &[u8; 32], worker: NodeId, _: &[u8], _: WallTime) -> Result<String, Fault> {
        Ok(certificate(worker, &self.worker_authority(seed)?))
    }

    fn connect_worker(&self, address: &Address, worker: NodeId, authority: &str) -> Channel {
        let (network, channel, address) = (self.network.clone(), self.connect(address), address.clone());
        let wanted = certificate(worker, authority);
        Channel::new(service_fn(move |request| {
            let listener = network.state.lock().unwrap().listeners.get(&address).map(|it| it.number);
            let is_refused = listener.is_some_and(|it| network.shown.lock().unwrap().get(&it) != Some(&wanted));
            let call = channel.clone().oneshot(request);
            async move {
                if is_refused { Err(ChannelError::Connect("invalid peer certificate".into())) } else { call.await }
            }
        }))
    }
}
