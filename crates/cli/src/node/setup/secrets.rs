//! The directory in which `cairn setup` keeps a cluster's files.
//!
//! The files at its top are the originals, as `cairn credentials` makes them. Each machine's folder has copies, which every
//! run writes again, so that they follow a rotation. Those folders are also the list of the machines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::sealing::AgeKeys;
use cairn_drivers::storage::user_files;
use cairn_model::error::{Context, Fault};
use cairn_model::error_text::Cause;
use cairn_model::rules::repository::address;
use cairn_sys::access::read;

use super::repository;
use crate::node::config::{Config, Role};
use crate::node::credentials::{CERTIFICATE_DAYS, Directory, check_host, random_secret};
use crate::node::start::Start;

const PORT: u16 = 7400;
pub(super) const CONFIGURATION: &str = "cairn.toml";
/// The file with the address of the backups' repository.
const REPOSITORY: &str = "repository";
const HEADER: &str = "\
# `cairn start --help` describes each key, and you can add and change keys. `cairn setup` updates only `join`
# and the keys for backups. It then drops your comments.
";
const RESTIC_ENV: &str = "restic.env";
pub(super) const SEALING_KEY: &str = "sealing-key";
const BACKUP_KEY: &str = "backup.key";

/// Checks the host of a machine, which becomes the name of its folder.
pub(super) fn check_machine(host: &str) -> Result<(), Fault> {
    check_host(host)?;
    if host.starts_with('-') {
        return Err(Fault::new(format!("{host:?} is no host name: it begins with a hyphen")));
    }
    let last_label = host.rsplit('.').next().unwrap_or_default();
    if host.parse::<IpAddr>().is_err() && last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Fault::new(format!("{host:?} is neither an IP address nor a host name")));
    }
    let is_reserved = [REPOSITORY, RESTIC_ENV, "backup", "backup-password", SEALING_KEY].contains(&host);
    if is_reserved || host.ends_with(".pem") || host.ends_with(".key") {
        return Err(Fault::new(format!("{host:?} is the name of a file beside the machines' folders; use an address")));
    }
    Ok(())
}

/// The names of the files that a server may have.
pub(super) fn files_of(host: &str) -> Vec<String> {
    let shared = [SEALING_KEY, "ca.pem", "token", RESTIC_ENV, CONFIGURATION].map(String::from);
    shared.into_iter().chain([format!("{host}.pem"), format!("{host}.key")]).collect()
}

/// Whether one file of sealing keys has all keys of another. A rotation only adds keys, because older backups need the
/// former ones.
pub(super) fn has_all_keys(file: &str, other: &str) -> bool {
    let mut keys = other.lines().map(str::trim).filter(|line| line.starts_with("AGE-SECRET-KEY-"));
    keys.all(|key| file.lines().any(|line| line.trim() == key))
}

/// The directory, which need not exist yet.
pub(super) struct Secrets<'a> {
    dir: &'a Path,
}

impl<'a> Secrets<'a> {
    pub(super) fn new(dir: &'a Path) -> Self {
        Self { dir }
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir
    }

