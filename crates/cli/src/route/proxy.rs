//! `cairn proxy`: deploys Traefik as an ordinary job. The options change the stored job, or else `traefik.toml`.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use cairn_jobs::status::newest;
use cairn_model::error::Context as _;
use cairn_model::features::TRAEFIK;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{GetJobReply, JobSpec, Namespace, WorkerStatus};
use cairn_model::rules::route::{PROXY_JOB, PROXY_NAMESPACE};
use cairn_model::rules::service::is_alike;
use cairn_sdk::client::Client;
use clap::{Args, Subcommand};
use toml::{Table, Value};

use crate::workstation::{ThisMachine, parse_job};
use crate::{Connection, Failure, job};

const JOB: &str = include_str!("traefik.toml");
const IMAGE: &str = "traefik:v3.7";
/// By default, Traefik splits a query's value at a semicolon.
const KEEPS_QUERIES: &str = "encodeQuerySemicolons: true";
const KEEPS_PATHS: &str = "sanitizePath: false";

/// The commands for the proxy.
#[derive(Subcommand)]
pub enum ProxyCommand {
    /// Start the proxy on all workers, or change it; options that are left out keep their values
    ///
    /// It runs the program `traefik` if all workers have it, and otherwise the image traefik:v3.7. On a cluster that listens
    /// only on loopback, as that of `cairn dev`, it serves 127.0.0.1:8080 and 8443 until it gets --email, an address or a port.
    #[command(after_help = "Examples:\n  \
        cairn proxy enable --email ops@example.org\n  \
        cairn proxy enable --constraint edge=yes")]
    Enable(Box<Options>),
    /// Stop the proxy, and with it all sites; routes, certificates and its options stay
    Disable,
}

/// The options of `cairn proxy enable`.
#[derive(Args)]
pub struct Options {
    /// Order certificates with this contact address, and so agree to the CA's terms
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Directory of the CA [default: Let's Encrypt's]
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Also trust the certificates in this PEM file when calling the CA
    #[arg(long, value_name = "FILE")]
    acme_ca: Option<PathBuf>,
    /// Run this image of Traefik 3.1 or later
    #[arg(long, conflicts_with = "program")]
    image: Option<String>,
    /// Run the Traefik that the workers have under this name or path
    #[arg(long, value_name = "PATH")]
    program: Option<String>,
    /// Run only on the workers with this label, such as edge=yes; repeatable, and '' for all workers
    #[arg(long = "constraint", value_name = "RULE")]
    constraints: Vec<String>,
    /// Listen only on this IP address [default: ::, which is all of IPv6 and IPv4]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Port for HTTP [default: 80]
    #[arg(long, value_name = "PORT")]
    http_port: Option<NonZeroU16>,
    /// Port for HTTPS [default: 443]
    #[arg(long, value_name = "PORT")]
    https_port: Option<NonZeroU16>,
    /// Allow routes with raw_path, or with =false no longer; this needs Traefik 3.3.6 or later
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    raw_paths: Option<bool>,
}

/// Where a proxy listens.
#[derive(Clone, PartialEq)]
struct Listeners {
    address: String,
    ports: [u16; 2],
}

impl Listeners {
    fn local() -> Self {
        Self { address: "127.0.0.1".into(), ports: [8080, 8443] }
    }

    fn of(spec: &JobSpec) -> Option<Self> {
        let options = cairn_model::rules::route::options_of(spec)?;
        let number = |name| options.ports.iter().find(|port| port.name == name).map(|port| port.number as u16);
        Some(Self { address: options.proxy.clone()?.address, ports: [number("http")?, number("https")?] })
    }
}

impl ProxyCommand {
    /// Returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        match self {
            Self::Enable(options) => options.enable(connection).await,
            Self::Disable => job::JobCommand::Stop { job: PROXY_JOB.into(), remove: false }.run(connection).await,
        }
    }
}

fn set(file: &mut Table, table: &str, key: &str, value: impl Into<Value>) {
    if let Value::Table(table) = file.entry(table).or_insert_with(|| Table::new().into()) {
        table.insert(key.into(), value.into());
    }
}

