//! What a deploy says about reaching its service.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_jobs::progress::{Progress, one_line};
use cairn_jobs::status::newest;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{GetJobReply, JobSpec};
use cairn_model::rules::route::{claims, port_claims};
use cairn_sdk::client::Client;

/// How long other workers take to learn of a healthy instance or a certificate, and to report a broken path.
const PROPAGATION: Duration = Duration::from_secs(2);
/// The interval between polls of a route.
pub const POLL: Duration = Duration::from_millis(500);

/// A command waits at most this many polls for a probe or a first certificate.
pub const POLLS_MAX: u32 = 60;

/// Waits a little until it is known whether clients reach a service that has just become healthy, and reports that.
pub(crate) async fn confirm(
    client: &Client,
    progress: &dyn Progress,
    name: &str,
    mut reply: GetJobReply,
    prefix: &str,
) {
    let awaits_certificate = |reply: &GetJobReply| reply.routes.iter().any(|it| it.is_ordering && it.expires_ms == 0);
    let was_awaiting = awaits_certificate(&reply);
    let mut pause = PROPAGATION;
    let mut is_open = reply.is_probing || !reply.routes.is_empty() || !port_claims(&newest(&reply)).is_empty();
    for _ in 0..POLLS_MAX {
        if !is_open {
            break;
        }
        client.pause(std::mem::replace(&mut pause, POLL)).await;
        // The deploy has succeeded, whether or not this advice can be given.
        let Ok(newer) = client.get_job(name).await else { break };
        reply = newer;
        is_open = reply.is_probing || awaits_certificate(&reply);
    }
    if was_awaiting {
        client.pause(PROPAGATION).await;
    }
    describe(progress, &reply, prefix);
}

/// Reports where a service is served, and what keeps clients from it.
pub fn describe(progress: &dyn Progress, reply: &GetJobReply, prefix: &str) {
    for route in &reply.routes {
        let state =
            if route.is_ordering && route.expires_ms == 0 { ", whose certificate is being ordered" } else { "" };
        note!(progress, "{prefix}route: {}{state}", route.url);
    }
    for warning in &reply.warnings {
        warning!(progress, "{prefix}{}", one_line(warning));
    }
}

/// Names a route that two jobs have which are to be deployed together. The cluster would refuse only the second.
pub fn conflict<'a>(specs: impl Iterator<Item = &'a JobSpec>) -> Option<String> {
    let mut owners = BTreeMap::new();
    specs.flat_map(claims).find_map(|claim| {
        let other = owners.insert(claim.name(), claim.job.clone()).filter(|other| *other != claim.job)?;
        Some(format!("the jobs {other} and {} both have the route {}", claim.job, claim.name()))
    })
}
