//! Commands on tasks, jobs, workers, volumes and networks.

use cairn_control::controller::Services;
use cairn_model::proto::v1::*;
use cairn_model::time::ClusterTime;
use cairn_state::table::Table;
use cairn_state::task;

use super::draw::{Source, default};

fn name(it: &Source<'_, '_>) -> String {
    it.text(&["a", "a", "b", "c", "team:a"])
}

fn spec(it: &Source<'_, '_>) -> TaskSpec {
    let resources = Some(Resources { cpu_milli: it.pick(&[100, 100, 900]), memory_bytes: 256 << 20, disk_bytes: 0 });
    TaskSpec { command: vec![it.text(&["old", "new"])], resources, retries: it.below(2) as u32, ..default() }
}

fn file() -> Option<File> {
    Some(File { hash: "a".repeat(64), bytes: 1, name: "file".into() })
}

fn gpus(count: u32) -> Vec<Counted> {
    vec![Counted { name: "gpu".into(), count }]
}

fn options(it: &Source<'_, '_>) -> TaskOptions {
    let scheduling = || Scheduling { priority: it.pick(&[0, 5]), resources: it.rarely(2, || gpus(1)), ..default() };
    let package = || Package { artifacts: vec![Artifact { name: "file".into(), file: file(), kind: 0 }], ..default() };
    let secrets = it.rarely(12, || vec![Secret { variable: "A".into(), name: "a".into(), ..default() }]);
    TaskOptions { scheduling: it.one_in(3).then(scheduling), package: it.one_in(5).then(package), secrets, ..default() }
}

pub(crate) fn submit(it: &Source<'_, '_>) -> SubmitWith {
    SubmitWith {
        spec: Some(TaskSpec { name: it.rarely(2, || name(it)), ..spec(it) }),
        options: Some(TaskOptions {
            no_rerun: it.one_in(4),
            disconnect_ms: it.pick(&[0, 0, 0, 5_000, 100_000]),
            ..options(it)
        }),
        input: it.rarely(3, || "input".into()),
        once: it.text(&["", "", "once"]),
    }
}

pub(crate) fn live_task(it: &Source<'_, '_>) -> Task {
    it.row(Table::Tasks, |row| !task::is_ended(row))
}

fn attempt(it: &Source<'_, '_>) -> (u64, Attempt, Worker) {
    let task = it.row(Table::Tasks, |row| task::current(row).is_some());
    let attempt = task::current(&task).cloned().unwrap_or_default();
    let worker = it.row(Table::Workers, |row: &Worker| row.id == attempt.worker);
    (task.id, attempt, worker)
}

fn worker(it: &Source<'_, '_>) -> Worker {
    it.row(Table::Workers, |_| true)
}

pub(crate) fn assign(it: &Source<'_, '_>) -> AssignTasks {
    let Task { id: task, failures, losses, .. } = live_task(it);
    let Worker { id: worker, epoch, .. } = worker(it);
    AssignTasks {
        assignments: vec![assign_tasks::Assignment { task, worker, epoch, failures, losses, group: 0 }],
        ..default()
    }
}

fn exit(it: &Source<'_, '_>) -> Exit {
    Exit { reason: it.pick(&[1, 1, 1, 1, 3, 3, 2, 4, 5, 6, 7, 8]), code: Some(it.pick(&[0, 0, 1])), ..default() }
}

pub(crate) fn report(it: &Source<'_, '_>) -> ReportAttempt {
    let (task, attempt, worker) = attempt(it);
    let is_ending =
        it.row(Table::Tasks, |row: &Task| row.id == task && (task::is_ending(row) || row.instance.is_none())).id > 0;
    let exit = it.one_in(if is_ending { 2 } else { 6 }).then(|| exit(it));
    let ports = vec![Port { name: "http".into(), number: 80 }];
    ReportAttempt { task, token: attempt.token, exit, epoch: worker.epoch, ports, lacks_volume: it.one_in(10) }
}

