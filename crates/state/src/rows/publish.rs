//! Computes the keys under which a service's addresses are published for scripts, CoreDNS and Traefik.

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::{Head, Job, JobSpec, Port, Service, Task};
use cairn_model::rules::format;
use cairn_model::rules::kv::NoAnswer;
pub(crate) use cairn_model::rules::publish::prefix;
use cairn_model::rules::publish::{DNS, TRAEFIK};
pub use cairn_model::rules::publish::{healthy_places, is_fit, is_withheld};
use cairn_model::rules::service::has_old_files;
use cairn_model::table::Read;

use crate::rows::kv::Store;
use crate::rows::view::View;
use crate::rows::{member, namespace, task};

/// Where an instance can be reached.
pub(crate) struct Address {
    host: String,
    port: u32,
    worker: u64,
    ports: String,
}

/// `team:web` is `web.team.cairn.local`.
pub(crate) fn dns_prefix(job: &str) -> String {
    format!("/skydns/local/cairn/{}/", job.replacen(':', "/", 1))
}

/// Traefik looks for its keys without a slash at the beginning.
pub(crate) fn traefik_prefix(part: &str, job: &str) -> String {
    format!("traefik/http/{part}/{}/", namespace::flat(job))
}

pub(crate) fn has_dns(spec: &JobSpec) -> bool {
    kinds(spec).contains(&DNS)
}

/// The prefix of a job's router, if it is published for Traefik.
pub(crate) fn router_prefix(spec: &JobSpec) -> Option<String> {
    kinds(spec).contains(&TRAEFIK).then(|| traefik_prefix("routers", &spec.name))
}

/// The kinds for which a job is published, scripts first.
pub(crate) fn kinds(spec: &JobSpec) -> Vec<&str> {
    match &spec.service {
        Some(service) if !ports(spec).is_empty() => {
            std::iter::once("").chain(service.publish.iter().map(|kind| &**kind)).collect()
        }
        _ => Vec::new(),
    }
}

fn ports(spec: &JobSpec) -> &[Port] {
    let options = spec.steps.first().and_then(|step| step.options.as_ref());
    options.map(|options| &options.ports[..]).unwrap_or_default()
}

