//! Load: in some runs, the servers write scheduled backups to one repository. An operator maintains that in the middle of
//! its mishaps and of the plan's faults. Once the cluster is healed, the operator compares each server's problems with what
//! really restores, and follows their remedies. `oracle/repositories` judges the backups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::{MaintainBackups, MaintenanceMode, Member};
use cairn_node::backups::choice::Wanted;
use cairn_node::backups::repository::Listener;
use cairn_sdk::client::Client;
use cairn_worker::repository::Session;

use super::Load;
use super::volume_backups::MODES;
use crate::cluster::{self, CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT};
use crate::host::restic::SimRestic;
use crate::host::server_backups::ADDRESS;
use crate::host::storage::{Backup, Mishap};
use crate::host::timer::timeout;
use crate::oracle::jobs::Patience;
use crate::oracle::problems;
use crate::oracle::repositories::{REMEDY, Repositories};
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const REPOSITORY: &str = "backup_repository";
const COMMAND_MAX: Duration = Duration::from_secs(10);
const SETTLED_MAX: Duration = Duration::from_secs(900);
/// As for a volume, and each may have to wait for a backup.
const REMEDIES_MAX: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Verb {
    /// `restic init`, unless there is a repository.
    Init,
    Maintain,
    Accept,
    Trouble,
    Damage,
    EndTrouble,
}

const VERBS: &[Verb] = {
    use self::Verb::*;
    &[Init, Maintain, Maintain, Maintain, Maintain, Maintain, Accept, Trouble, Trouble, Damage, EndTrouble, EndTrouble]
};

pub(crate) struct ServerBackups;

fn is_active(run: &Run) -> bool {
    run.has(Extra::ServerBackups)
}

struct Operator {
    client: Client,
    cluster: Arc<Cluster>,
    rng: RngStream,
}

