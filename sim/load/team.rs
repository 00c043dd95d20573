//! Load: a team that submits tasks with a role into its namespace, with tokens that an operator creates and revokes.
//! Workers exchange join tokens for credentials. `oracle/teams` says what must be true.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::ids::{Address, TaskId};
use cairn_model::io::{Io, RngStream};
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::{
    CreateToken, EnvVar, Namespace, NamespaceGrant, NamespacePermission, Quota, Resources, SubmitWith, TaskOptions,
    TaskSpec,
};
use cairn_sdk::client::{Client, ClientError};
use futures_util::future::join_all;

use super::Load;
use super::tasks::{Heard, MARK, Submission, Submissions};
use super::users::add_role;
use crate::cluster::{CLIENT_TIMEOUT, Cluster};
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::teams::{self, QUOTA, TEAM};
use crate::run::{Run, Verdict};

/// The upper half of the marks of the team's tasks.
const SUBMITTER: u64 = 400;
/// The most tasks that a run submits.
const TASKS_MAX: u64 = 24;

#[derive(Default)]
pub(super) struct Team {
    /// The cluster may be too old or too broken for the namespace until it is healed.
    has_namespace: AtomicBool,
}

#[async_trait(?Send)]
impl Load for Team {
    /// Some workers start with a credential. The others get one when a fault revokes theirs, or never.
    async fn prepare(self: Arc<Self>, run: &Run) {
        let (plan, mut rng) = (&run.cluster.plan, run.rng("enrolled workers"));
        if plan.has_team && !plan.early && plan.old == 0 {
            let places = (plan.nodes..plan.nodes + plan.workers).filter(|_| rng.chance(800));
            join_all(places.map(|place| run.cluster.enrol(place))).await;
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_team {
            return;
        }
        let (io, node) = run.cluster.world.host().boot();
        let root = Client::new(run.cluster.plan.admit(io.clone()), &run.cluster.endpoints, CLIENT_TIMEOUT);
        let submissions = run.loads.get::<Submissions>().clone();
        let mut member = Member { io, root, cluster: run.cluster.clone(), submissions, rng: run.rng(TEAM), number: 0 };
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                if set_up(&member.root, TEAM, Some(Quota { instances: Some(QUOTA), ..Quota::default() })).await.is_ok()
                {
                    self.has_namespace.store(true, Ordering::Relaxed);
                    break;
                }
                member.pause(2_000).await;
            }
            while goes_on() {
                member.use_a_token().await;
                member.pause(3_000).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.has_namespace.load(Ordering::Relaxed) {
            return Ok(());
        }
        let ((root, node), watch) = (run.client(RECOVERY_MAX), run.cluster.watch.clone());
        let checked = async move {
            let audited = teams::check_audit(&root, &watch.violations).await;
            audited.map_err(|error| format!("the audit log cannot be read: {error}"))
        };
        run.ask(node.spawn(checked)).await
    }
}

/// Creates a namespace, and a role of the same name that deploys there. It may be repeated.
pub(super) async fn set_up(root: &Client, name: &str, quota: Option<Quota>) -> Result<(), ClientError> {
    let permissions = vec![NamespacePermission::Deploy.into()];
    let unless_done = |done: Result<(), ClientError>| match done {
        Err(ClientError::Rejected(Reject::Conflict(_) | Reject::Auth(AuthReject::RoleExists))) => Ok(()),
        done => done,
    };
    let create = Change::CreateNamespace(Namespace { quota, ..Namespace::new(name) });
    unless_done(root.change_access(create).await.map(drop))?;
    unless_done(root.change_auth(add_role(name)).await.map(drop))?;
    let grant = NamespaceGrant { namespace: name.into(), role: name.into(), permissions };
    root.change_access(Change::Grant(grant)).await.map(drop)
}

/// The team's client, and its operator.
struct Member {
    /// Without a token.
    io: Io,
    root: Client,
    cluster: Arc<Cluster>,
    submissions: Submissions,
    rng: RngStream,
    number: u64,
}

impl Member {
    async fn pause(&mut self, millis: u64) {
        let millis = self.rng.range(1, millis);
        self.root.pause(Duration::from_millis(millis)).await;
    }

