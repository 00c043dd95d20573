//! The simulated network: gRPC calls between hosts, with delay, loss, repetition, reordering and cuts.
//!
//! A call carries the same HTTP frames as on a socket. The request body is pumped by a task of the caller's host,
//! the handler and the response body by tasks of the target's, so that killing or pausing a host stops exactly its
//! own part. Ordinary streams behave like TCP: in order, stalled while a link is cut, reset if the cut lasts. The
//! stream of Raft messages is mostly treated harder than TCP would: single messages are lost, repeated and reordered. On
//! a link of limited bandwidth that neither loses nor repeats, it is an ordinary stream.
//! A stream cut short reads as an error here; that it may also read as a clean end is covered by dropping its tail.

mod certificates;
mod pipe;
mod port;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::ids::Address;
use cairn_model::io;
use cairn_model::io::{Network, Rng, RngStream};
use futures_util::future::{Either, select};
use madsim::runtime::NodeHandle;
use madsim::time::{Instant, TimeHandle};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tonic::service::Routes;

use self::port::Port;
use crate::host::spawn::drop_quietly;
use crate::host::timer;
use crate::record::trace::Trace;

/// A host's number.
pub type HostId = u64;

/// Network conditions: delays and fault rates. Times are one-way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weather {
    /// Shortest delay.
    pub delay_min: Duration,
    /// Longest usual delay.
    pub delay_max: Duration,
    /// Messages, in thousandths, that take up to ten times the longest usual delay.
    pub slow_permille: u64,
    /// Ordinary calls and replies, in thousandths, that stall for up to [`STALL_MAX`].
    pub stall_permille: u64,
    /// Raft messages that are lost, in thousandths.
    pub lose_permille: u64,
    /// Raft messages that arrive twice, in thousandths.
    pub repeat_permille: u64,
    /// Raft messages per 100,000 that are replayed up to [`REPLAY_MAX`] later, possibly on another connection between
    /// later incarnations of the same hosts.
    pub replay_per_100k: u64,
    /// Raft messages per 100,000 that arrive truncated or with a flipped bit.
    pub corrupt_per_100k: u64,
    /// Frames of any kind per 100,000 that reset their connection, which loses the earlier frames still in flight.
    /// Unless it is 0, the calls of some methods also break often, just after they have taken effect.
    pub reset_per_100k: u64,
    /// A link's bandwidth in each direction, in bytes per millisecond; 0 is unlimited.
    pub bytes_per_ms: u64,
}

impl Weather {
    /// A quiet local network.
    pub const CALM: Self = Self {
        delay_min: Duration::from_millis(1),
        delay_max: Duration::from_millis(2),
        slow_permille: 0,
        stall_permille: 0,
        lose_permille: 0,
        repeat_permille: 0,
        replay_per_100k: 0,
        corrupt_per_100k: 0,
        reset_per_100k: 0,
        bytes_per_ms: 0,
    };
}

/// The longest stall of a call or a reply. It is in the range of callers' timeouts.
pub const STALL_MAX: Duration = Duration::from_millis(2_500);
/// The time after which a silent connection is closed. As in `os::network`: the ping interval plus the ping timeout.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The longest delay of a replayed Raft message. It spans restarts and membership changes.
pub const REPLAY_MAX: Duration = Duration::from_secs(180);
/// The queueing delay above which a bandwidth-limited link drops Raft messages.
pub const QUEUED_MAX: Duration = Duration::from_secs(3);
/// How long an attempt to connect waits for an answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The path whose messages may be lost, repeated and reordered one by one.
const RAFT_STREAM: &str = "/cairn.v1.Peer/Raft";

/// One in this many methods is fragile in a seed.
const FRAGILE_METHODS: u64 = 3;
/// How many of 1,000 calls of a fragile method lose their reply, and how many frames of its replies end the stream.
const FRAGILE_CALLS_PERMILLE: u64 = 150;
const FRAGILE_FRAMES_PERMILLE: u64 = 5;