pub(crate) fn health(it: &Source<'_, '_>) -> ReportHealth {
    let (task, Attempt { token, .. }, worker) = attempt(it);
    let status = Some(TemplateStatus { is_outdated: true, ..default() });
    ReportHealth {
        worker: worker.id,
        epoch: worker.epoch,
        changes: vec![HealthChange { task, token, healthy: !it.one_in(6), trouble: "slow".into() }],
        templates: it.rarely(12, || vec![TemplateChange { task, token, status }]),
        progress: it.rarely(6, || vec![FilesProgress { task, token, text: "half".into() }]),
    }
}

pub(crate) fn away(it: &Source<'_, '_>) -> ReportAway {
    let (_, attempt, worker) = attempt(it);
    let attempts = vec![AwayAttempt { token: attempt.token, exit: it.one_in(2).then(|| exit(it)), ..default() }];
    ReportAway { worker: worker.id, life: worker.life, attempts }
}

pub(crate) fn register(it: &Source<'_, '_>) -> RegisterWorker {
    RegisterWorker {
        worker: 1 + it.below(3),
        capacity: Some(Resources { cpu_milli: 2_000, memory_bytes: 4 << 30, disk_bytes: 1 << 40 }),
        features: [task::NAMESPACES, "qemu", cairn_state::network::FEATURE, "container", "container-network", "restic"]
            .map(String::from)
            .into(),
        life: it.pick(&[1, 1, 1, 2]),
        understands: u32::MAX,
        volumes: it.rarely(3, || vec![volume(it).name]),
        counted: gpus(2),
        is_disk_full: it.one_in(12),
        is_disk_short: it.one_in(12),
        volume_room_bytes: it.pick(&[None, Some(0), Some(1 << 40), Some(1 << 40)]),
        clock_ahead_ms: it.rarely(12, || i64::MIN),
        path_faults: it.rarely(8, || vec![PathFault { kind: it.below(9) as i32, peer: it.below(4), ..default() }]),
        lacks_sealing_key: it.one_in(20),
        warnings: it
            .one_in(12)
            .then(|| cairn_model::proto::v1::NodeWarnings { certificate_hours: Some(3), ..default() }),
    }
}

pub(crate) fn renew(it: &Source<'_, '_>) -> RenewWorker {
    let Worker { id: worker, epoch, .. } = worker(it);
    RenewWorker { worker, epoch, keep_ms: it.rarely(8, || 60_000), ..default() }
}

pub(crate) fn renew_many(it: &Source<'_, '_>) -> RenewWorkers {
    let one = |_| {
        let Worker { id: worker, epoch, .. } = worker(it);
        renew_workers::Renewal { worker, epoch, number: it.below(4) }
    };
    RenewWorkers { renewals: (0..it.below(4)).map(one).collect() }
}

pub(crate) fn status(it: &Source<'_, '_>) -> SetWorkerStatus {
    let Worker { id: worker, life, .. } = worker(it);
    SetWorkerStatus {
        worker,
        life,
        status: it.pick(&[1, 1, 2, 3]),
        wish: it.one_in(2),
        away_ms: 5_000,
        is_watched: it.one_in(2),
        moves_volumes: it.one_in(2),
    }
}

pub(crate) fn put_job(it: &Source<'_, '_>) -> PutJob {
    let name = name(it);
    // A job mostly keeps its kind, so that it gets updates.
    let kind = if it.one_in(8) { it.text(&["a", "b", "c"]) } else { name.clone() };
    let spec = match &*kind {
        "b" => batch_job(it),
        "c" => vm(it),
        _ => service(it),
    };
    let spec = JobSpec { name, ..spec };
    let backup = (cairn_model::rules::backup::has_volumes(&spec) && !it.one_in(4)).then(|| backup_policy(it));
    PutJob {
        spec: Some(JobSpec { backup, ..spec }),
        deploy: deploy_id(it),
        skips_backup: it.one_in(8),
        port_homes: it.rarely(8, || vec![it.below(6), it.below(6)]),
        ..default()
    }
}

