//! What the cluster knows of repositories, when it maintains them, and which backups wait for each other. The tests play the
//! workers, so that weeks can pass.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_control::controller::{self, Services};
use cairn_control::problems::Findings;
use cairn_model::problems::Kind;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::{BackupVerb, BackupWork, MemberRole, Task, reply};
use cairn_model::rules::backup::work;
use cairn_model::time::ClusterTime;
use cairn_state::format::{BACKUPS, NEWEST};
use cairn_state::{calendar, command, task};
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

const HOUR: Duration = Duration::from_secs(3_600);

/// The workers 2 and 3, which have restic.
struct Cluster(cairn_harness::Cluster);

impl Cluster {
    fn new(format: u32) -> Self {
        let mut cluster = Self(cairn_harness::Cluster::new(format));
        cluster.register();
        cluster
    }

    fn send(&mut self, mut command: Value) -> Result<reply::Kind, String> {
        command["user"] = json!("root");
        let descriptor = descriptors().get_message_by_name("cairn.v1.Command").unwrap();
        match self.0.execute_command(&DynamicMessage::deserialize(descriptor, command).unwrap().transcode_to().unwrap())
        {
            reply::Kind::Rejection(it) => Err(command::reject(&it).unwrap().to_string()),
            reply => Ok(reply),
        }
    }

    fn register(&mut self) {
        self.register_worker(2);
        self.register_worker(3);
    }

    fn register_worker(&mut self, worker: u64) {
        let capacity = json!({"cpu_milli": 4000, "memory_bytes": 1u64 << 34, "disk_bytes": 1u64 << 40});
        let offer =
            json!({"worker": worker, "life": 1, "understands": 100, "capacity": capacity, "features": ["restic"]});
        let epoch = cairn_state::worker::find(&self.0.view().1, cairn_model::ids::NodeId(worker)).unwrap();
        match epoch {
            Some(row) => {
                self.send(json!({"renew_worker": {"worker": worker, "epoch": row.epoch, "registered": offer}}))
            }
            None => self.send(json!({"register_worker": offer})),
        }
        .unwrap();
    }

