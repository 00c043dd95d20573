//! Describes routes, their certificates, and why clients may not reach a healthy service. The list of routes, the list
//! of problems and the end of a deploy share these texts.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{PATH_FAULTS_MAX, WORKER_RENEWAL};
use cairn_model::proto::v1::path_fault::Kind;
use cairn_model::proto::v1::route_status::Tls;
use cairn_model::proto::v1::{
    CertificateFacts, CertificateOrder, GetJobReply, Head, Job, JobSpec, PathFault, RouteClaim, RouteStatus, Task,
    Worker, WorkerStatus,
};
use cairn_model::rules::route::{PROXY_JOB, chain_warning, options_of};
use cairn_model::rules::task::ROUTES;
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{calendar, job, route, service, task, worker};

use crate::certificates::{is_due, next_attempt, registration};

const DAY_MS: u64 = 24 * 3_600_000;
/// A certificate is a problem this long before it expires, or else for the last sixth of its life.
const EXPIRY_NOTICE_MS: u64 = 14 * DAY_MS;

/// The routes of one state.
pub struct Routes<'a> {
    head: &'a Head,
    rows: &'a View,
    proxy: Option<(Job, JobSpec)>,
}

impl<'a> Routes<'a> {
    /// Reads the proxy's job.
    pub fn new(head: &'a Head, rows: &'a View) -> Result<Self, Fault> {
        Ok(Self { head, rows, proxy: route::proxy(rows)? })
    }

    /// The healthy instances of the proxy.
    pub fn proxies(&self) -> u32 {
        self.proxy.as_ref().map_or(0, |(job, _)| job.published as u32)
    }

    /// Why no route is served.
    pub(crate) fn unserved(&self) -> Option<String> {
        match &self.proxy {
            None => Some("No proxy is enabled, so no route is served. See: cairn proxy enable --help".into()),
            Some(_) if self.proxies() > 0 => None,
            Some(_) => Some(format!("No proxy is healthy, so no route is served. See: cairn job status {PROXY_JOB}")),
        }
    }

    /// A route with its instances and its certificate.
    pub fn status(&self, claim: RouteClaim) -> Result<RouteStatus, Fault> {
        let job = job::find(self.rows, &claim.job)?.unwrap_or_default();
        let (tls, scheme, usual_port) = match (claim.is_plain, claim.is_ordered()) {
            (true, _) => (Tls::None, "http", 80),
            (false, true) => (Tls::Acme, "https", 443),
            (false, false) => (Tls::Own, "https", 443),
        };
        let mut ports = self.proxy.iter().flat_map(|(_, spec)| options_of(spec)).flat_map(|options| &options.ports);
        let port = ports.find(|port| port.name == scheme && port.number != usual_port);
        let port = port.map(|port| format!(":{}", port.number)).unwrap_or_default();
        let facts = claim.secret().map(|name| route::certificate(self.rows, &name)).transpose()?.flatten();
        let order = self.open_order(&claim, facts.as_ref())?;
        let facts = route::served_secret(self.rows, &claim)?.and_then(|row| row.certificate);
        Ok(RouteStatus {
            is_ordering: order.as_ref().is_some_and(|order| self.proxies() > 0 && self.wait_ms(order) == 0),
            url: format!("{scheme}://{}{port}{}", claim.host, claim.path),
            healthy: job.published as u32,
            wanted: service::wanted(&job, &job::spec(self.rows, &job)?),
            tls: tls.into(),
            expires_ms: facts.as_ref().map_or(0, |facts| facts.not_after_ms),
            problem: self.certificate_problem(&claim, &job, facts.as_ref(), order.as_ref()).unwrap_or_default(),
            claim: Some(claim),
        })
    }

