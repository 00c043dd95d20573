//! `cairn.toml`: the options of `cairn start` as a file. Options on the command line, and their variables, take precedence.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_drivers::FirecrackerConfig;
use cairn_model::error::{Context, Fault};
use cairn_sys::access;
use clap::ValueEnum;
use serde::Deserialize;

use super::settings::with_settings;
use crate::units::Amount;

/// The role of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Replicates the state, can vote, and runs no tasks
    Server,
    /// Runs tasks and keeps no state
    Worker,
    /// Replicates the state, can vote, and runs tasks
    Both,
}

impl From<Role> for cairn_node::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Server => Self::Server,
            Role::Worker => Self::Worker,
            Role::Both => Self::Both,
        }
    }
}

macro_rules! config {
    ({ $($fields:tt)* } $($setting:ident: $type:ty,)*) => {
        /// The keys of `cairn.toml`. An unknown key is an error.
        #[derive(Debug, Default, Deserialize, PartialEq)]
        #[serde(deny_unknown_fields)]
        pub struct Config {
            $(pub $setting: Option<$type>,)*
            $($fields)*
        }
    };
}
pub(super) use config;

with_settings!({
    /// Data directory.
    pub data_dir: Option<PathBuf>,
    /// Address to listen on.
    pub listen: Option<String>,
    /// Address at which other nodes and clients reach the node.
    pub advertise: Option<String>,
    /// Address of the ingress.
    pub ingress: Option<String>,
    /// Origins of the web pages that may call it.
    pub ingress_origins: Option<Vec<String>>,
    /// Address of Restate's admin API.
    pub admin: Option<String>,
    /// How long a stopping member waits for the steps of deployments.
    pub stop_grace: Option<Amount>,
    /// Threads that serve connections.
    pub connection_threads: Option<usize>,
    /// Log filter; reloaded when the file changes.
    pub log_level: Option<String>,
    /// Endpoint of the trace collector.
    pub otlp: Option<String>,
    /// Endpoint of the collector for tasks' output.
    pub otlp_logs: Option<String>,
    /// File with the headers for the collector.
    pub otlp_headers_file: Option<PathBuf>,
    /// Share of new traces to record.
    pub otlp_sample_ratio: Option<f64>,
    /// All servers of the cluster.
    pub peers: Option<Vec<String>>,
    /// Members of the cluster to join.
    pub join: Option<Vec<String>>,
    /// Found a new cluster if the data directory is empty.
    pub bootstrap: Option<bool>,
    /// File with the certificates of trusted authorities.
    pub tls_ca: Option<PathBuf>,
    /// File with the node's certificate.
    pub tls_cert: Option<PathBuf>,
    /// File with the key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// File with the certificates of authorities for clients.
    pub client_ca: Option<PathBuf>,
    /// File with the cluster's token.
    pub token_file: Option<PathBuf>,
    /// File with the keys that seal secrets.
    pub sealing_key: Option<PathBuf>,
    /// Allow an address beyond this machine without TLS or without a token.
    pub insecure: Option<bool>,
    /// Directory of scheduled backups.
    pub backup_dir: Option<PathBuf>,
    /// Repository of restic for them, in place of that.
    pub backup_to: Option<String>,
    /// File with restic's variables.
    pub backup_env: Option<PathBuf>,
    /// Public keys that they are encrypted to.
    #[serde(default)]
    pub backup_encrypt_to: Vec<String>,
    /// Time between them.
    pub backup_every: Option<Amount>,
    /// How many are kept.
    pub backup_keep: Option<usize>,
    /// Whether they include blobs.
    #[serde(default)]
    pub backup_with_blobs: bool,
    /// Join as a learner that is promoted only by command.
    pub standby: Option<bool>,
    /// Answer linearizable reads under a leader lease.
    pub lease_reads: Option<bool>,
    /// Role of the node: server, worker or both.
    pub role: Option<Role>,
    /// Name of the worker.
    pub name: Option<String>,
    /// CPUs that tasks may reserve.
    pub cpu: Option<Amount>,
    /// Memory that tasks may reserve.
    pub memory: Option<Amount>,
    /// Disk space that tasks may reserve.
    pub disk: Option<Amount>,
    /// CPUs kept for the system.
    pub reserved_cpu: Option<Amount>,
    /// Memory kept for the system.
    pub reserved_memory: Option<Amount>,
    /// Disk space kept for the system.
    pub reserved_disk: Option<Amount>,
    /// Overcommit factor of CPUs.
    pub overcommit_cpu: Option<Amount>,
    /// Overcommit factor of memory.
    pub overcommit_memory: Option<Amount>,
    /// Counted resources, such as `{ gpu = 4 }`.
    pub resources: Option<BTreeMap<String, Amount>>,
    /// Leave tasks running when the node stops.
    pub keep_tasks: Option<bool>,
    /// Unix user that tasks run as.
    pub task_user: Option<String>,
    /// Features that tasks may require.
    pub features: Option<Vec<String>>,
    /// Labels, such as `zone=a`.
    pub labels: Option<Vec<String>>,
    /// Range of dynamic ports, such as `20000-29999`.
    pub service_ports: Option<String>,
    /// Files of the Firecracker driver.
    #[serde(default)]
    pub firecracker: FirecrackerConfig,
});

impl Config {
    /// Reads a file; without one, nothing is set.
    pub fn read(path: Option<&Path>) -> Result<Self, Fault> {
        path.map_or_else(|| Ok(Self::default()), |path| Self::parse(&path.display().to_string(), &access::read(path)?))
    }

    /// Turns off the flag with this option's name.
    pub fn turn_off(&mut self, flag: &str) {
        match flag {
            "bootstrap" => self.bootstrap = None,
            "insecure" => self.insecure = None,
            "standby" => self.standby = None,
            "lease-reads" => self.lease_reads = None,
            "keep-tasks" => self.keep_tasks = None,
            "backup-with-blobs" => self.backup_with_blobs = false,
            _ => debug_assert_eq!(flag, "forget-options", "only that flag has no key"),
        }
    }

    /// Parses the text of a file called `name`.
    ///
    /// # Errors
    /// The line and what is wrong with it.
    pub fn parse(name: &str, text: &str) -> Result<Self, Fault> {
        // The parser's error would quote the secret.
        if text.lines().any(|line| line.trim_start().starts_with("join_token")) {
            return Err(Fault::new(format!(
                "{name}: join_token is no key; write the token into a file, and name that in token_file"
            )));
        }
        toml::from_str(text).context(|| format!("read the configuration {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packaged_sample_is_valid_with_all_its_keys() {
        let sample = include_str!("../../../../packaging/cairn.toml").lines().filter(|line| !line.starts_with("# "));
        let config =
            Config::parse("sample", &sample.map(|line| line.trim_start_matches('#')).collect::<Vec<_>>().join("\n"))
                .unwrap();
        assert!(config.log_level.is_some() && config.bootstrap.is_none());
    }

    #[test]
    fn unknown_keys_are_refused_by_name() {
        let error = Config::parse("cairn.toml", "listen = \"127.0.0.1:1\"\nlisten_adress = 1").unwrap_err().to_string();
        assert!(error.contains("listen_adress") && error.contains("cairn.toml"), "{error}");
        assert_eq!(Config::parse("x", "bootstrap = true").unwrap().bootstrap, Some(true));
        let amounts = Config::parse("x", "cpu = 2\nmemory = '1Gi'").unwrap();
        assert_eq!((amounts.cpu, amounts.memory), (Some(Amount::Whole(2)), Some(Amount::Text("1Gi".into()))));
    }
}