/// The paths of commands.
const COMMANDS: [&str; 2] = ["/cairn.v1.Store/Execute", "/cairn.v1.Store/PassOn"];
/// The path on which a member announces a new address.
const MOVE: &str = "/cairn.v1.Cluster/Move";
/// The maximum number of messages to one host that are recorded for replay.
pub const REMEMBERED_MAX: usize = 4_000;

/// The kinds of a host's requests that can be held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Words {
    /// Commands for the state machine.
    Commands,
    /// Announcements of a new address.
    Moves,
}

impl Words {
    fn of(path: &str) -> Option<Self> {
        match path {
            MOVE => Some(Self::Moves),
            _ => COMMANDS.contains(&path).then_some(Self::Commands),
        }
    }
}

/// Identifies where held requests wait. Each hold of a host's requests has its own gate.
pub type Gate = u64;

/// A callback that sees each Raft message as it leaves a host.
pub type Wiretap = Arc<dyn Fn(HostId, HostId, &[u8]) + Send + Sync>;

/// The network that all hosts share.
pub struct SimNetwork {
    shown: certificates::Shown,
    state: Mutex<State>,
    changed: Notify,
    rng: Rng,
    trace: Arc<Trace>,
    time: TimeHandle,
}

struct State {
    listeners: BTreeMap<Address, Endpoint>,
    /// Hosts to which all calls and replies are delayed.
    late: BTreeMap<HostId, RangeInclusive<Duration>>,
    /// Hosts that went down without closing their connections, so the servers that they called are not notified.
    silent: BTreeSet<HostId>,
    /// Gates that hold requests from such a host.
    silent_gates: BTreeSet<Gate>,
    /// Extra latency on all links.
    far: Duration,
    /// Hosts whose requests are held in front of the receiver.
    held: BTreeMap<(HostId, Words), Gate>,
    /// The closed gates, and the counter of gate ids.
    shut: BTreeSet<Gate>,
    gates: Gate,
    /// Hosts that receive no updates: Raft messages to them are lost, and their `Work/Watch` streams stall.
    deaf: BTreeSet<HostId>,
    /// Selects the hosts whose commands are executed but get no reply.
    unanswered: Option<Unanswered>,
    /// The recorded Raft messages to each host, with their senders.
    remembered: BTreeMap<HostId, Vec<(HostId, Bytes)>>,
    /// How many faults cut each link.
    cuts: BTreeMap<(HostId, HostId), u32>,
    /// The hosts that stand for a process on another host, and are cut off with that.
    machines: BTreeMap<HostId, HostId>,
    weather: Weather,
    /// Per-link overrides of `weather`.
    links: BTreeMap<(HostId, HostId), Weather>,
    draws: BTreeMap<(HostId, HostId), RngStream>,
    /// The source of `draws`, and those that are to take its place.
    source: Rng,
    branches: VecDeque<(Duration, Rng)>,
    /// When each bandwidth-limited link will have drained its queue.
    busy: BTreeMap<(HostId, HostId), Instant>,
    /// Raft messages to replay, each with its due time. They use whichever connection exists then.
    ghosts: BTreeMap<(HostId, HostId), Vec<(Instant, Bytes)>>,
    /// When the weather has broken a connection or spoilt a message, and between which hosts; the oldest first.
    mishaps: Vec<(Duration, [HostId; 2])>,
    wiretap: Option<Wiretap>,
    ports: u16,
    bound: u64,
    counts: NetworkCounts,
}

/// Selects the hosts whose commands are executed but get no reply.
pub type Unanswered = Arc<dyn Fn(HostId) -> bool + Send + Sync>;

/// The network's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkCounts {
    /// Calls begun.
    pub calls: u64,
    /// Raft messages sent.
    pub messages: u64,
    /// Raft messages lost.
    pub lost: u64,
    /// Raft messages delivered twice in a row.
    pub repeated: u64,
    /// Raft messages replayed much later.
    pub replayed: u64,
    /// Raft messages corrupted in transit.
    pub corrupted: u64,
    /// Connections that were reset.
    pub resets: u64,
    /// Commands held at a gate.
    pub held: u64,
    /// Address announcements held at a gate.
    pub moves_held: u64,
    /// Commands that were executed but whose reply was dropped.
    pub unanswered: u64,
}

