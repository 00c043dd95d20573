//! The problems that the members' statuses show.

use std::collections::{BTreeMap, BTreeSet};

use super::{Impact, Kind, Part, Problem, RECOVERY, RUNBOOKS, Subject};
use crate::error_text::STATE_DAMAGED;
use crate::ids::{ClusterId, NodeId};
use crate::io::{ChannelError, Elapsed};
use crate::limits::{CERTIFICATE_WARNING, CLOCK_SKEW_MAX, TROUBLE_BYTES_MAX};
use crate::proto::v1::{MemberReport, MemberRole, NodeWarnings, StatusReply};
use crate::rules::member::is_server;
use crate::rules::task::cut;

/// Whether `answer` comes from member `id` of the cluster in `status`. Another node may have taken its address.
pub fn is_from(id: NodeId, status: &StatusReply, answer: &StatusReply) -> bool {
    (answer.cluster_id, answer.id) == (status.cluster_id, id.0)
}

/// A member's answer, or why there is none.
pub fn explained<T>(answer: Result<Result<T, tonic::Status>, Elapsed>) -> Result<T, String> {
    answer.map_err(|_| "timed out".to_owned())?.map_err(|status| ChannelError::explain(&status))
}

/// The most unreachable members to list; a cluster may have a thousand workers.
const SILENT_MAX: usize = 5;
const BEHIND_ENTRIES: u64 = 5_000;
/// A server stays a suspect for some seconds after it has caught up.
const SUSPECT_BEHIND_ENTRIES: u64 = 10;

/// What is about to fail on a node, if anything is. The arguments are those of its status.
pub fn node_warnings(certificate_seconds: Option<i64>, certificate: &str, log_error: &str) -> Option<NodeWarnings> {
    let soon = certificate_seconds.filter(|seconds| *seconds < CERTIFICATE_WARNING.as_secs().cast_signed());
    (soon.is_some() || !log_error.is_empty()).then(|| NodeWarnings {
        certificate_hours: soon.map(|seconds| seconds.div_euclid(3_600)),
        expiring_certificate: cut(certificate, TROUBLE_BYTES_MAX).into(),
        log_shipping_error: cut(log_error, TROUBLE_BYTES_MAX).into(),
    })
}

/// Words a node's warnings.
pub fn of_node(id: NodeId, warnings: &NodeWarnings) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(hours) = warnings.certificate_hours {
        let when = if hours < 0 { "has expired".into() } else { format!("expires in {hours} hours") };
        let (cause, remedy) = match &*warnings.expiring_certificate {
            "" => (
                format!("The certificate of member {id} {when}."),
                format!("Replace its files: the member reloads them. See {RUNBOOKS}#renew-a-certificate"),
            ),
            other => {
                (format!("Member {id} relies on {other}, which {when}."), format!("See {RUNBOOKS}#replace-the-ca"))
            }
        };
        problems.push(Problem::new(Kind::CertificateExpires, Subject::Member, id, cause).with_remedy(remedy));
    }
    if !warnings.log_shipping_error.is_empty() {
        let cause = format!(
            "The collector takes no output from member {id}: {}. Lines wait on its disk until their limits drop them.",
            warnings.log_shipping_error
        );
        let problem = Problem::new(Kind::LogsUnshipped, Subject::Worker, id, cause);
        problems.push(problem.with_remedy("Check --otlp-logs and the collector."));
    }
    problems
}

