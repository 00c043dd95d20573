//! `cairn setup`: writes the directory `/etc/cairn` of each machine of a cluster, and a context that reaches them.

mod repository;
mod secrets;

use std::convert::Infallible;
use std::path::PathBuf;

use cairn_cli::{Failure, context, say, tell};
use cairn_model::error::Fault;
use cairn_model::rules::repository::address;
use clap::Args;

use self::secrets::{Secrets, check_machine};
use super::credentials::Directory;

/// Options of `cairn setup`.
#[derive(Args)]
pub struct Setup {
    /// Host name or IP address of each machine, by which you and the other machines reach it
    #[arg(required = true, value_parser = |host: &str| Ok::<_, Infallible>(host.to_ascii_lowercase()))]
    hosts: Vec<String>,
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
    pub fn run(&self) -> Result<(), Failure> {
        self.check_options()?;
        let dir = self.directory()?;
        let secrets = Secrets::new(&dir);
        let mut machines = secrets.machines()?;
        let is_new = machines.is_empty();
        secrets.check(&machines)?;
        self.hosts.iter().filter(|host| !machines.contains(*host)).try_for_each(|host| secrets.check_unused(host))?;
        context::check_free(&self.name, &secrets.at("ca.pem"))?;
        if let (Some(new), Some(old)) = (&self.backup_to, secrets.repository()?)
            && address::place(new) != address::place(&old)
            && !machines.iter().all(|host| self.hosts.contains(host))
        {
            let (name, all) = (&self.name, Vec::from_iter(machines).join(" "));
            let old = address::redacted(&old);
            return Err(Failure::Refused(format!(
                "the cluster {name} has its backups in {old}. For a new cluster, give another --name. To change the \
                 repository, name all machines: {all}"
            )));
        }

        secrets.create()?;
        if let Some(address) = &self.backup_to {
            secrets.prepare_backups(address)?;
        }
        let credentials = Directory::open(&dir)?;
        machines.extend(self.hosts.iter().cloned());
        let endpoints = machines.iter().map(|host| secrets.endpoint(host)).collect::<Result<Vec<_>, _>>()?;
        for host in &machines {
            let has_changed = secrets.write_folder(&credentials, host, &endpoints)?;
            if self.hosts.contains(host) {
                say!("wrote {}; copy it to /etc/cairn on {host}", secrets.at(host).display());
            } else if has_changed {
                tell!("warning: {} has changed too; {host} needs those files", secrets.at(host).display());
            }
        }
        context::store(&self.name, &endpoints.join(","), &secrets.at("ca.pem"), &secrets.at("token"))?;
        if secrets.repository()?.is_none() {
            tell!("warning: the cluster has no backups; to add them, run this again with --backup-to");
        }
        let (name, all) = (&self.name, Vec::from_iter(machines).join(", "));
        if is_new {
            say!(
                "{name} is a new cluster of {all}. Keep a copy of {} in a safe place: a restore needs it.",
                dir.display()
            );
            say!("Before you start {}, found the cluster there: cairn init --data-dir /var/lib/cairn", self.hosts[0]);
        } else {
            say!("the cluster {name} has the machines {all}");
        }
        Ok(())
    }

    fn check_options(&self) -> Result<(), Failure> {
        self.hosts.iter().try_for_each(|host| check_machine(host)).map_err(Failure::usage)?;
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
