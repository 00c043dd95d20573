//! The log shipper through restarts, rotations, deletions, and a collector that fails, hangs or loses its answers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_metrics::Metrics;
use cairn_metrics::logs::LogExporter;
use cairn_model::ids::{ClusterId, NodeId, Token};
use cairn_model::io::{Channel, Found, Launch, Launcher, LogPiece};
use cairn_model::proto::v1::Resources;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::time::Monotonic;
use cairn_sim::host::timer::sleep;
use cairn_sim::host::world::{Seed, World, run};
use cairn_sim::record::trace::Trace;
use cairn_worker::shipper::Shipper;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_server::{LogsService, LogsServiceServer};
use opentelemetry_proto::tonic::collector::logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse};
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use tower::ServiceExt as _;

const ROTATED: usize = 1;
const DELETED: usize = 2;

/// Three attempts, and their collector.
#[derive(Default)]
struct Scene {
    written: [Vec<u8>; 3],
    rotated_up_to: usize,
    is_deleted: bool,
    cursors: Vec<u8>,
    /// How the collector fails; 0 if it does not.
    fault: u64,
    /// By attempt and position.
    received: BTreeMap<(usize, u64), String>,
    gaps: BTreeSet<usize>,
    records: usize,
}

#[derive(Default)]
struct Shared(Mutex<Scene>);

impl Launcher for Shared {
    fn list(&self) -> io::Result<Vec<Found>> {
        Ok((0..3 - u64::from(self.0.lock().unwrap().is_deleted)).map(|token| Found::new(Token(token), None)).collect())
    }

    fn read_log(&self, token: Token, offset: u64, _: usize) -> io::Result<LogPiece> {
        let scene = self.0.lock().unwrap();
        let begin = (offset as usize).max(if token.0 as usize == ROTATED { scene.rotated_up_to } else { 0 });
        let data = Vec::from_iter(scene.written[token.0 as usize][begin..].iter().take(7).copied());
        Ok(LogPiece {
            begin: begin as u64,
            next: (begin + data.len()) as u64,
            records: vec![(false, data.into())],
            ended: false,
        })
    }

    fn log_cursors(&self) -> Vec<u8> {
        self.0.lock().unwrap().cursors.clone()
    }

    fn store_log_cursors(&self, cursors: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap().cursors = cursors.into();
        Ok(())
    }

    fn resources(&self) -> Resources {
        Resources::default()
    }

    fn launch(&self, _: &Launch, _: Monotonic) -> io::Result<()> {
        unreachable!()
    }

    fn end_unlisted(&self, _: Token) {}

    fn extend(&self, _: Token, _: Monotonic) -> io::Result<()> {
        unreachable!()
    }

    fn stop(&self, _: Token, _: Reason) -> io::Result<()> {
        unreachable!()
    }

    fn remove(&self, _: Token) -> io::Result<()> {
        unreachable!()
    }
}

#[tonic::async_trait]
impl LogsService for Shared {
    async fn export(
        &self,
        request: tonic::Request<ExportLogsServiceRequest>,
    ) -> tonic::Result<tonic::Response<ExportLogsServiceResponse>> {
        let fault = self.0.lock().unwrap().fault;
        match fault {
            1 => return Err(tonic::Status::unauthenticated("wrong key")),
            2 => std::future::pending().await,
            _ => {}
        }
        let text = |it: &Option<AnyValue>| {
            if let Some(Value::StringValue(text)) = it.clone().unwrap().value { text } else { panic!("no text") }
        };
        let mut scene = self.0.lock().unwrap();
        for logs in request.into_inner().resource_logs {
            let attempt = text(&logs.resource.unwrap().attributes[3].value).parse().unwrap();
            for record in &logs.scope_logs[0].log_records {
                scene.records += 1;
                match record.attributes.get(1).map(|uid| text(&uid.value).rsplit('-').next().unwrap().parse().unwrap())
                {
                    Some(position) => drop(scene.received.entry((attempt, position)).or_insert(text(&record.body))),
                    None => drop(scene.gaps.insert(attempt)),
                }
            }
        }
        if fault == 3 {
            Err(tonic::Status::unavailable("the answer is lost"))
        } else {
            Ok(tonic::Response::new(Default::default()))
        }
    }
}

async fn ship(world: Arc<World>) {
    let shared = Arc::new(Shared::default());
    let scene = || shared.0.lock().unwrap();
    let mut io = world.host().boot().0;
    io.launcher = Some(shared.clone());
    let start = || {
        let collector = Channel::new(
            LogsServiceServer::from_arc(shared.clone())
                .map_request(|it: http::Request<tonic::body::Body>| it)
                .map_err(|never| match never {}),
        );
        let exporter = LogExporter::new(&io, collector, ClusterId(1), NodeId(1), None);
        let shipper = Shipper::new(&io, cairn_worker::outputs(&io).unwrap(), ClusterId(1), exporter, Metrics::new());
        io.spawn.spawn("logs", Box::pin(shipper.unwrap().run()))
    };
    let mut running = start();
    sleep(Duration::from_secs(1)).await;
    let mut rng = io.rng.stream("scene");
    for step in 0..200 {
        match rng.range(0, 20) {
            0 => running = start(),
            1 | 2 => scene().fault = rng.range(0, 6).saturating_sub(2),
            3 => {
                let mut scene = scene();
                scene.rotated_up_to = scene.written[ROTATED].len();
            }
            4 => scene().is_deleted |= step > 150,
            draw => scene().written[draw as usize % 3].extend(format!("{step}{}", rng.pick(&["\n", " "])).bytes()),
        }
        sleep(Duration::from_millis(rng.range(0, 1_500))).await;
    }
    scene().written.iter_mut().for_each(|bytes| bytes.extend(b"end\n"));
    scene().fault = 0;
    sleep(Duration::from_secs(30)).await;
    let records = scene().records;
    drop(running);
    let _running = start();
    sleep(Duration::from_secs(5)).await;
    let scene = scene();
    assert_eq!(scene.records, records, "a restart has repeated acknowledged lines");
    for (attempt, written) in scene.written.iter().enumerate() {
        let received = String::from_iter(
            scene.received.range((attempt, 0)..(attempt + 1, 0)).map(|(_, line)| line.clone() + "\n"),
        );
        let has_gap = scene.gaps.contains(&attempt) && [ROTATED, DELETED].contains(&attempt);
        assert!(received.as_bytes() == written || has_gap, "attempt {attempt}: {received:?}");
        assert!(received.ends_with("end\n") || attempt == DELETED, "attempt {attempt}: {received:?}");
    }
}

#[test]
fn every_line_arrives_or_a_gap_is_marked() {
    for seed in 0..50 {
        run(Seed(seed), Trace::default(), ship).unwrap();
    }
}
