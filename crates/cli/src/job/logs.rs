//! The output of all instances of a service.

use std::collections::BTreeSet;
use std::io::Write as _;

use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{GetJobReply, Task};
use cairn_model::rules::task::is_ended;
use cairn_sdk::client::Client;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{LOOK, find};
use crate::task::follow::{Follower, follow, print_once};
use crate::{Failure, output, task};

/// Prints complete lines, each prefixed with the instance's name.
struct Lines {
    name: String,
    rest: [Vec<u8>; 2],
}

impl Lines {
    fn add(&mut self, is_error: bool, bytes: &[u8]) {
        let rest = &mut self.rest[usize::from(is_error)];
        rest.extend_from_slice(bytes);
        let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        for line in rest.drain(..whole).as_slice().split_inclusive(|byte| *byte == b'\n') {
            let line = [self.name.as_bytes(), b" | ", line].concat();
            // A closed standard error must not stop the command.
            if is_error { drop(std::io::stderr().lock().write_all(&line)) } else { output::print(&line) }
        }
    }

    fn end(&mut self) {
        for is_error in [false, true] {
            if !self.rest[usize::from(is_error)].is_empty() {
                self.add(is_error, b"\n");
            }
        }
    }
}

impl Follower for Lines {
    fn begin(&mut self, _: u64) {
        self.end();
    }

    fn write(&mut self, bytes: &[u8]) {
        self.add(false, bytes);
    }

    fn write_error(&mut self, bytes: &[u8]) {
        self.add(true, bytes);
    }

    fn miss(&mut self, what: String) {
        tell!("{}: {what}", self.name);
    }

    fn has_gone(&self) -> bool {
        output::unprinted().is_some()
    }

    fn holds(&self) -> bool {
        false
    }
}

/// Prints the output of all instances, each line prefixed with the instance's name.
pub(super) async fn logs(client: &Client, name: &str, reply: GetJobReply, follows: bool) -> Result<(), Failure> {
    let lines = |task: &Task| Lines { name: task::name(task).into(), rest: Default::default() };
    if !follows {
        let live = reply.instances.iter().filter(|task| !is_ended(task));
        let (mut failures, mut has_printed) = (Vec::new(), false);
        for task in reply.hook.iter().chain(live).filter(|task| !task.attempts.is_empty()) {
            let mut lines = lines(task);
            // An unreachable instance must not hide the output of the others.
            match print_once(client, task, &mut lines).await {
                Ok(_) => has_printed = true,
                Err(failure) => failures.push((task::name(task), failure)),
            }
            lines.end();
        }
        let last = if has_printed { None } else { failures.pop() };
        failures.iter().for_each(|(name, failure)| tell!("{name}: {failure}"));
        return last.map_or(Ok(()), |(_, failure)| Err(failure));
    }
    let (mut known, mut following) = (BTreeSet::new(), FuturesUnordered::new());
    let mut instances: Vec<Task> = reply.hook.into_iter().chain(reply.instances).collect();
    loop {
        for task in instances.into_iter().filter(|task| !is_ended(task)) {
            if known.insert(task.id) {
                let mut lines = lines(&task);
                following.push(async move {
                    let ended = follow(client, TaskId(task.id), &mut lines).await;
                    lines.end();
                    ended.map(|_| ())
                });
            }
        }
        tokio::select! {
            biased;
            Some(ended) = following.next(), if !following.is_empty() => {
                if let Err(failure) = ended {
                    tell!("{failure}");
                }
            }
            () = client.pause(LOOK * 5) => {}
        }
        let (job, reply) = find(client, name).await?;
        if output::unprinted().is_some() || job.stopped && following.is_empty() {
            return Ok(());
        }
        instances = reply.hook.into_iter().chain(reply.instances).collect();
    }
}