impl State {
    fn weather(&self, from: HostId, to: HostId) -> Weather {
        self.links.get(&(from, to)).copied().unwrap_or(self.weather)
    }

    /// Returns the gate at which a host's request must wait, if any, and counts the request as held.
    fn come_to_gate(&mut self, from: HostId, words: Words) -> Option<Gate> {
        let gate = self.held.get(&(from, words)).copied();
        let count = match words {
            Words::Commands => &mut self.counts.held,
            Words::Moves => &mut self.counts.moves_held,
        };
        *count += u64::from(gate.is_some());
        gate
    }
}

#[derive(Clone)]
struct Endpoint {
    /// A unique number for this listener.
    number: u64,
    host: HostId,
    node: NodeHandle,
    routes: Option<Routes>,
}

impl SimNetwork {
    /// A network without hosts.
    pub fn new(rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let state = State {
            listeners: BTreeMap::new(),
            silent: BTreeSet::new(),
            silent_gates: BTreeSet::new(),
            late: BTreeMap::new(),
            far: Duration::ZERO,
            held: BTreeMap::new(),
            shut: BTreeSet::new(),
            gates: 0,
            deaf: BTreeSet::new(),
            unanswered: None,
            remembered: BTreeMap::new(),
            cuts: BTreeMap::new(),
            machines: BTreeMap::new(),
            weather: Weather::CALM,
            links: BTreeMap::new(),
            draws: BTreeMap::new(),
            source: rng.clone(),
            branches: VecDeque::new(),
            busy: BTreeMap::new(),
            ghosts: BTreeMap::new(),
            mishaps: Vec::new(),
            wiretap: None,
            ports: 40_000,
            bound: 0,
            counts: NetworkCounts::default(),
        };
        Arc::new(Self {
            state: Mutex::new(state),
            shown: Default::default(),
            changed: Notify::new(),
            rng,
            trace,
            time: TimeHandle::current(),
        })
    }

    /// The network as one boot of a host sees it.
    pub fn attach(self: &Arc<Self>, host: HostId, node: NodeHandle) -> Arc<dyn Network> {
        self.state.lock().unwrap().silent.remove(&host);
        Arc::new(Port { network: self.clone(), host, node })
    }

    /// Called before a host loses power, so that its calls are not closed.
    pub fn silence(&self, host: HostId) {
        let state = &mut *self.state.lock().unwrap();
        state.silent.insert(host);
        let gates = [Words::Commands, Words::Moves].map(|words| state.held.get(&(host, words)).copied());
        state.silent_gates.extend(gates.into_iter().flatten());
    }

    /// Closes everything that `host` listens on.
    pub fn detach(&self, host: HostId) {
        let mut state = self.state.lock().unwrap();
        let (closed, open): (BTreeMap<_, _>, _) =
            std::mem::take(&mut state.listeners).into_iter().partition(|(_, endpoint)| endpoint.host == host);
        state.listeners = open;
        drop(state);
        drop_quietly(closed);
    }

    /// Changes the weather for messages sent from now on, on every link.
    pub fn set_weather(&self, weather: Weather) {
        let mut state = self.state.lock().unwrap();
        state.weather = weather;
        state.links.clear();
    }

    /// Overrides the weather of one directed link. `None` removes the override.
    pub fn set_link(&self, from: HostId, to: HostId, weather: Option<Weather>) {
        let mut state = self.state.lock().unwrap();
        match weather {
            Some(weather) => state.links.insert((from, to), weather),
            None => state.links.remove(&(from, to)),
        };
    }

    /// Adds or removes one cut of a directed link. Cuts are counted, so faults can overlap.
    pub fn set_cut(&self, from: HostId, to: HostId, cut: bool) {
        let mut state = self.state.lock().unwrap();
        let cuts = state.cuts.entry((from, to)).or_default();
        *cuts = if cut { *cuts + 1 } else { cuts.saturating_sub(1) };
        drop(state);
        self.changed.notify_waiters();
    }

