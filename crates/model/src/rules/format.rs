//! The formats of the state, and the first format of each feature. `apply/older/upgrade.rs` in `cairn-state` says
//! how a cluster changes its format.

use std::ops::RangeInclusive;

pub use crate::limits::FORMAT_FIRST as FIRST;

/// The newest format that this version supports.
pub const NEWEST: u32 = 10;
/// The first format with random session ids, and with bounds on cached replies and on an entry's reads.
pub const BOUNDED: u32 = 3;
/// The first format with calendar time.
pub const CALENDAR: u32 = 4;
/// The first format with services.
pub const SERVICES: u32 = 5;
/// The first format in which sweeps are bounded by bytes.
pub const SWEPT_BY_BYTES: u32 = 6;
/// The first format in which a disk's name is never reused.
pub const UNIQUE_DISKS: u32 = 6;
/// The first format in which a task records the span that submitted it.
pub const TRACED: u32 = 6;
/// The first format in which volumes have rows.
pub const VOLUMES: u32 = 7;
/// The first format with rollouts and the other features for stateful services.
pub const ROLLOUTS: u32 = 7;
/// The first format with protocol 1 of workflow hosts, and the other features that keep runs alive through deploys.
pub const DURABLE_RUNS: u32 = 7;
/// The first format with namespaces, credentials and the audit log.
pub const ACCESS: u32 = 7;
/// The first format with the actor directory and tuples.
pub const ACTORS: u32 = 7;
/// The first format with placement rules, priorities and claims.
pub const SCHEDULING: u32 = 7;
/// The first format with executors.
pub const EXECUTORS: u32 = 7;
/// The first format in which a renewal commits a reserve, and elections extend a lease by a bounded time.
pub const LEASE_RESERVES: u32 = 7;
/// The first format with events of leaders, workers and failed runs.
pub const CLUSTER_EVENTS: u32 = 7;
/// The first format in which a broken invariant marks its subject as damaged, and cached refusals are bounded.
pub const CONTAINMENT: u32 = 8;
/// The first format in which a task may outlive its worker's lease, and reserves of leases are short.
pub const DISCONNECT: u32 = 8;
/// The first format in which workers' renewals share a command.
pub const SHARED_RENEWALS: u32 = 8;
/// The first format with reverts, with rollouts that halt, and with quotas for eligible workers only.
pub const RELEASES: u32 = 8;
/// The first format in which the cluster runs a drain's moves, and the volumes of services move.
pub const MOVES: u32 = 8;
/// The first format in which containers have networks.
pub const CONTAINER_NETWORKS: u32 = 8;
/// The first format with delayed, forwarded and dead-lettered tuples, and in which each space keeps its own removals.
pub const TUPLE_QUEUES: u32 = 8;
/// A cluster that is founded in this format or a later one compacts the history of its own keys by default.
pub const OWN_HISTORY: u32 = 8;
/// Runs have larger values and journals, keep error texts and retry pauses whole, and can be paused and moved.
pub const LARGE_RUNS: u32 = 8;
/// The first format in which a job records the folder that has applied it.
pub const FOLDERS: u32 = 8;
/// The first format whose events and refusals use the terms of the manual.
pub const WORDING: u32 = 8;
/// The first format that stores events and refusals as codes with fields.
pub const CODES: u32 = 9;
/// The first format in which the key of a run that a job starts does not depend on the order of its entry's writes.
pub const STABLE_RUN_KEYS: u32 = 9;
/// The first format in which a member with a damaged state file asks the leader for a snapshot.
pub const HEALING: u32 = 9;
/// The first format in which jumps of the calendar count neither for sleeps nor for retention.
pub const STEADY_TIME: u32 = 9;
/// The first format in which a `disconnect` hold ends with the attempt's timeout, or when its worker is declared dead.
pub const ENDING_HOLDS: u32 = 9;
/// The first format in which a move checks the free space of its target, and work on files counts as its progress.
pub const SIZED_VOLUMES: u32 = 9;
/// The first format in which a full disk refuses only those commands of executors that add bytes.
pub const SHRINKING_EXECUTORS: u32 = 9;
/// The first format with sealed secrets.
pub const SECRETS: u32 = 9;
/// The first format with captures and backups of volumes.
pub const BACKUPS: u32 = 9;
/// The first format in which a restore can be held, and volumes are guarded against it.
pub const HELD_RESTORES: u32 = 9;
/// The first format with routes, and in which fixed ports return to their workers.
pub const ROUTES: u32 = 9;
/// The first format with rows of projects, paths of workers, and services that finish, stop first or halt.
pub const PROJECTS: u32 = 9;
/// The first format in which a volume moves with the services that share it.
pub const SHARED_MOVES: u32 = 9;
/// The first format in which a repair withdraws the address of an instance whose row is lost.
pub const LOST_ADDRESSES: u32 = 9;
/// The first format in which suspects get no new work, and a call leaves a member that cannot deliver it.
pub const SUSPICION: u32 = 9;
/// The first format with deploys, receipts, assignable roles and workers' warnings, and in which the audit log is
/// bounded for each caller.
pub const DEPLOYS: u32 = 9;
/// The first format in which a service's version must start its actors before it is good.
pub const ACTOR_TRIALS: u32 = 9;
/// The first format in which a run that is resumed for free space reserves it.
pub const RESERVED_SPACE: u32 = 9;
/// The first format in which a blocked run of a workflow host names the permission that it lacks.
pub const NAMED_PERMISSIONS: u32 = 9;
/// The first format in which repositories of backups are remembered and maintained, and their addresses take secrets.
pub const REPOSITORIES: u32 = 10;
/// The first format in which the failed move of one volume ends the moves of the volumes that are linked to it.
pub const LINKED_FAILURES: u32 = 10;
/// The first format in which only a VM gets its job's disk, and not a service that has taken the VM's name.
pub const OWN_DISKS: u32 = 10;
/// The first format in which a refused run or signal stops no waiting run of an older version, and evicts no ended run.
pub const CLEAN_REFUSALS: u32 = 10;
/// The first format in which an update's deadline starts again when a preparation is discarded.
pub const DISCARDED_PREPARATIONS: u32 = 10;
/// A server's worker may go through another server. An earlier leader would suspect that worker again and again.
pub const RELAYED_WORKERS: u32 = 10;
/// Members keep a second copy of their vote, and a leader sends a member the entries that its log has lost.
pub const LOG_RECOVERY: u32 = 10;
/// The first format in which a project keeps its checkpoints and unconfirmed drops, an update can skip its backup, a fixed
/// port passes from job to job, and a deployer can put a route back.
pub const PLANNED_DEPLOYS: u32 = 10;
/// The first format in which one task backs up a group of volumes.
pub const BACKUP_GROUPS: u32 = 10;
/// The first format in which executors emit events, start runs, and take commands from runs.
pub const EXECUTOR_EFFECTS: u32 = 10;
/// The first format in which an executor's row is refused if it has a NaN or an infinity.
pub const FINITE_ROWS: u32 = 10;
/// The first format in which a reset keeps the results of its run's children, and a child's key survives a reset.
pub const CHILD_RESULTS: u32 = 10;
/// The first format in which a run lists the signals that its handler has not taken, and can refuse further ones.
pub const UNREAD_SIGNALS: u32 = 10;
/// The first format in which a long cycle of calls is found.
pub const LONG_CYCLES: u32 = 10;
/// The first format in which an unproven version of a job gets no runs and no actors.
pub const VERSION_GATE: u32 = 10;
/// The first format in which due runs wait in the cluster until a host has room, and can move to another version.
pub const RUN_QUEUES: u32 = 10;
/// The first format in which a job's old deployments have instances only as their runs need them.
pub const DORMANT_DEPLOYMENTS: u32 = 10;
/// The first format in which workers keep room for the proxy, namespaces have shares of the routes, and routes can have raw paths.
pub const SHARED_PROXY: u32 = 10;
/// The first format that stores the starts and ends of problems, and a webhook.
pub const PROBLEMS: u32 = 10;
/// All formats that this version supports.
pub const ALL: RangeInclusive<u32> = FIRST..=NEWEST;

/// Checks that a node that supports formats up to `newest` can read the stored format `found`.
///
/// # Errors
/// The format is too old or too new. The message says what to do.
pub fn check(found: u32, newest: u32) -> Result<(), String> {
    match found {
        found if found < FIRST => {
            Err("it predates the first supported format: run `cairn reset` on its data directory".into())
        }
        found if found > newest => Err(format!(
            "it is in format {found}, and this node supports formats from {FIRST} to {newest}: start a newer \
             version, or leave out --format-max"
        )),
        _ => Ok(()),
    }
}
