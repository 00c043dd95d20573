//! The options from a node's command line that stay for its next start: whether it runs tasks, and what it offers them.
//!
//! For each option the command line comes first, then the configuration, then an earlier command line.

use std::ops::RangeInclusive;
use std::path::Path;

use cairn_drivers::storage::atomic;
use cairn_jobs::worker::{NAME, check_name};
use cairn_model::error::{Context, Fault};
use cairn_model::limits::{FEATURE_BYTES_MAX, FEATURES_MAX};
use cairn_model::proto::v1::{Counted, Resources};
use cairn_model::rules::scheduling::check_counted;
use cairn_model::rules::worker::check_features;
use cairn_worker::Offer;
use serde::{Deserialize, Serialize};

use crate::units::bytes_text;

/// In the data directory.
const FILE: &str = "options.json";

/// `None` stands for an option that is not set.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Remembered {
    /// Whether the role is `server`.
    pub(super) is_server: Option<bool>,
    pub(super) name: Option<String>,
    pub(super) cpu: Option<u64>,
    pub(super) memory: Option<u64>,
    pub(super) disk: Option<u64>,
    /// CPUs, memory and disk.
    pub(super) reserved: [Option<u64>; 3],
    /// CPUs and memory.
    pub(super) overcommit: [Option<u64>; 2],
    pub(super) resources: Option<Vec<(String, u32)>>,
    pub(super) features: Option<Vec<String>>,
    pub(super) labels: Option<Vec<String>>,
    pub(super) service_ports: Option<RangeInclusive<u16>>,
}

impl Remembered {
    pub(super) fn load(data_dir: &Path) -> Result<Self, Fault> {
        let path = data_dir.join(FILE);
        let what = || format!("read {}, which --forget-options replaces", path.display());
        // Opening the data directory reports what is wrong with it.
        if !path.exists() {
            return Ok(Self::default());
        }
        serde_json::from_str(&cairn_sys::read_text(&path).context(what)?).context(what)
    }

    /// Merges this command line with the other sources. Returns what is in force, and what to remember.
    pub(super) fn resolve(self, configured: Self, earlier: Self) -> (Self, Self) {
        fn pick<T: Clone>(given: Option<T>, configured: Option<T>, earlier: Option<T>) -> (Option<T>, Option<T>) {
            let kept = given.or(earlier.filter(|_| configured.is_none()));
            (kept.clone().or(configured), kept)
        }
        let (mut now, mut kept) = (Self::default(), Self::default());
        (now.is_server, kept.is_server) = pick(self.is_server, configured.is_server, earlier.is_server);
        (now.name, kept.name) = pick(self.name, configured.name, earlier.name.clone());
        // A server offers nothing.
        let earlier = if now.is_server == Some(true) { Self::default() } else { earlier };
        (now.cpu, kept.cpu) = pick(self.cpu, configured.cpu, earlier.cpu);
        (now.memory, kept.memory) = pick(self.memory, configured.memory, earlier.memory);
        (now.disk, kept.disk) = pick(self.disk, configured.disk, earlier.disk);
        for at in 0..now.reserved.len() {
            (now.reserved[at], kept.reserved[at]) =
                pick(self.reserved[at], configured.reserved[at], earlier.reserved[at]);
        }
        for at in 0..now.overcommit.len() {
            (now.overcommit[at], kept.overcommit[at]) =
                pick(self.overcommit[at], configured.overcommit[at], earlier.overcommit[at]);
        }
        (now.resources, kept.resources) = pick(self.resources, configured.resources, earlier.resources);
        (now.features, kept.features) = pick(self.features, configured.features, earlier.features);
        (now.labels, kept.labels) = pick(self.labels, configured.labels, earlier.labels);
        (now.service_ports, kept.service_ports) =
            pick(self.service_ports, configured.service_ports, earlier.service_ports);
        (now, Self { is_server: kept.is_server.filter(|is_server| *is_server), ..kept })
    }

