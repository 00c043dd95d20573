//! The network of a program's own services, in which a machine's name is its host name.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Channel, ChannelError, Handler, Listener, Network, handler_of, routes_of};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{ServiceExt as _, service_fn};

use super::runtime::Tokio;

pub(super) struct Web {
    pub(super) network: Arc<dyn Network>,
    pub(super) name: String,
    pub(super) runtime: Tokio,
}

impl Web {
    /// This machine's address with the port of `address`.
    fn own(&self, address: &Address) -> Address {
        format!("{}:{}", self.name, address.port()).parse().expect("the name was checked")
    }
}

#[async_trait]
impl Network for Web {
    async fn bind(&self, address: &Address) -> std::io::Result<Box<dyn Listener>> {
        Ok(Box::new(Server { listener: self.network.bind(&self.own(address)).await?, runtime: self.runtime.clone() }))
    }

    fn connect(&self, address: &Address) -> Channel {
        if address.is_loopback() { self.network.connect(&self.own(address)) } else { self.network.connect(address) }
    }

    fn connect_url(&self, url: &http::Uri, _: bool) -> Channel {
        let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
        match format!("{}:{port}", url.host().unwrap_or_default()).parse::<Address>() {
            // As in HTTP/1.1, the server gets the host in a header, and only the rest of the URL.
            Ok(address) => Channel::new(self.connect(&address).map_request(to_origin_form)),
            Err(error) => {
                let why = error.to_string();
                Channel::new(service_fn(move |_| std::future::ready(Err(ChannelError::Connect(why.clone().into())))))
            }
        }
    }
}

fn to_origin_form(mut request: http::Request<Body>) -> http::Request<Body> {
    if let Some(Ok(host)) = request.uri().authority().map(|authority| authority.as_str().parse()) {
        request.headers_mut().entry(http::header::HOST).or_insert(host);
    }
    *request.uri_mut() = request.uri().path_and_query().cloned().map(http::Uri::from).unwrap_or_default();
    request
}

struct Server {
    listener: Box<dyn Listener>,
    runtime: Tokio,
}

#[async_trait]
impl Listener for Server {
    fn address(&self) -> Address {
        self.listener.address()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError> {
        let (Self { listener, runtime }, handler) = (*self, handler_of(routes));
        // Each request under way holds a sender, so that a stop waits for them as a real listener does.
        let (in_flight, mut drained) = mpsc::channel::<()>(1);
        let weak = in_flight.downgrade();
        let entered: Handler = Arc::new(move |request| {
            let (handler, runtime, in_flight) = (handler.clone(), runtime.clone(), weak.upgrade());
            Box::pin(async move {
                let answer = AssertUnwindSafe(runtime.enter(async { handler(request).await })).catch_unwind().await;
                drop(in_flight);
                match answer {
                    Ok(response) => response.map(|body| Body::new(runtime.enter(body))),
                    // The panic fails the seed, unless the test allows it.
                    Err(_) => {
                        let mut response = http::Response::new(Body::empty());
                        *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
                        response
                    }
                }
            })
        });
        listener.serve(routes_of(entered), stop).await?;
        drop(in_flight);
        drained.recv().await;
        Ok(())
    }
}
