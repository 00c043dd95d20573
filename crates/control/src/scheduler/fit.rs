//! Why a worker cannot take a task, and what an operator can do about it.

use std::fmt;

use cairn_model::features::{LIMITS, UEFI, VM};
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{Resources, Task, Worker, WorkerStatus};
use cairn_model::rules::network::container;
use cairn_model::rules::package::{CONTAINER, WASM};
use cairn_model::rules::task::{NAMESPACES, understanding};
use cairn_model::rules::vm::{FIRECRACKER, WORKER_KERNEL, WORKER_ROOTFS};
use cairn_model::time::ClusterTime;
use cairn_state::scheduling::Violation;
use cairn_state::service::silent_from;
use cairn_state::task::wanted;
use cairn_state::vm::is_at_home;
use cairn_state::worker::takes;
use cairn_state::{network, room, scheduling, worker};

/// A resource that a worker can be short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dimension {
    /// In thousandths of a processor.
    Cpu,
    /// In bytes.
    Memory,
    /// In bytes.
    Disk,
}

/// Why a worker cannot take a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfit {
    /// Its lease has ended.
    Offline,
    /// The worker accepts no new tasks.
    Draining,
    /// The worker's version does not support the task's options.
    Old,
    /// The worker lacks these features.
    Features(Vec<String>),
    /// The instance, or its volume, is bound to this other worker.
    Disk(u64),
    /// Another task on the worker holds this port.
    Port(u32),
    /// The worker has less free capacity than the task requests.
    Short {
        /// The first resource that is short.
        dimension: Dimension,
        /// The missing amount.
        by: u64,
    },
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offline => write!(f, "offline"),
            Self::Draining => write!(f, "draining"),
            Self::Old => write!(f, "of an older version, which must be upgraded for this task"),
            Self::Features(missing) => write!(f, "without {}", missing.join(", ")),
            Self::Disk(home) => write!(f, "not worker {home}, where it must run"),
            Self::Port(port) => write!(f, "port {port} is taken by another task"),
            Self::Short { dimension: Dimension::Cpu, by } => write!(f, "cpu short by {by}m"),
            Self::Short { dimension: Dimension::Memory, by } => write!(f, "memory short by {}", size(*by)),
            Self::Short { dimension: Dimension::Disk, by } => write!(f, "disk short by {}", size(*by)),
        }
    }
}

impl Unfit {
    /// What an operator can do about it.
    pub fn help(&self, worker: u64) -> String {
        match self {
            Self::Offline => format!("start worker {worker} again, or remove it"),
            Self::Draining => format!("cairn worker resume {worker}"),
            Self::Old => format!("upgrade worker {worker}"),
            Self::Disk(_) => "see: cairn volume list".into(),
            Self::Features(missing) if missing.iter().any(|name| name == UEFI) => {
                format!("install the package ovmf on worker {worker}")
            }
            Self::Features(missing) if missing.iter().any(|name| name == VM) => {
                format!("install qemu-system-x86_64 and qemu-img on worker {worker}, and start it again")
            }
            Self::Features(missing) if missing.iter().any(|name| name == network::FEATURE) => format!(
                "install iproute2 and nftables on worker {worker}, and start it again with CAP_NET_ADMIN, as the first \
                 worker of its machine"
            ),
            Self::Features(missing) if missing.iter().any(|name| name == FIRECRACKER) => {
                format!("worker {worker} needs access to /dev/kvm, and firecracker in its PATH or as binary_path")
            }
            Self::Features(missing) if missing.iter().any(|name| name == WORKER_KERNEL) => {
                format!("give the VM a kernel, or set kernel_path under [firecracker] on worker {worker}")
            }
            Self::Features(missing) if missing.iter().any(|name| name == WORKER_ROOTFS) => {
                format!("give the VM an image, or set rootfs_path under [firecracker] on worker {worker}")
            }
            Self::Features(missing) if missing.iter().any(|name| name == CONTAINER) => format!(
                "install runc and tini on worker {worker}, and start it again; if it has them, its log says what fails"
            ),
            Self::Features(missing) if missing.iter().any(|name| name == container::FEATURE) => format!(
                "the containers of worker {worker} can only use its own network; install iproute2 and nftables there, and \
                 start it again as root, as the first worker of its machine"
            ),
            Self::Features(missing) if missing.iter().any(|name| name.starts_with("container/")) => {
                format!("use an image for the architecture of worker {worker}; image.platform selects one")
            }
            Self::Features(missing) if missing.iter().any(|name| name == WASM) => {
                format!("install the runner on worker {worker}; in Cairn's source: cargo install --locked --path wasm")
            }
            Self::Features(missing) if missing.iter().any(|name| name == LIMITS) => {
                format!("worker {worker} must be started by root, on a system with cgroup v2")
            }
            Self::Features(missing) if missing.iter().any(|name| name == NAMESPACES) => format!(
                "start worker {worker} as root, or with --feature {NAMESPACES} to run these tasks as the node's own user"
            ),
            Self::Features(missing)
                if missing.iter().any(|name| name.contains(cairn_model::rules::host_path::ACCESS)) =>
            {
                format!("as root: cairn worker allow-path {worker} PATH --for NAMESPACE")
            }
            Self::Features(missing) => {
                let options = missing.iter().map(|name| match name.contains('=') {
                    true => format!("--label {name}"),
                    false => format!("--feature {name}"),
                });
                format!("start worker {worker} with {}", options.collect::<Vec<_>>().join(" "))
            }
            Self::Port(port) => format!("stop what has port {port} there, or choose another port"),
            Self::Short { dimension, .. } => {
                let name = match dimension {
                    Dimension::Cpu => "cpu",
                    Dimension::Memory => "memory",
                    Dimension::Disk => "disk",
                };
                format!("ask for less {name}, or stop something on worker {worker}")
            }
        }
    }
}

