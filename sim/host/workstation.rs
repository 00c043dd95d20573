//! The machine on which a user runs the procedures of `cairn-operate`. Every image is the same one small layer.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_compose::images::Builder;
use cairn_compose::imports::Directories;
use cairn_jobs::file::{Detached, Draft, read_job};
use cairn_jobs::progress::{Level, Progress};
use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::io::RngStream;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{EnvVar, File, Image, Package};
use cairn_operate::workstation::{Blob, Blobs, LocalJob};
use cairn_operate::{Failure, Workstation};
use cairn_sdk::client::Client;
use tokio::sync::Semaphore;

use super::blobs::hash_of;
use super::timer::sleep;
use crate::oracle::served::CONTENT;
use crate::record::trace::Trace;

const LAYER: &str = "sound layer";
/// About as many messages as a command prints.
const MESSAGES_MAX: u64 = 10;

/// Its messages go to the trace.
pub(crate) struct SimWorkstation {
    pub(crate) name: &'static str,
    pub(crate) trace: Arc<Trace>,
    /// Has a permit for each message.
    messages: Semaphore,
}

impl SimWorkstation {
    pub(crate) fn new(name: &'static str, trace: Arc<Trace>) -> Self {
        Self { name, trace, messages: Semaphore::new(0) }
    }

    /// Waits for some point of a command that starts now. Most of its time is spent in waits, so half of the points follow
    /// one of its messages instead: those come between its steps.
    pub(crate) async fn await_any_point(&self, rng: &mut RngStream) {
        self.messages.forget_permits(usize::MAX);
        if rng.chance(500) {
            return sleep(draw_kill_time(rng)).await;
        }
        let _ = self.messages.acquire_many(rng.range(1, MESSAGES_MAX) as u32).await;
        sleep(Duration::from_millis(rng.range(0, 2) * rng.range(0, 200))).await;
    }
}

impl Progress for SimWorkstation {
    fn report(&self, level: Level, text: String) {
        self.trace.event(format_args!("{} {level:?}: {text}", self.name));
        self.messages.add_permits(1);
    }
}

struct Layer(File);

impl Blob for Layer {
    fn file(&self) -> &File {
        &self.0
    }

    fn pieces(&self) -> Box<dyn Iterator<Item = io::Result<Bytes>> + Send> {
        Box::new(std::iter::once(Ok(LAYER.into())))
    }
}

#[async_trait(?Send)]
impl Workstation for SimWorkstation {
    async fn pin_packages(&self, draft: &mut Draft, _: Option<&Client>) -> Result<Blobs, Failure> {
        let Some((_, package)) = draft.packages.pop() else { return Ok(Blobs::new()) };
        let Some(written) = package.image else { return Ok(Blobs::new()) };
        let file = File { hash: hash_of(LAYER.as_bytes()), bytes: LAYER.len() as u64, name: "layer".into() };
        let image = Image { digest: format!("sha256:{}", file.hash), layers: vec![file.clone()], ..written.settings() };
        let step = &mut draft.spec.steps[0];
        step.task.get_or_insert_default().env.push(EnvVar { name: CONTENT.into(), value: LAYER.into() });
        let options = step.options.get_or_insert_default();
        options.package = Some(Package { image: Some(image), mounts: package.mounts, ..Package::default() });
        // The image's own health check calls its first port.
        match (&mut options.health, options.ports.first()) {
            (Some(check), Some(port)) => {
                check.way = Some(Way::Tcp(true));
                check.port.clone_from(&port.name);
            }
            (check, _) => *check = None,
        }
        Ok(vec![Box::new(Layer(file))])
    }

    fn parse_job(&self, text: &str, _: &Path) -> Result<LocalJob, Fault> {
        Ok(LocalJob { draft: read_job(text, &Detached::default(), &[], None)?, blobs: Blobs::new() })
    }

    fn ask(&self, _: &str) -> Option<bool> {
        None
    }

    fn build(&self, _: Builder, _: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn import(&self, _: &Client, _: &str, _: &Directories, _: Option<NodeId>) -> Result<u64, Failure> {
        Err(Fault::new("a simulated workstation has no directories to import").into())
    }
}

/// When a command is killed: within its first requests, between its changes, or while it waits.
pub(crate) fn draw_kill_time(rng: &mut RngStream) -> Duration {
    let millis_max = *rng.pick(&[50, 500, 5_000, 20_000]);
    Duration::from_millis(rng.range(0, millis_max))
}

/// Runs a future that is not `Send` on the host of the calling task.
pub(crate) async fn locally<F: Future<Output: Send> + 'static>(start: impl FnOnce() -> F + Send) -> F::Output {
    let task = madsim::task::spawn_local(start());
    task.await.expect("nothing aborts it")
}
