//! The rows of workers, tasks, jobs, events, volumes and networks.

use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{
    Catalog, Event, FormerWork, Inventory, Job, JobRun, JobVersion, Network, OnceRow, Repository, RestoreRecord, Task,
    Volume, VolumeWork, Worker,
};
use cairn_model::table::Table;

use crate::storage::{Plain, Proto, TableOf, key};

kinds! {
    /// All workers that have ever registered.
    pub const WORKERS: TableOf<NodeId, Proto<Worker>> = TableOf::new(Table::Workers);

    /// The live tasks, and the ended ones that are retained.
    pub const TASKS: TableOf<TaskId, Proto<Task>> = TableOf::new(Table::Tasks);
    /// The latest task of each name.
    pub(crate) const TASK_NAMES: TableOf<&str, Plain<TaskId>> = TableOf::new(Table::TaskNames);
    /// The tasks that wait for a worker.
    pub(crate) const PENDING: TableOf<TaskId, ()> = TableOf::new(Table::Pending);
    /// The tasks that have a worker.
    pub(crate) const ASSIGNED: TableOf<AssignedKey, ()> = TableOf::new(Table::Assigned);
    /// The ended tasks without a job, numbered in the order in which they ended.
    pub(crate) const ENDED: TableOf<u64, Plain<TaskId>> = TableOf::new(Table::Ended);
    /// The live tasks that have a package.
    pub(crate) const PACKAGED: TableOf<TaskId, ()> = TableOf::new(Table::Packaged);
    /// The standard input of live tasks.
    pub(crate) const INPUTS: TableOf<TaskId, Vec<u8>> = TableOf::new(Table::Inputs);
    /// Submissions by their [`once_key`].
    pub(crate) const ONCE: TableOf<&str, Proto<OnceRow>> = TableOf::new(Table::Once);
    /// The keys of [`ONCE`], in the order in which they expire.
    pub(crate) const ONCE_TIMES: TableOf<OnceTimeKey, ()> = TableOf::new(Table::OnceTimes);

    /// Jobs by name.
    pub const JOBS: TableOf<&str, Proto<Job>> = TableOf::new(Table::Jobs);
    /// The retained versions of each job.
    pub(crate) const JOB_VERSIONS: TableOf<JobKey, Proto<JobVersion>> = TableOf::new(Table::JobVersions);
    /// The retained runs of each job.
    pub(crate) const JOB_RUNS: TableOf<JobKey, Proto<JobRun>> = TableOf::new(Table::JobRuns);
    /// The instances of services, and their published places.
    pub(crate) const INSTANCES: TableOf<InstanceKey, ()> = TableOf::new(Table::Instances);

    /// Events by number.
    pub(crate) const EVENTS: TableOf<u64, Proto<Event>> = TableOf::new(Table::Events);
    /// The numbers of each job's events.
    pub(crate) const JOB_EVENTS: TableOf<JobKey, ()> = TableOf::new(Table::JobEvents);

    /// Volumes by name, including the last ones that were deleted.
    pub const VOLUME_ROWS: TableOf<&str, Proto<Volume>> = TableOf::new(Table::Volumes);
    /// The copies of volumes that each worker has reported.
    pub const INVENTORIES: TableOf<NodeId, Proto<Inventory>> = TableOf::new(Table::Inventories);
    /// What each worker has to do with its copies.
    pub(crate) const VOLUME_WORK: TableOf<NodeId, Proto<VolumeWork>> = TableOf::new(Table::VolumeWork);
    /// The repositories in which volumes have backups.
    pub(crate) const REPOSITORIES: TableOf<RepositoryKey, Proto<Repository>> = TableOf::new(Table::Repositories);
    /// The backups that each of those must have.
    pub(crate) const CATALOGS: TableOf<CatalogKey, Proto<Catalog>> = TableOf::new(Table::Catalogs);
    /// Networks by name.
    pub(crate) const NETWORKS: TableOf<&str, Proto<Network>> = TableOf::new(Table::Networks);

    /// The latest restore of the cluster, under the number 0.
    pub(crate) const RESTORES: TableOf<u64, Proto<RestoreRecord>> = TableOf::tagged(Table::Restore, b'r');
    /// What each worker has reported that returned after that restore, by its new id.
    pub(crate) const RETURNS: TableOf<NodeId, Proto<FormerWork>> = TableOf::tagged(Table::Restore, b'w');
}

key! {
    /// A task on its worker.
    struct AssignedKey { worker: NodeId, task: TaskId }
}

key! {
    /// A key of [`ONCE`], after the calendar time of its submission.
    struct OnceTimeKey<'a> { at_ms: u64, once: &'a str }
}

key! {
    /// A job's version, run or event.
    struct JobKey<'a> { job: &'a str, number: u64 }
}

key! {
    /// The hash of a repository's address, and the worker if that is a path.
    struct RepositoryKey<'a> { namespace: &'a str, key: u64, worker: u64 }
}

key! {
    /// The id of a repository, which may have several addresses.
    struct CatalogKey<'a> { namespace: &'a str, id: &'a str }
}

key! {
    /// An instance in its place. Without a task, the key marks the place as having a published address.
    struct InstanceKey<'a> { job: &'a str, place: u64, task: Option<TaskId> }
}

impl<'a> InstanceKey<'a> {
    pub(crate) fn of_place(job: &'a str, place: u32) -> Self {
        Self { job, place: place.into(), task: None }
    }

    pub(crate) fn of_task(task: &'a Task, place: u32) -> Self {
        Self { task: Some(TaskId(task.id)), ..Self::of_place(&task.job, place) }
    }
}

/// The idempotency key of the task with this name, as it is stored: each namespace has its own keys.
pub(crate) fn once_key(name: &str, once: &str) -> String {
    use cairn_model::rules::namespace;

    let namespace = namespace::of(name);
    if namespace == namespace::DEFAULT || once.is_empty() { once.into() } else { format!("{namespace}\0{once}") }
}
