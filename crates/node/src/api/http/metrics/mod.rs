//! `GET /metrics`, over HTTP/1.1 and HTTP/2: this member's Prometheus metrics.

mod census;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cairn_metrics::Metrics;
use cairn_model::error::Fault;
use cairn_model::io::Io;
use cairn_model::problems::Problem;
use cairn_server::Server;

use self::census::Census;
use self::usage::Usage;
use crate::api::problem_survey::Surveyor;

/// Path of the metrics endpoint.
pub const METRICS: &str = "/metrics";

/// The route of a member.
pub(crate) fn route(node: Arc<Server>, surveyor: Arc<Surveyor>) -> Router {
    let usage = Usage::new(node.outputs.as_ref().map(|_| node.io.clone()));
    Router::new().route(METRICS, get(show)).with_state((node, surveyor, usage))
}

/// The route of a worker-only node. Its log and state metrics stay at zero.
pub fn plain_route(metrics: Arc<Metrics>, io: Option<Io>) -> Router {
    let usage = Usage::new(io.clone());
    let show = async move |request: HeaderMap| match &io {
        Some(io) => {
            answer(usage.text().await + &Census::of_node(io).text() + &metrics.text_with(io.spawn.process()), &request)
        }
        None => answer(metrics.text(), &request),
    };
    Router::new().route(METRICS, get(move |request| async move { show(request).await }))
}

/// Answers in the classic text format, as etcd does, unless the request accepts OpenMetrics.
fn answer(text: String, request: &HeaderMap) -> Response {
    let accepts =
        |value: &HeaderValue| value.to_str().is_ok_and(|value| value.contains("application/openmetrics-text"));
    let (kind, text) = match request.get_all(ACCEPT).iter().any(accepts) {
        true => ("application/openmetrics-text; version=1.0.0; charset=utf-8", text),
        false => ("text/plain; version=0.0.4; charset=utf-8", classic(&text)),
    };
    ([(CONTENT_TYPE, kind)], text).into_response()
}

/// Converts OpenMetrics to the classic text format. OpenMetrics names a counter without the `_total` of its samples,
/// and has units, info metrics and an end marker, which the classic format lacks.
fn classic(text: &str) -> String {
    let mut classic = String::with_capacity(text.len());
    let types: BTreeMap<_, _> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    for line in text.lines() {
        let described = ["# HELP ", "# TYPE "].iter().find_map(|start| Some((*start, line.strip_prefix(start)?)));
        match described.and_then(|(start, rest)| Some((start, rest.split_once(' ')?))) {
            Some((start, (name, rest))) if types.get(name) == Some(&"counter") => {
                classic.extend([start, name, "_total ", rest, "\n"]);
            }
            Some((start, (name, "info"))) => classic.extend([start, name, "_info gauge\n"]),
            Some((start, (name, help))) if types.get(name) == Some(&"info") => {
                classic.extend([start, name, "_info ", help, "\n"]);
            }
            Some(_) => classic.extend([line, "\n"]),
            None if line.starts_with('#') => {}
            None => classic.extend([line, "\n"]),
        }
    }
    classic
}

async fn show(
    State((node, surveyor, usage)): State<(Arc<Server>, Arc<Surveyor>, Arc<Usage>)>,
    request: HeaderMap,
) -> Response {
    let member = node.clone();
    let survey = surveyor.for_scrape().await;
    match node.readers.run(move |_| text(&member, survey.as_ref().map_or(&[], |it| &it.findings.problems))).await {
        Ok(Ok(text)) => answer(usage.text().await + &text, &request),
        Ok(Err(fault)) => (StatusCode::INTERNAL_SERVER_ERROR, fault.to_string()).into_response(),
        Err(status) => (StatusCode::SERVICE_UNAVAILABLE, status.message().to_owned()).into_response(),
    }
}

/// Renders all metrics of a member in the OpenMetrics format. Run it on the reader pool.
pub(crate) fn text(node: &Server, problems: &[Problem]) -> Result<String, Fault> {
    let (head, _) = node.reader.view()?;
    let metrics = &node.metrics;
    for (level, value) in [
        (&metrics.tasks_pending, head.tasks_pending),
        (&metrics.workers_live, head.workers_live),
        (&metrics.sessions_live, head.sessions_live),
        (&metrics.alarms, head.alarms_no_space + head.alarms_corrupt),
        (&metrics.keys_bytes, node.reader.keys_bytes()),
        (&metrics.keys_quota, node.bounds.keys_quota),
        (&metrics.free_floor, node.bounds.free_space_floor),
        (&metrics.runs_live, head.runs_live),
        (&metrics.has_leader, u64::from(node.raft.status().leader.is_some())),
    ] {
        level.set(i64::try_from(value).unwrap_or(i64::MAX));
    }
    Ok(Census::of_member(node)?.with_problems(problems).text() + &metrics.text_with(node.io.spawn.process()))
}

#[cfg(test)]
mod tests {
    use cairn_model::io::Process;

    use super::*;

    #[test]
    fn the_classic_format_names_counters_by_their_samples() {
        let metrics = Metrics::new();
        metrics.commands_refused.inc();
        let (memory_bytes, cpu_seconds, started) = (5, 1.5, 7.25);
        let process = Process { memory_bytes, cpu_seconds, open_files: 3, max_files: 9, started };
        let text = classic(&metrics.text_with(Some(process)));
        for line in [
            "process_resident_memory_bytes 5",
            "# TYPE process_cpu_seconds_total counter",
            "process_cpu_seconds_total 1.5",
            "# TYPE cairn_commands_refused_total counter",
            "cairn_commands_refused_total 1",
            "# TYPE cairn_raft_term gauge",
            "# TYPE cairn_build_info gauge",
            "# TYPE cairn_command_seconds histogram",
        ] {
            assert!(text.lines().any(|other| other == line), "{line:?} is not in {text}");
        }
        assert!(!text.contains("EOF") && !text.contains("# UNIT"), "{text}");
    }
}
