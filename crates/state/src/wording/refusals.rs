//! The codes of refusals. A refusal is stored when a session caches its reply, and in the journal of a run.

use cairn_model::error::Reject;
use cairn_model::proto::v1::{self, reply};
use cairn_model::rules::format;

use super::codes::{codes, unworded};
use super::frozen;
use crate::command::{refusal, refusal_text, rejection};

codes! {
    /// Why a command is refused. Clients append "does not exist" to the text of a `NotFound`.
    enum RefusalDetail,
    /// Makes the [`Reject`] by which clients choose an exit status or an HTTP status.
    fn class() -> fn(String) -> Reject;

    JobNotFound { job: &'a str } = "job_not_found", Reject::NotFound => format!("job {job}");
    JobIsStopped { job: &'a str } = "job_is_stopped", Reject::Conflict
        => format!("job {job} is stopped; first: cairn job start {job}");
    JobIsPaused { job: &'a str } = "job_is_paused", Reject::Conflict
        => format!("job {job} is paused; first: cairn job resume {job}");
    RestartNeedsService { job: &'a str } = "restart_needs_service", Reject::Conflict
        => format!("job {job} is not a service; to run it now: cairn job trigger {job}");
    RebalanceNeedsService { job: &'a str } = "rebalance_needs_service", Reject::Conflict
        => format!("job {job} is not a service: it has no instances");
    RebalanceOfVm { job: &'a str } = "rebalance_of_vm", Reject::Conflict
        => format!("job {job} stays with its disk; to move both: cairn vm move {job}");
    RebalanceWithVolumes { job: &'a str } = "rebalance_with_volumes", Reject::Conflict
        => format!("job {job} has volumes, with which its instances stay");
    RebalanceOnAllWorkers { job: &'a str } = "rebalance_on_all_workers", Reject::Conflict
        => format!("job {job} runs on all workers");
    TriggerOfService { job: &'a str } = "trigger_of_service", Reject::Conflict
        => format!("job {job} is a service; to replace its instances: cairn job restart {job}");
    NothingToPause { job: &'a str } = "nothing_to_pause", Reject::Conflict
        => format!("job {job} is neither a service nor a schedule");
    NothingToPromote { job: &'a str } = "nothing_to_promote", Reject::Conflict
        => format!("job {job} has no update that waits for promotion");
    SecretNotFound { secret: &'a str } = "secret_not_found", Reject::NotFound => format!("secret {secret}");
    SecretInUse { secret: &'a str, job: String } = "secret_in_use", Reject::Conflict
        => format!("job {job} uses the secret {secret}; first deploy it without the secret, or give --force");
    TooManySecrets { namespace: &'a str, limit: u64 } = "too_many_secrets", Reject::Conflict
        => format!("namespace {namespace} has {limit} secrets, which is the limit; delete some");
    SecretsTooLarge { namespace: &'a str, bytes: u64, limit: u64 } = "secrets_too_large", Reject::Conflict
        => format!("the secrets of namespace {namespace} would have {bytes} bytes; at most {limit}");
    SealingKeyMissing { member: u64 } = "sealing_key_missing", Reject::Conflict
        => format!("member {member} lacks the cluster's sealing key. Each server needs the same file as its --sealing-key; \
                    see `cairn cluster status`, and docs/reference/secrets.md#the-sealing-key");
    RouteTaken { route: String, job: String } = "route_taken", Reject::Conflict
        => format!("{route} is routed to job {job}; first deploy that job without it, or delete the job");
    DomainNotGranted { domain: String, namespace: String } = "domain_not_granted", Reject::Conflict
        => format!("namespace {namespace} may not serve {domain}; root can allow it: cairn route grant {domain} {namespace}");
    GrantNotFound { domain: &'a str, namespace: &'a str } = "grant_not_found", Reject::NotFound
        => format!("a grant of {domain} to namespace {namespace}");
    OrderNotFound { host: &'a str } = "order_not_found", Reject::NotFound
        => format!("a route for {host} whose certificate the cluster orders");
    HostPathNotFound { path: &'a str, namespace: &'a str } = "host_path_not_found", Reject::NotFound
        => format!("the path {path} among those that this worker allows for namespace {namespace}");
    TooManyRoutes { count: u64, limit: u64 } = "too_many_routes", Reject::Conflict
        => format!("the cluster would have {count} routes; at most {limit}");
    RoutesNeedUpgrade { count: u64, limit: u64, worker: u64 } = "routes_need_upgrade", Reject::Conflict
        => format!("the cluster would have {count} routes; at most {limit} until worker {worker}, which has a proxy, is upgraded");
    RouteShareExceeded { namespace: String, what: &'a str, count: u64, limit: u64 } = "route_share_exceeded", Reject::Conflict
        => format!("namespace {namespace} would have {count} {what}, and its share is {limit}; root can raise it: \
                    cairn namespace update {namespace} --share PERCENT");
    RoutesOfOneNamespace { namespace: String, what: &'a str, count: u64, limit: u64 } = "routes_of_one_namespace", Reject::Conflict
        => format!("namespace {namespace} would have {count} {what}; one namespace has at most {limit}, so that others can have some");
    NoRawPaths { route: String } = "no_raw_paths", Reject::Conflict
        => format!("{route} has raw_path, and the proxy cleans all paths; root can allow it: cairn proxy enable --raw-paths");
    ProxyNeedsRoot { job: &'a str } = "proxy_needs_root", Reject::Conflict
        => format!("only root may deploy {job}, because it gets the keys of all sites");
    NoCertificate { secret: String } = "no_certificate", Reject::Conflict
        => format!("a route needs a certificate chain and its key in the secret {secret}, in PEM and UTF-8: \
                    cat fullchain.pem privkey.pem | cairn secret set {secret}");
    BadCertificate { secret: String, why: String } = "bad_certificate", Reject::Conflict
        => format!("a route needs a certificate chain and its key in the secret {secret}, but {why}");
    WrongCertificate { secret: String, host: String, names: String } = "wrong_certificate", Reject::Conflict
        => format!("a route needs a certificate for {host} in the secret {secret}, and this one is for {names}");
    CertificateExpired { secret: String } = "certificate_expired", Reject::Conflict
        => format!("a route needs a valid certificate in the secret {secret}, and this one has expired");
    CertificateTooEarly { secret: String } = "certificate_too_early", Reject::Conflict
        => format!("a route needs a valid certificate in the secret {secret}, and this one is not valid yet");
    PortTaken { port: u64, job: String } = "port_taken", Reject::Conflict
        => format!("job {job} has port {port}, and a port that is open on every worker belongs to one job");
    TooManyForwards { limit: u64 } = "too_many_forwards", Reject::Conflict
        => format!("at most {limit} ports can be open on every worker");
    VolumeNotFound { owner: &'a str } = "volume_not_found", Reject::NotFound => format!("the volume of {owner}");
    NoBackupPolicy { job: &'a str } = "no_backup_policy", Reject::Conflict
        => format!("there is no job {job} with the key `backup`; deploy one, or give its file to a list or a restore with --file");
    NoVolumeOwner { owner: &'a str } = "no_volume_owner", Reject::Conflict
        => format!("{owner} is neither a VM nor an instance with a volume of its own, such as db/0; see: cairn volume list");
    BackupUnderWay { owner: &'a str, task: u64 } = "backup_under_way", Reject::Conflict
        => format!("a backup of {owner} is under way; to wait for it: cairn task logs --follow {task}");
    RestoreUnderWay { owner: &'a str, task: u64 } = "restore_under_way", Reject::Conflict
        => format!("a restore of {owner} is under way; to cancel it: cairn task stop {task}");
    NoRepository { owner: &'a str } = "no_repository", Reject::Conflict
        => format!("{owner} has no repository yet; give its job the key `backup`, and then: cairn volume backup {owner}");
    MaintenanceUnderWay { owner: &'a str, task: u64 } = "maintenance_under_way", Reject::Conflict
        => format!("the repository of {owner} is being maintained; to wait for that: cairn task logs --follow {task}");
    RepositoryIsRestoredFrom { owner: &'a str, task: u64 } = "repository_is_restored_from", Reject::Conflict
        => format!("task {task} is restoring a backup from the repository of {owner}; try again when it has ended");
    NoMaintainer { owner: &'a str } = "no_maintainer", Reject::Conflict
        => format!("no online worker with restic and Cairn 0.6 or later reaches the repository of {owner}; see: cairn worker list");
    TooManyRestores { limit: u64 } = "too_many_restores", Reject::Conflict
        => format!("{limit} lists and restores of backups are under way, which is the limit; see: cairn task list");
    TooManyVolumes { limit: u64 } = "too_many_volumes", Reject::Conflict
        => format!("services have {limit} volumes, which is the limit; delete some");
    NoResticWorker { worker: u64 } = "no_restic_worker", Reject::Conflict => match worker {
        0 => "no worker that is online has restic; install it on one, and see: cairn worker list".into(),
        _ => format!("worker {worker} is not online, or lacks restic; name another with --worker, and see: cairn worker list"),
    };
    InstanceOfWorker { owner: &'a str, worker: u64 } = "instance_of_worker", Reject::Conflict
        => format!("{owner} can be restored only on worker {worker}, which must be online and have restic; to give its backup to \
                    another worker's instance, name that instance with --as");
    NoRestoreTarget { owner: &'a str, reason: String } = "no_restore_target", Reject::Conflict
        => format!("{owner} could not run on a restored volume: {reason}");

    VersionNotServed { workflow: &'a str, version: u64 } = "version_not_served", Reject::Conflict
        => format!("no live host serves version {version} of {workflow}");
    MoveInStep { workflow: &'a str, id: &'a str } = "move_in_step", Reject::Conflict
        => format!("run {workflow}/{id} may be in a step on its host; first: cairn workflow pause {workflow}/{id}");
    MoveBeforeStart { workflow: &'a str, id: &'a str } = "move_before_start", Reject::Conflict
        => format!("run {workflow}/{id} has had no host yet, and gets the newest version when one takes it");
    MoveOfDeployedCall { workflow: &'a str, id: &'a str } = "move_of_deployed_call", Reject::Conflict
        => format!("run {workflow}/{id} is a call of a deployment, and moves with --deployment");

    DeployNotFound { deploy: &'a str } = "deploy_not_found", Reject::NotFound => format!("deploy {deploy}");
    DeployNotRunning { deploy: &'a str } = "deploy_not_running", Reject::Conflict
        => format!("deploy {deploy} has ended; see: cairn deploy status {deploy}");
    KeyReused {} = "key_reused", Reject::Conflict
        => "this Idempotency-Key was used for another request; give each request a key of its own".into();

    LinkedVolumeArriving { volume: &'a str, linked: &'a str } = "linked_volume_arriving", Reject::Conflict
        => format!("{volume} must move together with {linked}, which is on its way to the same worker; repeat this when it has arrived");

    ClusterIsHeld {} = "cluster_is_held", Reject::Conflict
        => "the cluster is held after a restore; first: cairn restore release. An instance waits for its volume".into();
    WorkerNotFound { worker: u64 } = "worker_not_found", Reject::NotFound => format!("worker {worker}");
    WorkerHasLease { worker: u64 } = "worker_has_lease", Reject::Conflict
        => format!("worker {worker} still has its lease; turn its machine off, and wait until it is listed as offline");
}

impl RefusalDetail<'_> {
    /// The refusal in words, for an answer that is not stored.
    pub(crate) fn reject(&self) -> Reject {
        self.class()(self.text())
    }
}

/// A code with its fields, which no longer borrows from the command.
#[derive(Debug)]
pub struct CodedRefusal {
    class: fn(String) -> Reject,
    detail: v1::Detail,
    /// What formats without codes store.
    frozen: Option<String>,
}

impl CodedRefusal {
    pub(crate) fn new(detail: &RefusalDetail<'_>) -> Self {
        Self { class: detail.class(), detail: detail.encode(), frozen: frozen::refusal(detail) }
    }

    /// The reply as a format stores it. It has no text that a later version may change.
    pub(crate) fn stored(self, format: u32) -> v1::Reply {
        if format < format::CODES
            && let Some(sentence) = self.frozen
        {
            return refusal(&(self.class)(sentence));
        }
        // A journal is passed to its host as it is stored, so the text must say something without being worded.
        let kind = rejection(&self.unworded()).kind;
        v1::Reply { kind: Some(reply::Kind::Rejection(v1::Rejection { kind, detail: Some(self.detail) })) }
    }

    pub(crate) fn unworded(&self) -> Reject {
        (self.class)(unworded(&self.detail))
    }

    pub(crate) fn worded(&self) -> Reject {
        (self.class)(RefusalDetail::word(&self.detail))
    }
}

/// Gives the coded refusals in a reply their texts, once all that is stored of it has been written. Returns whether
/// there was one.
pub(crate) fn word_reply(reply: &mut v1::Reply) -> bool {
    match &mut reply.kind {
        Some(reply::Kind::Rejection(v1::Rejection { kind: Some(kind), detail: Some(detail) })) => {
            if let Some(text) = refusal_text(kind) {
                *text = RefusalDetail::word(detail);
            }
            true
        }
        Some(reply::Kind::Batch(batch)) => {
            let mut is_worded = false;
            for reply in &mut batch.replies {
                is_worded |= word_reply(reply);
            }
            is_worded
        }
        _ => false,
    }
}
