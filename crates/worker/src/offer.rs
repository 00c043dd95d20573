//! How much of its machine a worker offers to tasks.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::limits::OVERCOMMIT_MAX;
use cairn_model::proto::v1::{Counted, Resources};
use cairn_model::rules::scheduling::{COST, check_counted, parse_cost};

use crate::WorkerConfig;

/// Reserved resources, overcommit factors and counted resources of a worker.
///
/// Tasks may reserve `(capacity - reserved) × overcommit` of each resource, where the capacity is that of
/// [`WorkerConfig`] or else the machine's.
///
/// ```
/// # use cairn_worker::Offer;
/// let mut offer = Offer::default();
/// offer.reserved.memory_bytes = 1 << 30;
/// offer.cpu_overcommit = 4_000;
/// offer.counted.insert("gpu".into(), 2);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Offer {
    /// What is kept for the operating system and the node.
    pub reserved: Resources,
    /// The factor for CPUs, in thousandths: from 1,000, the default, to 100,000.
    pub cpu_overcommit: u64,
    /// The factor for memory, with the same unit and bounds.
    pub memory_overcommit: u64,
    /// At most 8 counted resources, such as `gpu`, with 1 to 1,024 units each.
    pub counted: BTreeMap<String, u32>,
}

impl Default for Offer {
    fn default() -> Self {
        Self {
            reserved: Resources::default(),
            cpu_overcommit: 1_000,
            memory_overcommit: 1_000,
            counted: BTreeMap::new(),
        }
    }
}

impl Offer {
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Fault> {
        for (name, factor) in [("cpu", self.cpu_overcommit), ("memory", self.memory_overcommit)] {
            if !(1_000..=OVERCOMMIT_MAX).contains(&factor) {
                let (factor, max) = (factor as f64 / 1_000.0, OVERCOMMIT_MAX / 1_000);
                return Err(Fault::new(format!("overcommit of {name} {factor}: must be from 1 to {max}")));
            }
        }
        check_counted(&self.counted()).map_err(|reject| Fault::new(reject.to_string()))
    }

    /// What is probably a mistake in a worker's options. These do not stop a node, which may be a voter on a machine
    /// that has become smaller.
    #[doc(hidden)]
    pub fn warnings(&self, config: &WorkerConfig, machine: Resources) -> Vec<String> {
        let amounts = |it: Resources| [("cpu", it.cpu_milli), ("memory", it.memory_bytes), ("disk", it.disk_bytes)];
        let pairs = amounts(self.capacity(config.capacity, machine)).into_iter().zip(amounts(self.reserved));
        let mut warnings: Vec<String> = pairs
            .filter(|((_, offered), (_, reserved))| *offered == 0 && *reserved > 0)
            .map(|((name, _), _)| {
                format!("--reserved-{name} takes all of this worker's {name}, so tasks that need any will wait")
            })
            .collect();
        let mut labels = BTreeMap::new();
        for (name, value) in config.features.iter().filter_map(|feature| feature.split_once('=')) {
            let first = *labels.entry(name).or_insert(value);
            if first != value {
                warnings.push(format!("the label {name} is {first} and {value}; rules see only {name}={first}"));
            }
        }
        let cost = labels.get(COST).filter(|cost| parse_cost(cost).is_none());
        warnings.extend(cost.map(|cost| {
            format!(
                "the label cost={cost} is not a number such as 0.35, so the strategy cheapest takes this worker last"
            )
        }));
        warnings
    }

    pub(crate) fn counted(&self) -> Vec<Counted> {
        self.counted.iter().map(|(name, count)| Counted { name: name.clone(), count: *count }).collect()
    }

    /// What tasks may reserve.
    pub(crate) fn capacity(&self, [cpu, memory, disk]: [Option<u64>; 3], machine: Resources) -> Resources {
        let offered = |has: u64, reserved: u64, factor: u64| {
            u64::try_from(u128::from(has.saturating_sub(reserved)) * u128::from(factor) / 1_000).unwrap_or(u64::MAX)
        };
        let Self { reserved, cpu_overcommit, memory_overcommit, .. } = *self;
        Resources {
            cpu_milli: offered(cpu.unwrap_or(machine.cpu_milli), reserved.cpu_milli, cpu_overcommit),
            memory_bytes: offered(memory.unwrap_or(machine.memory_bytes), reserved.memory_bytes, memory_overcommit),
            disk_bytes: disk.unwrap_or(machine.disk_bytes).saturating_sub(reserved.disk_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: Resources = Resources { cpu_milli: 4_000, memory_bytes: 1_000, disk_bytes: 500 };

    #[test]
    fn the_reserve_is_subtracted_before_the_overcommit() {
        let reserved = Resources { cpu_milli: 1_000, memory_bytes: 200, disk_bytes: 100 };
        let offer = Offer { reserved, cpu_overcommit: 2_500, memory_overcommit: 2_000, ..Offer::default() };
        let offered = Resources { cpu_milli: 7_500, memory_bytes: 800, disk_bytes: 400 };
        assert_eq!(offer.capacity([None, Some(600), None], MACHINE), offered);
    }

    #[test]
    fn probable_mistakes_get_warnings() {
        let warnings = |disk_bytes, labels: &[&str]| {
            let offer = Offer { reserved: Resources { disk_bytes, ..Resources::default() }, ..Offer::default() };
            let features = labels.iter().map(ToString::to_string).collect();
            offer.warnings(&WorkerConfig { features, ..WorkerConfig::default() }, MACHINE).join("\n")
        };
        assert_eq!(warnings(499, &["zone=a", "zone=a", "cost=0.35"]), "");
        assert!(warnings(500, &[]).starts_with("--reserved-disk takes all"));
        assert!(warnings(0, &["zone=b", "zone=a"]).ends_with("see only zone=b"));
        assert!(warnings(0, &["cost=high"]).starts_with("the label cost=high is not a number"));
    }
}