/// Mostly none.
fn deploy_id(it: &Source<'_, '_>) -> String {
    it.rarely(12, || it.text(&["1", "2"]))
}

fn backup_policy(it: &Source<'_, '_>) -> BackupPolicy {
    BackupPolicy {
        schedule: it.text(&["", "* * * * *"]),
        // Most share an address, so that a repository is often known by the time of a maintenance.
        repository: if it.one_in(3) {
            it.text(&["/a", "/b", "s3:{key:/bucket}"])
        } else {
            "rest:http://u:p@host/".into()
        },
        env: vec![EnvVar { name: "RESTIC_PASSWORD".into(), value: "p".into() }],
        precedes_updates: it.one_in(2),
        group: it.text(&["", "group"]),
        ..default()
    }
}

pub(crate) fn run_backup(it: &Source<'_, '_>) -> RunBackup {
    let owner = if it.one_in(4) { name(it) + &it.text(&["", "/0", "/1"]) } else { volume(it).owner() };
    let verb = it.pick(&[BackupVerb::Store, BackupVerb::List, BackupVerb::Restore, BackupVerb::Restore]);
    let request = RunBackup { owner, verb: verb.into(), ..default() };
    if verb == BackupVerb::Store {
        return RunBackup { accepts_repository: it.one_in(4), ..request };
    }
    RunBackup { worker: it.rarely(3, || worker(it).id), policy: it.one_in(2).then(|| backup_policy(it)), ..request }
}

pub(crate) fn schedule_backup(it: &Source<'_, '_>) -> ScheduleBackup {
    let Volume { name, backup, .. } = volume(it);
    ScheduleBackup { volume: name, seen: backup.unwrap_or_default().task, cause: it.below(3) as i32 }
}

pub(crate) fn report_backup(it: &Source<'_, '_>) -> ReportBackup {
    let runs_restic = |row: &Task| cairn_model::rules::backup::work(row).is_some() && task::current(row).is_some();
    let found = it.row(Table::Tasks, runs_restic);
    let report = BackupReport {
        number: found.backup_report.as_ref().map_or(0, |report| report.number).saturating_add(it.below(3)),
        repository_id: it.text(&["", "aa", "aa", "bb"]),
        is_captured: it.one_in(2),
        waits_for: it.rarely(4, || "PID 1 on w1".into()),
        stored: it.one_in(2).then(|| StoredBackup { id: it.text(&["01", "02"]), ..default() }),
        stored_companions: it.some(1, || StoredBackup { id: "04".into(), source: volume(it).owner(), ..default() }),
        read_shares: it.some(3, || it.below(28) as u32),
        is_checked: it.one_in(2),
        damage: it.one_in(4).then(|| RepositoryDamage { remedy: it.below(4) as i32, ..default() }),
        missing: it.some(2, || it.text(&["01", "02"])),
        is_compared: it.one_in(2),
        found: it.some(2, || StoredBackup { id: it.text(&["01", "03"]), source: volume(it).owner(), ..default() }),
        forgotten: it.some(2, || it.text(&["01", "02", "03"])),
    };
    ReportBackup { task: found.id, token: task::current(&found).map_or(0, |it| it.token), report: Some(report) }
}

pub(crate) fn maintain_repository(it: &Source<'_, '_>) -> MaintainRepository {
    MaintainRepository { owner: backed_up_volume(it).owner(), mode: it.below(4) as i32, forgets_missing: it.one_in(4) }
}

pub(crate) fn schedule_maintenance(it: &Source<'_, '_>) -> ScheduleMaintenance {
    let row: Repository = it.row(Table::Repositories, |_| true);
    ScheduleMaintenance { volume: backed_up_volume(it).name, seen: row.maintenance.unwrap_or_default().task }
}

fn backed_up_volume(it: &Source<'_, '_>) -> Volume {
    let is_made = it.one_in(2);
    it.row(Table::Volumes, |row: &Volume| !row.is_deleted && (row.backup.is_some() || is_made && row.is_made))
}