    /// The order or the registration that a route's certificate waits for.
    fn open_order(
        &self,
        claim: &RouteClaim,
        facts: Option<&CertificateFacts>,
    ) -> Result<Option<CertificateOrder>, Fault> {
        let settings = self.proxy.as_ref().and_then(|(_, spec)| spec.acme.as_ref());
        let Some(settings) = settings.filter(|_| claim.is_ordered()) else { return Ok(None) };
        let order = route::order(self.rows, &claim.host)?;
        if !is_due(&order, facts, settings, calendar::now(self.head).unwrap_or_default()) {
            return Ok(None);
        }
        Ok(Some(registration(self.rows, settings)?.unwrap_or(order)))
    }

    /// The time until an order's next attempt; 0 while one is under way.
    fn wait_ms(&self, order: &CertificateOrder) -> u64 {
        // The end of an attempt sets `refused_until_ms`, at least to that moment.
        let is_open = |began: &u64| order.refused_until_ms < *began && self.head.cluster_time_ms < began + 60_000;
        if order.is_running || order.tried_ms.last().is_some_and(is_open) {
            return 0;
        }
        next_attempt(order).0.saturating_sub(self.head.cluster_time_ms)
    }

    fn certificate_problem(
        &self,
        claim: &RouteClaim,
        job: &Job,
        facts: Option<&CertificateFacts>,
        order: Option<&CertificateOrder>,
    ) -> Option<String> {
        let RouteClaim { host, certificate, .. } = claim;
        let today = calendar::now(self.head).unwrap_or_default();
        let left_ms = facts.map_or(0, |facts| facts.not_after_ms.saturating_sub(today.0));
        let life_ms = facts.map_or(0, |facts| facts.not_after_ms.saturating_sub(facts.not_before_ms));
        let is_ending = left_ms <= EXPIRY_NOTICE_MS.min(life_ms / 6);
        let state = match facts {
            _ if claim.is_plain => return None,
            None => format!("{host} has no certificate."),
            Some(_) if left_ms == 0 => format!("The certificate of {host} has expired."),
            Some(_) => format!("The certificate of {host} expires in {}.", span(left_ms)),
        };
        if !claim.is_ordered() {
            return is_ending.then(|| format!("{state} Store a new one: cairn secret set {certificate} --file FILE"));
        }
        let (proxy, _) = self.proxy.as_ref()?;
        let Some(order) = order else {
            return is_ending
                .then(|| format!("{state} To have one ordered, as root: cairn proxy enable --email ADDRESS"));
        };
        if order.error.is_empty() {
            // A first order takes seconds, unless many others are ahead of it.
            let is_late = facts.is_some() || today.0 > job.updated_ms.max(proxy.updated_ms) + 300_000;
            return (is_ending && is_late).then(|| format!("{state} Its order has not finished."));
        }
        let mut text = format!("{state} The last attempt has failed: {}.", order.error.trim_end_matches('.'));
        if order.was_unreachable {
            text += " Check the A and AAAA records: the leader reached no proxy on port 80 of that name, and orders again when it does.";
        }
        Some(match self.wait_ms(order) {
            0 => text + " The next attempt is due.",
            wait_ms => format!("{text} The next attempt is in {}; see: cairn route retry --help", span(wait_ms)),
        })
    }
}

