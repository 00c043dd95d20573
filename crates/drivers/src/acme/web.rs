//! The HTTP client of the issuer. It bounds answers, and remembers a CA's `Retry-After`, which `instant-acme` drops.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::issuer::{IssuerError, Outcome};
use cairn_model::io::{BoxError, Channel};
use cairn_model::proto::v1::AcmeSettings;
use cairn_sys::web_channel;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use tonic::body::Body;
use tower::ServiceExt as _;

const ANSWER_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone)]
pub(super) struct Web {
    pub(super) directory: String,
    channel: Channel,
    retry_after_s: Arc<AtomicU64>,
}

impl Web {
    pub(super) fn new(AcmeSettings { directory, authorities, .. }: &AcmeSettings) -> Result<Self, IssuerError> {
        let url = directory.parse().map_err(|error| IssuerError::new(Outcome::Refused, error))?;
        Ok(Self {
            directory: directory.clone(),
            channel: web_channel(&url, true, authorities),
            retry_after_s: Arc::default(),
        })
    }

    /// The pause that the last refusal has asked for.
    pub(super) fn retry_after(&self) -> Duration {
        Duration::from_secs(self.retry_after_s.load(Ordering::Relaxed))
    }
}

async fn send(channel: Channel, request: Request<Body>) -> Result<Response<Bytes>, String> {
    // Only the innermost cause says what is wrong, such as an unknown issuer.
    let cause = |error: &(dyn std::error::Error + 'static)| {
        std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string).unwrap_or_default()
    };
    let (head, body) = channel.oneshot(request).await.map_err(|error| cause(&error))?.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| cause(&*error))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

pub(super) async fn get(url: &str) -> Result<Bytes, BoxError> {
    let request = Request::get(url).body(Body::empty())?;
    Ok(send(web_channel(request.uri(), true, ""), request).await?.into_body())
}

/// The seconds in a `Retry-After`, which may be a date (RFC 9110, section 10.2.3).
fn seconds(text: &str) -> Option<u64> {
    if let Ok(date) = jiff::fmt::rfc2822::parse(text) {
        return u64::try_from(date.timestamp().as_second() - jiff::Timestamp::now().as_second()).ok();
    }
    text.parse().ok()
}

impl HttpClient for Web {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let web = self.clone();
        Box::pin(async move {
            let response = send(web.channel, request.map(Body::new)).await.map_err(|why| Error::Other(why.into()))?;
            let pause = response.headers().get(http::header::RETRY_AFTER).filter(|_| !response.status().is_success());
            web.retry_after_s.store(pause.and_then(|it| seconds(it.to_str().ok()?)).unwrap_or(0), Ordering::Relaxed);
            Ok(response.map(Full::new).into())
        })
    }
}
