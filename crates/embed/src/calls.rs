//! Runs the calls of a program's clients on the node's runtime.
//!
//! A call may open a connection that the whole node shares, or send a batch for other callers. On the program's runtime,
//! a busy program would delay those.

use std::sync::Arc;

use cairn_sdk::io::{Channel, ChannelError, Spawn};
use futures_util::stream::{self, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;
use tower::{ServiceExt as _, service_fn};

const STOPPED: &str = "the node has stopped";

/// A channel whose calls, with their response bodies, are tasks of `spawn`. Dropping a call or its body cancels the task.
pub(crate) fn on_runtime_of(spawn: Arc<dyn Spawn>, channel: Channel) -> Channel {
    Channel::new(service_fn(move |request| {
        let (spawn, channel) = (spawn.clone(), channel.clone());
        async move {
            let (began, has_begun) = oneshot::channel::<()>();
            let (send_head, head) = oneshot::channel();
            // `None` is the end of the body. A queue that closes without it was cut off.
            let (send_frame, frames) = mpsc::channel(2);
            let call = async move {
                let _ = began.send(());
                let (parts, mut body) = match channel.oneshot(request).await {
                    Ok(response) => http::Response::into_parts(response),
                    Err(error) => return drop(send_head.send(Err(error))),
                };
                let _ = send_head.send(Ok(parts));
                while let Some(frame) = body.frame().await {
                    let _ = send_frame.send(Some(frame)).await;
                }
                let _ = send_frame.send(None).await;
            };
            let task = spawn.spawn("call", Box::pin(call));
            let parts = match head.await {
                Ok(parts) => parts?,
                Err(_) if has_begun.await.is_ok() => return Err(ChannelError::Broken(STOPPED.into())),
                // This node never returns, so a client must not retry.
                Err(_) => return Ok(Status::failed_precondition(STOPPED).into_http()),
            };
            let body = stream::unfold(Some((frames, task)), async |open| {
                let (mut frames, task) = open?;
                match frames.recv().await {
                    Some(frame) => Some((frame?, Some((frames, task)))),
                    None => Some((Err(Status::unavailable(STOPPED)), None)),
                }
            });
            Ok(http::Response::from_parts(parts, Body::new(StreamBody::new(body.fuse()))))
        }
    }))
}
