//! Serves a component's durable objects as a deployment, by Restate's service protocol.
//!
//! The protocol's state machine, which Restate's SDKs share, runs here and not in the component. So any language with
//! WIT bindings can write an object.

mod context;
mod signature;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Response, StatusCode};
use restate_sdk_shared_core::{CoreVM, VM as _};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use wasmtime::{Result, Store};
use wasmtime_wasi_http::WasiBody;

pub use self::context::Attempt;
use self::exports::cairn::object::handlers::ObjectType;
use crate::instance::{Instance, Shared, report};
use crate::server::{self, text};

wasmtime::component::bindgen!({
    world: "object",
    imports: { default: async | trappable },
    exports: { default: async },
});

const MANIFEST_TYPE: &str = "application/vnd.restate.endpointmanifest.v3+json";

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
    json!({ "protocolMode": "BIDI_STREAM", "minProtocolVersion": 6, "maxProtocolVersion": 7, "services": services })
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
        let kind = parts.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let vm = match CoreVM::new(vec![(CONTENT_TYPE.to_string(), kind.to_owned())], Default::default()) {
            Ok(vm) => vm,
            Err(error) => return text(StatusCode::UNSUPPORTED_MEDIA_TYPE, error.to_string()),
        };
        let permit = match server::admit(&self.shared).await {
            Ok(permit) => permit,
            Err(refusal) => return refusal,
        };
        let ((output, frames), (waits, is_waiting)) = (mpsc::channel(1), watch::channel(false));
        let (attempt, names) = (Attempt::new(vm, input, output, waits), (object.to_owned(), handler.to_owned()));
        tokio::spawn(async move {
            if let Err(error) = self.run(attempt, is_waiting, &names).await {
                report(&format!("{}/{}", names.0, names.1), &error);
            }
            drop(permit);
        });
        with_type(kind, Frames(frames).boxed_unsync())
    }

    async fn run(&self, attempt: Attempt, is_waiting: watch::Receiver<bool>, names: &(String, String)) -> Result<()> {
        let mut store = self.shared.component(false)?;
        store.data_mut().attempt = Some(attempt);
        let ended = tokio::select! {
            biased;
            ended = self.handle(&mut store, names) => ended,
            () = self.overdue(is_waiting) => Err(server::timed_out(&self.shared)),
        };
        store.data_mut().attempt()?.finish(ended).await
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
        store.data_mut().attempt()?.succeed(result)
    }

    /// Ends when the handler has run for its timeout without waiting for the cluster.
    async fn overdue(&self, mut is_waiting: watch::Receiver<bool>) {
        while timeout(self.shared.plan.request_timeout(), is_waiting.changed()).await.is_ok() || *is_waiting.borrow() {}
    }
}

/// The body of a response.
struct Frames(mpsc::Receiver<Bytes>);

impl Body for Frames {
    type Data = Bytes;
    type Error = wasmtime_wasi_http::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0.poll_recv(context).map(|bytes| bytes.map(Frame::data).map(Ok))
    }
}
