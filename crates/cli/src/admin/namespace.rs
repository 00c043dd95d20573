//! `cairn namespace`.

use cairn_model::features::TASK_USER;
use cairn_model::limits::PRIORITY_MAX;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{Namespace, NamespaceGrant, NamespacePermission, NamespaceStatus};
use cairn_model::rules::namespace::{self, DEFAULT};
use cairn_model::rules::task::NAMESPACES;
use cairn_sdk::client::Client;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::units::{bytes, bytes_text, cpu, whole};
use crate::{Connection, Failure, Output, output, units};

/// The commands for namespaces.
#[derive(Subcommand)]
pub enum NamespaceCommand {
    /// Create a namespace
    #[command(after_help = "Example:\n  cairn namespace create shop --cpu 8 --memory 16Gi --instances 40")]
    Create(Settings),
    /// Change a namespace's quota, drivers, users or highest priority; what is deployed already stays
    #[command(after_help = "Example:\n  cairn namespace update shop --memory 32Gi")]
    Update(Settings),
    /// List the namespaces that you may view, with their usage, quotas and permissions
    List,
    /// Show a namespace's usage, quotas and permissions
    #[command(after_help = "Example:\n  cairn namespace status shop")]
    Status {
        /// Name of the namespace
        #[arg(value_parser = units::namespace)]
        name: String,
    },
    /// Delete a namespace that has no jobs, tasks or volumes, and all permissions in it
    #[command(after_help = "Example:\n  cairn namespace delete shop")]
    Delete {
        /// Name of the namespace
        #[arg(value_parser = units::namespace)]
        name: String,
    },
    /// Give a role permissions in a namespace
    #[command(
        after_help = "Examples:\n  cairn namespace grant shop developers deploy,exec\n  cairn namespace grant shop app assignable"
    )]
    Grant(Grant),
    /// Take permissions in a namespace from a role
    #[command(after_help = "Example:\n  cairn namespace revoke shop developers exec")]
    Revoke(Grant),
}

/// A namespace's settings. Those that are left out stay as they are.
#[derive(Args)]
pub struct Settings {
    /// Name: at most 32 lower-case letters, digits or -
    #[arg(value_parser = units::namespace)]
    name: String,
    /// Quota of reserved CPUs: 2, 0.5, 500m or none
    #[arg(long, value_parser = limit(cpu))]
    cpu: Option<Limit>,
    /// Quota of reserved memory: 16Gi or none
    #[arg(long, value_parser = limit(bytes))]
    memory: Option<Limit>,
    /// Quota of reserved disk space and VM disks: 100Gi or none
    #[arg(long, value_parser = limit(bytes))]
    disk: Option<Limit>,
    /// Quota of instances and tasks: a number or none
    #[arg(long, value_parser = limit(whole("number of instances", 0..=u64::MAX)))]
    instances: Option<Limit>,
    /// Quota of VMs, running or not: a number or none
    #[arg(long, value_parser = limit(whole("number of VMs", 0..=u64::MAX)))]
    vms: Option<Limit>,
    /// Quota of jobs, running or not: a number or none [default: 250]
    #[arg(long, value_parser = limit(whole("number of jobs", 0..=u64::MAX)))]
    jobs: Option<Limit>,
    /// Quota of live workflow runs and calls of objects: a number or none [default: 250000]
    #[arg(long, value_parser = limit(whole("number of runs", 0..=u64::MAX)))]
    runs: Option<Limit>,
    /// Quota of runs' journals, objects' state and kept results: 4Gi or none [default: 1Gi]
    #[arg(long, value_parser = limit(bytes))]
    stored: Option<Limit>,
    /// Quota of artifacts and images on the servers: 100Gi or none [default: 20Gi]
    #[arg(long, value_parser = limit(bytes))]
    blobs: Option<Limit>,
    /// Percentage of the cluster's other limits, such as live tasks and volumes: 0 to 100, or none [default: 25]
    #[arg(long, value_parser = limit(whole("percentage", 0..=100)))]
    share: Option<Limit>,
    /// Drivers that it may use, separated by commas [default: process,qemu,container,wasm,firecracker]
    #[arg(long, value_delimiter = ',')]
    drivers: Option<Vec<String>>,
    /// Unix users that its tasks may name in run_as, separated by commas; '' for none [default: none]
    #[arg(long, value_delimiter = ',')]
    unix_users: Option<Vec<String>>,
    /// Highest priority of its tasks, from 0 to 100; they preempt lower ones of all namespaces [default: 0]
    #[arg(long, value_parser = whole::<u32>("priority", 0..=PRIORITY_MAX.into()))]
    priority_max: Option<u32>,
}

