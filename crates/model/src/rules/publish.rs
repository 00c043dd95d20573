//! The keys under which services are published.

use crate::proto::v1::{Instance, Task, TaskPhase};

/// For CoreDNS.
pub const DNS: &str = "dns";
/// For Traefik.
pub const TRAEFIK: &str = "traefik";
/// The prefix of the keys that scripts and templates read.
pub const SERVICES: &str = "/services/";

/// The prefix of the keys that scripts and templates read.
pub fn prefix(job: &str) -> String {
    format!("{SERVICES}{job}/")
}

/// Whether an instance may be published.
pub fn is_fit(task: &Task) -> bool {
    let fit = |instance: &Instance| instance.healthy && instance.retired_ms == 0 && !instance.silent;
    task.phase() == TaskPhase::Running && !super::task::is_ending(task) && task.instance.as_ref().is_some_and(fit)
}

/// Whether a fit instance leaves its connections to the others, because its worker is a suspect. It still counts as
/// healthy, and as published.
#[doc(hidden)]
pub fn is_withheld(task: &Task) -> bool {
    is_fit(task) && task.instance.as_ref().is_some_and(|instance| instance.is_withheld)
}

/// How many places have an instance that may be published. During an update a place may have two.
pub fn healthy_places(instances: &[Task]) -> u32 {
    let places = instances.iter().filter(|task| is_fit(task)).filter_map(|task| Some(task.instance.as_ref()?.place));
    places.collect::<std::collections::BTreeSet<_>>().len() as u32
}