    /// From now on, the cuts of the links of `machine` also hold for `process`.
    pub(crate) fn share_cuts(&self, process: HostId, machine: HostId) {
        self.state.lock().unwrap().machines.insert(process, machine);
    }

    /// Delays all calls and replies to a host by a time in this range. `None` ends that.
    pub fn set_late(&self, host: HostId, late: Option<RangeInclusive<Duration>>) {
        let mut state = self.state.lock().unwrap();
        match late {
            Some(late) => state.late.insert(host, late),
            None => state.late.remove(&host),
        };
    }

    /// Sets the extra latency on all links.
    pub fn set_far(&self, far: Duration) {
        self.state.lock().unwrap().far = far;
    }

    /// Holds a host's requests of one kind in front of the receiver, or releases them.
    pub fn set_held(&self, host: HostId, words: Words, held: bool) {
        if held {
            let state = &mut *self.state.lock().unwrap();
            state.gates += 1;
            state.shut.insert(*state.held.entry((host, words)).or_insert(state.gates));
        } else if let Some(gate) = self.let_pass(host, words) {
            self.open(gate);
        }
    }

    /// Stops holding a host's new requests. Those already held wait until the returned gate is opened.
    pub fn let_pass(&self, host: HostId, words: Words) -> Option<Gate> {
        self.state.lock().unwrap().held.remove(&(host, words))
    }

    /// Releases the requests held at a gate.
    pub fn open(&self, gate: Gate) {
        self.state.lock().unwrap().shut.remove(&gate);
        self.changed.notify_waiters();
    }

    /// While `deaf`, Raft messages to the host are lost, and its `Work/Watch` streams stall.
    pub fn set_deaf(&self, host: HostId, deaf: bool) {
        let mut state = self.state.lock().unwrap();
        if deaf {
            state.deaf.insert(host)
        } else {
            state.deaf.remove(&host)
        };
        drop(state);
        self.changed.notify_waiters();
    }

    /// Breaks the selected hosts' connections between the execution of a command and its reply. `None` ends that.
    pub fn set_unanswered(&self, whose: Option<Unanswered>) {
        self.state.lock().unwrap().unanswered = whose;
    }

    /// Starts recording the Raft messages to a host.
    pub fn remember(&self, host: HostId) {
        self.state.lock().unwrap().remembered.insert(host, Vec::new());
    }

    /// Replays each recorded message to a host `times` times within `within`, on whichever connection exists then.
    pub fn echo(&self, host: HostId, times: u64, within: Duration) {
        let now = self.time.now_instant();
        let remembered = self.state.lock().unwrap().remembered.remove(&host).unwrap_or_default();
        for (from, message) in remembered.iter().flat_map(|sent| (0..times).map(move |_| sent)) {
            let at = now + Duration::from_micros(self.draw(*from, host, within.as_micros() as u64));
            self.state.lock().unwrap().ghosts.entry((*from, host)).or_default().push((at, message.clone()));
        }
    }

    /// Restores every link.
    pub fn mend(&self) {
        {
            let mut state = self.state.lock().unwrap();
            state.cuts.clear();
            state.late.clear();
            state.far = Duration::ZERO;
            state.held.clear();
            state.shut.clear();
            state.deaf.clear();
            state.unanswered = None;
            state.remembered.clear();
        }
        self.changed.notify_waiters();
    }

    /// Sets or removes the callback that sees each Raft message as it leaves its host. Remove it at the end of a run:
    /// it may form a reference cycle with the network.
    pub fn set_wiretap(&self, wiretap: Option<Wiretap>) {
        self.state.lock().unwrap().wiretap = wiretap;
    }

    /// The links that are cut.
    pub fn cuts(&self) -> Vec<(HostId, HostId)> {
        let state = self.state.lock().unwrap();
        state.cuts.iter().filter(|(_, count)| **count > 0).map(|(link, _)| *link).collect()
    }

    /// The network's counters.
    pub fn counts(&self) -> NetworkCounts {
        self.state.lock().unwrap().counts
    }

