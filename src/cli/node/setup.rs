//! `cairn setup`: writes the directory `/etc/cairn` of each machine of a cluster, and a context that reaches them.
//!
//! The files at the top of the directory are the originals, as `cairn credentials` makes them. Each machine's folder has
//! copies, which every run writes again, so that they follow a rotation. Those folders are also the list of the machines.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use cairn_cli::{Failure, context, say, tell};
use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::sealing::AgeKeys;
use cairn_model::error::{Context, Fault};
use cairn_model::rules::backup::check_repository;
use cairn_sys::access::read;
use clap::Args;

use super::credentials::{CERTIFICATE_DAYS, Directory, check_host, random_secret};

const PORT: u16 = 7400;
const CONFIGURATION: &str = "cairn.toml";
/// The file with the address of the backups' repository.
const REPOSITORY: &str = "repository";
const HEADER: &str = "\
# `cairn start --help` describes each key, and you can add and change keys. `cairn setup` updates only `join`
# and the keys for backups. It then drops your comments.
";
const RESTIC_ENV: &str = "restic.env";
const BACKUP_KEY: &str = "backup.key";
/// The variables of restic for S3, B2, Azure, Swift and a REST server begin like this.
const STORAGE_VARIABLES: [&str; 5] = ["AWS_", "B2_", "AZURE_", "OS_", "RESTIC_REST_"];

/// Options of `cairn setup`.
#[derive(Args)]
pub struct Setup {
    /// Host name or IP address of each machine, by which you and the other machines reach it
    #[arg(required = true, value_parser = |host: &str| Ok::<_, Infallible>(host.to_ascii_lowercase()))]
    hosts: Vec<String>,
    /// Repository of restic for hourly backups of the cluster, such as s3:https://s3.example.org/backups/cluster
    ///
    /// It is created if it does not exist, which needs restic on this machine. Its credentials come from your variables, such as
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Later runs remember it.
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
        let secrets = Secrets { dir: self.directory()? };
        for host in &self.hosts {
            secrets.check(host).map_err(|fault| Failure::usage(fault.to_string()))?;
        }
        if let Some(address) = &self.backup_to {
            if !address.contains(':') || address.starts_with("local:") {
                return Err(Failure::usage(format!(
                    "--backup-to: {address} is a directory of this machine; give a repository that the cluster's machines reach"
                )));
            }
            check_repository("--backup-to", address).map_err(|reject| Failure::usage(reject.to_string()))?;
        }
        context::check_free(&self.name, &secrets.at("ca.pem"))?;
        cairn_sys::make_dir(&secrets.dir).context(|| format!("make {}", secrets.dir.display()))?;
        if let Some(address) = &self.backup_to {
            secrets.prepare_backups(address)?;
        }
        let credentials = Directory::open(&secrets.dir)?;
        let mut machines = secrets.machines()?;
        let is_first_run = machines.is_empty();
        machines.extend(self.hosts.iter().cloned());
        let endpoints = Vec::from_iter(machines.iter().map(|host| address_of(host)));
        for host in &self.hosts {
            if !secrets.at(&format!("{host}.pem")).exists() {
                credentials.issue(std::slice::from_ref(host), CERTIFICATE_DAYS)?;
            }
            secrets.write_folder(host, &endpoints)?;
            say!("wrote {}; copy it to /etc/cairn on {host}", secrets.at(host).display());
        }
        context::store(&self.name, &endpoints.join(","), &secrets.at("ca.pem"), &secrets.at("token"))?;
        if !secrets.at(REPOSITORY).exists() {
            tell!("warning: the cluster has no backups; to add them, run this again with --backup-to");
        }
        say!("Keep a copy of {} in a safe place. A restore needs it.", secrets.dir.display());
        if is_first_run {
            say!("Before you start {}, found the cluster there: cairn init --data-dir /var/lib/cairn", self.hosts[0]);
        }
        Ok(())
    }

    /// The default is not below the current directory. That is often a project's, whose files get into commits and images.
    fn directory(&self) -> Result<PathBuf, Failure> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }
        let home = std::env::home_dir().ok_or_else(|| Failure::usage("there is no home directory; give --dir"))?;
        Ok(home.join(".cairn").join(&self.name).join("secrets"))
    }
}

/// The directory with a cluster's files.
struct Secrets {
    dir: PathBuf,
}

impl Secrets {
    fn at(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The hosts that have a folder.
    fn machines(&self) -> Result<BTreeSet<String>, Fault> {
        let names = cairn_sys::text::list_dir(&self.dir).context(|| format!("read {}", self.dir.display()))?;
        Ok(names.into_iter().filter(|name| self.at(name).join(CONFIGURATION).exists()).collect())
    }

    fn read_optional(&self, name: &str) -> Result<Option<String>, Fault> {
        self.at(name).exists().then(|| read(&self.at(name))).transpose()
    }

    fn check(&self, host: &str) -> Result<(), Fault> {
        check_host(host)?;
        let last_label = host.rsplit('.').next().unwrap_or_default();
        if host.parse::<IpAddr>().is_err() && last_label.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(Fault::new(format!("{host:?} is neither an IP address nor a host name")));
        }
        let is_reserved = [REPOSITORY, RESTIC_ENV, "backup", "sealing-key"].contains(&host);
        if is_reserved || host.ends_with(".pem") || host.ends_with(".key") {
            return Err(Fault::new(format!(
                "{host:?} is the name of a file in {}; use an address",
                self.dir.display()
            )));
        }
        Ok(())
    }