    /// Lets time pass, and the leader do what is due. The instances start.
    fn wait(&mut self, span: Duration) {
        self.0.wait(span);
        self.register();
        for _ in 0..4 {
            let (head, rows) = self.0.view();
            let mut due = Services::default().due(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap();
            due.extend(controller::assign(&head, &rows).unwrap());
            due.iter().for_each(|command| drop(self.0.execute_command(command)));
            for instance in self.live().into_iter().filter(|task| task.instance.is_some()) {
                let Some(attempt) = task::current(&instance) else { continue };
                self.send(json!({"report_attempt": {"task": instance.id, "token": attempt.token}})).unwrap();
                let volume = &instance.instance.as_ref().unwrap().volume;
                let volumes = json!([{"name": volume, "manifest": {"generation": attempt.token, "revision": 1}}]);
                self.send(json!({"report_volumes": {"worker": attempt.worker, "volumes": volumes}})).unwrap();
            }
        }
    }

    fn deploy(&mut self, name: &str, count: u32, to: &str) {
        let step = json!({"task": {"command": ["db"]}, "options": {"volumes": ["data"]}});
        let backup = json!({"repository": to, "keep": {"last": 1}, "env": [{"name": "RESTIC_PASSWORD", "value": "p"}]});
        let spec = json!({"name": name, "steps": [step], "service": {"count": count}, "backup": backup});
        self.send(json!({"put_job": {"spec": spec}})).unwrap();
        self.wait(Duration::ZERO);
    }

    fn put_unpinned(&mut self, name: &str, group: &str) {
        let mut spec = member_of_group(name, "");
        spec["steps"][0]["options"]["scheduling"] = Value::Null;
        spec["steps"][0]["task"]["resources"] = json!({"cpu_milli": 100, "memory_bytes": 1 << 26});
        spec["backup"]["group"] = json!(group);
        self.send(json!({"put_job": {"spec": spec}})).unwrap();
    }

    fn homes(&self) -> BTreeSet<u64> {
        cairn_state::volume::all(&self.0.view().1).unwrap().iter().map(|volume| volume.home).collect()
    }

    fn live(&self) -> Vec<Task> {
        let mut tasks = Vec::new();
        task::each_live(&self.0.view().1, |task| tasks.push(task)).unwrap();
        tasks
    }

    /// The tasks with this verb that have a worker.
    fn running(&self, verb: BackupVerb) -> Vec<Task> {
        let runs = |task: &Task| work(task).is_some_and(|work| work.verb() == verb) && task::current(task).is_some();
        self.live().into_iter().filter(runs).collect()
    }

    fn running_backups(&mut self) -> Vec<String> {
        self.wait(Duration::ZERO);
        self.running(BackupVerb::Store).iter().map(|task| work_of(task).source).collect()
    }

    fn order_backup(&mut self, owner: &str) {
        self.send(json!({"run_backup": {"owner": owner, "verb": "BACKUP_VERB_STORE"}})).unwrap();
    }

    fn start_backup(&mut self, owner: &str) -> Task {
        self.order_backup(owner);
        self.wait(Duration::ZERO);
        self.running(BackupVerb::Store).into_iter().find(|task| work_of(task).source == owner).unwrap()
    }

    fn report(&mut self, task: &Task, mut report: Value) {
        report["number"] = json!(self.0.view().0.applied_index);
        let token = task::current(task).unwrap().token;
        self.send(json!({"report_backup": {"task": task.id, "token": token, "report": report}})).unwrap();
    }

    fn end(&mut self, task: &Task, reason: &str, code: i32) {
        let exit = json!({"reason": reason, "code": code, "message": "its words"});
        let token = task::current(task).unwrap().token;
        self.send(json!({"report_attempt": {"task": task.id, "token": token, "exit": exit}})).unwrap();
    }

    fn back_up(&mut self, owner: &str, id: &str) {
        let task = self.start_backup(owner);
        self.report(&task, json!({"repository_id": id, "stored": {"id": "01"}}));
        self.end(&task, "REASON_EXITED", 0);
    }

    fn problems(&self) -> Vec<String> {
        let (head, rows) = self.0.view();
        let problems = Findings::of_state(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap().problems;
        let is_of_backups = |kind| [Kind::BackupRepository, Kind::VolumeBackup].contains(&kind);
        problems.into_iter().filter(|it| is_of_backups(it.kind)).map(|it| it.text).collect()
    }
}

fn work_of(task: &Task) -> BackupWork {
    work(task).unwrap().clone()
}

#[test]
fn a_repository_is_maintained_daily_and_all_of_it_is_read_within_a_month() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 2, "/nas");
    cluster.deploy("wiki", 1, "/nas/");
    ["db/0", "db/1", "wiki/0"].into_iter().for_each(|owner| cluster.back_up(owner, "aa"));
    cluster.send(json!({"stop_job": {"name": "wiki"}})).unwrap();
    let began = calendar::now(&cluster.0.view().0).unwrap().0;
    let mut reads = Vec::new();
    for _ in 0..28 * 4 {
        cluster.wait(6 * HOUR);
        for task in cluster.running(BackupVerb::Maintain) {
            let work = work_of(&task);
            assert_eq!(work.volumes.len(), 3);
            cluster.report(&task, json!({"repository_id": "aa", "is_checked": true, "read_shares": work.shares}));
            cluster.end(&task, "REASON_EXITED", 0);
            reads.push(((task.submitted_at_ms - began) / 86_400_000, work.shares));
        }
        assert_eq!(cluster.problems(), [""; 0]);
    }
    assert_eq!(reads, Vec::from_iter((0..28).map(|share| (u64::from(share) + 1, vec![share]))));
}

