//! Alerts in a real Prometheus (Debian's `prometheus`), and traces at a collector.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::trace::v1::Span;
use tonic::transport::server::TcpIncoming;

use super::*;

/// Starts a Prometheus that scrapes these nodes, using the packaged rules without their `for` durations.
fn prometheus(dir: &std::path::Path, nodes: &[&Running]) -> Running {
    let rules = include_str!("../../packaging/prometheus/alerts.yml").lines().filter(|line| !line.contains(" for: "));
    fs::write(dir.join("alerts.yml"), rules.collect::<Vec<_>>().join("\n")).unwrap();
    let targets: Vec<_> = nodes.iter().map(|node| &node.address).collect();
    let config = serde_json::json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{ "job_name": "cairn", "static_configs": [{ "targets": targets }] }],
    });
    fs::write(dir.join("prometheus.yml"), config.to_string()).unwrap();
    let address = format!("127.0.0.1:{}", crate::running::free_port());
    let mut command = Command::new("prometheus");
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=series", "--web.listen-address", &address]);
    let running = Running { child: Process::start(command.current_dir(dir).stderr(Stdio::null())), address };
    until("Prometheus listens", || TcpStream::connect(&running.address).is_ok());
    running
}

#[test]
fn alerts_fire_for_a_short_disk_a_failed_job_and_no_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = three(dir.path());
    let short = Running::member(
        dir.path(),
        "n4",
        "127.0.0.1:0",
        &["--join", &nodes[0].address, "--free-space-floor", "1000000Gi"],
    );
    let prometheus = prometheus(dir.path(), &[&nodes[0], &nodes[1], &nodes[2], &short]);
    let finds = |query: &str| {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        http_get(&prometheus.address, &format!("/api/v1/query?query={encoded}"), "").contains(r#""value":"#)
    };
    let fires = |name: &str| finds(&format!(r#"ALERTS{{alertname="{name}",alertstate="firing"}}"#));
    until("a disk is short", || fires("CairnDiskShort"));
    until("nothing else is wrong", || !fires("CairnJobFailed") && !fires("CairnNoLeader"));

    let job = dir.path().join("job.toml");
    fs::write(&job, "name = 'broken'\ncommand = ['false']").unwrap();
    assert_eq!(run(&["job", "run", job.to_str().unwrap(), "--endpoints", &nodes[0].address]).status.code(), Some(1));
    until("a job has failed", || fires("CairnJobFailed"));

    let metrics = http_get(&nodes[0].address, "/metrics", "");
    fs::write(dir.path().join("metrics"), metrics.split_once("\r\n\r\n").unwrap().1).unwrap();
    let metrics = fs::File::open(dir.path().join("metrics")).unwrap();
    let linted = Command::new("promtool").args(["check", "metrics"]).stdin(metrics).output().unwrap();
    assert!(linted.status.success(), "{linted:?}");

    let grafana: Value = serde_json::from_str(include_str!("../../packaging/prometheus/grafana.json")).unwrap();
    for panel in grafana["panels"].as_array().unwrap() {
        let query =
            panel["targets"][0]["expr"].as_str().unwrap().replace("$job", "cairn").replace("$__rate_interval", "1m");
        until(&query, || finds(&query));
    }

    nodes.drain(1..).for_each(Running::kill);
    until("there is no leader", || fires("CairnNoLeader"));
}

#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Received>>);

#[derive(Default)]
struct Received {
    spans: Vec<Span>,
    headers: tonic::metadata::MetadataMap,
    /// The errors for the next calls, in reverse order.
    refusals: Vec<tonic::Status>,
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> tonic::Result<tonic::Response<ExportTraceServiceResponse>> {
        assert!(!request.metadata().contains_key("authorization"), "the collector got the cluster's token");
        let mut received = self.0.lock().unwrap();
        received.refusals.pop().map_or(Ok(()), Err)?;
        received.headers = request.metadata().clone();
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        received.spans.extend(scopes.flat_map(|scope| scope.spans));
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Serves until the tests end, and returns the URL.
pub fn serve(listener: std::net::TcpListener, routes: tonic::service::Routes) -> String {
    listener.set_nonblocking(true).unwrap();
    let runtime = cairn::os::runtime().unwrap();
    let incoming = runtime.block_on(async { TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap()) });
    let url = format!("http://{}", incoming.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_routes(routes);
    std::thread::spawn(move || runtime.block_on(server.serve_with_incoming(incoming)));
    url
}

impl Collector {
    /// Serves until the tests end, and returns its URL.
    pub fn start(&self) -> String {
        self.serve(std::net::TcpListener::bind("127.0.0.1:0").unwrap())
    }

    fn serve(&self, listener: std::net::TcpListener) -> String {
        serve(listener, tonic::service::Routes::new(TraceServiceServer::new(self.clone())))
    }

    fn span(&self, id: &str) -> Span {
        self.find(|span| hex(&span.span_id) == id)
    }

    pub fn find(&self, is_it: impl Fn(&Span) -> bool) -> Span {
        let find = || self.0.lock().unwrap().spans.iter().find(|span| is_it(span)).cloned();
        until("the span arrives", || find().is_some());
        find().unwrap()
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_trace_leads_from_the_client_through_its_call_to_the_task() {
    let (dir, collector) = (tempfile::tempdir().unwrap(), Collector::default());
    let token = dir.path().join("token");
    fs::write(&token, "0123456789abcdef").unwrap();
    let member = Running::member(
        dir.path(),
        "n",
        "127.0.0.1:0",
        &["--bootstrap", "--otlp", &collector.start(), "--token-file", token.to_str().unwrap()],
    );
    let (trace, client) = ("1".repeat(32), "2".repeat(16));
    let traced = |args: &[&str]| {
        let mut command = node();
        command.env("CAIRN_ENDPOINTS", &member.address).env("CAIRN_TOKEN_FILE", &token);
        command.env("TRACEPARENT", format!("00-{trace}-{client}-01")).args(args).output().unwrap()
    };
    let newest = format!("format {}", cairn_state::format::NEWEST);
    until("the newest format", || text(&traced(&["cluster", "status"]).stdout).contains(&newest));
    let given = text(&traced(&["run", "--name", "traced", "--", "sh", "-c", "echo $TRACEPARENT; exit 3"]).stdout);
    let task = collector.span(given.split('-').nth(2).unwrap());
    let call = collector.span(&hex(&task.parent_span_id));
    assert_eq!((&*task.name, &*task.status.unwrap().message), ("task traced", "exit status 3"));
    assert_eq!((&*call.name, hex(&call.parent_span_id)), ("SubmitTask", client.clone()));
    assert_eq!([hex(&task.trace_id), hex(&call.trace_id)], [&*trace; 2]);
    for _ in 0..2 {
        let submitted = traced(&["task", "submit", "--name", "same", "--memory", "100000Gi", "--", "true"]);
        assert!(submitted.status.success(), "a span made it another specification: {submitted:?}");
    }
}

#[test]
fn sampled_spans_wait_for_their_collector() {
    let (dir, collector) = (tempfile::tempdir().unwrap(), Collector::default());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, headers) = (listener.local_addr().unwrap().to_string(), dir.path().join("headers"));
    fs::write(&headers, "\u{feff}X-Api-Key: a key\r\n").unwrap();
    let options = ["--otlp", &address, "--otlp-headers-file", headers.to_str().unwrap(), "--otlp-sample-ratio", "0"];
    let member = Running::member(dir.path(), "n", "127.0.0.1:0", &[&["--bootstrap"], &options[..]].concat());
    let list = |what: &str| {
        let parent = format!("00-{:032x}-{:016x}-01", 1, 1);
        let listed = node().env("TRACEPARENT", parent).args([what, "list", "--endpoints", &member.address]).output();
        assert!(listed.unwrap().status.success());
    };
    assert!(member.kv(&["put", "not", "sampled"]).status.success());
    list("job");
    // The first connection breaks, and the next call is refused.
    listener.set_nonblocking(true).unwrap();
    until("the member connects", || listener.accept().is_ok());
    collector.0.lock().unwrap().refusals.push(tonic::Status::unavailable("starting"));
    collector.serve(listener);
    collector.find(|span| span.name == "ListJobs");
    let has_dropped = || !http_get(&member.address, "/metrics", "").contains("cairn_spans_dropped_total 0");
    assert!(!has_dropped());

    collector.0.lock().unwrap().refusals.push(tonic::Status::unauthenticated("wrong key"));
    list("job");
    until("a refusal for good is not retried", has_dropped);
    list("task");
    collector.find(|span| span.name == "ListTasks");
    let received = collector.0.lock().unwrap();
    assert_eq!(received.headers.get("x-api-key").unwrap(), "a key");
    assert!(received.spans.iter().all(|span| span.trace_id == 1_u128.to_be_bytes()));
}

#[test]
fn bytes_and_errors_are_counted_for_each_peer() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = three(dir.path());
    let address = nodes[0].address.clone();
    let count = |name: &str, peer: u64| -> u64 {
        let series = format!("cairn_peer_{name}_total{{peer=\"{peer}\"}} ");
        http_get(&address, "/metrics", "").lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
    };
    assert!(nodes[0].kv(&["put", "large", &"x".repeat(100_000)]).status.success());
    until("the value has travelled", || {
        [2, 3].iter().any(|it| count("sent_bytes", *it) + count("received_bytes", *it) > 100_000)
    });
    let before = count("send_errors", 3);
    nodes.pop().unwrap().kill();
    until("the lost member has errors", || count("send_errors", 3) > before && count("receive_errors", 3) > 0);
}