fn span(millis: u64) -> String {
    match millis.div_ceil(60_000) {
        minutes @ ..120 => format!("{minutes} min"),
        minutes @ ..2_880 => format!("{} hours", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    }
}

/// A broken path of a worker with its remedy. `None` if the path leads to a worker that cannot be expected to answer.
pub(crate) fn describe(head: &Head, rows: &View, worker: &Worker, fault: &PathFault) -> Result<Option<String>, Fault> {
    let PathFault { target, cause, peer, .. } = fault;
    if *peer > 0 {
        let answers = |other: &Worker| {
            let is_alive = ClusterTime(head.cluster_time_ms) < ClusterTime(other.renewed_ms) + WORKER_RENEWAL * 3 / 2;
            is_alive && (fault.kind() != Kind::Tunnel || other.understands >= ROUTES)
        };
        if !worker::find(rows, NodeId(*peer))?.as_ref().is_some_and(answers) {
            return Ok(None);
        }
    }
    let own = worker::title_of(rows, NodeId(worker.id))?;
    let peer = worker::title_of(rows, NodeId(*peer))?;
    const MORE: &str = "see docs/reference/networks.md#firewalls";
    Ok(Some(match fault.kind() {
        Kind::Address => format!(
            "Worker {own} publishes its instances under the address {target}, which its machine neither has nor reaches: {cause}. \
             Give the machine that address again, or restart the node with the new one as --advertise."
        ),
        Kind::GuestsDropped => format!(
            "A firewall on worker {own} ({cause}) drops the packets of containers and VMs, as Docker's and ufw's do. With iptables, \
             run there: iptables -I FORWARD -i cairn-b+ -j ACCEPT; iptables -I FORWARD -o cairn-b+ -j ACCEPT; {MORE}"
        ),
        Kind::ForwardsDropped => format!(
            "A firewall on worker {own} ({cause}) drops the connections that it forwards to other workers. With iptables, run there: \
             iptables -I FORWARD -m conntrack --ctstate DNAT -j ACCEPT; {MORE}"
        ),
        Kind::PortClosed => format!(
            "A firewall on worker {own} ({cause}) has no rule that opens the proxy's port {target}. With ufw, run there: \
             ufw allow {target}/tcp; {MORE}"
        ),
        Kind::Tunnel => format!(
            "Containers and VMs on worker {own} do not reach those on worker {peer}, because the tunnel is closed: {cause}. Allow UDP \
             port 4789 and ICMP between the workers in their firewalls; {MORE}"
        ),
        Kind::Backend => format!(
            "Worker {own} cannot pass connections on to {target} on worker {peer}: {cause}. The program must listen on that address, \
             and firewalls must allow that port and the --service-ports between the workers; {MORE}"
        ),
        Kind::NotForwarded => format!("Port {target} is to be open on every worker, but not on worker {own}: {cause}."),
        Kind::HasIpv6 | Kind::Unspecified => return Ok(None),
    }))
}

/// Says that a service's fixed ports are not where clients expect them.
pub(crate) fn moved_ports(rows: &View, job: &Job, spec: &JobSpec) -> Result<Option<String>, Fault> {
    let mut homes = job.status.iter().flat_map(|status| &status.homes);
    let Some(home) = homes.find(|home| home.is_awaited).filter(|_| !job.stopped) else { return Ok(None) };
    let instances = service::instances(rows, &job.name)?;
    let open = instances.iter().filter(|task| cairn_state::publish::is_fit(task)).filter_map(task::current);
    let open = Vec::from_iter(open.map(|attempt| attempt.worker));
    // An instance that only restarts at its home has not moved.
    let mut homes = BTreeSet::from_iter(job.status.iter().flat_map(|status| &status.homes).map(|home| home.worker));
    let stray = open.iter().find(|worker| !homes.remove(worker));
    let port = options_of(spec).and_then(|options| options.ports.iter().find(|port| port.number > 0));
    let (Some(other), Some(port), false) = (stray, port, open.contains(&home.worker)) else { return Ok(None) };
    Ok(Some(format!(
        "Port {} of job {} has left worker {}, where clients may expect it, and is open on worker {}. It returns when that worker \
         can take it. To let it stay: cairn job rebalance {1}",
        port.number,
        job.name,
        worker::title_of(rows, NodeId(home.worker))?,
        worker::title_of(rows, NodeId(*other))?
    )))
}

/// Adds a service's routes to its description, and what keeps clients from it.
pub fn add_reachability(head: &Head, rows: &View, reply: &mut GetJobReply) -> Result<(), Fault> {
    let Some(job) = reply.job.as_ref().filter(|job| !job.stopped) else { return Ok(()) };
    let Some(spec) = reply.versions.last().and_then(|version| version.spec.as_ref()) else { return Ok(()) };
    let Some(options) = options_of(spec).filter(|_| spec.service.is_some()) else { return Ok(()) };
    let workers_of = |tasks: &[Task]| BTreeSet::from_iter(tasks.iter().filter_map(task::current).map(|it| it.worker));
    let own = workers_of(&reply.instances);
    let mut warnings = Vec::from_iter(moved_ports(rows, job, spec)?);
    let mut entrances = BTreeSet::new();

    let claims = route::of_job(rows, &job.name)?;
    if !claims.is_empty() {
        let routes = Routes::new(head, rows)?;
        for claim in claims.iter().filter(|claim| !claim.certificate.is_empty()) {
            warnings.extend(route::served_secret(rows, claim)?.as_ref().and_then(chain_warning));
        }
        reply.routes = claims.into_iter().map(|claim| routes.status(claim)).collect::<Result<_, _>>()?;
        warnings.extend(routes.unserved());
        warnings.extend(reply.routes.iter().map(|route| route.problem.clone()).filter(|text| !text.is_empty()));
        entrances = workers_of(&service::instances(rows, PROXY_JOB)?);
    }
    let forwarded = cairn_model::rules::route::port_claims(spec);
    let is_guest = options.network.is_some() || options.guest.as_ref().is_some_and(|guest| !guest.network.is_empty());
    // A tunnel that is closed one way is reported only by the worker at its other end.
    let mut reporters = &own | &entrances;
    if is_guest || !forwarded.is_empty() {
        reporters.extend(worker::of_members(rows)?.iter().filter(|it| !it.path_faults.is_empty()).map(|it| it.id));
    }
    let has_port = |target: &str| {
        let number = target.rsplit(':').next().and_then(|number| number.parse().ok());
        reply.instances.iter().flat_map(route::ports).any(|port| Some(port.number) == number)
    };
    let only_ipv4 = options.ports.iter().find(|port| {
        let mapping = options.mapping(&port.name).cloned().unwrap_or_default();
        let could_have_it = port.number > 0 && mapping.address.is_empty() && !mapping.is_udp && !mapping.is_everywhere;
        options.network.is_some() && could_have_it && !mapping.has_ipv6
    });
    for id in &reporters {
        let worker =
            worker::find(rows, NodeId(*id))?.filter(|it| it.status() != WorkerStatus::Offline).unwrap_or_default();
        for fault in &worker.path_faults {
            let is_needed = match fault.kind() {
                Kind::Address => own.contains(id) && (is_guest || !options.ports.is_empty()),
                Kind::GuestsDropped => own.contains(id) && is_guest,
                Kind::Tunnel => (own.contains(id) || own.contains(&fault.peer)) && is_guest,
                Kind::ForwardsDropped => !forwarded.is_empty(),
                Kind::NotForwarded => !forwarded.is_empty() && has_port(&fault.target),
                Kind::PortClosed => options.proxy.is_some() || !reply.routes.is_empty(),
                Kind::Backend => options.proxy.is_some() || own.contains(&fault.peer) && has_port(&fault.target),
                Kind::HasIpv6 | Kind::Unspecified => false,
            };
            if is_needed && let Some(text) = describe(head, rows, &worker, fault)? {
                reply.is_probing |= fault.is_suspected;
                warnings.extend((!fault.is_suspected).then_some(text));
            }
            if let Some(port) = only_ipv4.filter(|_| fault.kind() == Kind::HasIpv6 && own.contains(id)) {
                warnings.push(format!(
                    "Port {} is closed on its worker's IPv6 address. If clients use that, as with an AAAA record, see \
                     docs/reference/container-networks.md#published-ports",
                    port.number
                ));
            }
        }
    }
    let mut seen = BTreeSet::new();
    reply.warnings = warnings.into_iter().filter(|text| seen.insert(text.clone())).take(PATH_FAULTS_MAX).collect();
    Ok(())
}
