//! Prints the selected output of a task.

use cairn_model::ids::TaskId;
use cairn_model::proto::v1::OutputRequest;
use cairn_model::proto::v1::get_task::By;
use cairn_model::rules::task::name;
use cairn_operate::Failure;
use cairn_operate::task::follow::{copy, follow_from};
use cairn_sdk::client::Client;

use super::printer::{Printer, Selection};
use crate::progress::Stderr;

/// Prints the selected output of a task.
pub(crate) async fn show(client: &Client, id: TaskId, selection: Selection) -> Result<(), Failure> {
    let task = client.get_task(By::Id(id.0)).await?.found.unwrap_or_default();
    let attempts = selection.scope().of_task(&task);
    if selection.previous && attempts.is_empty() {
        tell!("task {} has no previous attempt", name(&task));
    }
    let (last, earlier) = attempts.split_last().unzip();
    for attempt in earlier.unwrap_or_default() {
        let printer = Printer::new(Selection { follow: false, ..selection }, None);
        show_from(client, id, Some(attempt.token), printer).await.unwrap_or_else(|failure| tell!("{failure}"));
    }
    show_from(client, id, last.map(|attempt| attempt.token), Printer::new(selection, None)).await
}

/// Prints the output so far of an attempt, and with `--follow` goes on until its task has ended.
pub(crate) async fn show_from(client: &Client, id: TaskId, token: Option<u64>, mut to: Printer) -> Result<(), Failure> {
    let Selection { follow, tail, .. } = to.selection;
    let mut from = (0, 0);
    let mut result = Ok(());
    if (!follow || tail.is_some())
        && let Some(token) = token
    {
        from.0 = token;
        let request = OutputRequest { task: id.0, token, ..OutputRequest::default() };
        result = copy(client, request, &mut from.1, &mut to).await.map(drop).map_err(Failure::from);
    }
    if follow {
        to.flush(false);
        result = follow_from(client, &Stderr, id, from, &mut to).await.map(drop);
    }
    to.flush(true);
    result
}
