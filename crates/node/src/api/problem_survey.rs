//! Gathers the list of [problems](cairn_control::problems): asks the other members and the actor nodes, and reads the state.
//!
//! Surveys run one at a time, and with root's permissions. Their callers share them, and each gets the part that it may
//! view. They need no quorum.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_control::problems::history::Sightings;
use cairn_control::problems::{Findings, applications};
use cairn_model::ids::NodeId;
use cairn_model::io::{TaskHandle, as_member};
use cairn_model::limits::PROBLEMS_MAX;
use cairn_model::problems::members::{explained, is_from};
use cairn_model::problems::{Kind, Part, Problem, Scope, Subject, members};
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::operator_client::OperatorClient;
use cairn_model::proto::v1::{Member, MemberReport, OverviewReply, ReportRequest, StatusRequest, Tally};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::member::is_server;
use cairn_model::rules::namespace;
use cairn_model::time::Monotonic;
use cairn_server::freshness::Freshness;
use cairn_server::{Caller, Server, internal};
use cairn_state::calendar;
use futures_util::future::{join_all, join3};
use tokio::sync::watch;
use tonic::{Code, Status};

use super::ClusterService;
use super::grpc::actors::ActorsService;

/// How long another member may take with its report, and a quorum with its confirmation.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a scrape waits. During an outage a survey may take longer than the scraper's timeout.
const SCRAPE_PATIENCE: Duration = Duration::from_millis(300);
/// Polls share a survey for this long, or for ten times its scan of the state.
const SHARED_MIN: Duration = Duration::from_millis(500);
/// The texts in `OverviewReply.troubles`.
const TROUBLES_MAX: usize = 20;

type Outcome = Result<Arc<Survey>, Status>;

pub(crate) struct Surveyor {
    server: Arc<Server>,
    actors: ActorsService,
    /// The last survey that has ended, with its start.
    latest: watch::Sender<Option<(Monotonic, Outcome)>>,
    sightings: Arc<Mutex<Sightings>>,
    /// The last one that was started.
    started: Mutex<Option<(Monotonic, TaskHandle)>>,
}

pub(crate) struct Survey {
    /// This member's report comes first.
    reports: Vec<MemberReport>,
    pub(crate) findings: Findings,
    /// A quorum has confirmed that this member's state was current.
    pub(crate) is_confirmed: bool,
    /// How long it has read the state.
    pub(crate) scanned: Duration,
    shared_until: Monotonic,
}

impl Surveyor {
    pub(super) fn new(server: Arc<Server>, actors: ActorsService) -> Arc<Self> {
        Arc::new(Self {
            server,
            actors,
            latest: watch::Sender::new(None),
            sightings: Arc::default(),
            started: Mutex::default(),
        })
    }

    /// A survey that has started after this call. With a quorum, it reflects all acknowledged commands.
    pub(crate) async fn fresh(&self) -> Outcome {
        let asked = self.server.io.clock.now();
        let mut latest = self.latest.subscribe();
        loop {
            let ended = latest.borrow_and_update().clone();
            match ended {
                Some((began, outcome)) if began >= asked => return outcome,
                ended => self.start_after(ended.map(|(began, _)| began)),
            }
            let _ = latest.changed().await;
        }
    }

    /// The last survey while it is shared, or else the next one to end.
    pub(super) async fn recent(&self) -> Outcome {
        let mut latest = self.latest.subscribe();
        let ended = latest.borrow_and_update().clone();
        match ended {
            Some((_, Ok(survey))) if self.server.io.clock.now() < survey.shared_until => return Ok(survey),
            ended => self.start_after(ended.map(|(began, _)| began)),
        }
        let _ = latest.changed().await;
        latest.borrow().clone().expect("a survey has ended").1
    }

    /// A recent survey if that comes soon, or else the last one.
    pub(super) async fn for_scrape(&self) -> Option<Arc<Survey>> {
        let _ = self.server.io.clock.timeout(SCRAPE_PATIENCE, self.recent()).await;
        self.latest.borrow().clone()?.1.ok()
    }

    /// Starts a survey, unless one was started after the one that has `ended`. It goes on if its caller leaves.
    fn start_after(&self, ended: Option<Monotonic>) {
        let mut started = self.started.lock().expect("no code panics while it holds the survey");
        if started.as_ref().map(|(began, _)| *began) == ended {
            let began = self.server.io.clock.now();
            let (server, actors, latest) = (self.server.clone(), self.actors.clone(), self.latest.clone());
            let sightings = self.sightings.clone();
            let task = async move {
                let outcome = survey(&server, &actors, sightings).await.map(Arc::new);
                latest.send_replace(Some((began, outcome)));
            };
            *started = Some((began, self.server.io.spawn.spawn("survey", Box::pin(task))));
        }
    }
}