/// Lists the problems shown by one member's `status` and by `answers`, the result of probing each member's address.
pub fn examine(status: &StatusReply, answers: &BTreeMap<NodeId, Result<&StatusReply, &String>>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let members = status.members.iter().filter_map(|row| row.member.as_ref());
    let voters: Vec<_> =
        members.clone().filter(|member| member.role() == MemberRole::Voter).map(|member| NodeId(member.id)).collect();
    let is_up = |id: &&NodeId| matches!(answers.get(id), Some(Ok(answer)) if is_from(**id, status, answer));
    if status.leader == 0 && !voters.is_empty() {
        let needed = voters.len() / 2 + 1;
        let up = voters.iter().filter(is_up).count();
        let has_damage = answers.values().any(|answer| answer.is_err_and(|why| why.contains(STATE_DAMAGED)));
        let own = || answers.values().flatten();
        let other_leader = own().find(|own| own.cluster_id == status.cluster_id && own.leader == own.id);
        let advice = match up >= needed {
            _ if let Some(StatusReply { id, .. }) = other_leader => format!(
                "Member {id} says that it leads, so member {} may only be cut off from it. Check their network.",
                status.id
            ),
            true if own().any(|own| !own.disk_damage.is_empty()) => format!(
                "If this lasts, damaged disks may have lost writes. Keep all their files, and salvage the servers: \
                 {RUNBOOKS}#salvage"
            ),
            // A damaged member may have the only copy of the last writes.
            false if has_damage => format!(
                "Start any that are down. If this lasts, no intact member has all writes, so salvage the servers: \
                 {RUNBOOKS}#salvage"
            ),
            true => "An election takes a few seconds. If this lasts, check their logs, their disks and the network between them.".into(),
            false => format!(
                "Ask the others too, because member {} may only be cut off from them. Start those that are down. If a \
                 majority is lost for good, save what is left (cairn snapshot save --serializable --with-blobs last.backup), \
                 and restore it: \
                 {RUNBOOKS}#lost-quorum",
                status.id
            ),
        };
        let cause = format!("No leader: {needed} of {} voters are needed, and {up} answer.", voters.len());
        problems
            .push(Problem::new(Kind::NoLeader, Subject::Member, "", cause).with_remedy(advice).breaking(Part::Quorum));
    }
    let joined = members.filter(|member| member.role() != MemberRole::Expected);
    for (member, why) in
        joined.filter_map(|member| Some((member, answers.get(&NodeId(member.id))?.err()?))).take(SILENT_MAX)
    {
        let (id, address) = (member.id, &member.address);
        if why.contains(STATE_DAMAGED) {
            let cause = format!(
                "The state file of member {id} is damaged. The member serves nothing until the leader has sent it a new state."
            );
            let remedy = format!("If this lasts, read its log, and see {RECOVERY}#a-damaged-disk");
            problems.push(Problem::new(Kind::DiskDamaged, Subject::Member, id, cause).with_remedy(remedy));
            continue;
        }
        let (kind, subject, role) = match is_server(member) {
            true => (Kind::MemberUnreachable, Subject::Member, "server"),
            false => (Kind::WorkerOffline, Subject::Worker, "worker"),
        };
        let cause = format!("Member {id} does not answer at {address}: {why}.");
        let mut problem = Problem::new(kind, subject, id, cause);
        // No member can be replaced without a leader.
        if status.leader == 0 && is_server(member) {
            problem =
                problem.with_impact(Impact::Degraded, "Its vote is missing.").with_remedy(remedy_for_silence(why));
        } else {
            problem.set_remedy(&format!("{} If it is gone, see {RUNBOOKS}#replace-a-{role}", remedy_for_silence(why)));
        }
        problems.push(problem.breaking(Part::Node(id)).needing([Part::Quorum]));
    }
    let revoked = status.members.iter().filter(|row| row.is_revoked).filter_map(|row| row.member.as_ref());
    for id in revoked.filter(|member| member.role() == MemberRole::Worker).map(|member| member.id).take(SILENT_MAX) {
        let cause = format!("The credential of worker {id} is revoked, so it gets no tasks.");
        let remedy = format!(
            "Restart it with a new join token (cairn token create --worker). If it has no volumes, you can also remove it: \
             cairn cluster remove {id}"
        );
        let problem = Problem::new(Kind::WorkerOffline, Subject::Worker, id, cause).with_remedy(remedy);
        problems.push(problem.breaking(Part::Node(id)));
    }
    let is_short = |id: &&NodeId| matches!(answers.get(id), Some(Ok(own)) if own.short_of_space.is_some());
    let lacks_room = 2 * voters.iter().filter(is_short).count() >= voters.len();
    for (id, own) in answers.iter().filter_map(|(id, answer)| Some((id, answer.ok()?))) {
        if own.cluster_id != status.cluster_id {
            let cause = format!(
                "The node at the address of member {id} belongs to another cluster, {}: it may have lost its data, and \
                 founded that with --bootstrap, or as its only peer.",
                ClusterId(own.cluster_id).hex()
            );
            let remedy = format!(
                "Stop it, remove the member (cairn cluster remove {id}), run `cairn reset` on its data directory, and start \
                 it with --join, or with all servers in --peers."
            );
            problems.push(Problem::new(Kind::MemberUnreachable, Subject::Member, id, cause).with_remedy(remedy));
        }
        if !is_from(*id, status, own) {
            continue;
        }
        if !own.sealing_key_error.is_empty() {
            let text = format!(
                "Member {id} cannot read its sealing keys: {}. It has none after its next start; see \
                 {RUNBOOKS}#a-missing-sealing-key",
                own.sealing_key_error
            );
            problems.push(Problem::new(Kind::SealingKeyMissing, Subject::Member, id, text));
        }
        if !own.lacking_sealing_keys.is_empty() {
            let text = format!(
                "Member {id} lacks the sealing key for {}, so tasks that use secrets cannot start through it. Running ones \
                 go on. See {RUNBOOKS}#a-missing-sealing-key",
                own.lacking_sealing_keys.join(" and ")
            );
            problems.push(Problem::new(Kind::SealingKeyMissing, Subject::Member, id, text));
        }
        if !own.disk_damage.is_empty() {
            problems.push(Problem::new(Kind::DiskDamaged, Subject::Member, id, own.disk_damage.clone()));
        }
        if let Some(free) = own.short_of_space {
            let shrink = "Free space there, or delete keys, compact and defragment";
            let (what, advice) = if id.0 == status.leader {
                ("puts and tasks are refused", shrink)
            } else if own.applied_index + SUSPECT_BEHIND_ENTRIES <= status.commit_index {
                (
                    "it is behind, and no write commits if the quorum needs it",
                    "Free space there, or delete keys and compact",
                )
            } else {
                ("it must not lead", shrink)
            };
            let text = format!("Member {id} is short of space, with {} MiB free: {what}.", free >> 20);
            let mut problem =
                Problem::new(Kind::DiskShort, Subject::Member, id, text).with_remedy(format!("{advice}."));
            if id.0 == status.leader || lacks_room && voters.contains(id) {
                problem = problem.with_impact(Impact::Outage, "Writes and new tasks are refused.");
            }
            problems.push(problem.breaking(Part::Disk(id.0)));
        }
        if let Some(backups) = own.backups.as_ref().filter(|it| it.is_stale) {
            let newest = match jiff::Timestamp::from_millisecond(backups.newest_ms.cast_signed()) {
                Ok(at) if backups.newest_ms > 0 => format!("since {at}"),
                _ => "yet".into(),
            };
            let why = if !backups.waits_for.is_empty() {
                format!("the next waits for the repository's lock, which {} has", backups.waits_for)
            } else if backups.failure.is_empty() {
                "the next has not finished".into()
            } else {
                backups.failure.clone()
            };
            problems.push(Problem::new(
                Kind::BackupStale,
                Subject::Member,
                id,
                format!("Member {id} has written no backup {newest}: {why}"),
            ));
        }
        if let Some(text) = own.backups.as_ref().map(|it| &it.repository_problem).filter(|text| !text.is_empty()) {
            let text = format!("The repository with the backups of member {id} {text}");
            problems.push(Problem::new(Kind::BackupRepository, Subject::Member, id, text));
        }
        let warnings = node_warnings(own.certificate_seconds, &own.expiring_certificate, &own.log_shipping_error);
        problems.extend(warnings.iter().flat_map(|warnings| of_node(*id, warnings)));
    }
    let own = answers.iter().filter_map(|(id, answer)| answer.ok().filter(|own| is_from(*id, status, own)));
    let servers: Vec<&StatusReply> = own.filter(|own| own.applied_index > 0).collect();
    problems.extend(
        divergence(&servers)
            .or_else(|| reported_divergence(&servers))
            .map(|text| Problem::new(Kind::StatesDiffer, Subject::Member, "", text)),
    );
    // A server that has got the blob since no longer names its job.
    let lacking = servers.iter().flat_map(|own| &own.lacking_blobs);
    let lacking: BTreeSet<&str> =
        lacking.filter(|user| servers.iter().all(|own| own.lacking_blobs.contains(user))).map(String::as_str).collect();
    if !lacking.is_empty() {
        let users = Vec::from_iter(lacking).join(", ");
        let text = format!("No server has all files of {users}, so that may not start again.");
        problems.push(Problem::new(Kind::BlobMissing, Subject::Member, "", text).with_remedy("Run it from its file."));
    }
    let waiting = waiting_executors(status, &servers).into_iter();
    problems.extend(waiting.map(|text| Problem::new(Kind::ExecutorWaits, Subject::Member, "", text)));
    if status.alarms_no_space > 0 {
        let cause = "The alarm NOSPACE is raised: keys have reached their quota, and puts are refused.";
        let problem = Problem::new(Kind::Alarm, Subject::Member, "", cause);
        problems.push(problem.with_remedy("Delete keys, compact, and then: cairn alarm disarm"));
    }
    if status.alarms_corrupt > 0 {
        let cause = "The alarm CORRUPT is raised: members differ in their keys.";
        problems.push(Problem::new(Kind::Alarm, Subject::Member, "", cause).with_remedy("See: cairn alarm list"));
    }
    problems
}