fn batch_job(it: &Source<'_, '_>) -> JobSpec {
    let step = |name: &str| match it.one_in(3) {
        true => JobStep {
            name: name.into(),
            workflow: Some(StepWorkflow { name: it.text(&["w", "flow"]), input: "1".into() }),
            ..default()
        },
        false => JobStep { name: name.into(), task: Some(spec(it)), options: Some(options(it)), ..default() },
    };
    let second = JobStep { after: it.rarely(2, || vec!["x".into()]), ..step("y") };
    JobSpec {
        steps: vec![step("x"), second],
        schedule: it.text(&["", "", "* * * * *"]),
        overlap: it.one_in(3),
        ..default()
    }
}

fn service(it: &Source<'_, '_>) -> JobSpec {
    let update = || Update {
        canary: it.rarely(4, || 1),
        min_healthy_ms: Some(0),
        deadline_ms: 20_000,
        before: it.rarely(4, || vec!["hook".into()]),
        ..default()
    };
    let mut service = Service {
        count: it.pick(&[1, 1, 2, 0]),
        update: (!it.one_in(4)).then(update),
        publish: it.rarely(3, || vec!["dns".into()]),
        routes: it.rarely(4, || vec![Route { hosts: vec![host(it)], path: it.text(&["", "/api"]), ..default() }]),
        ..default()
    };
    let mut options = TaskOptions { ports: vec![Port { name: "http".into(), number: 0 }], ..options(it) };
    match it.below(10) {
        0 => service.exclusive = true,
        1 => (service.on_all_workers, service.count) = (true, 0),
        2 | 3 => service.deployment = "http".into(),
        4 | 5 => options.volumes = vec!["data".into()],
        6 => options.ports[0].number = 80,
        7 => (options.volumes, options.volumes_of) = (vec!["data".into()], name(it) + "/0"),
        8 => service.restart = it.pick(&[1, 2]),
        _ => {}
    }
    if it.one_in(4) {
        options.package.get_or_insert_default().image = Some(Image { layers: Vec::from_iter(file()), ..default() });
        options.network = Some(default());
        if !options.volumes_of.is_empty() && it.one_in(2) {
            options.more_volumes = vec![SharedDirectory { name: "files".into(), owner: name(it) + "/0" }];
        }
    }
    JobSpec {
        service: Some(service),
        steps: vec![JobStep { task: Some(spec(it)), options: Some(options), ..default() }],
        ..default()
    }
}

fn vm(it: &Source<'_, '_>) -> JobSpec {
    let guest =
        Some(Guest { cpu: 1, memory_bytes: 64 << 20, image: file(), network: it.text(&["", "net"]), ..default() });
    let step = JobStep { task: Some(spec(it)), options: Some(TaskOptions { guest, ..default() }), ..default() };
    JobSpec { service: Some(Service { count: 1, ..default() }), steps: vec![step], ..default() }
}

fn host(it: &Source<'_, '_>) -> String {
    it.text(&["a.test", "b.a.test", "a.localhost"])
}

pub(crate) fn change_routes(it: &Source<'_, '_>) -> ChangeRoutes {
    use change_routes::Change;
    let grant = DomainGrant { domain: host(it), namespace: it.text(&["default", "team"]) };
    ChangeRoutes {
        change: Some(it.pick(&[Change::Grant(grant.clone()), Change::Revoke(grant), Change::Retry(host(it))])),
    }
}

pub(crate) fn put_project(it: &Source<'_, '_>) -> PutProject {
    let dropped = UnconfirmedDrop { job: name(it), route: it.text(&["", "a.test"]) };
    let project = Project { name: it.text(&["shop", "team:shop"]), unconfirmed_drops: vec![dropped], ..default() };
    PutProject { project: Some(project), deletes: it.one_in(3), deploy: deploy_id(it) }
}

