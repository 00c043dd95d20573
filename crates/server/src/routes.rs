//! Gives the proxy's instances their routes and certificates, gives workers their forwarded ports, and lists the routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_control::routes::Routes;
use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::io::issuer::Issuer;
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::{ForwardedPort, Head, ListRoutesReply, RoutingTable, SecretRow, TemplateInputs};
use cairn_model::rules::namespace;
use cairn_model::rules::route::covers;
use cairn_model::rules::task::SHARED_PROXY;
use cairn_model::wire::Wire as _;
use cairn_state::auth::Rights;
use cairn_state::kv::NoAnswer;
use cairn_state::secret::Opened;
use cairn_state::table::View;
use cairn_state::{calendar, route, worker};
use xxhash_rust::xxh3::xxh3_64;

use crate::Server;
use crate::listing::visibility;
use crate::query::Query;
use crate::secrets::Keyring;

/// The inputs are computed at least this often, in cluster time: no counter covers the addresses of workers.
const REFRESH_MS: u64 = 5_000;
/// What fits the message of a worker before 0.6, beside the rest of the proxy's task.
const OLD_WORKER_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024 * 1024;

/// The last inputs of the proxy. Each of its workers asks for them after every entry.
#[derive(Default)]
pub(crate) struct ProxyInputs(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    stamp: Option<[u64; 3]>,
    routes: Bytes,
    /// By the revisions of their secrets.
    certificates: BTreeMap<u64, Bytes>,
    error: String,
    hash: u64,
    bytes: usize,
}

impl ProxyInputs {
    pub(crate) fn add_to(
        &self,
        inputs: &mut TemplateInputs,
        head: &Head,
        rows: &View,
        keyring: &Keyring,
        worker: NodeId,
    ) -> Result<(), Fault> {
        let cached = &mut *self.0.lock().expect("no code panics while it holds the routes");
        let stamp = Some([head.route_changes, head.secret_changes, head.cluster_time_ms / REFRESH_MS]);
        if cached.stamp != stamp {
            let table = route::table(head, rows)?;
            let mut next = Cached { stamp, routes: table.encode_to_vec().into(), ..Cached::default() };
            for row in served_secrets(head, rows, &table)? {
                let known = cached.certificates.get(&row.revision).cloned();
                match known.map_or_else(|| keyring.open_certificate(rows, &row.name), |pem| Ok(Opened::Value(pem)))? {
                    Opened::Value(pem) => drop(next.certificates.insert(row.revision, pem)),
                    // Without the sealing key all sites would lose their certificates, so the proxy keeps its files.
                    Opened::Failed(why) if !keyring.lacking(head).is_empty() => next.error = why,
                    Opened::Failed(why) => tracing::error!(why, "a site lacks its certificate"),
                    Opened::Absent => {}
                }
            }
            let revisions = Vec::from_iter(next.certificates.keys().flat_map(|revision| revision.to_le_bytes()));
            next.hash = xxh3_64(&[&next.routes[..], &revisions].concat()).max(1);
            next.bytes = next.routes.len() + next.certificates.values().map(Bytes::len).sum::<usize>();
            *cached = next;
        }
        // A message that is too large for a worker would end its stream, and with it all of its tasks.
        if cached.bytes > OLD_WORKER_BYTES_MAX
            && worker::find(rows, worker)?.is_some_and(|it| it.understands < SHARED_PROXY)
        {
            inputs.error = format!("the routes and certificates have {} bytes; upgrade worker {worker}", cached.bytes);
            return Ok(());
        }
        inputs.proxy_hash = cached.hash;
        inputs.routes = cached.routes.clone();
        // Of two certificates with the same names, Traefik takes the first.
        inputs.certificates = cached.certificates.values().rev().cloned().collect();
        if inputs.error.is_empty() {
            inputs.error.clone_from(&cached.error);
        }
        Ok(())
    }
}

/// The secrets with the routes' certificates. Traefik may prefer an expired one to a valid one for the same host, so such
/// a one is left out. Others stay, because the calendar may be wrong.
fn served_secrets(head: &Head, rows: &View, table: &RoutingTable) -> Result<Vec<SecretRow>, Fault> {
    let today = calendar::now(head).unwrap_or_default().0;
    let mut secrets = BTreeMap::new();
    let mut secure_hosts = Vec::new();
    for claim in table.routes.iter().flat_map(|route| &route.claim) {
        let Some(row) = route::served_secret(rows, claim)? else { continue };
        secure_hosts.extend(row.certificate.iter().any(|facts| today < facts.not_after_ms).then_some(&claim.host));
        secrets.insert(row.revision, row);
    }
    let hides_another = |row: &SecretRow| {
        let mut expired =
            row.certificate.iter().filter(|facts| today >= facts.not_after_ms).flat_map(|facts| &facts.names);
        expired.any(|name| secure_hosts.iter().any(|host| covers(name, host)))
    };
    Ok(secrets.into_values().filter(|row| !hides_another(row)).collect())
}

/// The last result of [`route::forwards`], which all workers need.
#[derive(Default)]
pub(crate) struct Forwards {
    stamp: [u64; 2],
    ports: Vec<(ForwardedPort, BTreeSet<u64>)>,
}

impl Server {
    /// The ports that a worker forwards, because it has no healthy instance of their job.
    pub fn forwards_of(&self, head: &Head, rows: &View, worker: NodeId) -> Result<Vec<ForwardedPort>, Fault> {
        let cached = &mut *self.forwards.lock().expect("no code panics while it holds the ports");
        let stamp = [head.route_changes, head.cluster_time_ms / REFRESH_MS];
        if cached.stamp != stamp {
            *cached = Forwards { stamp, ports: route::forwards(head, rows)? };
        }
        let elsewhere = cached.ports.iter().filter(|(port, _)| port.backends.iter().all(|it| it.worker != worker.0));
        Ok(elsewhere
            .map(|(port, holders)| ForwardedPort { is_held: holders.contains(&worker.0), ..port.clone() })
            .collect())
    }

    /// Lets this member read and order certificates, before it serves.
    pub fn set_issuer(&self, issuer: Arc<dyn Issuer>) {
        self.issuer.get_or_init(|| issuer);
    }
}

/// Lists the routes of a namespace, or if that is empty of all that the caller may view.
pub(crate) struct RouteList(pub(crate) String);

impl Query for RouteList {
    type Answer = ListRoutesReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<ListRoutesReply, NoAnswer> {
        let is_visible = visibility(&self.0, rows, rights)?;
        let routes = Routes::new(head, rows)?;
        let mut claims = route::claims(rows)?;
        claims.retain(|claim| is_visible(namespace::of(&claim.job)));
        claims.sort_by_cached_key(|claim| claim.name());
        Ok(ListRoutesReply {
            routes: claims.into_iter().map(|claim| routes.status(claim)).collect::<Result<_, _>>()?,
            grants: route::grants(rows)?.into_iter().filter(|grant| is_visible(&grant.namespace)).collect(),
            proxies: routes.proxies(),
            has_proxy: route::proxy(rows)?.is_some(),
        })
    }
}
