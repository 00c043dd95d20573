//! Serves a component's durable objects as a deployment, by Restate's service protocol.
//!
//! The protocol runs here and not in the component, so any language with WIT bindings can write an object. The crate that
//! Restate's SDKs share is not used: some of its files carry the Business Source License's header.

mod context;
#[path = "../../../crates/server/src/invoker/frame.rs"]
#[allow(dead_code)] // shared with the members' side of the protocol
mod frame;
mod journal;
mod signature;
mod stream;
#[allow(dead_code)] // the same
mod wire {
    include!(concat!(env!("OUT_DIR"), "/restate.rs"));
}

use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Response, StatusCode};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;
use wasmtime::{Result, Store};
use wasmtime_wasi_http::WasiBody;

pub use self::context::Attempt;
use self::exports::cairn::object::handlers::ObjectType;
use self::stream::Stream;
use crate::instance::{Instance, Shared, report};
use crate::server::{self, text};

wasmtime::component::bindgen!({
    world: "object",
    imports: { default: async | trappable },
    exports: { default: async },
});

const MANIFEST_TYPE: &str = "application/vnd.restate.endpointmanifest.v3+json";
const INVOCATION_TYPE: &str = "application/vnd.restate.invocation.v6";

struct Deployment {
    shared: Arc<Shared>,
    component: ObjectPre<Instance>,
    manifest: String,
    key: Option<signature::Key>,
}

pub async fn serve(shared: &Arc<Shared>, component: ObjectPre<Instance>) -> Result<()> {
    server::start_ticks(shared);
    let mut store = shared.component(false)?;
    let describe = async {
        component.instantiate_async(&mut store).await?.cairn_object_handlers().call_describe(&mut store).await
    };
    let types =
        timeout(shared.plan.request_timeout(), describe).await.unwrap_or_else(|_| Err(server::timed_out(shared)))?;
    drop(store);
    let key = signature::Key::of(&shared.plan)?;
    let deployment = Arc::new(Deployment { shared: shared.clone(), component, manifest: manifest(&types), key });
    server::serve(shared, move |request| deployment.clone().answer(request)).await
}

fn manifest(types: &[ObjectType]) -> String {
    let service = |it: &ObjectType| {
        let exclusive = it.exclusive.iter().map(|name| json!({ "name": name, "ty": "EXCLUSIVE" }));
        let shared = it.shared.iter().map(|name| json!({ "name": name, "ty": "SHARED" }));
        json!({ "name": it.name, "ty": "VIRTUAL_OBJECT", "handlers": exclusive.chain(shared).collect::<Vec<_>>() })
    };
    let services: Vec<_> = types.iter().map(service).collect();
    json!({ "protocolMode": "BIDI_STREAM", "minProtocolVersion": 6, "maxProtocolVersion": 6, "services": services })
        .to_string()
}

impl Deployment {
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<WasiBody> {
        let (parts, input) = request.into_parts();
        let path = parts.uri.path();
        if path == "/health" {
            return text(StatusCode::OK, "ok".into());
        }
        if self.key.as_ref().is_some_and(|key| !key.has_signed(&parts)) {
            return text(StatusCode::UNAUTHORIZED, format!("the request is not signed by {}", signature::VARIABLE));
        }
        let with_type =
            |kind: &str, body| Response::builder().header(CONTENT_TYPE, kind).body(body).expect("it is valid");
        if path == "/discover" {
            return with_type(MANIFEST_TYPE, server::full(self.manifest.clone()));
        }
        let Some((object, handler)) = path.strip_prefix("/invoke/").and_then(|rest| rest.split_once('/')) else {
            return text(StatusCode::NOT_FOUND, "this is a deployment; call its objects through the ingress".into());
        };
        if parts.headers.get(CONTENT_TYPE).is_none_or(|kind| kind != INVOCATION_TYPE) {
            return text(StatusCode::UNSUPPORTED_MEDIA_TYPE, format!("the content type must be {INVOCATION_TYPE}"));
        }
        let permit = match server::admit(&self.shared).await {
            Ok(permit) => permit,
            Err(refusal) => return refusal,
        };
        let (stream, body) = Stream::new(input);
        let names = (object.to_owned(), handler.to_owned());
        tokio::spawn(async move {
            if let Err(error) = self.run(stream, &names).await {
                report(&format!("{}/{}", names.0, names.1), &error);
            }
            drop(permit);
        });
        with_type(INVOCATION_TYPE, body.boxed_unsync())
    }

    async fn run(&self, stream: Stream, names: &(String, String)) -> Result<()> {
        let mut store = self.shared.component(false)?;
        let is_waiting = stream.waits();
        store.data_mut().attempt = Some(Attempt::new(stream));
        let ended = tokio::select! {
            biased;
            ended = self.handle(&mut store, names) => ended,
            () = self.overdue(is_waiting) => Err(server::timed_out(&self.shared)),
        };
        let attempt = store.data_mut().attempt.take().expect("it was set above");
        drop(store);
        attempt.finish(ended).await
    }

    async fn handle(&self, store: &mut Store<Instance>, (object, handler): &(String, String)) -> Result<()> {
        let (key, input) = store.data_mut().attempt()?.begin().await?;
        let instance = self.component.instantiate_async(&mut *store).await?;
        let result = match str::from_utf8(&input) {
            Ok(input) => {
                instance.cairn_object_handlers().call_handle(&mut *store, object, &key, handler, input).await?
            }
            Err(_) => Err(context::Failure { code: 400, message: "the input is not UTF-8".into() }),
        };
        store.data_mut().write_output(result).await
    }

    /// Ends when the handler has run for its timeout without waiting for the cluster.
    async fn overdue(&self, mut is_waiting: watch::Receiver<bool>) {
        while timeout(self.shared.plan.request_timeout(), is_waiting.changed()).await.is_ok() || *is_waiting.borrow() {}
    }
}