/// The keys of one place, with their values if it has an address.
pub(crate) fn of_place(job: &str, place: u32, kind: &str, address: Option<&Address>) -> (Bytes, Option<Bytes>) {
    let host = address.map(|address| &*address.host).unwrap_or_default();
    let port = address.map_or(0, |address| address.port);
    let (key, value) = match kind {
        DNS => (
            format!("{}{place}", dns_prefix(job)),
            address.map(|_| format!(r#"{{"host":{host:?},"port":{port},"ttl":5}}"#)),
        ),
        TRAEFIK => (
            format!("{}loadBalancer/servers/{place}/url", traefik_prefix("services", job)),
            address.map(|_| http_url(host, port)),
        ),
        _ => (
            format!("{}{place}", prefix(job)),
            address.map(|Address { worker, ports, .. }| {
                format!(r#"{{"host":{host:?},"port":{port},"worker":{worker}{ports}}}"#)
            }),
        ),
    };
    (key.into(), value.map(Bytes::from))
}

/// The keys of a job's Traefik router.
pub(crate) fn router(job: &str, service: &Service, is_there: bool) -> [(Bytes, Option<Bytes>); 2] {
    let value = |text: &str| is_there.then(|| Bytes::from(text.to_owned()));
    let key = |name: &str| (traefik_prefix("routers", job) + name).into();
    [(key("rule"), value(&service.rule)), (key("service"), value(&namespace::flat(job)))]
}

/// The keys of a router during an outage. Traefik answers 503 for a service without servers, and 404 without a router.
pub(crate) fn router_without_servers(job: &str, service: &Service) -> [(Bytes, Option<Bytes>); 2] {
    let [rule, (key, _)] = router(job, service, true);
    [rule, (key, Some(format!("{}__down", namespace::flat(job)).into()))]
}

/// The key that defines such a service. It has a name of its own, because users may set this option of the job's.
pub(crate) fn service_without_servers(job: &str, is_there: bool) -> (Bytes, Option<Bytes>) {
    let key = traefik_prefix("services", &format!("{job}__down")) + "loadBalancer/passHostHeader";
    (key.into(), is_there.then(|| "true".into()))
}

pub(crate) fn address(rows: &impl Read, task: &Task) -> Result<Option<Address>, Fault> {
    let (Some(attempt), Some(instance)) = (task::current(task), &task.instance) else { return Ok(None) };
    let Some(first) = instance.ports.first() else { return Ok(None) };
    let Some(member) = member::find(rows, NodeId(attempt.worker))? else { return Ok(None) };
    let host = member.address.rsplit_once(':').map_or(&*member.address, |(host, _)| host);
    let ports = match &instance.ports[..] {
        [_] => String::new(),
        ports => {
            let ports: Vec<_> = ports.iter().map(|port| format!("{:?}:{}", port.name, port.number)).collect();
            format!(r#","ports":{{{}}}"#, ports.join(","))
        }
    };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
    Ok(Some(Address { host, port: first.number, worker: attempt.worker, ports }))
}

/// Where an instance serves HTTP on one of its ports.
pub fn url(rows: &impl Read, task: &Task, port: &str) -> Result<Option<String>, Fault> {
    let port = task.instance.iter().flat_map(|instance| &instance.ports).find(|it| it.name == port);
    Ok(address(rows, task)?.zip(port).map(|(address, port)| http_url(&address.host, port.number)))
}

fn http_url(host: &str, port: u32) -> String {
    if host.contains(':') { format!("http://[{host}]:{port}") } else { format!("http://{host}:{port}") }
}

/// Whether the keys of all published instances have their values. `places` gives the instances of each place.
pub fn is_intact<'a>(
    head: &Head,
    rows: &View,
    (job, spec): (&Job, &JobSpec),
    places: impl Iterator<Item = impl Iterator<Item = &'a Task>>,
) -> Result<bool, Fault> {
    let store = Store::of(head, rows);
    for task in places.filter_map(|tasks| best(head, job, tasks)).filter(|task| !is_withheld(task)) {
        let (Some(address), Some(instance)) = (address(rows, task)?, &task.instance) else { continue };
        for (key, value) in keys(spec, instance.place, Some(&address), false) {
            let is_right = |row: &KeyValue| Some(&row.value) == value.as_ref() && row.lease == 0;
            match store.range(&RangeRequest { key, ..RangeRequest::default() }) {
                Ok(found) if !found.kvs.iter().any(is_right) => return Ok(false),
                Err(NoAnswer::Fault(fault)) => return Err(fault),
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(true)
}

/// The instance of a place that is published: the oldest of the newest version. From format 8 on, one that a restart
/// replaces gives the address to its successor, as in an update.
pub(crate) fn best<'a>(head: &Head, job: &Job, tasks: impl Iterator<Item = &'a Task>) -> Option<&'a Task> {
    tasks.filter(|task| is_fit(task)).max_by_key(|task| {
        let version = task.instance.as_ref().map_or(0, |instance| instance.version);
        let is_replaced = head.format >= format::RELEASES && (task.id <= job.restart_up_to || has_old_files(task));
        (version, !is_replaced, if is_replaced { task.id } else { u64::MAX - task.id })
    })
}

/// The keys of a place and those of its whole job, with the values that they are to have.
pub(crate) fn keys(
    spec: &JobSpec,
    place: u32,
    address: Option<&Address>,
    has_others: bool,
) -> Vec<(Bytes, Option<Bytes>)> {
    let kinds = kinds(spec);
    let mut keys: Vec<_> = kinds.iter().map(|kind| of_place(&spec.name, place, kind, address)).collect();
    if kinds.contains(&TRAEFIK)
        && let Some(service) = spec.service.as_ref()
    {
        keys.extend(router(&spec.name, service, address.is_some() || has_others));
    }
    keys
}
