//! Volumes, their copies and their moves.

use std::fmt::Display;

pub(crate) const BOUND_TO_WORKER: &str = "its job has count = \"all\", so the volume belongs to its worker";
pub(crate) const CANCELLED: &str = "it was cancelled";
pub(crate) const COPY_INCOMPLETE: &str = "this copy is incomplete";
pub(crate) const IS_BEING_DELETED: &str = "it is being deleted";
pub(crate) const IS_STRANDED: &str = "its volume is on no worker of this cluster; see: cairn volume list";
pub(crate) const NOT_CREATED: &str = "its volume has not been created yet; see: cairn job status";
pub(crate) const NOT_ITS_TURN: &str = "it is not the turn of this volume";
pub(crate) const NOT_OF_SERVICE: &str = "its name is not that of a service's volume, JOB-PLACE-NUMBER";
pub(crate) const NO_DISK: &str = "it has no disk yet; see: cairn vm status";
pub(crate) const NO_OTHER_WORKER: &str = "there is no other worker";
pub(crate) const ONLY_FOR_VM: &str = "only a VM has snapshots and saved memory";
pub(crate) const ORDER_UNDER_WAY: &str = "an order is being executed";
pub(crate) const SHIM_TOO_OLD: &str = "it was started by an older version; stop and start it first";
pub(crate) const TARGET_DISK_FULL: &str = "has a full disk";
pub(crate) const TARGET_HAS_COPY: &str = "has another copy of the volume; see: cairn volume list";
pub(crate) const TARGET_LACKS_ROOM: &str = "has too little CPU or memory left";
pub(crate) const TARGET_TOO_OLD: &str = "must be upgraded for this";
pub(crate) const TARGET_UNAVAILABLE: &str = "is offline or draining";
pub(crate) const WORKER_LEFT: &str = "its worker has left the cluster";
pub(crate) const WORKER_RESUMED: &str = "its worker was resumed";

pub(crate) fn belongs_to(wanted: impl Display, job: impl Display) -> String {
    format!("the volume {wanted} belongs to {job}")
}

pub(crate) fn cannot_be_replaced(own: impl Display, wanted: impl Display) -> String {
    format!("its volume is {own}, and cannot become {wanted}")
}

pub(crate) fn cannot_shrink(has: impl Display, wanted: impl Display) -> String {
    format!("its disk has {has} MiB, and cannot shrink to {wanted} MiB")
}

pub(crate) fn conflict(name: impl Display, why: impl Display) -> String {
    format!("volume {name}: {why}")
}

pub(crate) fn copy_used_by_vm(job: impl Display) -> String {
    format!("{job} uses this copy; to delete both: cairn vm delete {job}")
}

pub(crate) fn driver_differs(job: impl Display, old: impl Display, new: impl Display) -> String {
    format!("{job} has the driver {old}, whose disk {new} cannot use; give the new VM another name")
}

pub(crate) fn has_no_vm(name: impl Display) -> String {
    format!("it belongs to no VM; give it one: cairn vm create --volume {name}")
}

pub(crate) fn home_has_current_copy(home: impl Display) -> String {
    format!("worker {home} has the current copy; use `cairn vm move`, or if it is gone: cairn cluster remove {home}")
}

pub(crate) fn home_offline(home: impl Display) -> String {
    format!("its volume is on worker {home}, which is offline")
}

pub(crate) fn home_too_old(home: impl Display) -> String {
    format!("its volume is on worker {home}, which must be upgraded for this")
}

pub(crate) fn image_differs(job: impl Display) -> String {
    format!(
        "the disk of {job} is made from its first image, and would stay; give the new VM another name, or remove {job} \
         first, which deletes its disk"
    )
}

pub(crate) fn instance_waits(job: impl Display, place: impl Display) -> String {
    format!("{job}/{place} waits to start on it; with --force it starts with an empty one")
}

pub(crate) fn is_being_moved(job: impl Display, place: impl Display) -> String {
    format!("it is being moved; wait for that, or: cairn volume move {job}/{place} --cancel")
}

pub(crate) fn is_current_copy(name: impl Display) -> String {
    format!("this is the current copy; to delete it: cairn volume delete {name}")
}