#[async_trait(?Send)]
impl Load for ServerBackups {
    fn configure(&self, run: &Run) {
        run.cluster.backs_up.store(is_active(run), Ordering::Relaxed);
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !is_active(run) {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let mut operator = Operator { client, cluster: run.cluster.clone(), rng: run.rng("backups of servers") };
        run.background.start(&node, move |goes_on| async move {
            let mut verb = Verb::Init;
            while goes_on() {
                let result = timeout(COMMAND_MAX, operator.perform(verb)).await;
                let result = result.map(|it| it.map_err(|error| error.to_string()));
                operator.cluster.world.trace.event(format_args!("servers' repository {verb:?}: {result:?}"));
                operator.client.pause(Duration::from_millis(operator.rng.range(1, 4_000))).await;
                verb = *operator.rng.pick(VERBS);
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_active(run) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let mut operator = Operator { client, cluster: run.cluster.clone(), rng: run.rng("audit of servers") };
        let settles = async move {
            operator.repositories().storage(|storage| storage.place(ADDRESS).repair());
            operator.init();
            operator.audit().await.map_err(|why| format!("the servers' backups do not recover: {why}"))
        };
        run.ask(node.spawn(settles)).await?;
        // The rest of the run would only repeat this.
        run.cluster.backs_up.store(false, Ordering::Relaxed);
        run.cluster.members.iter().for_each(|member| member.backups.lock().unwrap().clear());
        Ok(())
    }
}

fn is_of(member: &Member, host: &str) -> bool {
    host.ends_with(&format!("-{}", member.id))
}

impl Operator {
    fn repositories(&self) -> Repositories<'_> {
        self.cluster.world.ledger.repositories()
    }

    fn init(&self) {
        self.repositories().storage(|storage| {
            let id = storage.next_id();
            storage.place(ADDRESS).files.config.get_or_insert(id);
        });
    }

    fn befall(&mut self, mishaps: &[Mishap]) {
        let mishap = *self.rng.pick(mishaps);
        self.cluster.world.trace.event(format_args!("servers' repository: {mishap:?}"));
        self.cluster.world.ledger.repositories().storage(|storage| storage.befall(ADDRESS, mishap, &mut self.rng));
    }

    fn servers(&self) -> Vec<Member> {
        let row = |it: &Arc<cluster::Member>| {
            Some(Member { id: it.id()?.0, address: it.address().to_string(), ..Member::default() })
        };
        self.cluster.staying().filter_map(row).collect()
    }

    async fn perform(&mut self, verb: Verb) -> Result<(), BoxError> {
        match verb {
            Verb::Init => self.init(),
            Verb::Maintain | Verb::Accept => {
                let request = MaintainBackups {
                    mode: (*self.rng.pick(MODES)).into(),
                    accepts_repository: matches!(verb, Verb::Accept) && self.rng.chance(300),
                    forgets_missing: self.rng.chance(150),
                    id: 0,
                };
                let servers = self.servers();
                if servers.is_empty() {
                    return Err("no server has joined yet".into());
                }
                let member = self.rng.pick(&servers);
                self.maintain(member, request).await?;
            }
            Verb::Trouble => self.befall(Mishap::TROUBLE),
            Verb::Damage => self.befall(Mishap::DAMAGE),
            Verb::EndTrouble => self.repositories().storage(|storage| storage.place(ADDRESS).repair()),
        }
        Ok(())
    }

    /// Waits for the end of a maintenance, whatever its result.
    async fn maintain(&mut self, member: &Member, request: MaintainBackups) -> Result<(), BoxError> {
        let request = MaintainBackups { id: self.rng.bits().max(1), ..request };
        let newest = self.repositories().storage(|it| it.place(ADDRESS).files.backups.keys().max().copied());
        self.cluster
            .world
            .trace
            .event(format_args!("member {} is to maintain after backup {newest:x?}: {request:?}", member.id));
        let gives_up = request.forgets_missing || request.mode() == MaintenanceMode::DeleteDamaged;
        if request.accepts_repository {
            self.repositories().note_accepted(ADDRESS);
        } else if gives_up {
            self.repositories().begin_pardon(ADDRESS);
        }
        let patience = Patience::begin(SETTLED_MAX / 3);
        loop {
            let schedule = self.client.maintain_backups(member, request).await?.ok_or("it has no repository")?;
            if schedule.finished == request.id {
                self.repositories().storage(|storage| storage.unlock_if_asked(ADDRESS, &schedule.finished_error));
                break;
            }
            patience.pause(&format!("the maintenance of member {} does not end: {schedule:?}", member.id)).await?;
        }
        if gives_up || request.accepts_repository {
            self.repositories().end_pardon(ADDRESS, false);
        }
        Ok(())
    }

    async fn maintain_in(&mut self, member: &Member, mode: MaintenanceMode) -> Result<(), BoxError> {
        self.maintain(member, MaintainBackups { mode: mode.into(), ..MaintainBackups::default() }).await
    }

    /// The texts of a server's problems of one kind.
    async fn problems(&self, member: &Member, kind: &str) -> Result<Vec<String>, BoxError> {
        let mut problems = problems::of_all_servers(&self.client, &self.cluster).await?;
        problems.retain(|it| it.name == member.id.to_string());
        Ok(problems.into_iter().filter(|it| it.kind == kind).map(|it| it.text).collect())
    }

    /// Whether a server's disk has kept all that the server wrote to it.
    fn remembers(&self, member: &Member) -> bool {
        let host = self.cluster.members.iter().find(|it| it.id().is_some_and(|id| id.0 == member.id));
        host.is_some_and(|it| !it.rotten.load(Ordering::Relaxed) && !self.repositories().is_forgetful(it.host.id))
    }

    async fn audit(&mut self) -> Result<(), BoxError> {
        let servers = self.servers();
        // A server refuses this until it has finished an earlier command.
        let patience = Patience::begin(SETTLED_MAX);
        for member in &servers {
            while let Err(why) = self.maintain_in(member, MaintenanceMode::Routine).await.map_err(|it| it.to_string()) {
                patience.pause(&why).await?;
            }
        }
        self.repositories().end_pardon(ADDRESS, true);
        // No check can see the damage of a pack that a running backup has yet to index, so those are spared here.
        let mut unindexed = self.repositories().storage(|storage| storage.place(ADDRESS).files.unindexed_packs());
        self.befall(Mishap::DAMAGE);
        self.repositories().storage(|storage| storage.place(ADDRESS).files.packs.append(&mut unindexed));
        self.check_download().await?;
        for member in &servers {
            let began = self.repositories().now();
            self.maintain_in(member, MaintenanceMode::ReadAll).await?;
            let (problems, remembers) = (self.problems(member, REPOSITORY).await?, self.remembers(member));
            self.repositories().compare(ADDRESS, began, &|host| remembers && is_of(member, host), &problems);
        }
        sometimes!("the servers' repository was audited after its mishaps");

        for member in &servers {
            self.follow_remedies(member).await?;
        }
        for member in &servers {
            let newest = self.await_backup(member).await?.snapshot.short_id();
            if !self.repositories().restores(ADDRESS, &newest) {
                self.cluster.world.ledger.violations.add(REMEDY, format!("the next backup, {newest}, is not whole"));
            }
        }
        Ok(())
    }

    async fn follow_remedies(&mut self, member: &Member) -> Result<(), BoxError> {
        let mut texts = Vec::new();
        while let Some(text) = self.problems(member, REPOSITORY).await?.pop() {
            if texts.len() == REMEDIES_MAX {
                self.cluster.world.ledger.violations.add(REMEDY, format!("member {} has had {texts:?}", member.id));
                break;
            }
            self.repositories().storage(|storage| storage.follow_by_hand(ADDRESS, &text));
            let mode = if text.contains("--delete-damaged") {
                MaintenanceMode::DeleteDamaged
            } else if text.contains("--repair") {
                MaintenanceMode::Repair
            } else {
                MaintenanceMode::Routine
            };
            let (accepts_repository, forgets_missing) =
                (text.contains("--new-repository"), text.contains("--forget-missing"));
            if forgets_missing && !accepts_repository {
                self.await_backup(member).await?;
            }
            self.maintain(member, MaintainBackups { id: 0, mode: mode.into(), accepts_repository, forgets_missing })
                .await?;
            texts.push(text);
        }
        Ok(())
    }

    /// Waits for a server's next backup that begins from now on.
    async fn await_backup(&self, member: &Member) -> Result<Backup, BoxError> {
        let now = self.repositories().storage(|storage| storage.now());
        let is_next = |backup: &&Backup| is_of(member, &backup.snapshot.host) && backup.captured >= now;
        let patience = Patience::begin(SETTLED_MAX / 3);
        loop {
            let next =
                self.repositories().storage(|it| it.place(ADDRESS).files.backups.values().rfind(is_next).cloned());
            if let Some(backup) = next {
                return Ok(backup);
            }
            // A dead lock that this server cannot remove is named by its failed backup.
            let stale = self.problems(member, "backup_stale").await?.pop().unwrap_or_default();
            self.repositories().storage(|storage| storage.unlock_if_asked(ADDRESS, &stale));
            patience.pause(&format!("member {} writes no backup: {stale}", member.id)).await?;
        }
    }

    /// `cairn snapshot download --at`, with the time of each lost backup whose member has an earlier and a later one.
    async fn check_download(&mut self) -> Result<(), BoxError> {
        let ledger = &self.cluster.world.ledger;
        let listener = Listener { say: Arc::new(|_| {}), publish: Box::new(|_| {}) };
        let rng = self.cluster.world.rng.stream("restic of a download");
        let restic = SimRestic::new(ledger.clone(), ADDRESS.into(), 0, "operator".into(), rng).with_listener(listener);
        let listing = Session::new(&restic).list().await?;
        let is_listed = |backup: &Backup| listing.snapshots.contains(&backup.snapshot);

        for member in self.servers().iter().filter(|member| self.remembers(member)) {
            let Some(host) = listing.snapshots.iter().map(|it| &it.host).find(|host| is_of(member, host)) else {
                continue;
            };
            let mut stored = self.repositories().backups_of(host);
            stored.retain(|backup| !backup.snapshot.tag("name").ends_with("incomplete"));
            let (Some(first), Some(last)) = (stored.iter().position(is_listed), stored.iter().rposition(is_listed))
            else {
                continue;
            };
            for lost in stored[first..last].iter().filter(|backup| !is_listed(backup) && backup.key == stored[last].key)
            {
                let id = lost.snapshot.short_id();
                if !self.repositories().is_promised(&id) {
                    continue;
                }
                let wanted = Wanted { until_ms: Some(lost.snapshot.at_ms), ..Wanted::default() };
                let Ok(chosen) = wanted.choose(&listing, |at_ms| at_ms.to_string()) else { continue };
                if chosen.snapshot.at_ms < lost.captured.0 && chosen.warnings.is_empty() {
                    ledger
                        .violations
                        .add("a restore takes no older backup in silence", format!("{id} of {host} is gone"));
                }
            }
        }
        Ok(())
    }
}
