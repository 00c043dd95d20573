//! The service `cairn`, through which handlers change keys and submit tasks exactly once: JSON in, and JSON out.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_model::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{EnvVar, Reply, Resources, SubmitWith, TaskSpec, reply};
use cairn_model::wire::Wire as _;
use cairn_state::{command, namespace};
use serde::Deserialize;
use serde_json::{Value, json};

/// The record has the input and its command.
const INPUT_BYTES_MAX: usize = 512 * 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: String,
    value: String,
    /// The key's revision, or 0 if it must not exist.
    if_revision: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Task {
    command: Vec<String>,
    #[serde(default)]
    name: String,
    #[serde(default)]
    env: BTreeMap<String, String>,
    #[serde(default)]
    cpu_milli: u64,
    #[serde(default)]
    memory_bytes: u64,
}

fn only(request: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}

/// The encoded command of a call. Tasks belong to the deployment's namespace.
pub(super) fn command(handler: &str, input: &[u8], space: &str) -> Result<Bytes, String> {
    fn parse<'a, T: Deserialize<'a>>(input: &'a [u8]) -> Result<T, String> {
        serde_json::from_slice(input).map_err(|error| format!("the input: {:.300}", error.to_string()))
    }
    if input.len() > INPUT_BYTES_MAX {
        return Err(format!("the input has {} bytes; at most {INPUT_BYTES_MAX}", input.len()));
    }
    let kind = match handler {
        "get" => {
            let key = parse::<Key>(input)?.key.into();
            Kind::Txn(only(Request::RequestRange(RangeRequest { key, ..RangeRequest::default() })))
        }
        "put" => {
            let Put { key, value, if_revision } = parse(input)?;
            let is_at = |revision| Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.clone().into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let compare = if_revision.into_iter().map(is_at).collect();
            let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            Kind::Txn(TxnRequest { compare, ..only(Request::RequestPut(put)) })
        }
        "delete" => Kind::DeleteRange(DeleteRangeRequest {
            key: parse::<Key>(input)?.key.into(),
            ..DeleteRangeRequest::default()
        }),
        "submit" | "task" => {
            let Task { command, name, env, cpu_milli, memory_bytes } = parse(input)?;
            let env = env.into_iter().map(|(name, value)| EnvVar { name, value }).collect();
            let resources = Some(Resources { cpu_milli, memory_bytes, disk_bytes: 0 });
            let spec =
                TaskSpec { name: namespace::qualify(space, &name), command, env, resources, ..TaskSpec::default() };
            Kind::SubmitWith(SubmitWith { spec: Some(spec), ..SubmitWith::default() })
        }
        _ => return Err(format!("there is no handler {handler:.100}; there are get, put, delete, submit and task")),
    };
    Ok(command::plain("", kind).encode_to_vec().into())
}

/// The JSON of an answer in a journal.
pub(super) fn answer(reply: Bytes) -> Bytes {
    let document = match Reply::decode(reply).unwrap_or_default().kind {
        Some(reply::Kind::Txn(txn)) => match txn.responses.into_iter().next().and_then(|it| it.response) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map_or(
                Value::Null,
                |found| json!({ "value": String::from_utf8_lossy(&found.value), "revision": found.mod_revision }),
            ),
            _ => json!({ "written": txn.succeeded, "revision": txn.header.unwrap_or_default().revision }),
        },
        Some(reply::Kind::DeleteRange(delete)) => json!({ "deleted": delete.deleted > 0 }),
        Some(reply::Kind::SubmitTask(task)) => json!({ "id": task.id }),
        _ => Value::Null,
    };
    document.to_string().into()
}