/// A quota, or its absence.
#[derive(Clone, Copy)]
struct Limit(Option<u64>);

fn limit(
    parse: impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static,
) -> impl Fn(&str) -> Result<Limit, String> + Clone + Send + Sync + 'static {
    move |text| (text != "none").then(|| parse(text)).transpose().map(Limit)
}

/// Permissions of a role in a namespace.
#[derive(Args)]
pub struct Grant {
    /// Name of the namespace
    #[arg(value_parser = units::namespace)]
    name: String,
    /// Name of the role, from `cairn auth role add`
    role: String,
    /// Permissions, separated by commas
    #[arg(required = true, value_delimiter = ',')]
    permissions: Vec<Permission>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Permission {
    /// Read jobs, tasks, VMs, volumes, events and output; deploy and exec include it
    View,
    /// Create, change and remove them
    Deploy,
    /// Run commands in tasks, and type at the consoles of VMs
    Exec,
    /// Let the namespace's deployers give this role to jobs; it allows the role itself nothing
    Assignable,
}

impl Settings {
    fn is_empty(&self) -> bool {
        let Self { cpu, memory, disk, instances, vms, jobs, runs, stored, blobs, share, .. } = self;
        [cpu, memory, disk, instances, vms, jobs, runs, stored, blobs, share].iter().all(|it| it.is_none())
            && self.drivers.is_none()
            && self.unix_users.is_none()
            && self.priority_max.is_none()
    }

    fn over(&self, mut row: Namespace) -> Namespace {
        let quota = row.quota.get_or_insert_default();
        for (given, max) in [
            (self.cpu, &mut quota.cpu_milli),
            (self.memory, &mut quota.memory_bytes),
            (self.disk, &mut quota.disk_bytes),
            (self.instances, &mut quota.instances),
            (self.vms, &mut quota.vms),
        ] {
            *max = given.map_or(*max, |given| given.0);
        }
        for (given, list) in [(&self.drivers, &mut row.drivers), (&self.unix_users, &mut row.users)] {
            if let Some(given) = given {
                *list = given.iter().filter(|name| !name.is_empty()).cloned().collect();
            }
        }
        let mut store = row.store_quota.take().unwrap_or_default();
        let bounds = [
            (self.jobs, &mut store.jobs),
            (self.runs, &mut store.runs),
            (self.stored, &mut store.stored_bytes),
            (self.blobs, &mut store.blob_bytes),
            (self.share, &mut store.share_percent),
        ];
        let is_given = bounds.iter().any(|(given, _)| given.is_some());
        bounds.into_iter().for_each(|(given, max)| *max = given.map_or(*max, |given| given.0));
        // Without the field, the command works in format 7, too.
        row.store_quota = is_given.then_some(store);
        row.priority_max = self.priority_max.unwrap_or(row.priority_max);
        row
    }
}

impl Grant {
    fn message(&self) -> NamespaceGrant {
        let permissions = self.permissions.iter().map(|permission| match permission {
            Permission::View => NamespacePermission::View as i32,
            Permission::Deploy => NamespacePermission::Deploy as i32,
            Permission::Exec => NamespacePermission::Exec as i32,
            Permission::Assignable => NamespacePermission::Assignable as i32,
        });
        NamespaceGrant { namespace: self.name.clone(), role: self.role.clone(), permissions: permissions.collect() }
    }
}

impl NamespaceCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        if let Self::Create(settings) | Self::Update(settings) = self
            && matches!(settings.cpu, Some(Limit(Some(0))))
        {
            tell!("warning: --cpu counts thousandths of a CPU, and is 0: the namespace can start nothing");
        }
        let change = match self {
            Self::Status { name } => {
                let found = client
                    .list_namespaces()
                    .await?
                    .into_iter()
                    .find(|it| it.namespace.as_ref().is_some_and(|row| row.name == *name));
                let found =
                    found.ok_or_else(|| Failure::Refused(format!("there is no namespace {name} that you may view")))?;
                match connection.output {
                    Output::Json => output::json(&NamespaceView::new(&found)),
                    output => list(output, &[found]),
                }
                return Ok(());
            }
            Self::List => {
                list(connection.output, &client.list_namespaces().await?);
                return Ok(());
            }
            Self::Create(settings) => Change::CreateNamespace(settings.over(Namespace {
                store_quota: Some(namespace::quota::STORE_DEFAULT),
                ..Namespace::new(&settings.name)
            })),
            Self::Update(settings) => {
                let mut rows = client.list_namespaces().await?.into_iter().filter_map(|status| status.namespace);
                // The cluster says why there is none.
                let row = rows.find(|row| row.name == settings.name).unwrap_or_else(|| Namespace::new(&settings.name));
                if settings.is_empty() {
                    tell!("warning: no setting is given, so nothing changes; see: cairn namespace update --help");
                }
                Change::UpdateNamespace(settings.over(row))
            }
            Self::Delete { name } => Change::DeleteNamespace(name.clone()),
            Self::Grant(grant) => Change::Grant(grant.message()),
            Self::Revoke(grant) => Change::Revoke(grant.message()),
        };
        // A released member would drop the field, and report success.
        if matches!(&change, Change::CreateNamespace(row) | Change::UpdateNamespace(row) if row.store_quota.is_some())
            && client.list_namespaces().await?.iter().any(|status| status.store_usage.is_none())
        {
            return Err(cairn_sdk::client::ClientError::Invalid(
                "--jobs, --runs, --stored, --blobs and --share need format 8: upgrade all members first".into(),
            )
            .into());
        }
        client.change_access(change).await?;
        output::told(connection.output, &output::DONE, &["done"], format_args!("done"));
        self.warn(&client).await;
        Ok(())
    }

    /// Warns of workers that cannot keep what the change promises.
    async fn warn(&self, client: &Client) {
        if let Self::Create(settings) | Self::Update(settings) = self
            && settings.unix_users.iter().flatten().any(|user| user == "root")
        {
            tell!("warning: a task that runs as root controls its worker, and all other tasks there");
        }
        let Ok(workers) = client.list_workers().await else { return };
        let lacking = |feature: &str| -> Vec<String> {
            let lacking = workers.iter().filter(|worker| !worker.features.iter().any(|has| has == feature));
            lacking.map(|worker| worker.id.to_string()).collect()
        };
        match self {
            Self::Create(_) if !workers.is_empty() && lacking(NAMESPACES).len() == workers.len() => {
                tell!("warning: no worker can run its tasks; start one as root, or with --feature {NAMESPACES}");
            }
            Self::Grant(Grant { name, permissions, .. })
                if name == DEFAULT
                    && permissions.iter().any(|it| *it != Permission::View)
                    && !lacking(TASK_USER).is_empty() =>
            {
                tell!(
                    "warning: workers without --task-user ({}) run these tasks as the node's user, so the role can read \
                     the node's credentials",
                    lacking(TASK_USER).join(", ")
                );
            }
            _ => {}
        }
    }
}

