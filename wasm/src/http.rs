//! Serves a `wasi:http` component, with a fresh instance for each request.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use tokio::sync::oneshot;
use wasmtime::Result;
use wasmtime_wasi_http::p2::bindings::ProxyPre;
use wasmtime_wasi_http::p2::bindings::http::types::Scheme;
use wasmtime_wasi_http::p2::body::{HostOutgoingBody, StreamContext};
use wasmtime_wasi_http::{WasiBody, WasiHttpView as _};

use crate::instance::{Instance, Shared, report};
use crate::server::{self, text};

pub async fn serve(shared: &Arc<Shared>, handler: ProxyPre<Instance>) -> Result<()> {
    server::start_ticks(shared);
    // A component that cannot even be instantiated must not get healthy.
    let mut store = shared.component(false)?;
    let tried = tokio::time::timeout(shared.plan.request_timeout(), handler.instantiate_async(&mut store)).await;
    tried.unwrap_or_else(|_| Err(server::timed_out(shared)))?;
    drop(store);
    let own = shared.clone();
    server::serve(shared, move |request| answer(own.clone(), handler.clone(), request)).await
}

async fn answer(shared: Arc<Shared>, handler: ProxyPre<Instance>, request: Request<Incoming>) -> Response<WasiBody> {
    if request.uri().authority().is_none() && !request.headers().contains_key(hyper::header::HOST) {
        return text(StatusCode::BAD_REQUEST, "the request names no host".into());
    }
    let permit = match server::admit(&shared).await {
        Ok(permit) => permit,
        Err(refusal) => return refusal,
    };
    let (what, (sender, response)) = (format!("{} {}", request.method(), request.uri().path()), oneshot::channel());
    // It goes on after the response's head, to write the body.
    let instance = tokio::spawn(async move {
        let _permit = permit;
        let mut store = match shared.component(false) {
            Ok(store) => store,
            Err(error) => return Some(text(StatusCode::INTERNAL_SERVER_ERROR, report(&what, &error))),
        };
        let run = async {
            let request = store.data_mut().http().new_incoming_request(Scheme::Http, request)?;
            let response = store.data_mut().http().new_response_outparam(sender)?;
            let instance = handler.instantiate_async(&mut store).await?;
            instance.wasi_http_incoming_handler().call_handle(&mut store, request, response).await
        };
        let (status, error) = match tokio::time::timeout(shared.plan.request_timeout(), run).await {
            Ok(ended) => (StatusCode::INTERNAL_SERVER_ERROR, ended.err()?),
            Err(_) => (StatusCode::GATEWAY_TIMEOUT, server::timed_out(&shared)),
        };
        abort_bodies(store.data_mut());
        Some(text(status, report(&what, &error)))
    });
    match response.await {
        Ok(Ok(response)) => response,
        Ok(Err(code)) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("the component has failed: {code}")),
        Err(_) => {
            let unanswered = || text(StatusCode::INTERNAL_SERVER_ERROR, "the component has set no response".into());
            instance.await.ok().flatten().unwrap_or_else(unanswered)
        }
    }
}

/// A body that is merely dropped with its store would reach the client as a complete one.
fn abort_bodies(instance: &mut Instance) {
    for (_, mut entry) in instance.table.iter_mut() {
        let Some(body) = entry.entry_mut().downcast_mut::<HostOutgoingBody>() else { continue };
        std::mem::replace(body, HostOutgoingBody::new(StreamContext::Response, None, 1, 1).0).abort();
    }
}