/// Whole size, rounded up.
fn size(bytes: u64) -> String {
    let (unit, shift) =
        [("Ti", 40), ("Gi", 30)].into_iter().find(|(_, shift)| bytes >> shift >= 10).unwrap_or(("Mi", 20));
    format!("{}{unit}", bytes.div_ceil(1 << shift))
}

fn dimensions(resources: &Resources) -> [(Dimension, u64); 3] {
    [
        (Dimension::Cpu, resources.cpu_milli),
        (Dimension::Memory, resources.memory_bytes),
        (Dimension::Disk, resources.disk_bytes),
    ]
}

/// An [`Unfit`], or one of the reasons that were added after that type was released.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    Unfit(Unfit),
    /// The task names another worker.
    Named(String),
    /// Its labels do not satisfy a constraint.
    Constraint(String),
    /// A required affinity to `job` excludes it. `by` is a label, or empty for the worker itself.
    Affinity {
        job: String,
        by: String,
        is_anti: bool,
    },
    /// It lacks units of a counted resource.
    Counted {
        name: String,
        by: u32,
    },
    /// The worker has capacity, but reserves it for this pending task.
    Kept(u64),
    /// The task needs a port of the cluster's proxy.
    ProxyPort(u32),
    /// The worker's disk has too little space left.
    DiskFull,
    /// The worker's server cannot open all secrets.
    SealingKey,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unfit(unfit) => unfit.fmt(f),
            Self::Named(text) | Self::Constraint(text) => f.write_str(text),
            Self::Affinity { job, by, is_anti } => {
                let (verb, place) =
                    (if *is_anti { "with" } else { "without" }, if by.is_empty() { "" } else { " in the same " });
                write!(f, "{verb} a task of the job {job}{place}{by}")
            }
            Self::Counted { name, by } => write!(f, "{name} short by {by}"),
            Self::Kept(task) => write!(f, "its room is kept for task {task}"),
            Self::ProxyPort(port) => write!(f, "port {port} is reserved for the cluster's proxy"),
            Self::DiskFull => f.write_str("its disk is full"),
            Self::SealingKey => f.write_str("its server lacks a sealing key"),
        }
    }
}

