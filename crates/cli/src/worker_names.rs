//! Finds the worker that an argument names, and names workers in the output.

use std::collections::BTreeMap;

use cairn_jobs::worker::WorkerName;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{Member, MemberRole, Worker, WorkerStatus};
pub(crate) use cairn_operate::worker::{Titles, title};
use cairn_sdk::client::Client;

use crate::{Failure, Output};

/// A worker, and its member if the caller may see that.
pub(crate) type Listed = (Worker, Option<Member>);

/// All workers, except the removed ones that run nothing.
pub(crate) async fn all(client: &Client) -> Result<Vec<Listed>, Failure> {
    let (workers, status) = (client.list_workers().await?, client.status().await?);
    let mut members: BTreeMap<u64, Member> =
        status.members.into_iter().filter_map(|row| row.member).map(|it| (it.id, it)).collect();
    let with_member = |worker: Worker| {
        let member = members.remove(&worker.id);
        (worker, member)
    };
    Ok(workers
        .into_iter()
        .map(with_member)
        .filter(|it| !is_removed(it) || it.0.status() != WorkerStatus::Offline)
        .collect())
}

fn is_removed((_, member): &Listed) -> bool {
    member.as_ref().is_some_and(|member| member.role() == MemberRole::Removed)
}

pub(crate) async fn find(client: &Client, name: &WorkerName) -> Result<Listed, Failure> {
    let all = all(client).await?;
    let id = name.find(all.iter().filter(|it| !is_removed(it)).map(|it| &it.0)).map_err(Failure::Refused)?.id;
    Ok(all.into_iter().find(|it| it.0.id == id).unwrap_or_default())
}

/// An id is not looked up, so it works without a majority, and for a member that is no worker.
pub(crate) async fn id_of(client: &Client, name: &WorkerName) -> Result<NodeId, Failure> {
    match name {
        WorkerName::Id(id) => Ok(*id),
        WorkerName::Name(_) => Ok(NodeId(find(client, name).await?.0.id)),
    }
}

pub(crate) async fn optional_id(client: &Client, name: &Option<WorkerName>) -> Result<Option<NodeId>, Failure> {
    match name {
        Some(name) => id_of(client, name).await.map(Some),
        None => Ok(None),
    }
}

/// Formats workers' ids for a column. Only a table for people has their names.
pub(crate) async fn titles(client: &Client, output: Output) -> impl Fn(u64) -> String + use<> {
    let title = if output == Output::Table { Some(cairn_operate::worker::titles(client).await) } else { None };
    move |id| title.as_ref().map_or(id.to_string(), |title| title(id))
}