/// Adds what the template of an earlier version lacks. An operator may have edited it, so only known lines change.
fn with_settings(template: &str, has_raw_paths: bool) -> Result<String, Failure> {
    let mut text = template.to_owned();
    if !text.contains("encodeQuerySemicolons") && text.matches(" http:").count() == 1 {
        text = text.replace(r#" }}", transport:"#, &format!(r#" }}}}", http: {{ {KEEPS_QUERIES} }}, transport:"#));
    }
    if !has_raw_paths {
        text = text.replace(&format!("{{ {KEEPS_QUERIES}, {KEEPS_PATHS} }}"), &format!("{{ {KEEPS_QUERIES} }}"));
    } else if !text.contains("sanitizePath") {
        text = text.replace(&format!("{{ {KEEPS_QUERIES} }}"), &format!("{{ {KEEPS_QUERIES}, {KEEPS_PATHS} }}"));
    }
    if has_raw_paths && text.matches(KEEPS_PATHS).count() < 2 {
        return Err(Failure::Refused(format!(
            "the proxy's template was edited, so add `http: {{ {KEEPS_PATHS} }}` to both of its entry points yourself, and \
             `raw_paths = true` to its `proxy`; see: cairn job export {PROXY_JOB}"
        )));
    }
    if !text.contains("encodeQuerySemicolons") {
        tell!(
            "warning: the proxy turns a semicolon in a query into &; add `http: {{ {KEEPS_QUERIES} }}` to its entry points"
        );
    }
    Ok(text)
}

impl Options {
    async fn enable(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?.in_namespace("");
        client.check_format(cairn_model::rules::format::ROUTES).await?;
        let stored = client.get_job(PROXY_JOB).await?;
        let listeners = self.listeners(&client, &stored).await?;
        let file = self.file(&client, &stored, &listeners).await?;
        let mut local = parse_job(&file.to_string(), Path::new("traefik.toml"), &[])?;
        local.draft.qualify("")?;
        local.pin(&ThisMachine::default(), Some(&client)).await?;
        let spec = JobSpec { folder: newest(&stored).folder, ..local.draft.spec };
        if spec.acme.is_some() {
            warn_without_sealing_key(&client).await?;
            if listeners.ports[0] != 80 {
                tell!("warning: a CA calls port 80, so that must be forwarded to port {}", listeners.ports[0]);
            }
        }
        if newest(&stored).acme.zip(spec.acme.as_ref()).is_some_and(|(old, new)| old.directory != new.directory) {
            tell!(
                "warning: all certificates are replaced by this CA's. Let's Encrypt issues only five a week for each host"
            );
        }
        if stored.job.as_ref().is_some_and(|job| !job.stopped) && !is_alike(&newest(&stored), &spec) {
            tell!(
                "warning: the proxies restart one after the other, and each worker's ports are closed for some seconds"
            );
        }

        let namespaces = client.list_namespaces().await?;
        if namespaces.iter().flat_map(|status| &status.namespace).all(|it| it.name != PROXY_NAMESPACE) {
            let drivers = vec!["process".into(), "container".into()];
            client
                .change_access(Change::CreateNamespace(Namespace { drivers, ..Namespace::new(PROXY_NAMESPACE) }))
                .await?;
        }
        let status =
            job::change::run(connection, spec, Some(stored.job.map_or(0, |job| job.version)), local.blobs).await?;
        if status == 0 {
            let Listeners { address, ports: [http, https] } = listeners;
            let address = if address.is_empty() { "each of its workers" } else { &address };
            tell!("the proxy serves ports {http} and {https} of {address}; see: cairn route list");
        }
        Ok(status)
    }

    async fn listeners(&self, client: &Client, stored: &GetJobReply) -> Result<Listeners, Failure> {
        let public = Listeners { address: String::new(), ports: [80, 443] };
        let goes_live = self.email.is_some() && newest(stored).acme.is_none();
        let is_chosen = goes_live || self.address.is_some() || self.http_port.is_some() || self.https_port.is_some();
        let mut listeners = match Listeners::of(&newest(stored)) {
            Some(stored) if stored == Listeners::local() && is_chosen => public,
            Some(stored) => stored,
            None if !is_chosen && is_local(client).await? => Listeners::local(),
            None => public,
        };
        if let Some(address) = self.address {
            listeners.address =
                if address.is_ipv6() && address.is_unspecified() { String::new() } else { address.to_string() };
        }
        for (port, given) in listeners.ports.iter_mut().zip([self.http_port, self.https_port]) {
            *port = given.map_or(*port, NonZeroU16::get);
        }
        Ok(listeners)
    }

    /// The job's file with these options.
    async fn file(&self, client: &Client, stored: &GetJobReply, listeners: &Listeners) -> Result<Table, Failure> {
        let is_new = Listeners::of(&newest(stored)).is_none();
        let mut file =
            if is_new { JOB.parse().expect("it is TOML") } else { cairn_jobs::file::export(&newest(stored)) };
        let mut image = self.image.as_deref();
        if is_new && image.is_none() && self.program.is_none() && !is_installed(client).await? {
            tell!("not all workers have the program traefik, so the proxy runs the image {IMAGE}");
            image = Some(IMAGE);
        }
        if image.is_some() || self.program.is_some() {
            file.remove("image");
            file["command"][0] = self.program.as_deref().unwrap_or(TRAEFIK).into();
        }
        if let Some(image) = image {
            set(&mut file, "image", "name", image);
            set(&mut file, "image", "entrypoint", Vec::<String>::new());
        }
        set(&mut file, "proxy", "address", &*listeners.address);
        let had_raw_paths = file["proxy"].get("raw_paths") == Some(&true.into());
        let routes = client.list_routes().await?.routes;
        let raw = routes.iter().flat_map(|status| &status.claim).find(|claim| claim.has_raw_path);
        let has_raw_paths = self.raw_paths.unwrap_or(had_raw_paths || raw.is_some());
        if !has_raw_paths && let Some(claim) = raw {
            return Err(Failure::Refused(format!(
                "job {} has a route with raw_path; deploy it without that first",
                claim.job
            )));
        }
        if has_raw_paths && !had_raw_paths {
            tell!("warning: with raw paths, the other routes answer 404 for a path that has a segment . or ..");
        }
        set(&mut file, "proxy", "raw_paths", has_raw_paths);
        let template = file.get_mut("template").and_then(|all| all.get_mut("traefik.yml")?.get_mut("text"));
        if let Some(Value::String(text)) = template {
            *text = with_settings(text, has_raw_paths)?;
        }
        for entry in file["ports"].as_array_mut().into_iter().flatten() {
            for (name, number) in ["http", "https"].into_iter().zip(listeners.ports) {
                if let Some(value) = entry.get_mut(name) {
                    *value = i64::from(number).into();
                }
            }
        }
        if !self.constraints.is_empty() {
            let rules = Vec::from_iter(self.constraints.iter().filter(|rule| !rule.is_empty()).cloned());
            file.insert("constraints".into(), rules.into());
        }
        let read = |path: &PathBuf| cairn_sys::read_text(path).context(|| format!("read {}", path.display()));
        let ca = self.acme_ca.as_ref().map(read).transpose()?;
        for (key, value) in [("email", &self.email), ("directory", &self.acme_directory), ("ca", &ca)] {
            if let Some(value) = value {
                set(&mut file, "acme", key, &**value);
            }
        }
        if file.get("acme").is_some_and(|acme| acme.get("email").is_none()) {
            return Err(Failure::usage("--acme-directory and --acme-ca need --email"));
        }
        Ok(file)
    }
}

/// Whether all workers have Traefik. That of a node which has just started registers within seconds.
async fn is_installed(client: &Client) -> Result<bool, Failure> {
    for _ in 0..super::POLLS_MAX {
        let mut workers = client.list_workers().await?;
        workers.retain(|worker| worker.status() != WorkerStatus::Offline);
        if !workers.is_empty() {
            return Ok(workers.iter().all(|worker| worker.features.iter().any(|feature| feature == TRAEFIK)));
        }
        client.pause(super::POLL).await;
    }
    Err(Failure::Refused("no worker is online; start one first, or give --image or --program".into()))
}

/// Whether all nodes are on the loopback interface.
async fn is_local(client: &Client) -> Result<bool, Failure> {
    let is_loopback = |address: &str| {
        address.starts_with("localhost:") || address.parse().is_ok_and(|it: std::net::SocketAddr| it.ip().is_loopback())
    };
    Ok(client.status().await?.members.iter().flat_map(|row| &row.member).all(|member| is_loopback(&member.address)))
}

/// A server of `cairn dev` creates its key with the first secret, so this only warns.
async fn warn_without_sealing_key(client: &Client) -> Result<(), Failure> {
    if let Some(server) = crate::admin::secret::servers(client).await?.iter().find(|it| it.sealing_keys.is_empty()) {
        tell!(
            "warning: member {} has no sealing key yet, and certificates are secrets; see docs/reference/secrets.md#the-sealing-key",
            server.id
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_template_gets_the_new_settings() {
        let file: Table = JOB.parse().unwrap();
        let current = file["template"]["traefik.yml"]["text"].as_str().unwrap();
        let released = current.replace(" http: { encodeQuerySemicolons: true },", "");
        assert_eq!(with_settings(&released, false).ok().unwrap(), current);
        let raw = with_settings(&released, true).ok().unwrap();
        assert_eq!(raw.matches("http: { encodeQuerySemicolons: true, sanitizePath: false }").count(), 2);
        assert_eq!(with_settings(&raw, true).ok().unwrap(), raw);
        assert_eq!(with_settings(&raw, false).ok().unwrap(), current);
        assert!(with_settings("entryPoints: {}", true).is_err());
    }
}