impl Obstacle {
    /// What an operator can do about it.
    pub(crate) fn help(&self, task: &Task, row: &Worker) -> String {
        let worker = row.id;
        if task.claimed_on == worker && self.is_lack_of_room() {
            return "wait: this worker keeps room for it".into();
        }
        // Stopping other tasks does not help on a worker that is too small.
        match self.is_lack_of_room().then(|| permanent_obstacle(task, row)).flatten() {
            Some(Self::Counted { name, .. }) => {
                let (has, wanted) = (room::count_of(&row.counted, &name), scheduling::counted(task));
                let wanted = room::count_of(wanted, &name);
                return format!(
                    "worker {worker} has {has} {name} in all; ask for less, or start it with --resource {name}={wanted}"
                );
            }
            Some(lack) => return format!("ask for less; even when worker {worker} is empty: {lack}"),
            None => {}
        }
        match self {
            Self::Unfit(Unfit::Draining) if !row.drain_wanted => format!("start the node of worker {worker} again"),
            Self::Unfit(unfit @ Unfit::Short { .. }) if room::kept_for_proxy(row, task).is_some() => {
                format!("{}; that worker also keeps room for the cluster's proxy", unfit.help(worker))
            }
            Self::Unfit(unfit) => unfit.help(worker),
            Self::Named(_) => "name another worker, or none".into(),
            Self::Constraint(_) => "change the constraint; for the workers' labels see: cairn worker list".into(),
            Self::Affinity { job, .. } => {
                format!("give the rule a weight to make it optional; see: cairn job status {job}")
            }
            Self::Counted { name, .. } => format!("ask for less {name}, or stop something on worker {worker}"),
            Self::Kept(task) => format!("wait until task {task} has run, or use a priority above that task's"),
            Self::ProxyPort(_) => "give the job a route, or choose another port".into(),
            Self::DiskFull => format!("free space in the data directory of worker {worker}"),
            Self::SealingKey => "install the key that `cairn cluster status` names".into(),
        }
    }

    /// Whether the end of other tasks can remove it.
    pub(crate) fn is_lack_of_room(&self) -> bool {
        matches!(self, Self::Unfit(Unfit::Short { .. } | Unfit::Port(_)) | Self::Counted { .. } | Self::Kept(_))
    }

    /// The key by which obstacles are grouped into one reason.
    pub(super) fn kind(&self) -> Self {
        match self {
            Self::Unfit(Unfit::Short { dimension, .. }) => Self::Unfit(Unfit::Short { dimension: *dimension, by: 0 }),
            Self::Counted { name, .. } => Self::Counted { name: name.clone(), by: 0 },
            Self::Kept(_) => Self::Kept(0),
            other => other.clone(),
        }
    }
}

impl From<Obstacle> for Unfit {
    fn from(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Unfit(unfit) => unfit,
            other => Self::Features(vec![format!("what it asks for ({other})")]),
        }
    }
}

/// The only worker that may run a task, if there is one.
pub(super) fn pinned_to(task: &Task) -> Option<u64> {
    let instance = task.instance.as_ref();
    let home = instance.filter(|instance| instance.placement.is_some()).map_or(0, |instance| instance.home);
    let borrowed = task.borrowed.as_ref().or(task.more_borrowed.first()).map_or(0, |borrowed| borrowed.home);
    let pins = [scheduling::of(task).worker, task.prepares_on, instance.map_or(0, |it| it.pinned_to), home, borrowed];
    pins.into_iter().find(|id| *id > 0)
}

/// Why a worker cannot take a task at `now`, whatever runs on other workers.
pub(crate) fn obstacle(task: &Task, worker: &Worker, now: ClusterTime) -> Option<Obstacle> {
    refusal(task, worker, now).or_else(|| lack_of_room(task, worker))
}

/// Why a worker could not take a task at `now` even if it were empty, its size aside.
pub(super) fn refusal(task: &Task, worker: &Worker, now: ClusterTime) -> Option<Obstacle> {
    match worker.status() {
        WorkerStatus::Draining if !takes(worker, task, now) => Some(Obstacle::Unfit(Unfit::Draining)),
        _ if !takes(worker, task, now) => Some(Obstacle::Unfit(Unfit::Offline)),
        // Its instances are being replaced.
        _ if task.instance.is_some() && now >= silent_from(worker) => Some(Obstacle::Unfit(Unfit::Offline)),
        _ if worker.lacks_sealing_key && cairn_model::rules::task::uses_secrets(task) => Some(Obstacle::SealingKey),
        // A task that can run nowhere else may be the one that frees the space.
        _ => {
            mismatch(task, worker).or((worker.is_disk_full && pinned_to(task).is_none()).then_some(Obstacle::DiskFull))
        }
    }
}

