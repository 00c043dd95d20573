//! The output of tasks at a collector and on the command line, and their metrics.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::logs::v1::logs_service_server::{LogsService, LogsServiceServer};
use opentelemetry_proto::tonic::collector::logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse};
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use tonic::service::Routes;

use super::monitoring::serve;
use super::running::free_port;
use super::*;

/// The start of each line, after its namespace, job and instance. It refuses any call with the line `poison`.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<String>>>);

#[tonic::async_trait]
impl LogsService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportLogsServiceRequest>,
    ) -> tonic::Result<tonic::Response<ExportLogsServiceResponse>> {
        let text = |it: Option<AnyValue>| {
            if let Some(StringValue(text)) = it.unwrap().value { text } else { panic!("no text") }
        };
        let all = request.into_inner().resource_logs;
        let mut records = all.iter().flat_map(|it| &it.scope_logs).flat_map(|it| &it.log_records);
        if records.any(|record| text(record.body.clone()) == "poison") {
            return Err(tonic::Status::resource_exhausted("line too long"));
        }
        for logs in all {
            let labels = Vec::from_iter(logs.resource.unwrap().attributes.into_iter().take(3).map(|it| text(it.value)))
                .join(" ");
            let records = logs.scope_logs.into_iter().flat_map(|scope| scope.log_records);
            self.0.lock().unwrap().extend(records.map(|record| format!("{labels}: {:.10}", text(record.body))));
        }
        Ok(tonic::Response::new(ExportLogsServiceResponse::default()))
    }
}

#[test]
fn output_waits_for_its_collector_and_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [address, url] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let start = || Running::member(dir.path(), "n1", &address, &["--bootstrap", "--otlp-logs", &url]);
    let cairn = |args: &[&str]| {
        let output = run(&[&["--endpoints", &address], args].concat());
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    };
    let run_job = |name: &str, script: &str| {
        let file = dir.path().join("job.toml");
        fs::write(&file, format!("name = '{name}'\ncommand = ['sh', '-c', '{script}']")).unwrap();
        cairn(&["job", "run", file.to_str().unwrap()]);
    };
    let mut node = start();
    run_job("loud", "head -c 40000000 /dev/zero; echo; echo end");
    run_job("a", "echo one; printf two");
    let collector = Collector::default();
    let count = |line: &str| collector.0.lock().unwrap().iter().filter(|it| *it == line).count();
    serve(std::net::TcpListener::bind(&url).unwrap(), Routes::new(LogsServiceServer::new(collector.clone())));
    until("the lines arrive", || count("default a a/1: two") > 0 && count("default loud loud/1: end") > 0);
    assert!(count("default loud loud/1: cairn: gap") > 0);
    node.signal("-TERM");
    node.child.wait().unwrap();
    let _node = start();
    run_job("a", "echo three");
    until("shipping goes on", || count("default a a/2: three") > 0);
    assert_eq!(count("default a a/1: one"), 1);

    assert_eq!(cairn(&["job", "logs", "a", "--since", "1h"]), "one\ntwothree\n");
    assert_eq!(cairn(&["job", "logs", "a", "--run", "1", "--since", "2100-01-01"]), "");
    assert!(cairn(&["job", "logs", "a", "-t"]).ends_with("Z three\n"));
    cairn(&["task", "submit", "--name", "idle", "--", "sleep", "600"]);
    until("its memory is a metric", || {
        http_get(&address, "/metrics", "")
            .contains(r#"cairn_task_memory_bytes{namespace="default",name="",task="idle""#)
    });
    cairn(&["task", "stop", "idle"]);
}

#[test]
fn a_stalled_worker_is_a_problem_and_a_refused_line_is_dropped_alone() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("127.0.0.1:{}", free_port());
    let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let options = ["--role", "worker", "--join", &server.address, "--otlp-logs", &url];
    let worker = Running::member(dir.path(), "w1", "127.0.0.1:0", &options);
    let cairn = |args: &[&str]| text(&run(&[&["--endpoints", &server.address], args].concat()).stdout);
    cairn(&["run", "--", "sh", "-c", "seq 50; echo poison; seq 50"]);
    let is_listed = || cairn(&["cluster", "status", "--check", "-o", "simple"]).contains("logs_unshipped");
    until("the absent collector is a problem", is_listed);

    let collector = Collector::default();
    serve(std::net::TcpListener::bind(&url).unwrap(), Routes::new(LogsServiceServer::new(collector.clone())));
    let numbers = || collector.0.lock().unwrap().iter().filter(|line| line.ends_with(char::is_numeric)).count();
    until("the other lines arrive", || numbers() == 100 && !is_listed());
    assert!(http_get(&worker.address, "/metrics", "").contains("cairn_log_lines_dropped_total 1\n"));
}