#[test]
fn a_restore_stops_the_maintenance_and_keeps_the_next_away() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 1, "s3:bucket");
    cluster.back_up("db/0", "aa");
    cluster.wait(24 * HOUR);
    let restore = json!({"run_backup": {"owner": "trial/0", "source": "db/0", "verb": "BACKUP_VERB_RESTORE"}});
    cluster.send(restore).unwrap();
    let maintenance = cluster.running(BackupVerb::Maintain).remove(0);
    assert!(maintenance.stop_wanted);
    cluster.end(&maintenance, "REASON_STOPPED", 143);

    cluster.wait(Duration::ZERO);
    cluster.wait(2 * HOUR);
    assert_eq!((cluster.running(BackupVerb::Maintain).len(), cluster.problems().len()), (0, 0));
    let refusal = cluster.send(json!({"maintain_repository": {"owner": "db/0"}})).unwrap_err();
    assert!(refusal.contains("is restoring a backup"), "{refusal}");
    cluster.end(&cluster.running(BackupVerb::Restore)[0], "REASON_EXITED", 1);
    cluster.wait(Duration::ZERO);
    assert_eq!(cluster.running(BackupVerb::Maintain).len(), 1);
}

#[test]
fn a_check_verifies_nothing_that_is_still_being_stored_or_that_it_has_seen_damaged() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 1, "s3:bucket");
    cluster.back_up("db/0", "aa");
    let maintain = |cluster: &mut Cluster, mut report: Value, reason: &str| {
        cluster.wait(HOUR);
        cluster.send(json!({"maintain_repository": {"owner": "db/0", "mode": "MAINTENANCE_MODE_REPAIR"}})).unwrap();
        cluster.wait(Duration::ZERO);
        let task = cluster.running(BackupVerb::Maintain).remove(0);
        report["read_shares"] = json!(work_of(&task).shares);
        cluster.report(&task, report);
        cluster.end(&task, reason, 0);
        let row = cairn_state::volume::repositories::find(&cluster.0.view().1, "db", "s3:bucket", 0).unwrap();
        row.unwrap().maintenance.unwrap().verified_ms()
    };
    let running = cluster.start_backup("db/0");
    let verified = maintain(&mut cluster, json!({"is_checked": true}), "REASON_EXITED");
    assert!(verified.unwrap() < running.submitted_at_ms);
    assert_eq!(maintain(&mut cluster, json!({"damage": {"finding": "a pack is gone"}}), "REASON_STOPPED"), None);
    assert!(cluster.problems().iter().any(|text| text.contains("is damaged: a pack is gone")));
}