/// A refused connection shows that the machine is up, and that no node listens there.
fn remedy_for_silence(why: &str) -> &'static str {
    if why.to_ascii_lowercase().contains("connection refused") {
        "Its node does not run, so start it. If it has stopped by itself, its log says why, such as a full disk."
    } else {
        "If it was stopped, start it. If it runs, check its --advertise, certificate and token."
    }
}

/// Warns of a member that lags or has a wrong clock, and of keys near their quota. `servers` are the members that have answered.
pub fn warnings(servers: &[&StatusReply]) -> Vec<Problem> {
    let Some(leader) = servers.iter().find(|own| own.id == own.leader) else { return Vec::new() };
    let mut problems = Vec::new();
    for StatusReply { id, applied_index, leader: known, .. } in servers {
        let disk = "Check its disk and network.";
        let (cause, remedy) = match leader.commit_index.saturating_sub(*applied_index) {
            lag @ BEHIND_ENTRIES.. => (format!("Member {id} is {lag} entries behind."), disk),
            lag @ SUSPECT_BEHIND_ENTRIES.. if *known != 0 && leader.suspect_servers.contains(id) => {
                (format!("The log of member {id} has stalled, {lag} entries behind."), disk)
            }
            _ if *known == 0 => (format!("Member {id} does not hear the leader."), "Check its network."),
            _ => continue,
        };
        let problem = Problem::new(Kind::MemberBehind, Subject::Member, id, cause).with_remedy(remedy);
        problems.push(problem.needing([Part::Disk(*id), Part::Node(*id), Part::Quorum]));
    }
    if u128::from(leader.calendar_ahead_ms) > CLOCK_SKEW_MAX.as_millis() {
        let text = format!(
            "The servers' clocks were set back. Schedules and sleeps run at half speed for {} more seconds, until the \
             cluster's time matches them.",
            leader.calendar_ahead_ms / 500
        );
        problems.push(Problem::new(Kind::ClockSkew, Subject::Member, "", text));
    }
    for skew in &leader.clock_skews {
        let id = skew.member;
        let member = leader.members.iter().flat_map(|row| &row.member).find(|member| member.id == id);
        let address = member.map_or("", |member| &member.address);
        let text = super::describe_skew(&format!("member {id} at {address}"), skew.ahead_ms);
        problems.push(Problem::new(Kind::ClockSkew, Subject::Member, id, text));
    }
    if leader.keys_bytes > leader.keys_quota / 5 * 4 && leader.alarms_no_space == 0 {
        let cause =
            "Keys take more than 80% of their quota. Each write, an actor's save included, adds to their history.";
        let remedy = "Run `cairn kv compact REVISION`, and start all servers with --history, such as --history 1h.";
        problems.push(Problem::new(Kind::QuotaNear, Subject::Member, "", cause).with_remedy(remedy));
    }
    problems
}