/// Why a worker could not take a task even if it were online and empty.
pub(crate) fn permanent_obstacle(task: &Task, worker: &Worker) -> Option<Obstacle> {
    let empty = || Worker { capacity: worker.capacity, counted: worker.counted.clone(), ..Worker::default() };
    mismatch(task, worker).or_else(|| shortage(task, &empty()))
}

fn mismatch(task: &Task, worker: &Worker) -> Option<Obstacle> {
    match scheduling::violated(task, worker) {
        Some(rule @ Violation::Named(_)) => return Some(Obstacle::Named(rule.to_string())),
        Some(rule @ Violation::Constraint(_)) => return Some(Obstacle::Constraint(rule.to_string())),
        None => {}
    }
    if worker.understands < understanding(task.options.as_ref()) {
        return Some(Obstacle::Unfit(Unfit::Old));
    }
    let missing = worker::missing_features(worker, task);
    if !missing.is_empty() {
        return Some(Obstacle::Unfit(Unfit::Features(missing)));
    }
    let own = task.instance.as_ref().map_or(task.prepares_on, |instance| instance.home.max(instance.pinned_to));
    let home = task.borrowed.as_ref().or(task.more_borrowed.first()).map_or(own, |borrowed| borrowed.home);
    (!is_at_home(task, worker)).then_some(Obstacle::Unfit(Unfit::Disk(home)))
}

fn lack_of_room(task: &Task, worker: &Worker) -> Option<Obstacle> {
    let shortage = shortage(task, worker)?;
    let claim = worker.holds.iter().find(|hold| hold.cause() != Cause::Instance && room::binds(hold, task));
    let is_only_cause = |_: &_| {
        let mut unclaimed = worker.clone();
        unclaimed.holds.retain(|hold| hold.cause() == Cause::Instance);
        room::has_room(&unclaimed, task)
    };
    Some(claim.filter(is_only_cause).map_or(shortage, |claim| Obstacle::Kept(claim.task)))
}

fn shortage(task: &Task, worker: &Worker) -> Option<Obstacle> {
    if let Some(port) = room::proxy_port(worker, task) {
        return Some(Obstacle::ProxyPort(port));
    }
    if let Some(port) = room::taken_port(worker, task) {
        return Some(Obstacle::Unfit(Unfit::Port(port)));
    }
    let mut pairs = dimensions(&wanted(task)).into_iter().zip(dimensions(&room::remaining_for(worker, task)));
    match pairs.find(|((_, wanted), (_, left))| wanted > left) {
        Some(((dimension, wanted), (_, left))) => Some(Obstacle::Unfit(Unfit::Short { dimension, by: wanted - left })),
        None => room::short_of_counted(worker, task).map(|(name, by)| Obstacle::Counted { name: name.into(), by }),
    }
}

/// Counts the workers for each reason, most frequent first. Reports the smallest shortage of each resource.
pub(crate) fn tally(obstacles: impl IntoIterator<Item = Option<Obstacle>>) -> Vec<(usize, Obstacle)> {
    let mut reasons: std::collections::BTreeMap<Obstacle, (usize, Obstacle)> = Default::default();
    for obstacle in obstacles {
        // A worker can take the task.
        let Some(obstacle) = obstacle else { return Vec::new() };
        let (count, least) = reasons.entry(obstacle.kind()).or_insert_with(|| (0, obstacle.clone()));
        *count += 1;
        *least = obstacle.min(least.clone());
    }
    let mut reasons: Vec<_> = reasons.into_values().collect();
    reasons.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| a.1.cmp(&b.1)));
    reasons
}

/// Formats the [`tally`] of all workers as one line, which is empty if one has no obstacle.
pub(crate) fn summary(obstacles: impl IntoIterator<Item = Option<Obstacle>>) -> String {
    let mut obstacles = obstacles.into_iter().peekable();
    if obstacles.peek().is_none() {
        return "there are no workers".into();
    }
    let text = tally(obstacles).into_iter().map(|(count, reason)| match count {
        1 => format!("1 worker: {reason}"),
        count => format!("{count} workers: {reason}"),
    });
    text.collect::<Vec<_>>().join("; ")
}