    /// A client with a credential. Half of them know one member alone, which may be behind.
    fn holder(&mut self, credential: &str) -> Client {
        let all = &self.cluster.endpoints;
        let endpoints: Vec<Address> = if self.rng.chance(500) { vec![self.rng.pick(all).clone()] } else { all.clone() };
        let io = self.io.clone().with_tokens(credential.parse().expect("the cluster has made it"));
        Client::new(io, &endpoints, CLIENT_TIMEOUT).in_namespace(TEAM)
    }

    /// Creates a token, submits with it, tries the credential of an attempt, and revokes the token.
    async fn use_a_token(&mut self) {
        let create = CreateToken { role: TEAM.into(), ..CreateToken::default() };
        let Ok(created) = self.root.change_access(Change::CreateToken(create)).await else { return };
        let (team, watch) = (self.holder(&created.secret), self.cluster.watch.clone());
        teams::check_token(&team, true, &watch.violations).await;
        let count = self.rng.range(1, QUOTA + 3).min(TASKS_MAX - self.number);
        let specs: Vec<(u64, TaskSpec)> = (0..count).map(|_| self.draw()).collect();
        let heard = join_all(specs.into_iter().map(|(mark, spec)| self.submit(&team, mark, spec))).await;
        teams::check_quota(&self.root.in_namespace(TEAM), &watch.violations).await;
        if let Some(task) = heard.into_iter().flatten().next() {
            self.try_attempt(task).await;
        }
        if self.root.change_access(Change::RevokeToken(created.token.unwrap_or_default().id)).await.is_ok() {
            teams::check_token(&team, false, &watch.violations).await;
        }
    }

    fn draw(&mut self) -> (u64, TaskSpec) {
        self.number += 1;
        let mark = SUBMITTER << 32 | self.number;
        let spec = TaskSpec {
            command: ["sim".into(), self.rng.range(50, 4_000).to_string(), u64::from(self.rng.chance(300)).to_string()]
                .into(),
            env: vec![EnvVar { name: MARK.into(), value: mark.to_string() }],
            resources: Some(Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 }),
            retries: self.rng.range(0, 2) as u32,
            ..TaskSpec::default()
        };
        (mark, spec)
    }

    async fn submit(&self, team: &Client, mark: u64, spec: TaskSpec) -> Option<TaskId> {
        let options = Some(TaskOptions { role: TEAM.into(), ..TaskOptions::default() });
        let reply = team.submit_with(SubmitWith { spec: Some(spec.clone()), options, ..SubmitWith::default() }).await;
        let heard = match &reply {
            Ok(reply) => Heard::Taken(TaskId(reply.id)),
            Err(ClientError::Unknown(_)) => Heard::Unknown,
            Err(_) => Heard::NotDone,
        };
        self.cluster.world.trace.event(format_args!("the team submits {mark}: {reply:?}"));
        self.submissions.note(mark, Submission { spec, heard, stopped: false });
        reply.ok().map(|reply| TaskId(reply.id))
    }

    /// Uses the credential that a task's attempt has got, while it runs and afterwards.
    async fn try_attempt(&mut self, task: TaskId) {
        let (cluster, mut seen) = (self.cluster.clone(), None);
        for _ in 0..6 {
            self.pause(1_500).await;
            seen = seen.or_else(|| cluster.world.ledger.served().credential(task));
            let Some((token, credential)) = &seen else { continue };
            let holder = self.holder(credential);
            if teams::check_attempt(&self.root, &holder, (task, *token), &cluster.watch.violations).await {
                return;
            }
        }
    }
}
