//! The output of all instances of a service.

use std::collections::BTreeSet;

use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{GetJobReply, Task};
use cairn_model::rules::task::{is_ended, name as name_of};
use cairn_operate::job::POLL_INTERVAL;
use cairn_sdk::client::{Client, ClientError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::find;
use crate::task::printer::{Printer, Selection};
use crate::task::show::show_from;
use crate::{Failure, output};

/// Prints the output of all instances, each line prefixed with the instance's name.
pub(crate) async fn logs(client: &Client, name: &str, reply: GetJobReply, selection: Selection) -> Result<(), Failure> {
    let mut attempts = selection.scope().of_service(&reply);
    if selection.follow {
        attempts.retain(|(task, attempt)| {
            selection.since.is_some() && (is_ended(task) || task.attempts.last() != Some(attempt))
        });
    } else if attempts.is_empty() {
        tell!("job {name} has no such attempt; --previous and --since show those that have ended");
    }
    let (mut failures, mut unreachable, mut has_printed) = (Vec::new(), BTreeSet::new(), false);
    for (task, attempt) in &attempts {
        if unreachable.contains(&attempt.worker) {
            continue;
        }
        if selection.since.is_some()
            && let Some(instance) = &task.instance
        {
            tell!("{}: version {}, attempt {}", name_of(task), instance.version, attempt.token);
        }
        let printer = Printer::new(Selection { follow: false, ..selection }, Some(name_of(task)));
        // An unreachable instance must not hide the output of the others.
        match show_from(client, TaskId(task.id), Some(attempt.token), printer).await {
            Ok(()) => has_printed = true,
            Err(failure) => {
                unreachable
                    .extend(matches!(failure, Failure::Client(ClientError::Unavailable(_))).then_some(attempt.worker));
                failures.push((name_of(task), failure));
            }
        }
    }
    let last = if has_printed || selection.follow { None } else { failures.pop() };
    failures.iter().for_each(|(name, failure)| tell!("{name}: {failure}"));
    match last {
        Some((_, failure)) => Err(failure),
        None if selection.follow => follow(client, name, reply, selection).await,
        None => Ok(()),
    }
}

async fn follow(client: &Client, name: &str, mut reply: GetJobReply, mut selection: Selection) -> Result<(), Failure> {
    let (mut known, mut following) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let is_new = |task: &&Task| !is_ended(task) && known.insert(task.id);
        for task in reply.hook.iter().chain(&reply.instances).filter(is_new) {
            let token = task.attempts.last().map(|attempt| attempt.token);
            following.push(show_from(client, TaskId(task.id), token, Printer::new(selection, Some(name_of(task)))));
        }
        // Later instances print from their start.
        selection.tail = None;
        tokio::select! {
            biased;
            Some(ended) = following.next(), if !following.is_empty() => ended.unwrap_or_else(|failure| tell!("{failure}")),
            () = client.pause(POLL_INTERVAL * 5) => {}
        }
        let job;
        (job, reply) = find(client, name).await?;
        if output::unprinted().is_some() || job.stopped && following.is_empty() {
            return Ok(());
        }
    }
}
