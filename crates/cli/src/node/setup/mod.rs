//! `cairn setup`: writes the directory `/etc/cairn` of each machine of a cluster, installs it, and stores a context.

mod install;
mod known;
mod probe;
mod repository;
mod secrets;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::ids::Address;
use cairn_model::proto::v1::CreateToken;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::rules::repository::address;
use cairn_sdk::client::Client;
use clap::Args;

use self::install::Target;
use self::known::Known;
use self::secrets::{CONFIGURATION, Secrets, check_machine, worker_configuration};
use super::config::Role;
use super::credentials::Directory;
use crate::{Failure, context};

/// Servers that have just been started need a few seconds to form their cluster.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_TTL: Duration = Duration::from_secs(3_600);
/// How a Debian package begins; see deb(5).
const DEBIAN_MAGIC: &[u8] = b"!<arch>\ndebian-binary";

/// Options of `cairn setup`.
#[derive(Args)]
pub struct Setup {
    /// Host name or IP address of each machine, by which you and the other machines reach it
    #[arg(required = true, value_parser = |host: &str| Ok::<_, Infallible>(host.to_ascii_lowercase()))]
    hosts: Vec<String>,
    /// Role of new machines; workers need a running cluster, and --install or --package [default: both]
    #[arg(long)]
    role: Option<Role>,
    /// Also copy each machine's files to its /etc/cairn, with ssh as root
    ///
    /// If a machine has a credential that this directory has never had, or a sealing key that it lacks, nothing is changed.
    /// No node is started or restarted.
    #[arg(long)]
    install: bool,
    /// Like --install, and first install this Debian package and the programs that the role needs; it upgrades nothing
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Repository of restic for hourly backups of the cluster, such as s3:https://s3.example.org/backups/cluster
    ///
    /// It is created if it does not exist, which needs restic on this machine. Its credentials come from those of your variables
    /// that this kind of repository uses, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Later runs remember it.
    #[arg(long, value_name = "REPOSITORY")]
    backup_to: Option<String>,
    /// Directory for the files; use the same one for all machines of a cluster [default: ~/.cairn/NAME/secrets]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Name of the cluster, and of the context that is stored for it
    #[arg(long, default_value = "prod", value_parser = cairn_jobs::worker::check_name)]
    name: String,
}

impl Setup {
    pub async fn run(&self) -> Result<(), Failure> {
        self.check_options()?;
        let dir = self.directory()?;
        let secrets = Secrets::new(&dir);
        let machines = secrets.machines()?;
        secrets.check(&machines)?;
        if self.role == Some(Role::Worker) {
            self.set_up_workers(&secrets, &machines).await
        } else {
            self.set_up_servers(&secrets, machines).await
        }
    }

    async fn set_up_servers(&self, secrets: &Secrets<'_>, mut machines: BTreeSet<String>) -> Result<(), Failure> {
        let is_new = machines.is_empty();
        self.check_servers(secrets, &machines).await?;
        machines.extend(self.hosts.iter().cloned());
        let mut known = Known::read(secrets)?;
        machines.iter().try_for_each(|host| known.add(secrets, host))?;
        let targets = self.inspect()?;
        targets.iter().try_for_each(|target| target.check_server(secrets, &known))?;

        secrets.create()?;
        known.store()?;
        if let Some(address) = &self.backup_to {
            secrets.prepare_backups(address)?;
        }
        let credentials = Directory::open(secrets.dir())?;
        let endpoints = machines.iter().map(|host| secrets.endpoint(host)).collect::<Result<Vec<_>, _>>()?;
        for host in &machines {
            let has_changed = secrets.write_folder(&credentials, host, self.role.unwrap_or(Role::Both), &endpoints)?;
            known.add(secrets, host)?;
            let folder = secrets.at(host);
            if !self.hosts.contains(host) && has_changed {
                tell!("warning: {} has changed too; {host} needs those files", folder.display());
            } else if self.hosts.contains(host) && !self.installs() {
                say!("wrote {}; copy it to /etc/cairn on {host} with: cairn setup {host} --install", folder.display());
            }
        }
        known.store()?;
        context::store(&self.name, &endpoints.join(","), &secrets.at("ca.pem"), &secrets.at("token"))?;
        if secrets.repository()?.is_none() {
            tell!("warning: the cluster has no backups; to add them, run this again with --backup-to");
        }
        let (name, all) = (&self.name, Vec::from_iter(machines).join(", "));
        if is_new {
            let dir = secrets.dir().display();
            say!("{name} is a new cluster of {all}. Keep a copy of {dir} in a safe place: a restore needs it.");
            say!("Before you start {}, found the cluster there: cairn init --data-dir /var/lib/cairn", self.hosts[0]);
        } else {
            say!("the cluster {name} has the machines {all}");
        }
        for target in targets {
            if let Some(package) = &self.package {
                target.install_packages(package, secrets.role_of(target.host)?.unwrap_or(Role::Both))?;
            }
            target.install_server(secrets, &known)?;
        }
        Ok(())
    }