    /// The pairs of hosts between which the weather has broken a connection or spoilt a message during `span`.
    pub(crate) fn mishaps(&self, span: RangeInclusive<Duration>) -> BTreeSet<[HostId; 2]> {
        let state = self.state.lock().unwrap();
        let recent = state.mishaps.iter().rev().take_while(|(at, _)| at >= span.start());
        recent.filter(|(at, _)| span.contains(at)).map(|(_, hosts)| *hosts).collect()
    }

    pub(crate) fn last_mishap(&self) -> Option<Duration> {
        self.state.lock().unwrap().mishaps.last().map(|(at, _)| *at)
    }

    /// Gives all links new randomness at these moments, which are in order.
    pub(crate) fn set_branches(&self, branches: impl Iterator<Item = (Duration, Rng)>) {
        self.state.lock().unwrap().branches = branches.collect();
    }

    fn note_mishap(&self, from: HostId, to: HostId) {
        self.state.lock().unwrap().mishaps.push((self.time.elapsed(), [from, to]));
    }

    fn is_cut(&self, from: HostId, to: HostId) -> bool {
        let state = self.state.lock().unwrap();
        let machine = |host| state.machines.get(&host).copied().unwrap_or(host);
        state.cuts.get(&(machine(from), machine(to))).is_some_and(|cuts| *cuts > 0)
    }

    /// The next draw of the link, below `bound`. Each link has its own stream, so that traffic on one never shifts another's.
    fn draw(&self, from: HostId, to: HostId, bound: u64) -> u64 {
        let state = &mut *self.state.lock().unwrap();
        while let Some((_, source)) = state.branches.pop_front_if(|(at, _)| *at <= self.time.elapsed()) {
            state.source = source;
            state.draws.clear();
        }
        let stream = state.draws.entry((from, to));
        let bits = stream.or_insert_with(|| state.source.stream(&format!("network {from} {to}"))).bits();
        io::scale(bits, bound)
    }

    fn delay(&self, from: HostId, to: HostId) -> Duration {
        let (weather, far) = {
            let state = self.state.lock().unwrap();
            (state.weather(from, to), state.far)
        };
        if from == to {
            return Duration::from_millis(1);
        }
        let span = (weather.delay_max - weather.delay_min).as_micros() as u64;
        let mut delay = far + weather.delay_min + Duration::from_micros(self.draw(from, to, span + 1));
        if self.draw(from, to, 1000) < weather.slow_permille {
            delay += Duration::from_micros(self.draw(from, to, weather.delay_max.as_micros() as u64 * 10));
        }
        delay
    }

    /// Draws how long a call or a reply stalls, on top of its normal delay.
    fn stall(&self, from: HostId, to: HostId, path: &str) -> Duration {
        let state = self.state.lock().unwrap();
        let late = state.late.get(&to).filter(|_| from != to && path != RAFT_STREAM).cloned();
        let permille = state.weather(from, to).stall_permille;
        drop(state);
        if let Some(late) = late {
            let span = *late.end() - *late.start();
            return *late.start() + Duration::from_micros(self.draw(from, to, span.as_micros() as u64));
        }
        if from == to || path == RAFT_STREAM || permille == 0 || self.draw(from, to, 1000) >= permille {
            return Duration::ZERO;
        }
        Duration::from_micros(self.draw(from, to, STALL_MAX.as_micros() as u64))
    }

    /// The queueing and transmission delay of `bytes` on a bandwidth-limited link; `None` if the queue is full.
    fn transfer(&self, from: HostId, to: HostId, bytes: usize) -> Option<Duration> {
        let state = &mut *self.state.lock().unwrap();
        let bytes_per_ms = state.weather(from, to).bytes_per_ms;
        if from == to || bytes_per_ms == 0 {
            return Some(Duration::ZERO);
        }
        let now = self.time.now_instant();
        let busy = state.busy.entry((from, to)).or_insert(now);
        if *busy > now + QUEUED_MAX {
            return None;
        }
        let takes = Duration::from_micros(bytes as u64 * 1000 / bytes_per_ms);
        *busy = now.max(*busy) + takes;
        Some(*busy - now)
    }

