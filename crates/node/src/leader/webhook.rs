//! The leader's loop that posts the starts and ends of problems to the webhook, in order.
//!
//! Each delivery is committed before the next call, so a new leader repeats at most the one message that was under way.
//! That has the same number again.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::ClusterId;
use cairn_model::io::Io;
use cairn_model::limits::{REQUEST_TIMEOUT, TROUBLE_BYTES_MAX};
use cairn_model::problems::{deploy_text, impact_text, span_text};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::problem_change::Event;
use cairn_model::proto::v1::{NoteDelivery, ProblemChange, ProblemLog};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::task::cut;
use cairn_server::Server;
use cairn_state::{command, problem, restore};
use http::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::Full;
use serde::Serialize;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::controllers::propose;
use crate::api::http::rest::ProblemView;

/// The pause between two messages. Slack's incoming webhooks take one a second.
const PERIOD: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest pause after a failure, also if the receiver asks for more.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// These refuse the message itself, which must not hold up the later ones.
const FINAL_STATUSES: [StatusCode; 3] =
    [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];

pub(crate) async fn run(server: Arc<Server>) -> Result<(), Fault> {
    let clock = &server.io.clock;
    // The change that has failed, and the pause before its next call.
    let mut failed: Option<(u64, Duration)> = None;
    let mut called_at = clock.now();
    let mut last_note = NoteDelivery::default();
    loop {
        clock.sleep(PERIOD).await;
        let Some((log, change)) = next(&server)? else { continue };
        // The URL was set again, and its command waits for the result.
        if log.failure.is_empty() {
            failed = None;
        }
        // The call is done, and its commit has failed.
        if last_note.number == change.number && !last_note.is_retried {
            propose(&server, command::plain(ROOT, Kind::NoteDelivery(last_note.clone()))).await;
            continue;
        }
        let backoff = failed.filter(|(number, _)| *number == change.number).map_or(Duration::ZERO, |(_, pause)| pause);
        // A former leader must not post what its successor has posted.
        if clock.now() < called_at + backoff || server.read_barrier(clock.now() + REQUEST_TIMEOUT).await.is_err() {
            continue;
        }
        let Some((log, change)) = next(&server)? else { continue };
        let mut note = NoteDelivery { number: change.number, ..NoteDelivery::default() };
        if let Err(failure) = post(&server.io, &log.url, message(server.identity.cluster, &change)).await {
            failed = Some((change.number, (backoff * 2).max(failure.retry_after).clamp(PERIOD, BACKOFF_MAX)));
            note.failure = cut(&failure.why, TROUBLE_BYTES_MAX).into();
            note.is_retried = !failure.is_final;
        }
        called_at = clock.now();
        if note.is_retried && note.failure == log.failure {
            continue;
        }
        if !note.failure.is_empty() {
            tracing::warn!(why = note.failure, "a call of the webhook has failed");
        }
        last_note.clone_from(&note);
        propose(&server, command::plain(ROOT, Kind::NoteDelivery(note))).await;
    }
}

/// The change that this member is to post. A held cluster may be a copy, whose problems are not the original's.
fn next(server: &Server) -> Result<Option<(ProblemLog, ProblemChange)>, Fault> {
    if !server.leads() {
        return Ok(None);
    }
    let (head, rows) = &*server.reader.shared_view()?;
    let log = problem::log(rows)?;
    let change = if restore::is_held(head) { None } else { problem::undelivered(rows, &log)? };
    Ok(change.map(|change| (log, change)))
}

struct Failure {
    why: String,
    is_final: bool,
    retry_after: Duration,
}

async fn post(io: &Io, url: &str, json: String) -> Result<(), Failure> {
    let passing = |why: String| Failure { why, is_final: false, retry_after: Duration::ZERO };
    let uri = url.parse::<Uri>().map_err(|error| passing(error.to_string()))?;
    let request = Request::post(&uri)
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, concat!("cairn/", env!("CARGO_PKG_VERSION")))
        .body(Body::new(Full::new(bytes::Bytes::from(json))))
        .map_err(|error| passing(error.to_string()))?;
    let response = match io.clock.timeout(CALL_TIMEOUT, io.network.connect_url(&uri, true).oneshot(request)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => {
            let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
            return Err(passing(causes.last().map(ToString::to_string).unwrap_or_default()));
        }
        Err(_) => return Err(passing(format!("no answer within {} s", CALL_TIMEOUT.as_secs()))),
    };
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let advice = if status.is_redirection() { "; redirects are not followed" } else { "" };
    Err(Failure {
        why: format!("it answers with the status {status}{advice}"),
        is_final: FINAL_STATUSES.contains(&status),
        retry_after: Duration::from_secs(seconds.unwrap_or(0)),
    })
}

#[derive(Serialize)]
struct Message {
    text: String,
    event: &'static str,
    cluster: String,
    number: u64,
    at_ms: u64,
    problem: Option<ProblemView>,
}

fn message(cluster: ClusterId, change: &ProblemChange) -> String {
    let ProblemChange { number, problem, at_ms, .. } = change.clone();
    let (event, text) = match &problem {
        None => ("test", format!("Cairn will post the problems of cluster {} here.", cluster.hex())),
        Some(it) if change.event() == Event::End => {
            ("end", format!("Resolved after {}: {}", span_text(at_ms.saturating_sub(it.since_ms)), it.cause))
        }
        Some(it) => {
            let mut lines = vec![format!("[{}] {}", impact_text(it), it.cause), format!("Impact: {}", it.effect)];
            lines.extend(deploy_text(it));
            lines.push(format!("Remedy: {}", it.remedy));
            (if change.event() == Event::Worse { "worse" } else { "start" }, lines.join("\n"))
        }
    };
    let problem = problem.map(ProblemView::from);
    let message = Message { text: for_chat(&text), event, cluster: cluster.hex(), number, at_ms, problem };
    serde_json::to_string(&message).expect("texts and numbers are JSON")
}

/// A cause may quote a program, which must not mention a whole channel or disguise a link. Slack does both with angle
/// brackets, and others with `@` and with Markdown. A word joiner is invisible.
fn for_chat(text: &str) -> String {
    text.replace('<', "‹").replace('>', "›").replace('@', "@\u{2060}").replace("](", "]\u{2060}(")
}
