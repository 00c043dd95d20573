//! `cairn cluster status`.

use std::collections::BTreeMap;

use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::problems::Problem;
use cairn_model::problems::members::{examine, is_from};
use cairn_model::proto::v1::{Member, MemberRole, MemberStatus, StatusReply};
use cairn_model::rules::format;
use cairn_model::rules::member::is_server;
use cairn_sdk::client::Client;
use serde::Serialize;

use super::problems::{ProblemView, check, verdict};
use crate::units::bytes_text;
use crate::{Failure, Output, output};

/// The problems above the table of members.
const SHOWN_MAX: usize = 10;

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    cluster: ClusterView<'a>,
    /// `None` if the member has given no list of problems.
    problems: Option<Vec<ProblemView<'a>>>,
}

pub(super) async fn run(client: &Client, checks: bool, output: Output) -> Result<i32, Failure> {
    // This also passes over endpoints that are silent.
    let status = client.status_of_majority().await?;
    if checks {
        return Ok(check(&client.overview(false).await?, output));
    }
    let has_list = !status.members.is_empty() && !["0.1.", "0.2."].iter().any(|old| status.version.starts_with(old));
    let overview =
        async { if has_list && output != Output::Simple { Some(client.overview(false).await) } else { None } };
    let ((each, own), overview) = futures_util::future::join(probe(client, &status), overview).await;
    let overview = overview.and_then(|it| it.inspect_err(|why| tell!("warning: no list of problems: {why}")).ok());
    if output == Output::Json {
        let problems = overview.as_ref().map(|it| it.problems.iter().map(ProblemView::new).collect());
        output::json(&StatusView { cluster: ClusterView::new(&status, &each, &own), problems });
        return Ok(0);
    }
    let overview = overview.unwrap_or_default();
    // This machine may fail to reach a node that the member reaches, and it also asks the worker-only nodes. If the member
    // knows of a problem too, it knows more of it.
    let shown = || overview.problems.iter().take(SHOWN_MAX);
    let is_listed = |own: &&Problem| shown().any(|it| own.kind.name() == it.kind && own.name == it.name);
    let mut lines = Vec::from_iter(own.iter().filter(|own| !is_listed(own)).map(|own| own.text.clone()));
    lines.extend(shown().map(|it| it.text.clone()));
    if overview.problems.len() > SHOWN_MAX {
        lines.push(format!("{} See: cairn cluster status --check", verdict(&overview)));
    }
    status_table(output, &status, &each, &lines);
    Ok(0)
}

/// Asks each node for its own status from this machine, and derives the problems that the answers show.
pub(super) async fn probe(client: &Client, status: &StatusReply) -> (Each, Vec<Problem>) {
    let rows = status.members.iter().filter_map(|row| row.member.clone());
    let live: Vec<_> = rows.filter(|member| member.role() != MemberRole::Removed).collect();
    let answers = client.ask_addresses(&live).await;
    let statuses = answers.iter().map(|(id, answer)| (*id, answer.as_ref().map(|(_, own)| own)));
    let problems = examine(status, &statuses.collect());
    let each = answers.into_iter().map(|(id, answer)| (id, answer.ok().filter(|(_, own)| is_from(id, status, own))));
    (each.collect(), problems)
}

fn texts(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(|problem| problem.text.clone()).collect()
}

fn role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Removed => "removed",
        MemberRole::Worker => "worker",
        MemberRole::Expected => "expected",
        MemberRole::Unspecified => "unknown",
    }
}

/// For each member: whether it is serving, and its own status; `None` if it did not answer.
pub(super) type Each = BTreeMap<NodeId, Option<(bool, StatusReply)>>;

fn health_name(member: &Member, is_revoked: bool, answer: Option<&(bool, StatusReply)>) -> &'static str {
    match answer {
        _ if matches!(member.role(), MemberRole::Removed | MemberRole::Expected) => "-",
        _ if is_revoked => "revoked",
        Some((true, _)) => "serving",
        Some((false, _)) => "not serving",
        None => "no answer",
    }
}

/// The status of a cluster, as `cluster status` prints it and `debug bundle` stores it.
#[derive(Serialize)]
pub(super) struct ClusterView<'a> {
    cluster_id: String,
    answered_by: u64,
    role: &'a str,
    leader: Option<u64>,
    term: u64,
    commit_index: u64,
    applied_index: u64,
    joint: bool,
    executors: Vec<ExecutorView<'a>>,
    keys_bytes: u64,
    keys_quota: Option<u64>,
    first_index: u64,
    last_index: u64,
    cluster_time_ms: u64,
    digest: String,
    version: &'a str,
    format: u32,
    newest_format: Option<u32>,
    alarms: u64,
    troubles: Vec<String>,
    members: Vec<MemberView<'a>>,
}

#[derive(Serialize)]
struct ExecutorView<'a> {
    name: &'a str,
    version: u32,
    rows: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct MemberView<'a> {
    id: u64,
    address: &'a str,
    role: &'static str,
    standby: bool,
    leader: bool,
    matched_index: Option<u64>,
    newest_format: Option<u32>,
    health: &'static str,
    short_of_space: Option<u64>,
    applied_index: Option<u64>,
    version: Option<&'a str>,
}