pub(crate) fn is_disk_of_vm(job: impl Display) -> String {
    format!("it is the disk of the VM {job}; to delete both: cairn vm delete {job}")
}

pub(crate) fn job_running(job: impl Display) -> String {
    format!("{job} is running; stop it first")
}

pub(crate) fn may_be_only_copy(home: impl Display) -> String {
    format!(
        "this copy may be the only one, because worker {home} is not online; if that is gone, run \
         `cairn cluster remove {home}` and adopt a copy first"
    )
}

pub(crate) fn may_still_run(job: impl Display, place: impl Display, home: impl Display) -> String {
    format!(
        "{job}/{place} may still run on worker {home}; if that is gone for good, first: cairn cluster remove {home}"
    )
}

pub(crate) fn moving_to(to: impl Display) -> String {
    format!("its volume is being moved to worker {to}")
}

pub(crate) fn no_answer(worker: impl Display) -> String {
    format!("worker {worker} does not answer")
}

pub(crate) fn no_copy_with_disk(wanted: impl Display) -> String {
    format!("no worker has a volume {wanted} with a disk; see: cairn volume list")
}

pub(crate) fn no_move(home: impl Display) -> String {
    format!("no move is under way; its volume is on worker {home}")
}

pub(crate) fn no_progress(seconds: impl Display, why: impl Display) -> String {
    format!("no progress for {seconds} s: {why}")
}

pub(crate) fn no_such_copy(worker: impl Display) -> String {
    format!("worker {worker} has no such copy; see: cairn volume list")
}

pub(crate) fn no_such_worker(wanted: impl Display) -> String {
    format!("there is no worker {wanted}; see: cairn worker list")
}

pub(crate) fn not_suspended(error: impl Display) -> String {
    format!("the VM could not be suspended: {error}")
}

pub(crate) fn order_pending(home: impl Display, order: impl Display) -> String {
    format!("worker {home} has yet to {order}")
}

pub(crate) fn owner_has_none(owner: impl Display) -> String {
    format!("{owner} has no volume; see: cairn volume list")
}

pub(crate) fn place_has_volume(
    job: impl Display,
    place: impl Display,
    other: impl Display,
    stop: impl Display,
) -> String {
    format!("{job}/{place} has the volume {other}; first: {stop}cairn volume delete {other}")
}

pub(crate) fn shared_with(task: impl Display, job: impl Display) -> String {
    format!("{task} shares its volume; first: cairn job stop {job}")
}

pub(crate) fn stop_job_first(job: impl Display) -> String {
    format!("cairn job stop {job}; ")
}

pub(crate) fn stranded(volume: impl Display) -> String {
    format!("its volume {volume} is on no worker of this cluster; bring that worker back, or see: cairn volume list")
}

pub(crate) fn target_excluded_by_affinity(key: impl Display, job: impl Display) -> String {
    format!("is excluded by the {key} to the job {job}")
}

pub(crate) fn target_lacks_feature(feature: impl Display) -> String {
    format!("lacks the feature {feature}")
}

pub(crate) fn target_lacks_space(free: impl Display, used: impl Display) -> String {
    format!("has {free} MiB of disk space, and the volume takes {used} MiB")
}

pub(crate) fn target_lacks_units(name: impl Display) -> String {
    format!("has too few units of {name} left")
}

pub(crate) fn target_obstacle(worker: impl Display, obstacle: impl Display) -> String {
    format!("worker {worker} {obstacle}")
}

pub(crate) fn target_port_taken(port: impl Display) -> String {
    format!("has another task on port {port}")
}

pub(crate) fn target_violates(rule: impl Display) -> String {
    format!("is {rule}")
}

pub(crate) fn too_many_orders(count: impl Display, limit: impl Display) -> String {
    format!("{count} orders are waiting; at most {limit}")
}

pub(crate) fn used_by_instance(job: impl Display, place: impl Display) -> String {
    format!("{job}/{place} uses it; stop the job or scale it down first, and wait for the end")
}

pub(crate) fn used_by_task(task: impl Display) -> String {
    format!("the task {task} uses its volume; wait for that, or stop it")
}

pub(crate) fn verb_not_for_clients(verb: impl Display) -> String {
    format!("{verb}; a client cannot order that")
}