/// Whether one of the problems says why a member's state may be old.
pub fn explains_delay(problems: &[Problem], id: u64) -> bool {
    problems.iter().any(|it| it.kind == Kind::NoLeader || it.kind == Kind::MemberBehind && it.name == id.to_string())
}

/// Warns of the servers that do not serve, unless one of the `known` problems says why.
pub fn stale(reports: &[MemberReport], known: &[Problem]) -> Vec<Problem> {
    let stale = reports.iter().filter(|report| report.is_stale).flat_map(|report| &report.status);
    let problem = |StatusReply { id, .. }: &StatusReply| {
        let text = format!("Member {id} cannot confirm reads with the leader, so it serves no client.");
        Problem::new(Kind::MemberBehind, Subject::Member, id, text).with_remedy("Check its network.")
    };
    stale.filter(|own| !explains_delay(known, own.id)).map(problem).collect()
}

/// Warns of a flood. Without a leader, commands wait for another reason.
pub fn overload(reports: &[MemberReport]) -> Option<Problem> {
    let member = reports.iter().filter(|it| it.is_overloaded).flat_map(|it| &it.status).find(|it| it.leader != 0)?.id;
    let text = format!("Writes queue at member {member}: they arrive faster than the cluster applies them.");
    Some(
        Problem::new(Kind::Overloaded, Subject::Member, "", text)
            .with_remedy("`cairn top` shows root the heaviest callers."),
    )
}