#[test]
fn a_failed_maintenance_is_a_problem_of_its_own_and_is_repeated() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 1, "s3:bucket");
    cluster.back_up("db/0", "aa");
    cluster.wait(24 * HOUR);
    cluster.end(&cluster.running(BackupVerb::Maintain)[0], "REASON_EXITED", 1);
    cluster.back_up("db/0", "aa");
    let text = "Job db has its backups in a repository that has a failed maintenance: its words. To try now: cairn volume maintain db/0";
    assert_eq!(cluster.problems(), [text]);
    cluster.wait(HOUR);
    let task = cluster.running(BackupVerb::Maintain).remove(0);
    cluster.report(&task, json!({"is_checked": true}));
    cluster.end(&task, "REASON_EXITED", 0);
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn a_catalog_has_the_backups_that_were_stored_or_found_and_not_forgotten() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 1, "s3:bucket");
    cluster.back_up("db/0", "aa");
    // Returns the ids that the maintenance was to expect.
    let maintain = |cluster: &mut Cluster, id: &str, mut report: Value| {
        cluster.wait(24 * HOUR);
        let task = cluster.running(BackupVerb::Maintain).remove(0);
        (report["repository_id"], report["is_checked"], report["is_compared"]) = (json!(id), json!(true), json!(true));
        cluster.report(&task, report);
        cluster.end(&task, "REASON_EXITED", 0);
        work_of(&task).backups.unwrap().ids
    };
    let found = json!([{"id": "02", "at_ms": 2_000, "source": "db/0"}, {"id": "03", "at_ms": 3_000, "source": "db/0"}]);
    assert_eq!(maintain(&mut cluster, "aa", json!({"found": found, "forgotten": ["01"]})), ["01"]);
    assert_eq!(maintain(&mut cluster, "aa", json!({"missing": ["02"]})), ["02", "03"]);
    assert!(
        matches!(&cluster.problems()[..], [it] if it.contains("has lost the backup 02 (db/0, 1970-01-01T00:00:02Z)"))
    );

    // A restore is told which backup it must not pass over.
    cluster.send(json!({"run_backup": {"owner": "db/0", "verb": "BACKUP_VERB_RESTORE", "until_ms": 2_999}})).unwrap();
    cluster.wait(Duration::ZERO);
    let restore = cluster.running(BackupVerb::Restore).remove(0);
    assert_eq!(work_of(&restore).newest.unwrap().id, "02");
    cluster.end(&restore, "REASON_EXITED", 1);

    // Another repository has a catalog of its own.
    cluster
        .send(json!({"run_backup": {"owner": "db/0", "verb": "BACKUP_VERB_STORE", "accepts_repository": true}}))
        .unwrap();
    cluster.back_up("db/0", "bb");
    assert_eq!(cluster.problems(), [""; 0]);
    assert_eq!(maintain(&mut cluster, "bb", json!({})), ["01"]);
}

#[test]
fn backups_wait_for_an_init_and_for_the_captures_of_their_job_and_for_no_upload() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 2, "rest:http://ann:old@host/");
    cluster.deploy("wiki", 1, "rest:http://ann:new@host");
    let first = cluster.start_backup("db/0");
    cluster.order_backup("db/1");
    cluster.order_backup("wiki/0");
    assert_eq!(cluster.running_backups(), ["db/0"]);
    cluster.report(&first, json!({"repository_id": "aa"}));
    assert_eq!(cluster.running_backups(), ["db/0", "wiki/0"]);
    cluster.report(&first, json!({"repository_id": "aa", "is_captured": true}));
    assert_eq!(cluster.running_backups().len(), 3);
    for later in cluster.running(BackupVerb::Store).iter().filter(|task| task.id != first.id) {
        assert_eq!(work_of(later).expected.unwrap().ids, ["aa"]);
    }
}

#[test]
fn a_backup_of_format_9_counts_as_knowing_its_repository() {
    for (to, is_removed) in [("/nas", false), ("rest:http://ann:sesame@host/", false), ("s3:bucket", true)] {
        let mut cluster = Cluster::new(BACKUPS);
        cluster.deploy("db", 1, to);
        cluster.deploy("new", 1, "s3:elsewhere");
        let task = cluster.start_backup("db/0");
        assert_eq!((work_of(&task).keep.is_some(), work_of(&task).expected), (true, None));
        cluster.end(&task, "REASON_EXITED", 0);
        if is_removed {
            cluster.send(json!({"stop_job": {"name": "db", "remove": true}})).unwrap();
            let instance = cluster.live().into_iter().find(|task| task.job == "db").unwrap();
            cluster.end(&instance, "REASON_STOPPED", 0);
        }
        cluster.send(json!({"raise_format": {"to": NEWEST, "members": [1]}})).unwrap();
        cluster.deploy("db", 1, to);
        let [known, new] = ["db/0", "new/0"].map(|owner| work_of(&cluster.start_backup(owner)));
        assert!(known.expected.is_some_and(|it| it.is_known && it.has_backups) && known.keep.is_none(), "{to}");
        assert_eq!(new.expected, Some(Default::default()));
    }
}