pub(crate) fn change_deploy(it: &Source<'_, '_>) -> cairn_model::proto::v1::ChangeDeploy {
    use cairn_model::proto::v1::change_deploy::Change;
    use cairn_model::proto::v1::{BeginDeploy, ChangeDeploy, DeployState};
    let begin = BeginDeploy { namespace: it.text(&["default", "team"]), folder: it.text(&["a", "b"]), ..default() };
    let id = it.text(&["1", "2", "team:1"]);
    let end = cairn_model::rules::deploy::end(&id, it.pick(&[DeployState::Succeeded, DeployState::Failed]), "");
    let end = EndDeploy { if_expired: it.one_in(3), ..end };
    let needs = cairn_model::proto::v1::JobNeeds { id: id.clone(), job: name(it), needs: vec![name(it)] };
    let changes = [Change::Begin(begin), Change::Proceed(id), Change::End(end), Change::Needs(needs)];
    ChangeDeploy { change: Some(it.pick(&changes)) }
}

pub(crate) fn allow_path(it: &Source<'_, '_>) -> AllowPath {
    let path = HostPath { namespace: it.text(&["default", "team"]), path: "/srv".into(), is_read_only: it.one_in(3) };
    AllowPath { worker: it.below(4), path: Some(path), revokes: it.one_in(3) }
}

pub(crate) fn set_suspicions(it: &Source<'_, '_>) -> SetSuspicions {
    use cairn_model::proto::v1::suspicion::Peer;
    let id = it.below(4);
    let suspicion = Suspicion {
        peer: Some(it.pick(&[Peer::Server(id), Peer::Worker(id), Peer::Host(id)])),
        is_suspect: !it.one_in(3),
        renewed_ms: it.pick(&[0, u64::MAX]),
        last_index: it.pick(&[0, u64::MAX]),
    };
    SetSuspicions { suspicions: vec![suspicion] }
}

pub(crate) fn put_order(it: &Source<'_, '_>) -> PutOrder {
    let account = Some(AcmeAccount { revision: it.below(2), ..default() });
    PutOrder {
        account,
        order: Some(CertificateOrder { host: host(it), ..default() }),
        forgets: it.one_in(3),
        ..default()
    }
}

pub(crate) fn note_problems(it: &Source<'_, '_>) -> NoteProblems {
    NoteProblems { begun: vec![Problem { id: name(it), ..default() }], ended: vec![name(it)] }
}

pub(crate) fn stop_job(it: &Source<'_, '_>) -> StopJob {
    StopJob { name: name(it), remove: it.one_in(2), suspend: it.one_in(4), deploy: it.text(&["", "", "", "1"]) }
}

pub(crate) fn revert_job(it: &Source<'_, '_>) -> RevertJob {
    RevertJob {
        name: name(it),
        version: it.below(2) * it.below(4),
        migrates: it.one_in(3),
        replaces: None,
        deploy: deploy_id(it),
    }
}

pub(crate) fn control_job(it: &Source<'_, '_>) -> ControlJob {
    ControlJob { name: name(it), verb: 1 + it.below(6) as i32 }
}

pub(crate) fn start_run(it: &Source<'_, '_>) -> StartJobRun {
    let is_scheduled = |job: &Job| !cairn_state::job::spec(it.rows, job).unwrap().schedule.is_empty();
    let Job { name, version, last_ms, .. } = it.row(Table::Jobs, is_scheduled);
    StartJobRun { name, version, moment_ms: last_ms + 60_000 }
}

pub(crate) fn change_instances(it: &Source<'_, '_>) -> ChangeInstances {
    let due = Services::default().due(it.head, it.rows, ClusterTime(it.head.cluster_time_ms)).unwrap();
    match due.get(it.below(due.len() as u64) as usize).and_then(|command| command.kind.clone()) {
        Some(command::Kind::ChangeInstances(change)) => change,
        _ => default(),
    }
}

fn volume(it: &Source<'_, '_>) -> Volume {
    it.row(Table::Volumes, |_| true)
}