    /// Whether a connection is reset at this frame.
    fn reset(&self, from: HostId, to: HostId) -> bool {
        let per_100k = self.state.lock().unwrap().weather(from, to).reset_per_100k;
        let reset = per_100k > 0 && from != to && self.draw(from, to, 100_000) < per_100k;
        self.state.lock().unwrap().counts.resets += u64::from(reset);
        reset
    }

    /// Whether the calls of a method break often on this link. Resets alone would seldom hit a rare method.
    fn is_fragile(&self, from: HostId, to: HostId, path: &str) -> bool {
        let resets = from != to && self.state.lock().unwrap().weather(from, to).reset_per_100k > 0;
        resets && path != RAFT_STREAM && self.rng.draw(path, 0, 0).is_multiple_of(FRAGILE_METHODS)
    }

    /// Whether Raft's messages travel as an ordered stream of bytes on this link.
    fn is_ordered(&self, from: HostId, to: HostId) -> bool {
        let weather = self.state.lock().unwrap().weather(from, to);
        weather.bytes_per_ms > 0 && weather.lose_permille == 0 && weather.repeat_permille == 0
    }

    /// Takes the messages whose replay is due.
    fn risen(&self, from: HostId, to: HostId) -> Vec<Bytes> {
        let (now, mut risen) = (self.time.now_instant(), Vec::new());
        let state = &mut *self.state.lock().unwrap();
        if let Some(ghosts) = state.ghosts.get_mut(&(from, to)) {
            ghosts.retain(|(at, message)| {
                if *at <= now {
                    risen.push(message.clone());
                }
                *at > now
            });
        }
        state.counts.replayed += risen.len() as u64;
        risen
    }

    /// Corrupts a gRPC message with the link's probability.
    fn maybe_corrupt(&self, from: HostId, to: HostId, message: Bytes) -> Bytes {
        let per_100k = self.state.lock().unwrap().weather(from, to).corrupt_per_100k;
        let corrupt = per_100k > 0 && self.draw(from, to, 100_000) < per_100k;
        if corrupt { self.corrupt(from, to, &message) } else { message }
    }

    /// Flips a bit of a gRPC message, or truncates it.
    fn corrupt(&self, from: HostId, to: HostId, message: &[u8]) -> Bytes {
        self.state.lock().unwrap().counts.corrupted += 1;
        self.note_mishap(from, to);
        let body = message.len() - 5;
        let mut bytes = message.to_vec();
        if body > 0 && self.draw(from, to, 4) > 0 {
            let bit = self.draw(from, to, 8 * body as u64) as usize;
            bytes[5 + bit / 8] ^= 1 << (bit % 8);
        } else {
            let left = self.draw(from, to, body as u64 + 1) as usize;
            bytes.truncate(5 + left);
            bytes[1..5].copy_from_slice(&(left as u32).to_be_bytes());
        }
        bytes.into()
    }

    /// Waits while the link is cut. False if the connection did not survive it.
    async fn wait_mended(&self, from: HostId, to: HostId) -> bool {
        if !self.is_cut(from, to) {
            return true;
        }
        let patience = Duration::from_millis(2_000 + self.draw(from, to, 8_000));
        let mended = async {
            while self.is_cut(from, to) {
                self.changed.notified().await;
            }
        };
        let pause = timer::sleep(patience);
        matches!(select(std::pin::pin!(mended), std::pin::pin!(pause)).await, Either::Left(_))
    }

    /// Waits while `holds` is true of the network's state.
    async fn wait_while(&self, holds: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if !holds(&self.state.lock().unwrap()) {
                return;
            }
            changed.await;
        }
    }

    /// Whether to drop the reply to a host's executed command.
    fn is_unanswered(&self, from: HostId, path: &str) -> bool {
        let mut state = self.state.lock().unwrap();
        let unanswered = COMMANDS.contains(&path) && state.unanswered.as_ref().is_some_and(|whose| whose(from));
        state.counts.unanswered += u64::from(unanswered);
        unanswered
    }

    fn wiretap(&self, from: HostId, to: HostId, message: &[u8]) {
        let wiretap = self.state.lock().unwrap().wiretap.clone();
        if let Some(wiretap) = wiretap {
            wiretap(from, to, message);
        }
    }
}