#[test]
fn a_path_may_lead_to_another_repository_on_each_worker_once_that_is_accepted() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.deploy("db", 2, "/backups");
    cluster.back_up("db/0", "aa");
    let expected = |cluster: &mut Cluster, owner: &str| {
        let task = cluster.start_backup(owner);
        cluster.end(&task, "REASON_EXITED", 1);
        work_of(&task).expected.unwrap().ids
    };
    assert_eq!(expected(&mut cluster, "db/1"), ["aa"]);
    cluster
        .send(json!({"run_backup": {"owner": "db/1", "verb": "BACKUP_VERB_STORE", "accepts_repository": true}}))
        .unwrap();
    cluster.back_up("db/1", "bb");
    // The newer one may be on a shared mount. The older one has been given up on that worker.
    assert_eq!(expected(&mut cluster, "db/0"), ["aa", "bb"]);
    assert_eq!(expected(&mut cluster, "db/1"), ["bb"]);
}

#[test]
fn backups_that_keep_failing_do_not_extend_the_deadline_of_an_update() {
    let mut cluster = Cluster::new(NEWEST);
    // This version does not become healthy, so there is none to roll back to.
    cluster.deploy("db", 1, "/nas");
    let step = json!({"task": {"command": ["db", "2"]}, "options": {"volumes": ["data"]}});
    let env = json!([{"name": "RESTIC_PASSWORD", "value": "p"}]);
    let backup = json!({"repository": "/nas", "precedes_updates": true, "env": env});
    let spec = json!({"name": "db", "steps": [step], "service": {"count": 1}, "backup": backup});
    cluster.send(json!({"put_job": {"spec": spec}})).unwrap();
    for _ in 0..7 {
        let task = cluster.start_backup("db/0");
        cluster.end(&task, "REASON_EXITED", 1);
        cluster.wait(Duration::from_secs(60));
    }
    let job = cairn_state::job::find(&cluster.0.view().1, "db").unwrap().unwrap();
    assert_eq!(job.status.unwrap_or_default().halted, "no progress within 300 s: db/backup-0 failed: its words");
}

#[test]
fn a_put_can_end_the_wait_of_an_update_for_its_backup() {
    for (format, is_skipped) in [(BACKUPS, false), (NEWEST, true)] {
        let mut cluster = Cluster::new(format);
        cluster.deploy("db", 1, "/nas");
        let step = json!({"task": {"command": ["db", "2"]}, "options": {"volumes": ["data"]}});
        let env = json!([{"name": "RESTIC_PASSWORD", "value": "p"}]);
        let backup = json!({"repository": "/nas", "precedes_updates": true, "env": env});
        let spec = json!({"name": "db", "steps": [step], "service": {"count": 1}, "backup": backup});
        let waits = |cluster: &Cluster| {
            let job = cairn_state::job::find(&cluster.0.view().1, "db").unwrap().unwrap();
            job.rollout.unwrap().backup_after.is_some()
        };
        cluster.send(json!({"put_job": {"spec": spec}})).unwrap();
        assert!(waits(&cluster));
        cluster.send(json!({"put_job": {"spec": spec, "skips_backup": true}})).unwrap();
        assert_eq!(waits(&cluster), !is_skipped, "format {format}");
    }
}

/// A service on worker 2 whose backups are in the group `shop`.
fn member_of_group(name: &str, schedule: &str) -> Value {
    let step = json!({"task": {"command": ["db"]}, "options": {"volumes": ["data"], "scheduling": {"worker": 2}}});
    let env = json!([{"name": "RESTIC_PASSWORD", "value": "p"}]);
    let backup = json!({"repository": "s3:shop", "group": "shop", "schedule": schedule, "env": env});
    json!({"name": name, "steps": [step], "service": {"count": 1}, "backup": backup})
}

