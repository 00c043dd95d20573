//! All commands, with their descriptions and examples, and the code that each one runs.

use clap::{CommandFactory as _, Parser, Subcommand};
use futures_util::future::LocalBoxFuture;

use crate::admin::{alarm, audit, auth, cluster, debug, namespace, secret, token, top, volume, worker};
use crate::job::events;
use crate::node::{credentials, setup, start, stopped};
use crate::parse::called_as;
use crate::store::{bench, kv, lease, lock};
use crate::task::run;
use crate::{Connection, Failure, actor, compose, generate, job, snapshot, store, task, vm, workflow};

/// Runs services, jobs, VMs, durable workflows and actors on one machine or many, with an etcd-compatible store
#[derive(Parser)]
#[command(
    name = "cairn",
    display_name = called_as(),
    version,
    after_help = "Examples:\n  cairn dev\n  cairn kv put greeting hello\n  cairn run -- sh -c 'echo hello'\n  cairn cluster status\n\n\
        Exit status:\n  0    done\n  1    refused or not found\n  2    invalid command line or configuration\n  \
        3    not done: no member or no majority could be reached\n  4    the outcome is unknown\n  \
        5    apply --check: something would change\n  6    apply, compose: a newer one has taken over\n  \
        70   a node stopped itself because it could not continue safely\n  141  the reader of the output has gone"
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Start a single node for development; its data is kept between runs
    #[command(after_help = "Examples:\n  cairn dev\n  cairn dev --data-dir /tmp/cairn --listen 127.0.0.1:7500")]
    Dev(start::Dev),
    /// Write the configuration and the credentials of a cluster's machines, and a context for you
    ///
    /// Each server gets a folder, which --install copies to its /etc/cairn. Run this again to add a machine, or after you have replaced a token
    /// or a key. To forget a machine, delete its folder first. A host on which another cluster answers is refused.
    #[command(
        after_help = "Examples:\n  cairn setup m1 --package cairn.deb --backup-to s3:https://s3.example.org/backups/cluster\n  \
        cairn setup m1 m2 m3 --install\n  \
        cairn setup w1 --role worker --package cairn.deb"
    )]
    Setup(setup::Setup),
    /// Found a cluster in an empty data directory, and exit
    ///
    /// Run it once, as the user that runs the node. A service that starts without --bootstrap cannot found a second cluster by accident.
    #[command(after_help = "Example:\n  cairn init --data-dir /var/lib/cairn")]
    Init(start::Init),
    /// Take a stopped node out of its cluster, and keep its volumes
    ///
    /// This stops the node's tasks and VMs, and renames its log and state. Afterwards the node can join a cluster, or a backup can be
    /// restored into its data directory. It does not tell the cluster: remove a member with `cairn cluster remove` first.
    #[command(after_help = "Example:\n  cairn reset --data-dir n2\n  cairn start --data-dir n2 --join 10.0.0.1:7400")]
    Reset(start::Reset),
    /// Start a node: found a cluster, join one, or restart a member
    ///
    /// The data directory holds the identity of a member, so --bootstrap and --join are needed only at its first start.
    ///
    /// Each option has a variable, such as CAIRN_START_KEYS_QUOTA=4Gi. A flag takes true or false, and a repeatable option a list with commas.
    #[command(after_help = "Examples:\n  \
        cairn start --data-dir n1 --listen 127.0.0.1:7400 --bootstrap\n  \
        cairn start --data-dir n2 --listen 127.0.0.1:7401 --join 127.0.0.1:7400\n  \
        cairn start --data-dir n2 --listen 127.0.0.1:7401\n  \
        cairn start --data-dir w1 --listen 127.0.0.1:7410 --join 127.0.0.1:7400 --role worker\n  \
        cairn start --config cairn.toml --peers s1:7400,s2:7400,s3:7400\n  \
        cairn start --config cairn.toml")]
    Start(Box<start::Start>),
    /// Stop the services and VMs that a stopped node has left running, as before a shutdown of the machine
    ///
    /// Each gets its kill signal, or its power button, and its whole grace. The package's unit cairn-tasks.service runs this at shutdown.
    #[command(after_help = "Example:\n  cairn stop-tasks --data-dir n2")]
    StopTasks(stopped::StopTasks),
    /// List the tasks on this machine, or print their output, without the cluster
    ///
    /// It reads the node's data directory, so run it as root or as the node's user. The node may be running.
    #[cfg(target_os = "linux")]
    #[command(
        after_help = "Examples:\n  cairn local-tasks --data-dir n2\n  cairn local-tasks --data-dir n2 --logs web/0"
    )]
    LocalTasks(crate::node::local::LocalTasks),
    /// Run a command as a task, print its output and exit with its status
    #[command(after_help = "Examples:\n  \
        cairn run -- sh -c 'echo hello; sleep 1; echo bye'\n  \
        cairn run --cpu 500m --memory 256Mi --timeout 5m --retries 2 -- ./job.sh\n  \
        cairn run --artifact job.py --image python:3.15 -- python job.py\n\n\
        Exit status: that of the command, or 128 and the number of the signal that ended it. Others:\n  \
        2    invalid command line or file\n  124  the time limit was reached\n  \
        125  the command may have run: its worker or the cluster was lost\n  126  the command was not started\n  \
        127  the worker could not execute the program\n  \
        128  the command succeeded, but its output is incomplete, or has more than one attempt\n  130  the task was stopped\n  \
        141  the reader of the output has gone")]
    Run {
        #[command(flatten)]
        spec: Box<task::Spec>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Submit, inspect and stop tasks
    #[command(
        after_help = "Examples:\n  cairn task submit --name nightly -- ./job.sh\n  cairn task status nightly\n  \
        cairn task logs -f nightly\n  cairn task exec nightly -- sh\n  cairn task stop nightly"
    )]
    Task {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: task::TaskCommand,
    },
    /// Run services, scheduled jobs and multi-step jobs
    #[command(
        after_help = "Examples:\n  cairn job run backup.toml\n  cairn job status backup\n  cairn job logs backup\n  \
        cairn job stop backup\n\nA schedule in backup.toml:\n  name = \"backup\"\n  run = \"0 3 * * *\"\n  timezone = \"Europe/Paris\"\n  \
        command = [\"/usr/local/bin/backup\"]"
    )]
    Job {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: job::JobCommand,
    },
    /// Deploy a folder of job files
    ///
    /// It checks all files first, deploys the changed jobs in the order of their dependencies, and waits for them.
    #[command(
        after_help = "Examples:\n  cairn apply jobs --check\n  cairn apply jobs --prune --var tag=1.4 --note 3f9c2ab\n\n\
        Exit status: 1 if a job has failed or the folder cannot be applied, 4 if the result is unknown, 6 if a newer apply of \
        the folder has taken over. With --check: 0 if nothing would change, 5 if something would."
    )]
    Apply {
        #[command(flatten)]
        apply: job::apply::Apply,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show who has deployed what, and with which result
    #[command(after_help = "Examples:\n  cairn deploy list\n  cairn deploy status shop:12 --wait\n\n\
        To deploy, use `cairn apply` or `cairn job run`.")]
    Deploy {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: job::deploys::DeployCommand,
    },
    /// Store connection options under a name
    #[command(
        subcommand,
        after_help = "Examples:\n  cairn context set prod --endpoints n1:7400,n2:7400 --user alice\n  \
        cairn context use prod\n  cairn --context staging job list"
    )]
    Context(crate::context::ContextCommand),
    /// Run the services of a Compose file as jobs
    #[command(after_help = "Examples:\n  cairn compose up --defaults docker\n  \
        cairn compose -f compose.yaml -f production.yaml up web\n  cairn compose logs -f web\n  \
        cairn compose exec db psql\n  cairn compose down\n\n\
        The service web of the project shop is the job shop-web:\n  cairn job status shop-web")]
    Compose {
        #[command(flatten)]
        source: compose::Source,
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: compose::ComposeCommand,
    },
    /// Run virtual machines
    #[command(after_help = "Examples:\n  cairn vm create web --image debian-12.qcow2 --cpu 2 --memory 2Gi \\\n      \
        --ssh-key ~/.ssh/id_ed25519.pub --port 2222:22\n  cairn vm create tiny --kernel vmlinuz --initrd initrd.img --append console=ttyS0\n  \
        cairn vm logs -f web\n  cairn vm stop web")]
    Vm {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: vm::VmCommand,
    },
    /// Manage private networks, in which VMs or containers on all workers reach each other
    #[command(after_help = "Examples:\n  cairn network create lan --range 10.42.0.0/24\n  \
        cairn vm create db --image debian.qcow2 --network lan\n  cairn network status lan")]
    Network {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: vm::network::NetworkCommand,
    },
    /// List, move, export, import and delete volumes, and decide about copies that nothing uses
    #[command(
        after_help = "Examples:\n  cairn volume list\n  cairn volume delete db/2\n  cairn volume discard web-1767225600000 --worker 2"
    )]
    Volume {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: volume::VolumeCommand,
    },
    /// Start and inspect runs of durable workflows
    #[command(
        after_help = "Examples:\n  cairn workflow start orders 4711 '{\"item\":\"tea\"}'\n  cairn workflow status orders/4711\n  \
        cairn workflow signal orders/4711 approved '\"ann\"'\n  cairn workflow result orders/4711\n  cairn workflow list --stuck"
    )]
    Workflow {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: workflow::WorkflowCommand,
    },
    /// List and message actors, which programs run
    #[command(
        after_help = "Examples:\n  cairn actor list\n  cairn actor tree node1\n  cairn actor ask counter@node1 5\n  \
        cairn actor tell room/lobby '{\"Say\":\"hello\"}'\n  cairn actor nodes"
    )]
    Actor {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: actor::ActorCommand,
    },
    /// List, start and stop the applications of actor nodes; deploy WebAssembly applications
    #[command(
        after_help = "Examples:\n  cairn app list\n  cairn app status shop\n  cairn app stop shop --node node1\n  \
        cairn app start shop\n  cairn app deploy hello hello.wasm"
    )]
    App {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: actor::app::AppCommand,
    },
    /// Call durable objects, and show their state
    #[command(after_help = "Examples:\n  cairn object call Counter/ann/add 5\n  cairn object get Counter/ann\n  \
        cairn object send Counter/ann/reset --delay 1h")]
    Object {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: workflow::object::ObjectCommand,
    },
    /// Register programs in TypeScript, Python, Go or Java that serve durable objects and workflows
    #[command(after_help = "Examples:\n  cairn deployment add http://127.0.0.1:9080\n  cairn deployment list\n  \
        cairn deployment remove 1")]
    Deployment {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: workflow::deployment::DeploymentCommand,
    },
    /// Write, read and take tuples
    ///
    /// A tuple is a JSON array of scalars. In a pattern, null matches anything, and {"type":"string"} matches a type:
    /// string, integer, number, boolean or null. The oldest match wins.
    #[command(after_help = "Examples:\n  cairn tuple write jobs '[\"resize\", 7]'\n  \
        cairn tuple take jobs '[\"resize\", null]' --wait 30s\n  cairn tuple take jobs '[\"resize\", null]' --hold 1m\n  \
        cairn tuple ack jobs 12.1")]
    Tuple {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: store::tuple::TupleCommand,
    },
    /// Show a live view of the problems, the members, the workers and the busiest tasks
    #[command(
        after_help = "Keys: c and m sort tasks by CPU and by memory; q quits.\n\nExamples:\n  cairn top\n  cairn top --once -o json"
    )]
    Top {
        #[command(flatten)]
        top: top::TopCommand,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show events: decisions about jobs, leader changes, lost workers and failed runs
    #[command(after_help = "Examples:\n  cairn events\n  cairn events -f --job backup")]
    Events {
        #[command(flatten)]
        events: events::EventsCommand,
        #[command(flatten)]
        connection: Connection,
    },
    /// List, drain, resume and delete workers
    #[command(after_help = "Examples:\n  cairn worker list\n  cairn worker drain 2")]
    Worker {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: worker::WorkerCommand,
    },
    /// Read, write, watch and compact keys
    #[command(
        after_help = "Examples:\n  cairn kv put greeting hello\n  cairn kv get greeting\n  cairn kv list --prefix gre\n  \
        cairn kv get greeting --revision 2\n  cairn kv watch gre --prefix\n  cairn kv compact 10\n\n\
        etcd's clients work as well: ETCDCTL_API=3 etcdctl --endpoints 127.0.0.1:7400 get greeting"
    )]
    Kv {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: kv::Kv,
    },
    /// Grant, renew and revoke leases
    ///
    /// Keys that are attached to a lease are deleted when it expires or is revoked.
    #[command(
        after_help = "Examples:\n  cairn lease grant 60\n  cairn kv put --lease 4a1c leader n1\n  cairn lease keep-alive 4a1c\n  \
        cairn lease ttl 4a1c --keys\n  cairn lease revoke 4a1c"
    )]
    Lease {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: lease::Lease,
    },
    /// Run a command while holding a distributed lock
    ///
    /// The command gets CAIRN_LOCK_KEY, the lock's key, and CAIRN_LOCK_TOKEN, a fencing token that grows with every holder. It is
    /// terminated before the lock's lease expires if the lease cannot be renewed. A command that runs as another user cannot be terminated:
    /// write `sudo cairn lock NAME -- COMMAND`, not `cairn lock NAME -- sudo COMMAND`.
    #[command(after_help = "Example:\n  cairn lock backup -- sh -c 'echo $CAIRN_LOCK_TOKEN; ./backup.sh'\n\n\
        Exit status: that of the command; 1 if the lock was lost; 130 if interrupted while waiting for the lock.")]
    Lock {
        #[command(flatten)]
        lock: lock::LockCommand,
        #[command(flatten)]
        connection: Connection,
    },
    /// Campaign in an election and lead until interrupted, or observe the leader
    #[command(after_help = "Examples:\n  cairn elect writers n1\n  cairn elect writers --listen\n\n\
        Exit status: 0 if interrupted while leading; 130 if interrupted while waiting; 3 if leadership was lost because no member \
        could be reached.")]
    Elect {
        #[command(flatten)]
        elect: lock::ElectCommand,
        #[command(flatten)]
        connection: Connection,
    },
    /// List and disarm alarms
    ///
    /// The alarm NOSPACE is raised when keys and their history exceed --keys-quota; puts are refused until it is disarmed.
    #[command(after_help = "Examples:\n  cairn alarm list\n  cairn kv compact 1000 --physical\n  cairn alarm disarm")]
    Alarm {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: alarm::Alarm,
    },
    /// Manage authentication, users and roles
    #[command(
        after_help = "Examples:\n  cairn auth user add root\n  cairn auth user grant root root\n  cairn auth enable\n  \
        export CAIRN_USER=root\n  cairn auth role add web\n  cairn auth role grant web readwrite web/ --prefix\n  \
        cairn auth user add alice\n  cairn auth user grant alice web\n  cairn kv put web/greeting hello --user alice"
    )]
    Auth {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: auth::Auth,
    },
    /// Manage namespaces: the jobs, VMs and volumes of a team, with its permissions and quota
    #[command(
        after_help = "Examples:\n  cairn namespace create shop --cpu 8 --memory 16Gi\n  cairn auth role add shop\n  \
        cairn namespace grant shop shop deploy,exec\n  cairn job run -n shop web.toml\n  cairn namespace list"
    )]
    Namespace {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: namespace::NamespaceCommand,
    },
    /// Store passwords and keys for jobs, encrypted; no command shows a value
    #[command(after_help = "Examples:\n  cairn secret set db\n  cairn secret set tls.key --file site.key -n shop\n  \
        cairn secret list\n\nA job reads one with env = { PASSWORD = \"{secret:db}\" }, or in a template with {{ secret(\"db\") }}.")]
    Secret {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: secret::SecretCommand,
    },
    /// List the sites that services have, and grant domains to namespaces
    #[command(after_help = "Examples:\n  cairn route list\n  cairn route grant shop.example.org shop\n  \
        cairn route retry shop.example.org\n\nA service gets a route with: route = { hosts = [\"shop.example.org\"] }")]
    Route {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: crate::route::RouteCommand,
    },
    /// Serve the routes over HTTP and HTTPS, with Traefik on each worker
    #[command(
        after_help = "Examples:\n  cairn proxy enable --email ops@example.org\n  cairn proxy enable --constraint edge=yes\n  \
        cairn job logs cairn-proxy:traefik"
    )]
    Proxy {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: crate::route::proxy::ProxyCommand,
    },
    /// Review and release a cluster that was restored from a backup
    #[command(
        after_help = "Example, after cairn snapshot restore --hold:\n  cairn restore status\n  cairn apply jobs\n  cairn restore release"
    )]
    Restore {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: crate::admin::restore::RestoreCommand,
    },
    /// Have the cluster post its problems to a chat service or a pager
    #[command(after_help = "Examples:\n  cairn webhook set https://chat.example.com/hooks/abc\n  cairn webhook status")]
    Webhook {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: crate::admin::webhook::WebhookCommand,
    },
    /// Create and revoke tokens for workers and programs
    #[command(after_help = "Examples:\n  cairn token create --worker --ttl 1h > join-token\n  \
        cairn token create --role cairn:metrics --name prometheus\n  cairn token list\n  cairn token revoke --worker 4")]
    Token {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: token::TokenCommand,
    },
    /// Show who changed jobs, VMs, users and members, and who opened a console or ran a command in a task
    #[command(after_help = "Examples:\n  cairn audit\n  cairn audit --after 0 -f -o json >> audit.jsonl")]
    Audit {
        #[command(flatten)]
        audit: audit::AuditCommand,
        #[command(flatten)]
        connection: Connection,
    },
    /// Measure the throughput and latency of a cluster
    ///
    /// The result stands beside the time of a durable 4 KiB write to the local disk. The command leaves up to 10,000 keys
    /// under bench/ in the cluster.
    #[command(
        after_help = "Examples:\n  cairn bench put --clients 1\n  cairn bench put --clients 256 --connections 16 -o json"
    )]
    Bench {
        #[command(flatten)]
        load: bench::Load,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the cluster's status and manage its members
    #[command(
        after_help = "Examples:\n  cairn cluster status -o json\n  cairn cluster status --check\n  cairn cluster transfer-leader 2\n  cairn cluster remove 3"
    )]
    Cluster {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: cluster::Cluster,
    },
    /// Collect information for a bug report
    #[command(after_help = "Example:\n  cairn debug bundle report.tar.gz")]
    Debug {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: debug::Debug,
    },
    /// Save, check and restore backups
    #[command(after_help = "Examples:\n  cairn snapshot save monday.backup\n  cairn snapshot status monday.backup\n  \
        cairn snapshot restore monday.backup --data-dir n1")]
    Snapshot {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: snapshot::Snapshot,
    },
    /// Create a certificate authority, a cluster token, a sealing key and node certificates
    #[command(
        after_help = "Examples:\n  cairn credentials n1.example 10.0.0.1\n  cairn credentials n2.example 10.0.0.2\n\n\
        The authority, the token and the sealing key in the directory are reused, so that all nodes share them."
    )]
    Credentials(credentials::Credentials),
    /// Generate shell completions, manual pages and the schema of job files
    #[command(
        subcommand,
        after_help = "Examples:\n  source <(cairn generate completions bash)\n  cairn generate man ~/.local/share/man/man1"
    )]
    Generate(generate::Generate),
    /// Report the instances of a stopped node until it is back; started by the node
    #[command(hide = true)]
    Watchdog(stopped::RunWatchdog),
    /// Execute a command that is killed when its parent process dies; started by `lock`
    #[command(hide = true)]
    Beside {
        /// Process id of the parent
        parent: i32,
        /// Command and arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

impl Command {
    /// Whether it continues when its output is closed. Its exit status then ignores the output.
    pub(crate) fn outlives_output(&self) -> bool {
        matches!(
            self,
            Self::Dev(_)
                | Self::Start(_)
                | Self::Run { .. }
                | Self::Lock { .. }
                | Self::Elect { .. }
                | Self::Lease { command: lease::Lease::KeepAlive { .. }, .. }
        )
    }

    /// Runs it, and returns the exit status. `needs` is printed after a denied permission.
    pub(crate) fn run(self, needs: &str) -> LocalBoxFuture<'_, Result<i32, Failure>> {
        Box::pin(async move {
            let status = match self {
                Self::Dev(dev) => dev.run().await.map(|()| 0),
                Self::Setup(setup) => setup.run().await.map(|()| 0),
                Self::Init(init) => init.run().await.map(|()| 0),
                Self::Reset(reset) => reset.run().await.map(|()| 0),
                Self::Start(start) => start.run().await.map(|()| 0),
                Self::StopTasks(stop) => stop.run().await.map(|()| 0),
                #[cfg(target_os = "linux")]
                Self::LocalTasks(local) => local.run().map(|()| 0),
                Self::Run { connection, spec } => run::run(&connection, &spec, needs).await,
                Self::Task { connection, command } => command.run(&connection).await,
                Self::Apply { apply, connection } => apply.run(&connection).await,
                Self::Deploy { connection, command } => command.run(&connection).await,
                Self::Context(command) => command.run().map(|()| 0),
                Self::Compose { source, connection, command } => command.run(&source, &connection).await,
                Self::Job { connection, command } => command.run(&connection).await,
                Self::Vm { connection, command } => command.run(&connection).await,
                Self::Network { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Volume { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Workflow { connection, command } => command.run(&connection).await,
                Self::Actor { connection, command } => command.run(&connection).await,
                Self::App { connection, command } => command.run(&connection).await,
                Self::Object { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Deployment { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Tuple { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Top { connection, top } => top.run(&connection).await.map(|()| 0),
                Self::Events { connection, events } => events.run(&connection).await.map(|()| 0),
                Self::Worker { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Kv { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Lease { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Lock { connection, lock } => lock.run(&connection).await,
                Self::Elect { connection, elect } => elect.run(&connection).await,
                Self::Alarm { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Auth { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Namespace { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Route { connection, command } => command.run(&connection).await,
                Self::Proxy { connection, command } => command.run(&connection).await,
                Self::Secret { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Restore { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Webhook { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Token { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Audit { connection, audit } => audit.run(&connection).await.map(|()| 0),
                Self::Bench { connection, load } => load.run(&connection).await.map(|()| 0),
                Self::Cluster { connection, command } => command.run(&connection).await,
                Self::Debug { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Snapshot { connection, command } => command.run(&connection).await.map(|()| 0),
                Self::Credentials(credentials) => credentials.run().map(|()| 0),
                Self::Generate(generate) => generate.run(Cli::command()).map(|()| 0),
                Self::Watchdog(watchdog) => watchdog.run().await.map(|()| 0),
                Self::Beside { .. } => unreachable!("handled before the runtime was made"),
            };
            crate::package::pull::discard_layers();
            status
        })
    }
}