    pub(super) fn at(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The hosts that have a folder. A renamed copy of a folder has no certificate of its name, and is none.
    pub(super) fn machines(&self) -> Result<BTreeSet<String>, Fault> {
        if !self.dir.exists() {
            return Ok(BTreeSet::new());
        }
        let names = cairn_sys::text::list_dir(self.dir).context(|| format!("read {}", self.dir.display()))?;
        let is_machine = |name: &String| {
            [CONFIGURATION, &format!("{name}.pem")].iter().all(|file| self.at(name).join(file).exists())
        };
        Ok(names.into_iter().filter(is_machine).collect())
    }

    /// The address of the backups' repository, if there is one.
    pub(super) fn repository(&self) -> Result<Option<String>, Fault> {
        let path = self.at(REPOSITORY);
        path.exists().then(|| Ok(read(&path)?.trim().to_owned())).transpose()
    }

    /// Checks that nothing is lost or damaged. A run would otherwise invent a secret that the cluster does not have, or write
    /// a damaged one over the remaining copies of the real one.
    pub(super) fn check(&self, machines: &BTreeSet<String>) -> Result<(), Fault> {
        let copies =
            |name: &str| Vec::from_iter(machines.iter().map(|it| self.at(it).join(name)).filter(|it| it.exists()));
        let mut needed: Vec<String> = Vec::new();
        if !machines.is_empty() {
            needed.extend(["ca.pem", "ca.key", "token", SEALING_KEY].map(String::from));
        }
        if self.at(REPOSITORY).exists() || !copies(RESTIC_ENV).is_empty() {
            needed.extend([RESTIC_ENV, BACKUP_KEY, REPOSITORY].map(String::from));
        }
        for host in machines {
            // Without both files, the machine gets a new certificate.
            let pair = [format!("{host}.pem"), format!("{host}.key")];
            if pair.iter().any(|name| self.at(name).exists()) {
                needed.extend(pair);
            }
            self.configuration_of(host)?;
            Start::check_file(&self.at(host).join(CONFIGURATION), &self.at("token"))?;
        }
        for name in needed {
            let copies = copies(&name);
            if let Err(fault) = check_original(&name, &self.at(&name), &copies) {
                let source = copies.first().map_or("your copy of the directory".into(), |it| it.display().to_string());
                return Err(Fault::new(format!("{fault}; restore it from {source}")));
            }
        }
        Ok(())
    }

    /// Checks that a new machine has no folder yet. A copy of another's would give it that machine's name and address.
    pub(super) fn check_unused(&self, host: &str) -> Result<(), Fault> {
        if self.at(host).join(CONFIGURATION).exists() {
            let folder = self.at(host);
            return Err(Fault::new(format!(
                "{} has no {host}.pem, so it may be another machine's; delete it, and run this again",
                folder.display()
            )));
        }
        Ok(())
    }

    fn configuration_of(&self, host: &str) -> Result<Option<Config>, Fault> {
        let path = self.at(host).join(CONFIGURATION);
        path.exists().then(|| Config::parse(&path.display().to_string(), &read(&path)?)).transpose()
    }

    /// The role in a machine's folder, if it has one.
    pub(super) fn role_of(&self, host: &str) -> Result<Option<Role>, Fault> {
        Ok(self.configuration_of(host)?.map(|config| config.role.unwrap_or(Role::Both)))
    }

    /// The address of a machine's node, which a user may have changed.
    pub(super) fn endpoint(&self, host: &str) -> Result<String, Fault> {
        Ok(self.configuration_of(host)?.and_then(|config| config.advertise).unwrap_or_else(|| address_of(host)))
    }

    /// Creates the directory for its owner alone, which also protects the files that a user adds.
    pub(super) fn create(&self) -> Result<(), Fault> {
        make_dir(self.dir)
    }

    /// Makes the repository and the keys of backups. Its address and changed credentials are stored when they have worked.
    pub(super) fn prepare_backups(&self, address: &str) -> Result<(), Fault> {
        let env_file = self.at(RESTIC_ENV);
        if !env_file.exists() {
            // The password must be stored before any repository has it.
            replace(&env_file, &format!("RESTIC_PASSWORD='{}'\n", random_secret()?))?;
        }
        let stored = Repository { address: address.into(), env_file: Some(env_file.clone()) };
        stored.warnings().iter().for_each(|text| tell!("warning: {text}"));
        let mut variables = BTreeMap::from_iter(stored.variables().context(|| format!("read {}", env_file.display()))?);
        repository::add_credentials(address, &mut variables, &env_file);
        let text = String::from_iter(variables.iter().map(|(name, value)| format!("{name}='{value}'\n")));
        self.open_repository(address, &text)?;
        replace(&env_file, &text)?;
        AgeKeys::create_file(&self.at(BACKUP_KEY)).context(|| format!("write {}", self.at(BACKUP_KEY).display()))?;
        replace(&self.at(REPOSITORY), &format!("{address}\n"))
    }

    /// Opens or creates a repository with these lines of variables.
    fn open_repository(&self, address: &str, variables: &str) -> Result<(), Fault> {
        let cache = self.at(".cache");
        make_dir(&cache)?;
        let trial = cache.join(format!("{}.env", std::process::id()));
        replace(&trial, variables)?;
        let is_known = self.repository()?.is_some_and(|old| address::place(&old) == address::place(address));
        let opened =
            repository::open(&Repository { address: address.into(), env_file: Some(trial.clone()) }, &cache, is_known);
        let _ = user_files::remove(&trial);
        let shown = address::redacted(address);
        match opened {
            Ok(true) => say!("created the repository {shown}"),
            Ok(false) => {}
            Err(error) if Cause::of_restic(&error) == Some(Cause::WrongPassword) => {
                return Err(Fault::new(format!(
                    "the repository {shown} has another password than {}. If it is another cluster's, choose a new path",
                    self.at(RESTIC_ENV).display()
                )));
            }
            Err(error) => return Err(error).context(|| format!("open the repository {shown}")),
        }
        Ok(())
    }

    /// Checks that the other members would accept a machine's certificate.
    fn check_certificate(&self, host: &str) -> Result<(), Fault> {
        let (certificate, key) = (self.at(&format!("{host}.pem")), self.at(&format!("{host}.key")));
        let what = || format!("use {} with its key, ca.pem and ca.key", certificate.display());
        let tls = cairn_sys::access::trusting(&self.at("ca.pem"))?;
        let checked = tls.showing(&read(&certificate)?, &read(&key)?).context(what)?.check(host);
        checked.map_err(|flaw| Fault::new(format!("{}: {flaw}. For a new certificate, delete it and its key", what())))
    }

    /// Writes what one machine needs. The authority's key and the key that decrypts backups are not among that. Returns
    /// whether anything has changed but the addresses to join, which only a new member uses. Only a new folder gets `role`.
    pub(super) fn write_folder(
        &self,
        credentials: &Directory<'_>,
        host: &str,
        role: Role,
        join: &[String],
    ) -> Result<bool, Fault> {
        if !self.at(&format!("{host}.pem")).exists() {
            credentials.issue(&[host.into()], CERTIFICATE_DAYS)?;
        }
        self.check_certificate(host)?;
        let folder = self.at(host);
        make_dir(&folder)?;
        let mut files = vec!["ca.pem".into(), "token".into(), SEALING_KEY.into()];
        files.extend([format!("{host}.pem"), format!("{host}.key")]);
        let path = folder.join(CONFIGURATION);
        let text = if path.exists() { read(&path)? } else { configuration(host, role) };
        let before: toml::Table = text.parse().context(|| format!("read {}", path.display()))?;
        let mut config = before.clone();
        if let Some(repository) = self.repository()? {
            config.insert("backup_to".into(), repository.into());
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
        let mut has_changed = config != before;
        config.insert("join".into(), join.to_vec().into());
        for name in files {
            let (original, copy) = (read(&self.at(&name))?, folder.join(&name));
            if read(&copy).ok().as_ref() != Some(&original) {
                replace(&copy, &original)?;
                has_changed = true;
            }
        }
        if config != before {
            replace(&path, &format!("{HEADER}{config}"))?;
        }
        Ok(has_changed)
    }
}

/// Checks an original, which is about to replace these copies.
fn check_original(name: &str, path: &Path, copies: &[PathBuf]) -> Result<(), Fault> {
    let text = read(path)?;
    let lacks = |what: &str| Err(Fault::new(format!("{} lacks {what}", path.display())));
    match name {
        "token" => cairn_sys::access::tokens(path).map(drop),
        BACKUP_KEY => public_key(path).map(drop),
        RESTIC_ENV if !text.contains("RESTIC_PASSWORD") => lacks("RESTIC_PASSWORD"),
        REPOSITORY if text.trim().is_empty() => lacks("an address"),
        RESTIC_ENV | REPOSITORY => Ok(()),
        SEALING_KEY => {
            for copy in copies {
                if !has_all_keys(&text, &read(copy)?) {
                    return lacks(&format!("a key that {} has", copy.display()));
                }
            }
            AgeKeys::default().load(path).context(|| format!("read {}", path.display()))
        }
        _ if !text.contains("-----END ") => lacks("a whole key or certificate"),
        _ => Ok(()),
    }
}

fn make_dir(path: &Path) -> Result<(), Fault> {
    cairn_sys::text::make_private_dir(path).context(|| format!("make {}", path.display()))
}

fn is_ipv6(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6())
}

fn address_of(host: &str) -> String {
    if is_ipv6(host) { format!("[{host}]:{PORT}") } else { format!("{host}:{PORT}") }
}

/// What a new machine starts with.
fn configuration(host: &str, role: Role) -> String {
    let listen = address_of(if is_ipv6(host) { "::" } else { "0.0.0.0" });
    let advertise = address_of(host);
    let first_line = if role == Role::Server { "role = \"server\"\n".into() } else { name_line(host) };
    format!(
        r#"{first_line}data_dir = "/var/lib/cairn"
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

/// What a machine that is only a worker starts with. It finds its own address, and the cluster issues its certificate.
pub(super) fn worker_configuration(host: &str, join: &[String]) -> String {
    let (name, join) = (name_line(host), toml::Value::from(join.to_vec()));
    format!(
        r#"{name}role = "worker"
data_dir = "/var/lib/cairn"
token_file = "/etc/cairn/token"
join = {join}
"#
    )
}

/// The machine's own host name is often one that its provider has chosen. An address is no name.
fn name_line(host: &str) -> String {
    cairn_jobs::worker::check_name(host).map(|name| format!("name = \"{name}\"\n")).unwrap_or_default()
}

/// The public half of the last key in a file of age.
fn public_key(path: &Path) -> Result<String, Fault> {
    let key = read(path)?.lines().rev().find_map(|line| line.trim().parse::<age::x25519::Identity>().ok());
    key.map(|key| key.to_public().to_string())
        .ok_or_else(|| Fault::new(format!("{} has no key of age", path.display())))
}

pub(super) fn replace(path: &Path, text: &str) -> Result<(), Fault> {
    cairn_sys::text::replace_private(path, text.as_bytes()).context(|| format!("write {}", path.display()))
}
