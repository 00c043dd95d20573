//! Routes that no proxy serves, certificates that are missing or about to expire, and broken network paths.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Part, Problem, Scope, Subject};
use cairn_model::proto::v1::{Head, WorkerStatus};
use cairn_model::rules::namespace;
use cairn_model::rules::route::PROXY_JOB;
use cairn_state::table::View;
use cairn_state::{job, route, worker};

use super::Findings;
use crate::routes::{Routes, describe, moved_ports};

pub(super) fn examine(head: &Head, rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    let routes = Routes::new(head, rows)?;
    for job in job::all(rows)?.into_iter().filter(|job| !job.stopped) {
        let claims = route::of_job(rows, &job.name)?;
        if claims.is_empty() && job.status.as_ref().is_none_or(|status| status.homes.is_empty()) {
            continue;
        }
        let spec = job::spec(rows, &job)?;
        let subject = if cairn_state::vm::of(&spec).is_some() { Subject::Vm } else { Subject::Job };
        let mut add = |kind, text: String| {
            let scope = Scope::Namespace(namespace::of(&job.name).into());
            let proxy = Part::Job(PROXY_JOB.into());
            let needs = if kind == Kind::RouteUnserved { vec![proxy] } else { Vec::new() };
            findings.problems.push(Problem::new(kind, subject, &job.name, text).within(scope, "").needing(needs));
        };
        if let Some(text) = moved_ports(rows, &job, &spec)? {
            add(Kind::PortMoved, text);
        }
        if let Some(text) = routes.unserved().filter(|_| !claims.is_empty()) {
            add(Kind::RouteUnserved, format!("Job {} has a route. {text}", job.name));
        }
        let statuses = claims.into_iter().map(|claim| Ok(routes.status(claim)?.problem));
        for text in statuses.collect::<Result<BTreeSet<_>, Fault>>()?.into_iter().filter(|text| !text.is_empty()) {
            add(Kind::RouteCertificate, text);
        }
    }
    for worker in worker::of_members(rows)?.iter().filter(|it| it.status() != WorkerStatus::Offline) {
        for fault in worker.path_faults.iter().filter(|fault| !fault.is_suspected) {
            let text = describe(head, rows, worker, fault)?;
            findings.problems.extend(text.map(|text| Problem::new(Kind::PathBroken, Subject::Worker, worker.id, text)));
        }
    }
    Ok(())
}
