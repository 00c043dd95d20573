//! A network within one process: a call runs its server's handler on the caller's task.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Channel, ChannelError, Handler, Listener, Network, handler_of};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt as _, StreamExt as _};
use http_body_util::{BodyStream, StreamBody};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::service::Routes;
use tower::service_fn;

/// The first port that a listener gets for port 0.
const FIRST_DYNAMIC_PORT: u16 = 49_152;

/// A transport without sockets, for [`Io::network`](crate::io::Io::network). Nodes and clients on clones of one network
/// reach each other under any addresses.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<BTreeMap<Address, Weak<Port>>>>);

/// A bound address, which is served from when this is set until its listener drops it.
type Port = std::sync::OnceLock<Served>;

#[derive(Clone)]
struct Served {
    handler: Handler,
    closed: Shared<oneshot::Receiver<()>>,
}

impl MemoryNetwork {
    fn ports(&self) -> MutexGuard<'_, BTreeMap<Address, Weak<Port>>> {
        self.0.lock().expect("no code panics while it holds the ports")
    }

    async fn call(self, address: Address, request: http::Request<Body>) -> Result<http::Response<Body>, ChannelError> {
        let served = self.ports().get(&address).and_then(|port| port.upgrade()?.get().cloned());
        let Served { handler, closed } = served.ok_or_else(|| ChannelError::Connect("connection refused".into()))?;
        let response = tokio::select! {
            biased;
            _ = closed.clone() => return Err(ChannelError::Broken("connection closed".into())),
            response = handler(request) => response,
        };
        let frames = async |(mut body, closed): (BodyStream<Body>, Shared<oneshot::Receiver<()>>)| {
            let frame = tokio::select! {
                biased;
                frame = body.next() => frame.transpose()?,
                _ = closed.clone() => return Err(tonic::Status::unavailable("connection closed")),
            };
            Ok(frame.map(|frame| (frame, (body, closed))))
        };
        Ok(response.map(|body| {
            Body::new(StreamBody::new(futures_util::stream::try_unfold((BodyStream::new(body), closed), frames)))
        }))
    }
}

#[async_trait]
impl Network for MemoryNetwork {
    async fn bind(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        let mut ports = self.ports();
        ports.retain(|_, port| port.strong_count() > 0);
        let numbers = if address.port() == 0 { FIRST_DYNAMIC_PORT..=u16::MAX } else { address.port()..=address.port() };
        let free = numbers.map(|number| address.with_port(number)).find(|address| !ports.contains_key(address));
        let address = free.ok_or_else(|| io::Error::new(io::ErrorKind::AddrInUse, format!("{address} is in use")))?;
        let port = Arc::default();
        ports.insert(address.clone(), Arc::downgrade(&port));
        Ok(Box::new(Bound { address, port }))
    }

    fn connect(&self, address: &Address) -> Channel {
        let network = self.clone();
        let address = address.clone();
        Channel::new(service_fn(move |request| network.clone().call(address.clone(), request)))
    }
}

struct Bound {
    address: Address,
    port: Arc<Port>,
}

#[async_trait]
impl Listener for Bound {
    fn address(&self) -> Address {
        self.address.clone()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError> {
        let (_open, closed) = oneshot::channel();
        self.port.get_or_init(|| Served { handler: handler_of(routes), closed: closed.shared() });
        stop.await;
        Ok(())
    }
}