fn permissions(grant: &NamespaceGrant) -> Vec<&'static str> {
    grant.permissions().map(NamespacePermission::name).collect()
}

#[derive(Serialize)]
struct NamespaceView<'a> {
    name: String,
    quota: QuotaView,
    usage: UsageView,
    drivers: Vec<String>,
    unix_users: Vec<String>,
    priority_max: u32,
    uid: Option<u32>,
    grants: Vec<GrantView<'a>>,
}

/// `None` means no limit.
#[derive(Serialize)]
struct QuotaView {
    cpu_milli: Option<u64>,
    memory_bytes: Option<u64>,
    disk_bytes: Option<u64>,
    instances: Option<u64>,
    vms: Option<u64>,
    jobs: Option<u64>,
    runs: Option<u64>,
    stored_bytes: Option<u64>,
    blob_bytes: Option<u64>,
    share_percent: Option<u64>,
}

/// The optional counts are `None` before format 8.
#[derive(Serialize)]
struct UsageView {
    cpu_milli: u64,
    memory_bytes: u64,
    disk_bytes: u64,
    instances: u64,
    vms: u64,
    jobs: Option<u64>,
    runs: Option<u64>,
    stored_bytes: Option<u64>,
    blob_bytes: Option<u64>,
}

#[derive(Serialize)]
struct GrantView<'a> {
    role: &'a str,
    permissions: Vec<&'static str>,
}