    /// The features and labels, as a worker announces them.
    pub(super) fn announced(&self) -> Result<Vec<String>, Fault> {
        let is_wrong = |label: &&String| label.split_once('=').is_none_or(|(name, _)| name.is_empty());
        if let Some(label) = self.labels.iter().flatten().find(is_wrong) {
            return Err(Fault::new(format!("{label:?} is not a label: write NAME=VALUE, such as zone=a")));
        }
        for label in self.labels.iter().flatten() {
            check_features(std::slice::from_ref(label)).map_err(|_| {
                let rule = format!("at most {FEATURE_BYTES_MAX} letters, digits, or any of - _ . /");
                Fault::new(format!("{label:?} is not a label: NAME=VALUE has {rule}"))
            })?;
        }
        let all: Vec<String> = self.features.iter().chain(&self.labels).flatten().cloned().collect();
        check_features(&all).map_err(|reject| Fault::new(reject.to_string()))?;
        Ok(all)
    }

    /// Adds the worker's name to what it announces. By default that is an existing label `name`, or else the host's.
    pub(super) fn with_name(&self, mut features: Vec<String>) -> Result<Vec<String>, Fault> {
        let label = format!("{NAME}=");
        let is_labelled = features.iter().any(|it| it.starts_with(&label));
        let name = match &self.name {
            Some(name) => Some(check_name(name).context(|| "read name".into())?),
            // It must not displace a feature that the worker detects.
            None if is_labelled || features.len() >= FEATURES_MAX / 2 => None,
            None => cairn_sys::host_name().split('.').next().and_then(|host| check_name(host).ok()),
        };
        if let Some(name) = name {
            features.retain(|it| !it.starts_with(&label));
            features.push(label + &name);
        }
        check_features(&features).map_err(|reject| Fault::new(reject.to_string()))?;
        Ok(features)
    }

    pub(super) fn listed(counted: Vec<Counted>) -> Vec<(String, u32)> {
        counted.into_iter().map(|it| (it.name, it.count)).collect()
    }

    pub(super) fn offer(&self) -> Result<Offer, Fault> {
        let [cpu_milli, memory_bytes, disk_bytes] = self.reserved.map(Option::unwrap_or_default);
        let limits =
            [("cpu", self.cpu, cpu_milli), ("memory", self.memory, memory_bytes), ("disk", self.disk, disk_bytes)];
        for (name, has, reserved) in limits {
            if let Some(has) = has.filter(|has| reserved > *has) {
                let [reserved, has] =
                    [reserved, has].map(|it| if name == "cpu" { format!("{it}m") } else { bytes_text(it) });
                return Err(Fault::new(format!("reserved {name} {reserved}: must be at most --{name}, {has}")));
            }
        }
        let resources = self.resources.clone().unwrap_or_default();
        let counted: Vec<_> = resources.iter().cloned().map(|(name, count)| Counted { name, count }).collect();
        check_counted(&counted).map_err(|reject| Fault::new(reject.to_string()))?;
        let mut offer = Offer::default();
        offer.reserved = Resources { cpu_milli, memory_bytes, disk_bytes };
        offer.cpu_overcommit = self.overcommit[0].unwrap_or(offer.cpu_overcommit);
        offer.memory_overcommit = self.overcommit[1].unwrap_or(offer.memory_overcommit);
        offer.counted = resources.into_iter().collect();
        Ok(offer)
    }

    /// Stores them if they have changed. The caller holds the data directory's lock.
    pub(super) fn store(&self, data_dir: &Path) -> Result<(), Fault> {
        if Self::load(data_dir).is_ok_and(|stored| stored == *self) {
            return Ok(());
        }
        let json = serde_json::to_vec(self).expect("options become JSON");
        atomic::replace(data_dir, FILE, &json, true).context(|| format!("write {}", data_dir.join(FILE).display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_stays_until_another_source_sets_it() {
        let cpu = |cpu| Remembered { cpu, ..Remembered::default() };
        assert_eq!(cpu(None).resolve(cpu(None), cpu(Some(3))), (cpu(Some(3)), cpu(Some(3))));
        assert_eq!(cpu(None).resolve(cpu(Some(2)), cpu(Some(3))), (cpu(Some(2)), cpu(None)));
        assert_eq!(cpu(Some(1)).resolve(cpu(Some(2)), cpu(Some(3))), (cpu(Some(1)), cpu(Some(1))));
        let server = Remembered { is_server: Some(true), ..Remembered::default() };
        assert_eq!(server.clone().resolve(cpu(None), cpu(Some(3))), (server.clone(), server.clone()));
        assert_eq!(cpu(None).resolve(cpu(None), server.clone()).0, server);
        let both = Remembered { is_server: Some(false), ..Remembered::default() };
        assert_eq!(both.resolve(cpu(None), server).1, Remembered::default());
    }
}