fn with_group(schedule: &str) -> Cluster {
    let mut cluster = Cluster::new(NEWEST);
    for name in ["db", "web"] {
        cluster.send(json!({"put_job": {"spec": member_of_group(name, schedule)}})).unwrap();
    }
    cluster.wait(Duration::ZERO);
    cluster
}

#[test]
fn a_scheduled_time_starts_one_backup_for_a_group() {
    let mut cluster = with_group("0 * * * *");
    cluster.wait(HOUR);
    let [task] = &cluster.running(BackupVerb::Store)[..] else { panic!("{:?}", cluster.live()) };
    assert_eq!(work_of(task).companions.len(), 1);
    cluster.report(task, json!({"repository_id": "aa", "stored": {"id": "01"}}));
    cluster.end(task, "REASON_EXITED", 0);
    assert_eq!(cluster.running_backups(), [""; 0]);
}

#[test]
fn a_companion_leaves_a_pending_backup_without_stopping_it() {
    let mut cluster = with_group("");
    cluster.order_backup("db/0");
    cluster.send(json!({"put_job": {"spec": member_of_group("web", "0 3 * * *")}})).unwrap();
    let volume = cairn_state::volume::of_owner(&cluster.0.view().1, "web/0").unwrap().unwrap().name;
    cluster.send(json!({"schedule_backup": {"volume": volume}})).unwrap();
    assert_eq!(cluster.running_backups(), ["db/0"]);
    assert_eq!(work_of(&cluster.running(BackupVerb::Store)[0]).companions, []);
}

#[test]
fn a_released_client_that_scales_a_job_keeps_its_group() {
    for (knows_format, group) in [(9, "shop"), (NEWEST, "")] {
        let mut cluster = with_group("");
        let mut spec = member_of_group("db", "");
        (spec["service"]["count"], spec["backup"]["group"]) = (json!(2), json!(""));
        cluster.send(json!({"put_job": {"spec": spec, "replaces": 1, "knows_format": knows_format}})).unwrap();
        let rows = cluster.0.view().1;
        let spec = cairn_state::job::spec(&rows, &cairn_state::job::find(&rows, "db").unwrap().unwrap()).unwrap();
        assert_eq!(spec.backup.unwrap().group, group);
    }
}

#[test]
fn the_new_volumes_of_a_group_go_to_one_worker() {
    for (group, homes) in [("shop", 1), ("", 2)] {
        let mut cluster = Cluster::new(NEWEST);
        for name in ["db", "web"] {
            cluster.put_unpinned(name, group);
        }
        cluster.wait(Duration::ZERO);
        assert_eq!(cluster.homes().len(), homes, "{group:?}");
    }
}

#[test]
fn the_volumes_of_a_group_are_moved_to_one_worker() {
    for (group, targets) in [("shop", 1), ("", 2)] {
        let mut cluster = Cluster::new(NEWEST);
        cluster
            .send(json!({"set_worker_status": {"worker": 3, "status": "WORKER_STATUS_DRAINING", "wish": true}}))
            .unwrap();
        for name in ["db", "web"] {
            cluster.put_unpinned(name, group);
        }
        cluster.wait(Duration::ZERO);
        assert_eq!(cluster.homes(), [2].into());
        cluster
            .send(json!({"set_worker_status": {"worker": 3, "status": "WORKER_STATUS_ONLINE", "wish": true}}))
            .unwrap();
        cluster.0.set_member(4, MemberRole::Worker);
        cluster.register_worker(4);

        for (id, volume) in (1..).zip(cairn_state::volume::all(&cluster.0.view().1).unwrap()) {
            let order = json!({"id": id, "verb": "VERB_MOVE"});
            cluster.send(json!({"order_volume": {"job": volume.owner(), "order": order}})).unwrap();
        }
        let volumes = cairn_state::volume::all(&cluster.0.view().1).unwrap();
        assert_eq!(BTreeSet::from_iter(volumes.iter().map(|it| it.orders[0].to)).len(), targets, "{group:?}");
    }
}