impl<'a> NamespaceView<'a> {
    fn new(status: &'a NamespaceStatus) -> Self {
        let (row, used) = (status.namespace.clone().unwrap_or_default(), status.usage.unwrap_or_default());
        let max = row.quota.unwrap_or_default();
        let store = row.store_quota.unwrap_or_default();
        let stored = status.store_usage;
        let grants = status.grants.iter().map(|grant| GrantView { role: &grant.role, permissions: permissions(grant) });
        Self {
            uid: (row.name != DEFAULT).then(|| namespace::uid(&row.name)),
            name: row.name,
            quota: QuotaView {
                cpu_milli: max.cpu_milli,
                memory_bytes: max.memory_bytes,
                disk_bytes: max.disk_bytes,
                instances: max.instances,
                vms: max.vms,
                jobs: store.jobs,
                runs: store.runs,
                stored_bytes: store.stored_bytes,
                blob_bytes: store.blob_bytes,
                share_percent: store.share_percent,
            },
            usage: UsageView {
                cpu_milli: used.cpu_milli,
                memory_bytes: used.memory_bytes,
                disk_bytes: used.disk_bytes,
                instances: used.instances,
                vms: used.vms,
                jobs: stored.map(|it| it.jobs),
                runs: stored.map(|it| it.runs),
                stored_bytes: stored.map(|it| it.stored_bytes),
                blob_bytes: stored.map(|it| it.blob_bytes),
            },
            drivers: row.drivers,
            unix_users: row.users,
            priority_max: row.priority_max,
            grants: grants.collect(),
        }
    }
}

fn of(used: u64, max: Option<u64>, text: fn(u64) -> String) -> String {
    match max {
        Some(max) => format!("{} of {}", text(used), text(max)),
        None => text(used),
    }
}

/// Sizes are rounded down, which would hide a full quota.
fn bytes_of(used: u64, max: Option<u64>) -> String {
    let percent = max.and_then(|max| used.saturating_mul(100).checked_div(max));
    of(used, max, bytes_text) + &percent.map(|percent| format!(" ({percent}%)")).unwrap_or_default()
}

/// `None` before format 8.
fn store_row(status: &NamespaceStatus) -> Option<Vec<String>> {
    let row = status.namespace.clone()?;
    let used = status.store_usage?;
    let max = row.store_quota.unwrap_or_default();
    Some(vec![
        row.name,
        of(used.jobs, max.jobs, |count| count.to_string()),
        of(used.runs, max.runs, |count| count.to_string()),
        bytes_of(used.stored_bytes, max.stored_bytes),
        bytes_of(used.blob_bytes, max.blob_bytes),
        max.share_percent.map_or("-".into(), |percent| format!("{percent}%")),
    ])
}

fn row(status: &NamespaceStatus) -> Vec<String> {
    let (row, used) = (status.namespace.clone().unwrap_or_default(), status.usage.unwrap_or_default());
    let max = row.quota.unwrap_or_default();

    let listed = |all: Vec<String>, between| if all.is_empty() { "-".into() } else { all.join(between) };
    let grants = status.grants.iter().map(|grant| format!("{}={}", grant.role, permissions(grant).join(",")));
    vec![
        row.name,
        of(used.cpu_milli, max.cpu_milli, |milli| (milli as f64 / 1_000.0).to_string()),
        of(used.memory_bytes, max.memory_bytes, bytes_text),
        of(used.disk_bytes, max.disk_bytes, bytes_text),
        of(used.instances, max.instances, |count| count.to_string()),
        of(used.vms, max.vms, |count| count.to_string()),
        listed(row.drivers, ","),
        listed(row.users, ","),
        listed(grants.collect(), " "),
    ]
}

fn list(output: Output, all: &[NamespaceStatus]) {
    let head = ["NAME", "CPU", "MEMORY", "DISK", "INSTANCES", "VMS", "DRIVERS", "UNIX USERS", "ROLES"];
    match output {
        Output::Json => output::json_list(all.iter().map(NamespaceView::new)),
        Output::Table => {
            let priority = |status: &NamespaceStatus| status.namespace.as_ref().map_or(0, |it| it.priority_max);
            let rows: Vec<_> = all.iter().map(|it| [row(it), vec![priority(it).to_string()]].concat()).collect();
            output::table(output, &[&head[..], &["PRIORITY MAX"]].concat(), &rows);
            if let Some(rows) = all.iter().map(store_row).collect::<Option<Vec<_>>>() {
                say!("");
                output::table(output, &["NAME", "JOBS", "RUNS", "STORED", "BLOBS", "SHARE"], &rows);
            }
        }
        output => output::table(output, &head, &all.iter().map(row).collect::<Vec<_>>()),
    }
}