/// Finds members whose digests differ at the same index. A caller who may not see digests gets 0.
fn divergence(servers: &[&StatusReply]) -> Option<String> {
    let shown = || servers.iter().filter(|own| own.digest != 0);
    shown().find_map(|one| {
        let peers = || shown().filter(|other| other.applied_index == one.applied_index);
        peers().find(|other| other.digest != one.digest)?;
        // Every user sees this text, and only root may see digests.
        let state = |own: &StatusReply| 1 + peers().take_while(|other| other.digest != own.digest).count();
        let digests: Vec<_> = peers().map(|own| format!("member {} has state {}", own.id, state(own))).collect();
        Some(format!(
            "The members' states differ at index {}: {}. An executor may be nondeterministic, or may have changed without a \
             new version. Fix it, save a backup of the member whose answers are right, and restore that.",
            one.applied_index,
            digests.join(", ")
        ))
    })
}

/// Lists the versions of executors that some members have and others lack.
fn waiting_executors(status: &StatusReply, servers: &[&StatusReply]) -> BTreeSet<String> {
    let enabled = || servers.iter().flat_map(|own| &own.executors);
    let registered = servers.iter().flat_map(|own| &own.registered_executors);
    registered
        .filter(|wanted| !enabled().any(|row| row.name == wanted.name && row.version >= wanted.version))
        .filter_map(|wanted| {
            let has = |id| servers.iter().any(|own| own.id == id && own.registered_executors.contains(wanted));
            let lacking = status.members.iter().flat_map(|row| &row.member).filter(|it| is_server(it) && !has(it.id));
            let ids = lacking.map(|own| own.id.to_string()).reduce(|ids, id| format!("{ids}, {id}"))?;
            Some(format!(
                "Version {} of executor {} is not enabled until member {ids} answers and has registered it.",
                wanted.version, wanted.name
            ))
        })
        .collect()
}

/// A difference that a member has found itself. Under writes, statuses rarely have the same index.
fn reported_divergence(servers: &[&StatusReply]) -> Option<String> {
    let (id, other) = servers.iter().find_map(|own| Some((own.id, own.differs_from.first()?)))?;
    Some(format!(
        "The states of member {id} and member {other} differ. A member that differs from a majority stops by itself. If \
         none does, fix the cause, save a backup of the member whose answers are right, and restore that."
    ))
}
