//! etcd's `KV` service.

use cairn_model::proto::etcdserverpb::{RangeRequest, TxnRequest};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::reply;
use cairn_model::wire::Wire;
use cairn_server::budget::Room;
use cairn_server::query::Query;
use cairn_server::{Caller, ReadOptions, Server};
use cairn_state::kv;
use tonic::Status;

use super::{Headed, execute, only, rejected, sign, unread};
use crate::api::answer::Answer;
use crate::api::dispatch::Call;

/// Whether a transaction consists only of serializable reads, so that the local state may answer it.
fn is_serializable(txn: &TxnRequest) -> bool {
    use cairn_model::proto::etcdserverpb::request_op::Request;
    let operations = || txn.success.iter().chain(&txn.failure);
    operations().count() > 0
        && operations().all(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => range.serializable,
            Some(Request::RequestTxn(txn)) => is_serializable(txn),
            _ => false,
        })
}

pub(in crate::api) async fn range(mut call: Call) -> Result<Answer, Status> {
    let range: RangeRequest = call.etcd_message().await?;
    kv::check_range(&range).map_err(|reject| rejected(&reject.into()))?;
    let options = ReadOptions { serializable: range.serializable, deadline: call.deadline };
    read(&call.server, options, &call.caller, range).await
}

pub(in crate::api) async fn put(mut call: Call) -> Result<Answer, Status> {
    let request = call.etcd_message().await?;
    let reply = execute(&call.server, &call.caller, Kind::Put(request), call.deadline, only!(Put)).await?;
    Answer::of(&sign(&call.server, reply))
}

pub(in crate::api) async fn delete_range(mut call: Call) -> Result<Answer, Status> {
    let request = call.etcd_message().await?;
    let reply =
        execute(&call.server, &call.caller, Kind::DeleteRange(request), call.deadline, only!(DeleteRange)).await?;
    Answer::of(&sign(&call.server, reply))
}

pub(in crate::api) async fn compact(mut call: Call) -> Result<Answer, Status> {
    let request = call.etcd_message().await?;
    let reply = execute(&call.server, &call.caller, Kind::Compact(request), call.deadline, only!(Compact)).await?;
    Answer::of(&sign(&call.server, reply))
}

pub(in crate::api) async fn txn(mut call: Call) -> Result<Answer, Status> {
    let txn: TxnRequest = call.etcd_message().await?;
    kv::check_txn_within(&txn, call.server.bounds.txn_operations).map_err(|reject| rejected(&reject.into()))?;
    if kv::only_reads(&txn) {
        let options = ReadOptions { serializable: is_serializable(&txn), deadline: call.deadline };
        return read(&call.server, options, &call.caller, txn).await;
    }
    let reply = execute(&call.server, &call.caller, Kind::Txn(txn), call.deadline, only!(Txn)).await?;
    Answer::of(&sign(&call.server, reply))
}

async fn read(
    server: &Server,
    options: ReadOptions,
    caller: &Caller,
    query: impl Query<Answer: Headed + Wire>,
) -> Result<Answer, Status> {
    let mut room = Room::default();
    let (_, answer) = server.read_within(&mut room, options, caller, query).await.map_err(unread)?;
    let reply = answer.map_err(|reject| rejected(&reject))?;
    Answer::of_read(server, sign(server, reply), room).await
}
