//! A plan in words, as `sim run` and the page of a seed show it.

use std::fmt;

use super::fault::Places;
use super::{PATIENCE, Plan};

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_cluster(f)?;
        self.write_loads(f)?;
        writeln!(f, "network: {:?}", self.weather)?;
        if let Some(aim) = &self.aim {
            writeln!(f, "aim: {aim}")?;
        }
        if !self.faults.is_empty() {
            let start = if self.early { "the start, while the cluster forms" } else { "the cluster has formed" };
            writeln!(f, "faults, in seconds since {start}; node 0 is on host 1, and so on:")?;
        }
        for (at, fault) in &self.faults {
            writeln!(f, "{:>7.3} s  {fault:?}", at.as_secs_f64())?;
        }
        Ok(())
    }
}

impl Plan {
    fn write_cluster(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, voters_max, workers, election_timeout, .. } = self;
        write!(f, "cluster: servers {nodes}, voters at most {voters_max}, workers {workers}")?;
        writeln!(f, ", election timeout {election_timeout:?}")?;
        let groups = [
            (self.idle, "run no tasks".into()),
            (self.patient, format!("have an election timeout of {PATIENCE:?}")),
            (self.old, format!("start with a version that supports only format {}", self.old_format)),
        ];
        for (places, what) in groups {
            let nodes = Vec::from_iter((0..Places::BITS).filter(|place| places >> place & 1 == 1));
            if !nodes.is_empty() {
                writeln!(f, "  the nodes {nodes:?} {what}")?;
            }
        }
        let switches = [
            (self.token, "calls need a token"),
            (self.lease_reads, "the leader serves reads under a lease"),
            (self.keeps_tasks, "a node that stops keeps its tasks"),
            (self.beyond_budget, "faults may destroy more than the cluster can repair"),
        ];
        write_those_that_hold(f, &switches)?;
        writeln!(f, "log: {:?}, {:?}, snapshots in chunks of {} bytes", self.retention, self.flow, self.chunk_bytes)?;
        let quota = self.keys_quota.map_or("the default quota".into(), |bytes| format!("a quota of {bytes} bytes"));
        let Self { history, events_max, entry_reads, .. } = self;
        writeln!(
            f,
            "store: {quota}, history {history:?}, events in a batch {events_max}, bytes read by an entry {entry_reads}"
        )
    }

    fn write_loads(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { clients, operations, keys, pause, submitters, tasks, .. } = self;
        let bytes = self.value_bytes.max(8);
        writeln!(
            f,
            "load: clients {clients}, operations of each {operations}, keys {keys}, values of {bytes} bytes, pauses up to {pause:?}"
        )?;
        let counts = [
            (self.foreign, "clients of etcd's protocol"),
            (self.inside as u64, "clients inside a member"),
            (self.watchers as u64, "watchers"),
            (self.lease_holders as u64, "holders of leases"),
            (self.users as u64, "users with permissions"),
            (self.readers as u64, "readers at each member"),
            (self.stock, "large values that are written once"),
            (self.idle_permille, "pauses that outlast a session, in 1,000"),
            (self.loud_permille, "replies that are too large to cache, in 1,000"),
        ];
        for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
            writeln!(f, "  {what}: {count}")?;
        }
        if *submitters > 0 {
            let Self { stubborn_permille: stubborn, brief_permille: brief, .. } = self;
            writeln!(
                f,
                "  submitters: {submitters}, tasks of each {tasks}; of 1,000 tasks, {stubborn} ignore a stop and {brief} fail at once"
            )?;
        }
        let switches = [
            (self.one_session, "the clients share one session"),
            (self.one_endpoint, "each client knows only one member"),
            (self.has_executor, "members run an executor"),
            (self.has_placement, "tasks with priorities and rules compete for GPUs"),
            (self.has_team, "a team deploys into its namespace, and workers get credentials"),
            (self.has_networks, "workers have private networks"),
            (self.has_packages, "services bring packages"),
            (self.has_objects, "clients call durable objects"),
            (self.has_actors, "actor nodes run"),
            (self.has_tuples, "clients use a tuple space"),
            (self.has_vm, "clients run a VM"),
            (self.has_services, "operators run services, for more rounds"),
            (self.has_workflows, "workflows run, with a busy operator"),
            (self.has_schedule, "a sparse schedule must miss no time"),
            (self.has_long_leases, "leases outlast the grace of a new term"),
        ];
        write_those_that_hold(f, &switches)
    }
}

fn write_those_that_hold(f: &mut fmt::Formatter<'_>, facts: &[(bool, &str)]) -> fmt::Result {
    facts.iter().filter(|(holds, _)| *holds).try_for_each(|(_, fact)| writeln!(f, "  {fact}"))
}