    /// Makes the repository and the keys of backups. Its address is stored last, when it is known to work.
    fn prepare_backups(&self, address: &str) -> Result<(), Fault> {
        let env_file = self.at(RESTIC_ENV);
        let stored = match env_file.exists() {
            true => Repository { address: address.into(), env_file: Some(env_file.clone()) }.variables(),
            false => Ok(Vec::new()),
        };
        // The stored password stays, because a repository may have it already. Other variables follow the environment,
        // so that wrong credentials can be corrected.
        let mut variables = std::collections::BTreeMap::from_iter(stored.context(|| "read restic's variables".into())?);
        if !variables.contains_key("RESTIC_PASSWORD") {
            variables.insert("RESTIC_PASSWORD".into(), random_secret()?);
        }
        for (name, value) in std::env::vars_os() {
            if let (Ok(name), Ok(value)) = (name.into_string(), value.into_string())
                && STORAGE_VARIABLES.iter().any(|prefix| name.starts_with(prefix))
                && !value.contains(['\n', '\r'])
            {
                variables.insert(name, value);
            }
        }
        replace(&env_file, &String::from_iter(variables.iter().map(|(name, value)| format!("{name}='{value}'\n"))))?;
        let repository = Repository { address: address.into(), env_file: Some(env_file) };
        if repository.open_or_create(&self.at(".cache")).context(|| format!("open the repository {address}"))? {
            say!("created the repository {address}");
        }
        AgeKeys::create_file(&self.at(BACKUP_KEY)).context(|| format!("write {}", self.at(BACKUP_KEY).display()))?;
        replace(&self.at(REPOSITORY), &format!("{address}\n"))
    }

    /// Writes what one machine needs. The authority's key and the key that decrypts backups are not among that.
    fn write_folder(&self, host: &str, endpoints: &[String]) -> Result<(), Fault> {
        let folder = self.at(host);
        cairn_sys::make_dir(&folder).context(|| format!("make {}", folder.display()))?;
        let mut files = vec!["ca.pem".into(), "token".into(), "sealing-key".into()];
        files.extend([format!("{host}.pem"), format!("{host}.key")]);
        let path = folder.join(CONFIGURATION);
        let text = if path.exists() { read(&path)? } else { configuration(host) };
        let before: toml::Table = text.parse().context(|| format!("read {}", path.display()))?;
        let mut config = before.clone();
        config.insert("join".into(), endpoints.to_vec().into());
        if let Some(repository) = self.read_optional(REPOSITORY)? {
            config.insert("backup_to".into(), repository.trim().into());
            config.insert("backup_env".into(), format!("/etc/cairn/{RESTIC_ENV}").into());
            let own = toml::Value::from(public_key(&self.at(BACKUP_KEY))?);
            let mut recipients =
                config.get("backup_encrypt_to").and_then(toml::Value::as_array).cloned().unwrap_or_default();
            if !recipients.contains(&own) {
                recipients.push(own);
            }
            config.insert("backup_encrypt_to".into(), recipients.into());
            files.push(RESTIC_ENV.into());
        }
        for name in files {
            replace(&folder.join(&name), &read(&self.at(&name))?)?;
        }
        if config != before {
            replace(&path, &format!("{HEADER}{config}"))?;
        }
        Ok(())
    }
}

fn is_ipv6(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6())
}

fn address_of(host: &str) -> String {
    if is_ipv6(host) { format!("[{host}]:{PORT}") } else { format!("{host}:{PORT}") }
}

/// What a new machine starts with.
fn configuration(host: &str) -> String {
    let listen = address_of(if is_ipv6(host) { "::" } else { "0.0.0.0" });
    let advertise = address_of(host);
    format!(
        r#"data_dir = "/var/lib/cairn"
listen = "{listen}"
advertise = "{advertise}"
token_file = "/etc/cairn/token"
sealing_key = "/etc/cairn/sealing-key"
tls_ca = "/etc/cairn/ca.pem"
tls_cert = "/etc/cairn/{host}.pem"
tls_key = "/etc/cairn/{host}.key"
history = "24h"
"#
    )
}

/// The public half of the last key in a file of age.
fn public_key(path: &Path) -> Result<String, Fault> {
    let key = read(path)?.lines().rev().find_map(|line| line.trim().parse::<age::x25519::Identity>().ok());
    key.map(|key| key.to_public().to_string())
        .ok_or_else(|| Fault::new(format!("{} has no key of age", path.display())))
}

fn replace(path: &Path, text: &str) -> Result<(), Fault> {
    cairn_sys::text::replace_private(path, text.as_bytes()).context(|| format!("write {}", path.display()))
}
