//! Whether an endpoint answers this member. Calls raise the doubt, and a probe in the background settles it, so that no
//! further call has to.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::io::{ChannelError, Io, TaskHandle};
use cairn_model::limits::SUSPICION_SILENCE;
use cairn_model::time::Monotonic;
use http::Request;
use tonic::body::Body;
use tower::ServiceExt as _;

/// The least time between two probes.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a probe waits for its response. A connection's own timeout is shorter.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a machine may take to refuse a connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(300);

/// What this member last saw of an endpoint. New calls prefer the earlier variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    #[default]
    Answers,
    /// A response is overdue. The process may be busy or frozen, or the network may have failed.
    Overdue,
    /// A request has failed without a response.
    Unreachable,
}

#[derive(Default)]
struct Seen {
    reach: Reach,
    is_probing: bool,
    /// When a probe's connection last timed out. A refusal does not count, because a deployment that stops in order closes
    /// its port, and finishes its calls.
    unconnected_at: Option<Monotonic>,
}

pub(super) struct Probe {
    io: Io,
    url: String,
    is_http1: bool,
    seen: Arc<Mutex<Seen>>,
    task: Mutex<Option<TaskHandle>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds a probe")
}

impl Probe {
    pub(super) fn new(io: &Io, url: &str, is_http1: bool) -> Self {
        Self { io: io.clone(), url: url.into(), is_http1, seen: Arc::default(), task: Mutex::default() }
    }

    pub(super) fn on_response(&self) {
        lock(&self.seen).reach = Reach::Answers;
    }

    /// Notes a request's trouble, unless worse is known.
    pub(super) fn doubt(&self, reach: Reach) {
        let mut seen = lock(&self.seen);
        seen.reach = seen.reach.max(reach);
    }

    /// What is known now. If that is a doubt, a probe starts.
    pub(super) fn reach(&self) -> Reach {
        let reach = lock(&self.seen).reach;
        if reach != Reach::Answers {
            self.start();
        }
        reach
    }

    /// Whether a probe has got no answer to its connection since `since`, and starts another. The kernel of a busy process still
    /// accepts connections.
    pub(super) fn is_cut_off_since(&self, since: Monotonic) -> bool {
        self.start();
        lock(&self.seen).unconnected_at > Some(since)
    }

    /// Whether the process is gone, just after a connection to it has broken. If only the network has failed, a new
    /// connection works, or gets no answer.
    pub(super) async fn has_died(&self) -> bool {
        matches!(self.io.clock.timeout(REFUSAL_TIMEOUT, self.request()).await, Ok(Err(_)))
    }

    /// Sends `GET /health` on a new connection. Any response will do, whatever its status.
    fn request(&self) -> impl Future<Output = Result<http::Response<Body>, ChannelError>> + use<> {
        let channel = self.io.network.connect_url(&self.url.parse().unwrap_or_default(), self.is_http1);
        channel.oneshot(Request::get(format!("{}/health", self.url)).body(Body::empty()).unwrap_or_default())
    }

    /// Probes in the background, unless that is under way.
    fn start(&self) {
        if std::mem::replace(&mut lock(&self.seen).is_probing, true) {
            return;
        }
        let response = self.request();
        let (clock, seen) = (self.io.clock.clone(), self.seen.clone());
        let probe = async move {
            let began = clock.now();
            match clock.timeout(TIMEOUT, response).await {
                Ok(Ok(_)) => lock(&seen).reach = Reach::Answers,
                Ok(Err(ChannelError::Connect(_))) => {
                    let mut seen = lock(&seen);
                    seen.reach = Reach::Unreachable;
                    if clock.now() >= began + SUSPICION_SILENCE {
                        seen.unconnected_at = Some(clock.now());
                    }
                }
                Ok(Err(ChannelError::Broken(_))) | Err(_) => {}
            }
            clock.sleep(PERIOD).await;
            lock(&seen).is_probing = false;
        };
        *lock(&self.task) = Some(self.io.spawn.spawn("probe", Box::pin(probe)));
    }
}