impl<'a> ClusterView<'a> {
    pub(super) fn new(status: &'a StatusReply, each: &'a Each, problems: &[Problem]) -> Self {
        let members = status.members.iter().filter_map(|row| {
            let member = row.member.as_ref()?;
            let answer = each.get(&NodeId(member.id)).and_then(Option::as_ref);
            let own = answer.map(|(_, own)| own);
            Some(MemberView {
                id: member.id,
                address: &member.address,
                role: role_name(member.role()),
                standby: member.standby,
                leader: member.id == status.leader,
                matched_index: row.matched_index,
                newest_format: own.and_then(newest_format),
                health: health_name(member, row.is_revoked, answer),
                short_of_space: own.and_then(|own| own.short_of_space),
                applied_index: if is_server(member) { own.map(|own| own.applied_index) } else { None },
                version: own.map(|own| &*own.version),
            })
        });
        let executors = status.executors.iter();
        let executors =
            executors.map(|it| ExecutorView { name: &it.name, version: it.version, rows: it.rows, bytes: it.bytes });
        Self {
            cluster_id: ClusterId(status.cluster_id).hex(),
            answered_by: status.id,
            role: &status.role,
            leader: (status.leader != 0).then_some(status.leader),
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            joint: status.joint,
            executors: executors.collect(),
            keys_bytes: status.keys_bytes,
            keys_quota: keys_quota(status),
            first_index: status.first_index,
            last_index: status.last_index,
            cluster_time_ms: status.cluster_time_ms,
            digest: format!("{:016x}", status.digest),
            version: &status.version,
            format: status.format.max(format::FIRST),
            newest_format: newest_format(status),
            alarms: status.alarms_no_space + status.alarms_corrupt,
            troubles: texts(problems),
            members: members.collect(),
        }
    }
}

/// The newest format that a member supports. Worker-only nodes, and versions that know only the first format, report
/// none.
fn newest_format(status: &StatusReply) -> Option<u32> {
    Some(status.newest_format).filter(|format| *format > 0)
}

/// Prints the cluster's status as text; with `-o simple`, only the members' rows.
fn status_table(output: Output, status: &StatusReply, each: &Each, troubles: &[String]) {
    if output == Output::Table {
        print_cluster(status);
        for it in &status.executors {
            say!("executor {}: version {}, {} rows, {} bytes\n", it.name, it.version, it.rows, it.bytes);
        }
        for trouble in troubles {
            say!("{trouble}\n");
        }
    }
    let row = |row: &MemberStatus| {
        let member = row.member.as_ref()?;
        let answer = each.get(&NodeId(member.id)).and_then(Option::as_ref);
        let own = |what: fn(&StatusReply) -> String| answer.map_or("-".into(), |(_, own)| what(own));
        // A worker that keeps no state has no log.
        let log = |what: fn(&StatusReply) -> String| if is_server(member) { own(what) } else { "-".into() };
        Some(vec![
            member.id.to_string(),
            member.address.clone(),
            if member.standby && member.role() != MemberRole::Removed {
                format!("{}, stands by", role_name(member.role()))
            } else {
                role_name(member.role()).into()
            },
            if member.id == status.leader { "yes".into() } else { String::new() },
            match answer {
                Some((true, own)) if own.short_of_space.is_some() && output == Output::Table => "short of space".into(),
                answer => health_name(member, row.is_revoked, answer).to_owned(),
            },
            log(|own| own.last_index.to_string()),
            log(|own| own.applied_index.to_string()),
            own(|own| own.version.clone()),
        ])
    };
    // The table hides removed members. Other formats keep them, because scripts may rely on them.
    let is_shown = |row: &&MemberStatus| {
        output != Output::Table || row.member.as_ref().is_none_or(|member| member.role() != MemberRole::Removed)
    };
    let rows: Vec<_> = status.members.iter().filter(is_shown).filter_map(row).collect();
    output::table(output, &["ID", "ADDRESS", "ROLE", "LEADER", "HEALTH", "LOG", "APPLIED", "VERSION"], &rows);
}

fn print_cluster(status: &StatusReply) {
    let leader = if status.leader == 0 { "none known".into() } else { format!("member {}", status.leader) };
    // A version that knows only the first format reports 0.
    let (term, format) = (status.term, status.format.max(format::FIRST));
    say!("cluster {}  leader {leader}  term {term}  format {format}", ClusterId(status.cluster_id).hex());
    say!(
        "answered by member {} ({})  committed {}  applied {}  log {}..={}",
        status.id,
        status.role,
        status.commit_index,
        status.applied_index,
        status.first_index,
        status.last_index
    );
    say!("{}\n", keys(status));
    if status.joint {
        say!("a change of members is under way: majorities of the members before and after it are needed");
    }
}

/// The quota for keys in bytes; `None` if there is no limit.
pub(super) fn keys_quota(status: &StatusReply) -> Option<u64> {
    (status.keys_quota < u64::MAX).then_some(status.keys_quota)
}

/// Describes the size of the keys and their quota.
pub(super) fn keys(status: &StatusReply) -> String {
    let most = match status.keys_quota {
        u64::MAX => "no bound".into(),
        quota => format!("at most {}", bytes_text(quota)),
    };
    let unit = if status.keys_bytes < 1_024 { " bytes" } else { "" };
    format!("keys and their history take {}{unit} ({most})", bytes_text(status.keys_bytes))
}