    /// Checks the hosts against the directory, and against the nodes that answer there.
    async fn check_servers(&self, secrets: &Secrets<'_>, machines: &BTreeSet<String>) -> Result<(), Failure> {
        for host in &self.hosts {
            if !machines.contains(host) {
                secrets.check_unused(host)?;
            } else if self.role.is_some() && self.role != secrets.role_of(host)? {
                let path = secrets.at(host).join(CONFIGURATION);
                return Err(Failure::Refused(format!(
                    "{host} has another role; to change it, edit {}",
                    path.display()
                )));
            }
        }
        context::check_free(&self.name, &secrets.at("ca.pem"))?;
        if let (Some(new), Some(old)) = (&self.backup_to, secrets.repository()?)
            && address::place(new) != address::place(&old)
            && !machines.iter().all(|host| self.hosts.contains(host))
        {
            let (name, all) = (&self.name, Vec::from_iter(machines.iter().cloned()).join(" "));
            let old = address::redacted(&old);
            return Err(Failure::Refused(format!(
                "the cluster {name} has its backups in {old}. For a new cluster, give another --name. To change the \
                 repository, name all machines: {all}"
            )));
        }
        let endpoints = self.hosts.iter().map(|host| secrets.endpoint(host)).collect::<Result<Vec<_>, _>>()?;
        if let Some(endpoint) = probe::find_foreign(&secrets.at("ca.pem"), &endpoints).await? {
            return Err(Failure::Refused(format!(
                "another cluster than that of {} answers at {endpoint}, so nothing is changed. If it is yours, put the \
                 current copy of its directory there, or give that as --dir. To reuse the machine, stop its node first",
                secrets.dir().display()
            )));
        }
        Ok(())
    }

    /// A worker has no folder, because its join token is its only secret, and is used up.
    async fn set_up_workers(&self, secrets: &Secrets<'_>, servers: &BTreeSet<String>) -> Result<(), Failure> {
        if servers.is_empty() {
            let dir = secrets.dir().display();
            return Err(Failure::Refused(format!("{dir} has no servers that a worker could join; set those up first")));
        }
        if let Some(host) = self.hosts.iter().find(|host| servers.contains(*host)) {
            return Err(Failure::Refused(format!("{host} is a server of the cluster {}", self.name)));
        }
        let endpoints = servers.iter().map(|host| secrets.endpoint(host)).collect::<Result<Vec<_>, _>>()?;
        let targets = self.inspect()?;
        targets.iter().try_for_each(|target| target.check_worker(&endpoints))?;
        let io = cairn_sys::access::client_io(Some(&secrets.at("ca.pem")), Some(&secrets.at("token")))?;
        let addresses = endpoints.iter().map(|endpoint| endpoint.parse()).collect::<Result<Vec<Address>, _>>();
        let client = Client::new(io, &addresses.context(|| "read the servers' addresses".into())?, CALL_TIMEOUT);
        for target in targets {
            if let Some(package) = &self.package {
                target.install_packages(package, Role::Worker)?;
            }
            let create = CreateToken { ttl_ms: JOIN_TTL.as_millis() as u64, certifies: true, ..CreateToken::default() };
            let token = client.change_access(Change::CreateToken(create)).await?.secret;
            target.install_worker(&token, worker_configuration(target.host, &endpoints))?;
        }
        say!("Start or restart each worker within an hour, after which its join token expires.");
        Ok(())
    }

    fn installs(&self) -> bool {
        self.install || self.package.is_some()
    }

    /// Reads the files of the machines to install, so that all are checked before one is changed.
    fn inspect(&self) -> Result<Vec<Target<'_>>, Fault> {
        let hosts = if self.installs() { &self.hosts[..] } else { &[] };
        hosts.iter().map(|host| Target::inspect(host)).collect()
    }

    fn check_options(&self) -> Result<(), Failure> {
        self.hosts.iter().try_for_each(|host| check_machine(host)).map_err(Failure::usage)?;
        if self.role == Some(Role::Worker) && (!self.installs() || self.backup_to.is_some()) {
            return Err(Failure::usage("--role worker needs --install or --package, and takes no --backup-to"));
        }
        if let Some(path) = &self.package {
            let what = || format!("--package: read {}", path.display());
            let (file, _) = cairn_drivers::source::open(path).context(what).map_err(Failure::usage)?;
            if !file.starts_with(DEBIAN_MAGIC).context(what)? {
                return Err(Failure::usage(format!("--package: {} is not a Debian package", path.display())));
            }
        }
        let Some(address) = &self.backup_to else { return Ok(()) };
        if !address.contains(':') || address.starts_with("local:") {
            return Err(Failure::usage(format!(
                "--backup-to: {address} is a directory of this machine; give a repository that the cluster's machines reach"
            )));
        }
        address::check_filled("--backup-to", address).map_err(Failure::usage)
    }

    /// The default is not below the current directory. That is often a project's, whose files get into commits and images.
    fn directory(&self) -> Result<PathBuf, Fault> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }
        let home = std::env::home_dir().ok_or_else(|| Fault::new("there is no home directory; give --dir"))?;
        Ok(home.join(".cairn").join(&self.name).join("secrets"))
    }
}
