//! Transports a call's bodies, either as their original frames or as single messages that faults hit independently.

use std::collections::{BinaryHeap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use cairn_model::io::TaskHandle;
use http_body::Frame;
use http_body_util::BodyExt;
use madsim::time::{Instant, TimeHandle};
use tonic::Status;
use tonic::body::Body;

use super::{
    FRAGILE_FRAMES_PERMILLE, HostId, QUEUED_MAX, RAFT_STREAM, REMEMBERED_MAX, REPLAY_MAX, SimNetwork, Weather,
};
use crate::host::timer::{sleep, sleep_until, wake_at};
use crate::record::trace::Note;

/// The maximum number of frames in flight in one direction of a call. Beyond it, the sender waits.
const PIPE_FRAMES_MAX: usize = 256;
/// The frames of a worker's stream that are taken while none can be sent, as by HTTP/2's window.
const WINDOW_FRAMES: usize = 64;
/// The streams of a link of limited bandwidth take turns in pieces of this size, as with HTTP/2.
const PIECE_BYTES: usize = 16 * 1024;
/// How long after the end of a connection its last frames may arrive.
const LINGER: Duration = Duration::from_millis(500);
/// The path of snapshot transfers.
const SNAPSHOT_STREAM: &str = "/cairn.v1.Peer/Snapshot";
/// The path whose messages travel one by one: such a stream may break between any two of them.
const WATCH_STREAM: &str = "/cairn.v1.Work/Watch";

/// One direction of one call.
pub(super) struct Sender {
    network: Arc<SimNetwork>,
    from: HostId,
    to: HostId,
    line: Arc<Line>,
    /// When the last parcel arrives: a stream keeps its order.
    last: Instant,
    /// The method, if this carries a reply that breaks often.
    pub(super) fragile_path: Option<String>,
}

/// The state that both ends share. The receiver is woken when a parcel arrives, not when it is sent.
#[derive(Default)]
struct Line(Mutex<Traffic>);

#[derive(Default)]
struct Traffic {
    under_way: BinaryHeap<Parcel>,
    sent: u64,
    /// The sending end is closed.
    cut_off: bool,
    /// The receiving end is dropped.
    left: bool,
    /// Woken when a parcel arrives.
    receiver: Option<Waker>,
    /// Woken when the pipe has free capacity.
    sender: Option<Waker>,
}

/// An item in flight.
struct Parcel {
    at: Instant,
    order: u64,
    freight: Freight,
}

enum Freight {
    Frame(Frame<Bytes>),
    /// The clean end of the stream.
    End,
}

impl PartialEq for Parcel {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl Eq for Parcel {}

impl PartialOrd for Parcel {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Parcel {
    /// Reversed, so that the heap's greatest is the next to arrive.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// The receiving end as an HTTP body.
pub(super) struct Pipe {
    line: Arc<Line>,
    time: TimeHandle,
    ended: bool,
    /// Stops the pump of the other direction when the caller drops the call.
    pub(super) keep: Option<TaskHandle>,
}

pub(super) fn pipe(network: &Arc<SimNetwork>, from: HostId, to: HostId) -> (Sender, Pipe) {
    let line = Arc::<Line>::default();
    let last = network.time.now_instant();
    let sender = Sender { network: network.clone(), from, to, line: line.clone(), last, fragile_path: None };
    (sender, Pipe { line, time: network.time.clone(), ended: false, keep: None })
}

impl Line {
    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.0.lock().unwrap()
    }
}

impl Wake for Line {
    /// Called at a parcel's arrival time.
    fn wake(self: Arc<Self>) {
        let receiver = self.traffic().receiver.take();
        receiver.into_iter().for_each(Waker::wake);
    }
}

/// How a body travels.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Carriage {
    /// In its original frames, in order.
    Frames,
    /// In messages, in order.
    Messages,
    /// In messages, in order, and any may be damaged.
    Bodies,
    /// In messages, each of which may be lost, duplicated, reordered or corrupted.
    Loose,
    /// Raft's messages, in order.
    OrderedRaft,
}

impl Carriage {
    pub(super) fn of(path: &str) -> Self {
        match path {
            RAFT_STREAM => Self::Loose,
            SNAPSHOT_STREAM => Self::Bodies,
            WATCH_STREAM => Self::Messages,
            _ => Self::Frames,
        }
    }
}

/// Carries `body` to the other side until it ends or either side is gone.
pub(super) async fn pump(mut sender: Sender, mut body: Body, carriage: Carriage) {
    let mut splitter = Splitter::default();
    let mut window = Window::new();
    loop {
        let next = match window.pop_front() {
            Some(next) => next,
            None => body.frame().await,
        };
        let Some(Ok(frame)) = next else { break };
        match frame.into_data() {
            Ok(data) if carriage != Carriage::Frames => {
                splitter.buffer.extend_from_slice(&data);
                while let Some(message) = splitter.next() {
                    let sent = match carriage {
                        Carriage::Loose => sender.send_message(message).await,
                        Carriage::OrderedRaft => sender.send_in_order(message).await,
                        Carriage::Bodies => {
                            let (from, to) = (sender.from, sender.to);
                            let message = sender.network.maybe_corrupt(from, to, message);
                            sender.send(Freight::Frame(Frame::data(message)), Duration::ZERO).await
                        }
                        _ => {
                            let send = async {
                                let to = sender.to;
                                sender.network.wait_while(|state| state.deaf.contains(&to)).await;
                                let held_up = sender.hold_up();
                                sender.send(Freight::Frame(Frame::data(message)), held_up).await
                            };
                            tokio::select! {
                                biased;
                                sent = send => sent,
                                never = fill(&mut window, &mut body) => never,
                            }
                        }
                    };
                    if !sent {
                        return;
                    }
                }
            }
            Ok(data) => {
                if !sender.send(Freight::Frame(Frame::data(data)), Duration::ZERO).await {
                    return;
                }
            }
            Err(frame) => {
                if !sender.send(Freight::Frame(frame), Duration::ZERO).await {
                    return;
                }
            }
        }
    }
    sender.send(Freight::End, Duration::ZERO).await;
}

type Window = VecDeque<Option<Result<Frame<Bytes>, Status>>>;

/// Goes on polling a body, so that its timers run, until it has ended or the window is full. It never returns.
async fn fill(window: &mut Window, body: &mut Body) -> bool {
    while window.len() < WINDOW_FRAMES && window.back().is_none_or(|last| matches!(last, Some(Ok(_)))) {
        window.push_back(body.frame().await);
    }
    std::future::pending().await
}

/// Cuts a byte stream into gRPC messages: a flag byte, a big-endian length, and that many bytes.
#[derive(Default)]
struct Splitter {
    buffer: BytesMut,
}

impl Splitter {
    fn next(&mut self) -> Option<Bytes> {
        let mut head = self.buffer.get(..5)?;
        head.advance(1);
        let len = head.get_u32() as usize;
        (self.buffer.len() >= 5 + len).then(|| self.buffer.split_to(5 + len).freeze())
    }
}

impl Sender {
    /// Draws how long a stream's message stalls, and with it all later ones. Messages stall like calls, but a quarter
    /// as often.
    fn hold_up(&self) -> Duration {
        let Self { network, from, to, .. } = self;
        let held_up = network.stall(*from, *to, WATCH_STREAM);
        if held_up.is_zero() || network.draw(*from, *to, 4) > 0 { Duration::ZERO } else { held_up }
    }

    /// Sends in order; false if the connection is gone.
    async fn send(&mut self, mut freight: Freight, held_up: Duration) -> bool {
        while let Freight::Frame(frame) = &mut freight
            && let Some(data) = frame.data_mut().filter(|data| data.len() > PIECE_BYTES)
            && self.network.state.lock().unwrap().weather(self.from, self.to).bytes_per_ms > 0
        {
            if !self.send_piece(Freight::Frame(Frame::data(data.split_to(PIECE_BYTES))), Duration::ZERO).await {
                return false;
            }
            let has_left = self.network.state.lock().unwrap().busy.get(&(self.from, self.to)).copied();
            sleep_until(has_left.unwrap_or(self.last)).await;
        }
        self.send_piece(freight, held_up).await
    }

    async fn send_piece(&mut self, freight: Freight, held_up: Duration) -> bool {
        let (network, from, to) = (self.network.clone(), self.from, self.to);
        if !network.wait_mended(from, to).await || self.reset() {
            return false;
        }
        let bytes = match &freight {
            Freight::Frame(frame) => frame.data_ref().map_or(0, Bytes::len),
            Freight::End => 0,
        };
        let queued = loop {
            match network.transfer(from, to, bytes) {
                Some(queued) => break queued,
                None => sleep(QUEUED_MAX / 4).await,
            }
        };
        self.last = self.last.max(network.time.now_instant() + queued + network.delay(from, to) + held_up);
        self.post(self.last, freight).await
    }

    /// Draws whether the connection is reset here. A reset drops everything in flight.
    fn reset(&self) -> bool {
        let Self { network, from, to, fragile_path, .. } = self;
        let is_fragile = fragile_path.as_ref().is_some_and(|path| network.is_fragile(*from, *to, path));
        let reset = network.reset(*from, *to) || is_fragile && network.draw(*from, *to, 1000) < FRAGILE_FRAMES_PERMILLE;
        if reset {
            network.note_mishap(*from, *to);
            self.cut_off(Duration::ZERO);
        }
        reset
    }

    /// Closes the sending end. Parcels in flight are delivered only if they arrive within `linger`.
    fn cut_off(&self, linger: Duration) {
        let last = self.network.time.now_instant() + linger;
        let traffic = &mut *self.line.traffic();
        traffic.under_way.retain(|parcel| parcel.at <= last);
        traffic.cut_off = true;
        traffic.receiver.take().into_iter().for_each(Waker::wake);
    }

    /// Records a Raft message that leaves its host. Returns the link's weather, and whether the receiver is deaf.
    fn note_message(&self, message: &Bytes) -> (Weather, bool) {
        let (network, from, to) = (&self.network, self.from, self.to);
        network.wiretap(from, to, &message[5..]);
        network.trace.event(format_args!("send {from}>{to} {:016x}", xxhash_rust::xxh3::xxh3_64(message)));
        let mut state = network.state.lock().unwrap();
        state.counts.messages += 1;
        if let Some(sent) = state.remembered.get_mut(&to).filter(|sent| sent.len() < REMEMBERED_MAX) {
            sent.push((from, message.clone()));
        }
        (state.weather(from, to), state.deaf.contains(&to))
    }

    /// Sends one Raft message behind all earlier ones; false if the connection is gone.
    async fn send_in_order(&mut self, message: Bytes) -> bool {
        let (_, deaf) = self.note_message(&message);
        if deaf {
            return true;
        }
        sometimes!(message.len() > PIECE_BYTES, "a large message held up the stream of Raft");
        let (network, from, to) = (self.network.clone(), self.from, self.to);
        let is_sent = self.send(Freight::Frame(Frame::data(message.clone())), Duration::ZERO).await;
        network.trace.note(|| {
            let arrives = network.time.elapsed() + self.last.saturating_duration_since(network.time.now_instant());
            Note::Frame { from, to, frame: message.slice(5..), arrives: Vec::from_iter(is_sent.then_some(arrives)) }
        });
        is_sent
    }

    /// Sends one Raft message, drawing its faults independently; false if the connection is gone.
    async fn send_message(&mut self, message: Bytes) -> bool {
        let (network, from, to) = (self.network.clone(), self.from, self.to);
        let (weather, deaf) = self.note_message(&message);
        if self.reset() {
            return false;
        }
        let cut = network.is_cut(from, to);
        for ghost in if cut { Vec::new() } else { network.risen(from, to) } {
            let at = network.time.now_instant() + network.delay(from, to);
            if !self.post(at, Freight::Frame(Frame::data(ghost))).await {
                return false;
            }
        }
        let queued = network.transfer(from, to, message.len());
        let mut deliveries = vec![queued.unwrap_or_default() + network.delay(from, to)];
        if network.draw(from, to, 1000) < weather.repeat_permille {
            deliveries.push(network.delay(from, to));
        }
        if network.draw(from, to, 100_000) < weather.replay_per_100k {
            let most = match network.draw(from, to, 4) {
                0 => REPLAY_MAX,
                1 => REPLAY_MAX / 60,
                _ => REPLAY_MAX / 6,
            };
            let at =
                network.time.now_instant() + Duration::from_millis(network.draw(from, to, most.as_millis() as u64));
            network.state.lock().unwrap().ghosts.entry((from, to)).or_default().push((at, message.clone()));
        }
        if queued.is_none() || deaf || cut || network.draw(from, to, 1000) < weather.lose_permille {
            network.note_mishap(from, to);
            network.state.lock().unwrap().counts.lost += 1;
            deliveries.clear();
        }
        network.state.lock().unwrap().counts.repeated += (deliveries.len() as u64).saturating_sub(1);
        network.trace.note(|| {
            let arrives = deliveries.iter().map(|delay| network.time.elapsed() + *delay).collect();
            Note::Frame { from, to, frame: message.slice(5..), arrives }
        });
        for delay in deliveries {
            let at = network.time.now_instant() + delay;
            let data = network.maybe_corrupt(from, to, message.clone());
            if !self.post(at, Freight::Frame(Frame::data(data))).await {
                return false;
            }
        }
        true
    }

    /// Waits for capacity, and schedules a delivery for `at`; false if the receiver is gone.
    async fn post(&self, at: Instant, freight: Freight) -> bool {
        let mut freight = Some(freight);
        let posted = poll_fn(|cx| {
            let traffic = &mut *self.line.traffic();
            if traffic.left {
                return Poll::Ready(false);
            }
            if traffic.under_way.len() >= PIPE_FRAMES_MAX {
                traffic.sender = Some(cx.waker().clone());
                return Poll::Pending;
            }
            traffic.sent += 1;
            let freight = freight.take().expect("it is ready once");
            traffic.under_way.push(Parcel { at, order: traffic.sent, freight });
            Poll::Ready(true)
        });
        let posted = posted.await;
        if posted {
            wake_at(at, &self.line.clone().into());
        }
        posted
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.cut_off(LINGER);
    }
}

impl http_body::Body for Pipe {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let now = self.time.now_instant();
        let next = {
            let traffic = &mut *self.line.traffic();
            let has_arrived = traffic.under_way.peek().map(|parcel| parcel.at <= now);
            if has_arrived == Some(false) || has_arrived.is_none() && !traffic.cut_off {
                traffic.receiver = Some(cx.waker().clone());
                return Poll::Pending;
            }
            traffic.sender.take().into_iter().for_each(Waker::wake);
            traffic.under_way.pop().map(|parcel| parcel.freight)
        };
        self.ended = !matches!(next, Some(Freight::Frame(_)));
        Poll::Ready(match next {
            Some(Freight::Frame(frame)) => Some(Ok(frame)),
            Some(Freight::End) => None,
            None => Some(Err(Status::unavailable("the connection was reset"))),
        })
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let traffic = &mut *self.line.traffic();
        traffic.left = true;
        traffic.under_way.clear();
        traffic.receiver = None;
        traffic.sender.take().into_iter().for_each(Waker::wake);
    }
}
