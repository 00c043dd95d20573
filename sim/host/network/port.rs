//! The network as a host sees it: it listens, and calls others.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::TaskHandle;
use cairn_model::io::{BoxError, Channel, ChannelError, Listener, Network};
use futures_util::future::{BoxFuture, Either, select};
use madsim::runtime::NodeHandle;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Service, service_fn};

use super::pipe::{Carriage, pipe, pump};
use super::{
    CONNECT_TIMEOUT, Endpoint, FRAGILE_CALLS_PERMILLE, HostId, MOVE, RAFT_STREAM, SILENCE_MAX, SimNetwork, State,
    Words, pipe,
};
use crate::host::spawn::Guarded;
use crate::host::timer;

/// A host on the network.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) network: Arc<SimNetwork>,
    pub(super) host: HostId,
    pub(super) node: NodeHandle,
}

#[async_trait]
impl Network for Port {
    async fn bind(&self, address: &Address) -> std::io::Result<Box<dyn Listener>> {
        let mut state = self.network.state.lock().unwrap();
        let address = if address.port() == 0 {
            state.ports += 1;
            address.with_port(state.ports)
        } else {
            address.clone()
        };
        if state.listeners.contains_key(&address) {
            let text = format!("listen on {address}: address in use");
            return Err(std::io::Error::new(std::io::ErrorKind::AddrInUse, text));
        }
        state.bound += 1;
        let number = state.bound;
        let endpoint = Endpoint { number, host: self.host, node: self.node.clone(), routes: None };
        state.listeners.insert(address.clone(), endpoint);
        Ok(Box::new(Bound { network: self.network.clone(), number, address }))
    }

    fn certificates(&self) -> Option<Arc<dyn cairn_model::io::certificates::Certificates>> {
        Some(Arc::new(self.clone()))
    }

    fn connect(&self, address: &Address) -> Channel {
        let (network, from, node) = (self.network.clone(), self.host, self.node.clone());
        let address = address.clone();
        Channel::new(service_fn(move |request| call(network.clone(), from, node.clone(), address.clone(), request)))
    }
}

struct Bound {
    network: Arc<SimNetwork>,
    number: u64,
    address: Address,
}

impl Drop for Bound {
    fn drop(&mut self) {
        // Matches by number: a killed host's listener is dropped late, when its next boot may have bound the same
        // address.
        self.network.state.lock().unwrap().listeners.retain(|_, endpoint| endpoint.number != self.number);
    }
}

#[async_trait]
impl Listener for Bound {
    fn address(&self) -> Address {
        self.address.clone()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError> {
        if let Some(endpoint) = self.network.state.lock().unwrap().listeners.get_mut(&self.address) {
            endpoint.routes = Some(routes);
        }
        stop.await;
        Ok(())
    }
}

async fn call(
    network: Arc<SimNetwork>,
    from: HostId,
    source: NodeHandle,
    address: Address,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, ChannelError> {
    network.state.lock().unwrap().counts.calls += 1;
    let endpoint = network.state.lock().unwrap().listeners.get(&address).cloned();
    let Some(Endpoint { host: to, node: target, routes: Some(mut routes), .. }) = endpoint else {
        timer::sleep(network.delay(from, from)).await;
        let text = format!("connect to {address}: connection refused");
        return Err(ChannelError::Connect(std::io::Error::new(std::io::ErrorKind::ConnectionRefused, text).into()));
    };
    if network.is_cut(from, to) || network.is_cut(to, from) {
        drop(routes);
        timer::sleep(CONNECT_TIMEOUT).await;
        return Err(ChannelError::Connect(
            format!("connect to {address}: no answer within {CONNECT_TIMEOUT:?}").into(),
        ));
    }
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().to_owned();
    network.trace.event(format_args!("call {from}>{to} {path}"));
    let carriage = match Carriage::of(&path) {
        Carriage::Loose if network.is_ordered(from, to) => Carriage::OrderedRaft,
        carriage => carriage,
    };
    let (sender, pipe) = pipe(&network, from, to);
    let pump = source.spawn(Guarded::new(pump(sender, body, carriage))).abort_handle();
    let stop_pump = TaskHandle::new(move || pump.abort());

    let (mut answer, mut answered) = oneshot::channel();
    let server_network = network.clone();
    target.spawn(Guarded::new(async move {
        let network = server_network;
        timer::sleep(network.delay(from, to) + network.stall(from, to, &path)).await;
        let request = http::Request::from_parts(parts, Body::new(pipe));
        let gate = Words::of(&path).and_then(|words| network.state.lock().unwrap().come_to_gate(from, words));
        let is_silent = |state: &State| gate.is_some_and(|gate| state.silent_gates.contains(&gate));
        if let Some(gate) = gate {
            network.wait_while(|state| state.shut.contains(&gate)).await;
            let is_late = path == MOVE && is_silent(&network.state.lock().unwrap());
            sometimes!(is_late, "where a member was in an earlier life was heard in the next");
        }
        // If the caller cancels the call, the server drops the handler as soon as the cancellation reaches it.
        let response = {
            let called = std::pin::pin!(routes.call(request));
            let left = std::pin::pin!(async {
                answer.closed().await;
                // A connection that was never closed times out after a long silence.
                let silent = {
                    let state = network.state.lock().unwrap();
                    state.silent.contains(&from) || is_silent(&state)
                };
                let unheard = if silent { network.draw(from, to, SILENCE_MAX.as_millis() as u64) } else { 0 };
                timer::sleep(network.delay(from, to) + Duration::from_millis(unheard)).await;
                network.wait_mended(from, to).await;
            });
            match select(called, left).await {
                Either::Left((Ok(response), _)) => response,
                Either::Right(_) => {
                    sometimes!("a call was let go of before it was answered");
                    return;
                }
            }
        };
        if network.is_unanswered(from, &path) {
            return;
        }
        let is_fragile = network.is_fragile(to, from, &path);
        if is_fragile && network.draw(to, from, 1000) < FRAGILE_CALLS_PERMILLE {
            sometimes!("a call broke just after its effect");
            network.note_mishap(to, from);
            return;
        }
        let (parts, body) = response.into_parts();
        let (mut sender, pipe) = pipe::pipe(&network, to, from);
        sender.fragile_path = is_fragile.then(|| path.clone());
        network.trace.event(format_args!("answer {to}>{from} {path}"));
        if !network.wait_mended(to, from).await {
            return;
        }
        let at = network.time.now_instant() + network.delay(to, from) + network.stall(to, from, &path);
        if answer.send((at, parts, pipe)).is_ok() {
            pipe::pump(sender, body, if path == RAFT_STREAM { Carriage::Frames } else { carriage }).await;
        }
    }));
    let Ok((at, parts, mut pipe)) = (&mut answered).await else {
        timer::sleep(network.delay(from, from)).await;
        return Err(ChannelError::Broken(format!("connection to {address} was reset").into()));
    };
    timer::sleep_until(at).await;
    pipe.keep = Some(stop_pump);
    Ok(http::Response::from_parts(parts, Body::new(pipe)))
}
