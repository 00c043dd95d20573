//! The key `route`, and the keys `proxy` and `acme` of the proxy's job.

use cairn_model::error::{Context as _, Fault};
use cairn_model::proto::v1::{AcmeSettings, JobStep, Port, PortMapping, Route, TaskOptions};
use schemars::JsonSchema;
use serde::Deserialize;
use toml::Value;

use super::schema::Either;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Sends the requests for some hosts to the service.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RouteFile {
    /// Host names. `*.example.org` stands for any one label there, and needs a `certificate`.
    hosts: Vec<String>,
    /// Only this path and those below it, such as "/api". The service gets the whole path. Default: all.
    path: String,
    /// Name of the port that speaks HTTP, or its number in a VM or a container with a network. Default: the only one.
    #[schemars(with = "Either<String, u16>")]
    port: Option<Value>,
    /// With false, it is served over HTTP without a redirect. Default: true, except below `localhost`.
    tls: Option<bool>,
    /// Secret with a certificate chain and its key, in PEM. Default: the cluster orders one.
    certificate: String,
    /// The service gets the path as it was sent, with `//` in it. Needs `cairn proxy enable --raw-paths`.
    raw_path: bool,
}

/// Makes the job the cluster's proxy.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ProxyFile {
    /// IP address to listen on. Default: all.
    pub(super) address: String,
    /// Its template sets Traefik's `sanitizePath` to false.
    pub(super) raw_paths: bool,
}

/// The certificate authority.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AcmeFile {
    /// Contact of the cluster's account.
    email: String,
    /// URL of its directory. Default: Let's Encrypt's.
    directory: Option<String>,
    /// Certificates in PEM to trust for that URL, beside the system's.
    ca: String,
}

impl From<AcmeFile> for AcmeSettings {
    fn from(AcmeFile { email, directory, ca }: AcmeFile) -> Self {
        Self { email, directory: directory.unwrap_or_else(|| LETS_ENCRYPT.into()), authorities: ca }
    }
}

/// Reads one route, or a list of them.
pub(super) fn read_all(value: Option<Value>) -> Result<Vec<Route>, Fault> {
    match value {
        None => Ok(Vec::new()),
        Some(Value::Array(routes)) => routes.into_iter().map(read).collect(),
        Some(route) => Ok(vec![read(route)?]),
    }
}

fn read(value: Value) -> Result<Route, Fault> {
    if !value.is_table() {
        return Err(Fault::new(format!("route = {value}: write {{ hosts = [\"shop.example.org\"] }}")));
    }
    let RouteFile { hosts, path, port, tls, certificate, raw_path } =
        value.try_into().context(|| "read \"route\"".into())?;
    Ok(Route {
        hosts: hosts.iter().map(|host| host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()).collect(),
        path: path.strip_suffix('/').unwrap_or(&path).into(),
        port: port.map(|port| port.as_str().map_or_else(|| port.to_string(), String::from)).unwrap_or_default(),
        is_plain: tls == Some(false),
        certificate,
        has_raw_path: raw_path,
    })
}

/// Replaces the numbers of ports by their names.
pub(super) fn name_ports(routes: &mut [Route], steps: &mut [JobStep]) {
    let [JobStep { options: Some(options), .. }] = steps else { return };
    for route in routes {
        if let Ok(number @ 1..) = route.port.parse::<u16>()
            && options.ports.iter().all(|port| port.name != route.port)
            && let Some(name) = name_of(number, options)
        {
            route.port = name;
        }
    }
}

/// A container's port that is not published gets a free port of its worker.
fn name_of(number: u16, options: &mut TaskOptions) -> Option<String> {
    let leads_there = |port: &&Port| {
        let (outer, inner) = options.published(&port.name, port.number as u16);
        let inner = options.guest.as_ref().and_then(|guest| guest.port(&port.name)).unwrap_or(inner);
        inner == number && !outer.is_udp && outer.address.is_unspecified()
    };
    if let Some(port) = options.ports.iter().find(leads_there) {
        return Some(port.name.clone());
    }
    let name = format!("route-{number}");
    let mapping = PortMapping { name: name.clone(), container: number.into(), ..PortMapping::default() };
    options.network.as_mut()?.ports.push(mapping);
    // A check of "the only port" must keep meaning that one.
    if let ([only], Some(check)) = (&options.ports[..], &mut options.health)
        && check.port.is_empty()
    {
        check.port.clone_from(&only.name);
    }
    options.ports.push(Port { name: name.clone(), number: 0 });
    Some(name)
}