pub(crate) fn order(it: &Source<'_, '_>) -> OrderVolume {
    let verb = it.pick(&[1, 2, 3, 4, 5, 6, 6, 6, 8]);
    let snapshot = if verb <= volume_order::Verb::Forget.into() { it.text(&["s", "t"]) } else { default() };
    OrderVolume {
        job: volume(it).owner(),
        order: Some(VolumeOrder { id: 1 + it.below(200), verb, snapshot, to: it.below(4), ..default() }),
    }
}

fn copy(it: &Source<'_, '_>, volume: &Volume) -> VolumeCopy {
    let generation =
        it.pick(&[volume.generation, volume.attempt, volume.orders.first().map_or(1, |order| order.token)]);
    VolumeCopy {
        name: volume.name.clone(),
        generation,
        role: it.pick(&[0, 0, 0, 1, 2]),
        is_directory: volume.place.is_some(),
    }
}

pub(crate) fn volumes(it: &Source<'_, '_>) -> ReportVolumes {
    let volume = volume(it);
    let copy = copy(it, &volume);
    let token = volume.orders.first().map_or(0, |order| order.token);
    let snapshots = it.rarely(2, || vec![VolumeSnapshot { name: "s".into(), ..default() }]);
    let manifest = Some(Manifest {
        generation: copy.generation,
        role: copy.role,
        revision: it.head.applied_index,
        snapshots,
        ..default()
    });
    let result = it.one_in(2).then(|| OrderResult { token, error: it.text(&["", "", "failed"]) });
    ReportVolumes {
        worker: it.pick(&[volume.home, volume.home, worker(it).id]),
        inventory: Some(Inventory { copies: vec![copy] }),
        volumes: vec![VolumeReport {
            is_busy: it.one_in(4),
            name: volume.name,
            manifest,
            token,
            attempt: volume.attempt,
            result,
            progress: None,
        }],
        vms: Vec::new(),
    }
}

pub(crate) fn decide_copy(it: &Source<'_, '_>) -> DecideCopy {
    let copy = it.row::<Inventory>(Table::Inventories, |_| true).copies.pop();
    DecideCopy { worker: worker(it).id, copy, adopts: it.one_in(2) }
}

pub(crate) fn report_return(it: &Source<'_, '_>) -> ReportReturn {
    let attempts = vec![FormerAttempt { token: it.below(100), name: name(it), ..default() }];
    ReportReturn { worker: worker(it).id, work: it.one_in(2).then(|| FormerWork { attempts, ..default() }) }
}

pub(crate) fn change_restore(it: &Source<'_, '_>) -> ChangeRestore {
    ChangeRestore { verb: it.pick(&[1, 2, 3, 3]), owner: volume(it).owner() }
}

pub(crate) fn delete_volume(it: &Source<'_, '_>) -> DeleteVolume {
    DeleteVolume { name: volume(it).name, force: it.one_in(2) }
}

pub(crate) fn network(it: &Source<'_, '_>) -> ChangeNetwork {
    use change_network::{Change, Release};
    let name = "net".into();
    ChangeNetwork {
        change: Some(match it.below(5) {
            0..3 => Change::Create(NetworkSpec {
                name,
                range: "10.0.0.0/29".into(),
                is_for_containers: it.one_in(3),
                namespace: "default".into(),
                ..default()
            }),
            3 => Change::Delete(name),
            _ => Change::Release(Release { network: name, address: 0x0a00_0002 }),
        }),
    }
}

pub(crate) fn report_trial(it: &Source<'_, '_>) -> ReportTrial {
    let task = it.row(Table::Tasks, |task: &Task| task.instance.is_some());
    let [proven, unproven, failures] = [(); 3].map(|()| it.some(2, || it.text(&["a/1", ""])));
    let token = task.attempts.last().map_or(0, |attempt| attempt.token);
    ReportTrial { task: task.id, token, result: Some(TrialResult { proven, unproven, failures }) }
}
