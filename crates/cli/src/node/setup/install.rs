//! Installs the files of a machine, and never overwrites what the directory cannot account for.

use std::collections::BTreeMap;
use std::path::Path;

use cairn_drivers::machine::{CONFIG_DIR, DATA_DIR, Found, Machine};
use cairn_model::error::{Context, Fault};
use cairn_sys::access::read;

use super::known::Known;
use super::secrets::{CONFIGURATION, SEALING_KEY, Secrets, files_of, has_all_keys};
use crate::node::config::{Config, Role};

/// The Debian packages that backups need, and those that containers and their networks need too.
const FOR_SERVERS: [&str; 1] = ["restic"];
const FOR_WORKERS: [&str; 5] = ["restic", "runc", "tini", "iproute2", "nftables"];

/// A machine, with the files that it had before this run.
pub(super) struct Target<'a> {
    pub(super) host: &'a str,
    found: Found,
}

impl<'a> Target<'a> {
    pub(super) fn inspect(host: &'a str) -> Result<Self, Fault> {
        let found = Machine(host).read(&files_of(host)).context(|| format!("read {CONFIG_DIR} on {host} over ssh"))?;
        Ok(Self { host, found })
    }

    fn is_server(&self) -> bool {
        self.found.files.contains_key(SEALING_KEY)
    }

    /// The package gives a fresh machine a token and a configuration, which are of no value.
    fn is_fresh(&self) -> bool {
        // Data in another directory was not looked for.
        let has_usual_directory = self.found.files.get(CONFIGURATION).is_none_or(|text| {
            Config::parse(CONFIGURATION, &String::from_utf8_lossy(text))
                .is_ok_and(|it| it.data_dir == Some(DATA_DIR.into()))
        });
        has_usual_directory && !self.found.has_data && !self.is_server() && !self.found.files.contains_key("ca.pem")
    }

    /// Checks that the machine's credentials are this directory's, or were so before the present ones.
    pub(super) fn check_server(&self, secrets: &Secrets<'_>, known: &Known) -> Result<(), Fault> {
        if self.is_fresh() {
            return Ok(());
        }
        for (name, content) in self.found.files.iter().filter(|(name, _)| *name != CONFIGURATION) {
            let (own, installed) = (read(&secrets.at(name)).unwrap_or_default(), String::from_utf8_lossy(content));
            let is_replaceable = if name == SEALING_KEY {
                has_all_keys(&own, &installed)
            } else {
                // A rotation that is repeated goes back to a file with both tokens.
                installed.lines().all(|line| own.lines().any(|kept| kept == line))
                    || known.is_older(content, own.as_bytes())
            };
            if !is_replaceable {
                let (host, dir) = (self.host, secrets.dir().display());
                return Err(Fault::new(format!(
                    "{CONFIG_DIR}/{name} on {host} is not from {dir}, or is newer, so nothing is changed. The machine is another \
                     cluster's or only a worker, or the directory is outdated: put its current copy there, or give that as \
                     --dir. To replace the file on purpose, first move it away on {host}"
                )));
            }
        }
        Ok(())
    }

    /// Checks that the machine is fresh, or a worker that joins one of these endpoints.
    pub(super) fn check_worker(&self, endpoints: &[String]) -> Result<(), Fault> {
        let host = self.host;
        if self.is_server() {
            return Err(Fault::new(format!("{host} has a sealing key, so it is a server; nothing is changed")));
        }
        if self.is_fresh() {
            return Ok(());
        }
        let Some(text) = self.found.files.get(CONFIGURATION) else { return Ok(()) };
        let config = Config::parse(&format!("{CONFIG_DIR}/{CONFIGURATION} on {host}"), &String::from_utf8_lossy(text))?;
        if config.role != Some(Role::Worker)
            || !config.join.iter().chain(&config.peers).flatten().any(|it| endpoints.contains(it))
        {
            return Err(Fault::new(format!(
                "{host} has a node that is not a worker of {}, so nothing is changed. To reuse the machine, remove its \
                 data with `cairn reset`, and its files in {CONFIG_DIR}",
                endpoints.join(", ")
            )));
        }
        Ok(())
    }

    pub(super) fn install_packages(&self, package: &Path, role: Role) -> Result<(), Fault> {
        let others = if role == Role::Server { &FOR_SERVERS[..] } else { &FOR_WORKERS };
        tell!("installing {} and {} on {}", package.display(), others.join(", "), self.host);
        Machine(self.host).install_packages(package, others).context(|| format!("install packages on {}", self.host))
    }

    /// Copies a server's folder. A configuration that was edited on the machine stays.
    pub(super) fn install_server(&self, secrets: &Secrets<'_>, known: &Known) -> Result<(), Fault> {
        let (host, folder) = (self.host, secrets.at(self.host));
        let mut files = BTreeMap::new();
        for name in files_of(host).into_iter().filter(|name| folder.join(name).exists()) {
            files.insert(name.clone(), read(&folder.join(name))?);
        }
        if !self.is_fresh() && self.found.files.get(CONFIGURATION).is_some_and(|text| !known.contains(text)) {
            files.remove(CONFIGURATION);
            tell!(
                "warning: {CONFIG_DIR}/{CONFIGURATION} was edited on {host}, and stays. Copy it to {}, or delete it on \
                 {host}; then run this again",
                folder.display()
            );
        }
        self.write(files)
    }

    /// Gives a worker a join token, and a configuration if it has none.
    pub(super) fn install_worker(&self, token: &str, configuration: String) -> Result<(), Fault> {
        let mut files = BTreeMap::from([("token".into(), format!("{token}\n"))]);
        if self.is_fresh() || !self.found.files.contains_key(CONFIGURATION) {
            files.insert(CONFIGURATION.into(), configuration);
        }
        self.write(files)
    }

    fn write(&self, mut files: BTreeMap<String, String>) -> Result<(), Fault> {
        let host = self.host;
        files.retain(|name, text| self.found.files.get(name).is_none_or(|present| present != text.as_bytes()));
        if files.is_empty() {
            say!("{host} is up to date");
            return Ok(());
        }
        Machine(host).write(&files).context(|| format!("write {CONFIG_DIR} on {host} over ssh"))?;
        say!("installed on {host}: {}", Vec::from_iter(files.keys().map(String::as_str)).join(", "));
        if self.found.has_data && files.contains_key(CONFIGURATION) {
            say!("its node reads {CONFIGURATION} at the next start: ssh {host} systemctl restart cairn");
        }
        Ok(())
    }
}
