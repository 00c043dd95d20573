//! Ends a stream when its caller's credential ends, or the caller loses a permission in a namespace.
//!
//! Streams of keys and of assignments check each of their messages themselves.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use axum::http::HeaderMap;
use cairn_server::{Caller, Server};
use cairn_state::credential;
use futures_util::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::Status;
use tonic::body::Body;

const STREAMS: [&str; 9] = [
    "/cairn.v1.Exec/Run",
    "/cairn.v1.Files/Fetch",
    "/cairn.v1.Files/Send",
    "/cairn.v1.Operator/Logs",
    "/cairn.v1.Runs/Follow",
    "/cairn.v1.Tasks/Output",
    "/cairn.v1.Tuples/Subscribe",
    "/cairn.v1.Volumes/Read",
    "/etcdserverpb.Maintenance/Snapshot",
];
/// How often a silent stream is checked.
const PERIOD: Duration = Duration::from_secs(1);

/// The access with which a stream was opened.
#[derive(Clone)]
pub(super) struct Guard {
    server: Arc<Server>,
    caller: Caller,
    had: Option<Access>,
}

#[derive(Clone, Default)]
struct Access {
    is_root: bool,
    views_all: bool,
    /// Namespaces with their permissions.
    grants: BTreeSet<(String, i32)>,
}

impl Guard {
    /// `None` if the call is no such stream, or has the cluster's token, which cannot be revoked.
    pub(super) fn new(server: Arc<Server>, caller: &Caller, path: &str) -> Option<Self> {
        let is_guarded = STREAMS.contains(&path)
            && (!caller.is_member || caller.since.is_some() || caller.user != Caller::root().user);
        is_guarded.then(|| Self { had: access(&server, caller), server, caller: caller.clone() })
    }

    /// Ends a request's or a response's body. Both need it, because a client that does not read can still send.
    pub(super) fn wrap(self, body: Body) -> Body {
        // A refusal has its status in the headers, and must stay without a body.
        if http_body::Body::is_end_stream(&body) {
            return body;
        }
        let body = Arc::new(Mutex::new(Some(body)));
        let closer = self.server.io.spawn.spawn("revocation", Box::pin(self.clone().close(body.clone())));
        let frames = stream::unfold(Some((self, body, closer)), async |open| {
            let (guard, body, closer) = open?;
            loop {
                let next = std::future::poll_fn(|context| {
                    lock(&body)
                        .as_mut()
                        .map_or(Poll::Ready(None), |body| http_body::Body::poll_frame(Pin::new(body), context))
                });
                let frame = guard.server.io.clock.timeout(PERIOD, next).await;
                if !guard.holds() || lock(&body).is_none() {
                    let mut trailers = HeaderMap::new();
                    let status = Status::permission_denied("the caller's token or one of its permissions has ended");
                    return Some((status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None));
                }
                if let Ok(frame) = frame {
                    return Some((frame?, Some((guard, body, closer))));
                }
            }
        });
        Body::new(StreamBody::new(futures_util::StreamExt::fuse(frames)))
    }

    /// Drops a body when access ends. The body of a client that has stopped reading is not polled, so it cannot do that itself.
    async fn close(self, body: Arc<Mutex<Option<Body>>>) {
        while self.holds() {
            self.server.io.clock.sleep(PERIOD).await;
        }
        lock(&body).take();
    }

    fn holds(&self) -> bool {
        let Some((had, has)) = self.had.as_ref().zip(access(&self.server, &self.caller)) else { return false };
        has.is_root || !had.is_root && has.views_all >= had.views_all && has.grants.is_superset(&had.grants)
    }
}

fn lock(body: &Mutex<Option<Body>>) -> MutexGuard<'_, Option<Body>> {
    body.lock().expect("no code panics while it holds the body")
}

/// `None` if the caller's credential is not valid.
fn access(server: &Server, caller: &Caller) -> Option<Access> {
    let (head, rows) = &*server.reader.shared_view().ok()?;
    if caller.worker().is_some() {
        return credential::is_valid(head, rows, &caller.user).ok()?.then(Access::default);
    }
    let rights = caller.rights_in(head, rows).ok()?;
    let grants =
        rights.roles().into_iter().filter_map(|role| rows.auth().role(&role)).flat_map(|role| &role.namespaces);
    Some(Access {
        is_root: rights.all().is_ok(),
        views_all: rights.holds(cairn_model::rules::auth::DASHBOARD_ROLE),
        grants: grants
            .flat_map(|it| it.permissions.iter().map(|permission| (it.namespace.clone(), *permission)))
            .collect(),
    })
}