impl Survey {
    pub(super) fn seen_with(&self, rights: Rights<'_>) -> OverviewReply {
        let mut reports = self.reports.clone();
        for status in reports.iter_mut().flat_map(|report| &mut report.status).filter(|_| rights.all().is_err()) {
            status.digest = 0;
            status.members.iter_mut().flat_map(|row| &mut row.member).for_each(|member| member.uuid.clear());
        }
        let Findings { problems, counts } = &self.findings;
        let visible: Vec<&Problem> = problems.iter().filter(|problem| problem.scope.is_visible(rights)).collect();
        let tally = |subject: &Subject| {
            let counts = counts.iter().filter(|((of, scope), _)| of == subject && scope.is_visible(rights));
            Tally {
                subject: subject.name().into(),
                count: counts.map(|(_, count)| count).sum(),
                problems: visible.iter().filter(|problem| problem.subject == *subject).count() as u64,
            }
        };
        let of_nodes = visible.iter().filter(|problem| matches!(problem.subject, Subject::Member | Subject::Worker));
        let ids = BTreeSet::from_iter(visible.iter().map(|problem| problem.id()));
        let message = |problem: &&Problem| {
            let mut message = problem.message();
            // Its cause may be in a namespace that the caller may not view.
            if !ids.contains(&message.caused_by) {
                message.caused_by.clear();
            }
            message.deploy.take_if(|deploy| !Scope::Namespace(namespace::of(&deploy.job).into()).is_visible(rights));
            message
        };
        OverviewReply {
            reports,
            troubles: of_nodes.take(TROUBLES_MAX).map(|problem| problem.text.clone()).collect(),
            problems: visible.iter().take(PROBLEMS_MAX).map(message).collect(),
            tallies: Subject::ALL.iter().map(tally).collect(),
            viewer: None,
            callers: Vec::new(),
        }
    }
}

async fn survey(
    server: &Arc<Server>,
    actors: &ActorsService,
    sightings: Arc<Mutex<Sightings>>,
) -> Result<Survey, Status> {
    let clock = &server.io.clock;
    let confirmation = server.read_barrier(clock.now() + PATIENCE);
    let (confirmed, members, nodes) = join3(confirmation, ask_members(server), actors.all_reports()).await;
    let ((reports, mut problems), nodes) = (members?, nodes?);
    let (id, is_confirmed) = (server.identity.id, confirmed.is_ok());
    if !is_confirmed && !members::explains_delay(&problems, id.0) {
        let cause = format!("No quorum has confirmed within a second that member {id} is up to date.");
        problems.push(Problem::new(Kind::MemberBehind, Subject::Member, id, cause).needing([Part::Quorum]));
    }
    let (began, now, wall) = (clock.now(), server.raft.cluster_time(), clock.wall());
    let reader = server.reader.clone();
    let scan = move |_| {
        let (head, rows) = reader.view()?;
        let mut findings = Findings::of_state(&head, &rows, now)?;
        findings.add_members(&rows, problems)?;
        nodes.iter().for_each(|node| applications::examine(node, &mut findings));
        findings.rank();
        // The calendar stands still without a leader.
        let today = if is_confirmed { calendar::at(&head, now).unwrap_or(wall) } else { wall };
        let mut sightings = sightings.lock().expect("no code panics while it holds the sightings");
        sightings.date(&head, &rows, today, &mut findings.problems).map(|()| findings)
    };
    let findings = server.readers.run(scan).await?.map_err(internal)?;
    let scanned = clock.now().since(began);
    Ok(Survey { reports, findings, is_confirmed, scanned, shared_until: clock.now() + SHARED_MIN.max(scanned * 10) })
}

async fn ask_members(server: &Arc<Server>) -> Result<(Vec<MemberReport>, Vec<Problem>), Status> {
    let own = own_report(server, &Caller::root())?;
    let status = own.status.clone().unwrap_or_default();
    let mut asked = Vec::new();
    for member in status.members.iter().flat_map(|row| &row.member).filter(|it| is_server(it) && it.id != status.id) {
        let answer = server.io.clock.timeout(PATIENCE, report_of(server, member));
        asked.push(async move { (NodeId(member.id), explained(answer.await)) });
    }
    let mut answers = vec![(NodeId(status.id), Ok(own))];
    answers.extend(join_all(asked).await);
    let statuses = answers
        .iter()
        .filter_map(|(id, answer)| Some((*id, answer.as_ref().map(|report| report.status.as_ref()).transpose()?)));
    let mut problems = members::examine(&status, &statuses.collect());
    let is_own = |id, report: &MemberReport| report.status.as_ref().is_some_and(|own| is_from(id, &status, own));
    let reports: Vec<_> =
        answers.into_iter().filter_map(|(id, answer)| answer.ok().filter(|report| is_own(id, report))).collect();
    problems.extend(members::warnings(&reports.iter().flat_map(|report| &report.status).collect::<Vec<_>>()));
    problems.extend(members::stale(&reports, &problems));
    problems.extend(members::overload(&reports));
    Ok((reports, problems))
}

pub(super) fn own_report(server: &Arc<Server>, caller: &Caller) -> Result<MemberReport, Status> {
    let metrics = &server.metrics;
    Ok(MemberReport {
        status: Some(ClusterService(server.clone()).status_now(caller)?),
        disk_free_bytes: metrics.free_bytes.get().cast_unsigned(),
        samples: metrics.history.samples(),
        leader_changes: metrics.history.leader_changes(),
        is_stale: server.freshness() == Freshness::Stale,
        is_overloaded: server.admission.is_overloaded(server.io.clock.now()),
    })
}

async fn report_of(server: &Server, member: &Member) -> Result<MemberReport, Status> {
    let address = member.address.parse().map_err(|_| Status::internal("the member's address is invalid"))?;
    let channel = server.channel(&address);
    match OperatorClient::new(channel.clone()).report(ReportRequest { is_whole: true }).await {
        // An older version has no `Report` call; fall back to `Status`.
        Err(status) if status.code() == Code::Unimplemented => {
            let status = ClusterClient::new(channel).status(as_member(StatusRequest::default())).await?.into_inner();
            Ok(MemberReport { status: Some(status), ..MemberReport::default() })
        }
        report => Ok(report?.into_inner()),
    }
}
