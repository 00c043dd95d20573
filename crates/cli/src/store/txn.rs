//! `cairn kv txn`: comparisons and two lists of operations, in etcdctl's syntax.

use std::io::Read as _;

use bytes::Bytes;
use cairn_model::error::Context as _;
use cairn_model::ids::LeaseId;
use cairn_model::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
};
use cairn_sdk::client::{revision, with_prefix};
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser};
use serde::Serialize;

use super::rows::{KeyView, print};
use crate::parse::negatives_are_values;
use crate::{Connection, Failure, Output, output};

const EXAMPLES: &str = "\
A comparison is TARGET(KEY) OPERATOR WORD, with spaces around the operator. Targets are version, created, revision, value and lease, or \
etcdctl's ver, create, mod and val; operators are =, !=, < and >. The version, created and revision of a key that does not exist are 0.

An operation is put KEY VALUE [--lease LEASE], get KEY [--prefix] or del KEY [--prefix]. Words are quoted as in a shell.

Without options, the transaction is read from standard input in etcdctl's form: comparisons, operations if they hold, and operations if \
they do not, one a line, with an empty line after each part.

With -o simple the first line is true or false. Each further line begins with the number of its operation, from 1: put and the \
revision, del and the number of keys, or get with key, revision and value, once for each key found.

Examples:
  cairn kv txn --if 'version(lock) = 0' --then 'put lock me' --else 'get lock'
  cairn kv txn --if 'value(state) = \"two words\"' --then 'put state done' --then 'del q/ --prefix'
  printf 'revision(a) > 1\\n\\nput a x\\n\\nget a\\n' | cairn kv txn";

/// A transaction.
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Txn {
    /// Comparison that must hold; repeatable
    #[arg(long = "if", value_name = "COMPARISON")]
    conditions: Vec<String>,
    /// Operation to run if all comparisons hold; repeatable
    #[arg(long = "then", value_name = "OPERATION")]
    done: Vec<String>,
    /// Operation to run if one does not hold; repeatable
    #[arg(long = "else", value_name = "OPERATION")]
    otherwise: Vec<String>,
}

/// A parsed operation.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
enum Operation {
    Put {
        key: String,
        value: String,
        #[arg(long)]
        lease: Option<LeaseId>,
    },
    Get {
        key: String,
        #[arg(long)]
        prefix: bool,
    },
    #[command(alias = "delete")]
    Del {
        key: String,
        #[arg(long)]
        prefix: bool,
    },
}

impl Txn {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let given = [&self.conditions, &self.done, &self.otherwise].map(Clone::clone);
        let parts = if given.iter().all(Vec::is_empty) { from_input()? } else { given };
        let txn = request(&parts).map_err(Failure::Usage)?;
        let has_otherwise = !txn.failure.is_empty();
        let reply = connection.client()?.txn(txn).await?;
        match connection.output {
            Output::Json => output::json(&TxnView {
                held: reply.succeeded,
                revision: revision(reply.header.as_ref()).0,
                answers: reply.responses.iter().filter_map(AnswerView::new).collect(),
            }),
            Output::Simple => {
                say!("{}", reply.succeeded);
                (1..).zip(&reply.responses).for_each(|(number, answer)| simple_answer(number, answer));
            }
            Output::Table => {
                say!("{}", if reply.succeeded { "it holds" } else { "it does not hold" });
                reply.responses.iter().for_each(print_answer);
            }
        }
        match reply.succeeded || has_otherwise {
            true => Ok(()),
            false => Err(Failure::Refused("not done: a comparison failed".into())),
        }
    }
}

/// Reads the three parts of a transaction from standard input, in etcdctl's format.
fn from_input() -> Result<[Vec<String>; 3], Failure> {
    let mut text = String::new();
    let read = std::io::stdin().read_to_string(&mut text);
    read.context(|| "read the transaction".into())?;
    let mut parts = [const { Vec::new() }; 3];
    let mut part = 0;
    for line in text.lines().map(str::trim) {
        match parts.get_mut(part) {
            Some(_) if line.is_empty() => part += 1,
            Some(lines) => lines.push(line.to_owned()),
            None if line.is_empty() => {}
            None => {
                let why =
                    format!("{line:?} comes after the third part of the transaction, which ends with an empty line");
                return Err(Failure::Usage(why));
            }
        }
    }
    Ok(parts)
}

fn request([conditions, done, otherwise]: &[Vec<String>; 3]) -> Result<TxnRequest, String> {
    let operations = |lines: &[String]| lines.iter().map(|line| operation(line)).collect::<Result<Vec<_>, _>>();
    Ok(TxnRequest {
        compare: conditions.iter().map(|line| comparison(line)).collect::<Result<_, _>>()?,
        success: operations(done)?,
        failure: operations(otherwise)?,
    })
}

fn words(line: &str) -> Result<Vec<String>, String> {
    shlex::split(line).ok_or_else(|| format!("{line:?} has an unclosed quote"))
}

fn comparison(line: &str) -> Result<Compare, String> {
    let wrong = |why: &str| format!("the comparison {line:?}: {why}");
    let words = words(line)?;
    let [left, operator, right] = &words[..] else {
        return Err(wrong("expected TARGET(KEY) OPERATOR WORD, with spaces around the operator"));
    };
    let target = left.strip_suffix(')').and_then(|left| left.split_once('('));
    let (target, key) = target.ok_or_else(|| wrong("it does not begin with TARGET(KEY)"))?;
    let number = || right.parse::<i64>().map_err(|_| wrong(&format!("{right:?} is not a number")));
    let (target, union) = match target {
        "version" | "ver" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "created" | "create" | "c" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "revision" | "mod" | "m" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "value" | "val" => (CompareTarget::Value, TargetUnion::Value(right.clone().into())),
        "lease" => {
            let lease: LeaseId = right.parse().map_err(|_| wrong(&format!("{right:?} is not a lease id")))?;
            (CompareTarget::Lease, TargetUnion::Lease(lease.0))
        }
        other => return Err(wrong(&format!("{other:?} is none of version, created, revision, value and lease"))),
    };
    let result = match operator.as_str() {
        "=" | "==" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        other => return Err(wrong(&format!("{other:?} is none of =, !=, < and >"))),
    };
    let (result, target) = (result.into(), target.into());
    Ok(Compare { result, target, key: key.to_owned().into(), target_union: Some(union), ..Compare::default() })
}

fn operation(line: &str) -> Result<RequestOp, String> {
    let matches = negatives_are_values(Operation::command()).try_get_matches_from(words(line)?);
    let parsed = matches.and_then(|matches| Operation::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string();
        // clap lists missing arguments on separate lines.
        let lines = text.lines().take_while(|line| !line.is_empty()).map(str::trim);
        let why = lines.collect::<Vec<_>>().join(" ").trim_start_matches("error: ").to_owned();
        format!("the operation {line:?}: {why}; write put KEY VALUE [--lease LEASE], get KEY [--prefix] or del KEY [--prefix]")
    })?;
    let range = |key: String, prefix: bool| match prefix {
        true => with_prefix(key.as_bytes()),
        false => (key.into(), Bytes::new()),
    };
    Ok(RequestOp {
        request: Some(match parsed {
            Operation::Put { key, value, lease } => {
                let (key, value, lease) = (key.into(), value.into(), lease.unwrap_or_default().0);
                Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            Operation::Get { key, prefix } => {
                let (key, range_end) = range(key, prefix);
                Request::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() })
            }
            Operation::Del { key, prefix } => {
                let (key, range_end) = range(key, prefix);
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
            }
        }),
    })
}

#[derive(Serialize)]
struct TxnView<'a> {
    held: bool,
    revision: u64,
    answers: Vec<AnswerView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum AnswerView<'a> {
    Get(Vec<KeyView<'a>>),
    Put { revision: u64 },
    Deleted(i64),
}

impl<'a> AnswerView<'a> {
    fn new(answer: &'a ResponseOp) -> Option<Self> {
        Some(match answer.response.as_ref()? {
            Response::ResponseRange(range) => Self::Get(range.kvs.iter().map(KeyView::new).collect()),
            Response::ResponsePut(put) => Self::Put { revision: revision(put.header.as_ref()).0 },
            Response::ResponseDeleteRange(delete) => Self::Deleted(delete.deleted),
            Response::ResponseTxn(_) => return None,
        })
    }
}

fn print_answer(answer: &ResponseOp) {
    match &answer.response {
        Some(Response::ResponseRange(range)) if range.kvs.is_empty() => say!("no such key"),
        Some(Response::ResponseRange(range)) => print(Output::Table, &range.kvs),
        Some(Response::ResponsePut(put)) => say!("revision {}", revision(put.header.as_ref())),
        Some(Response::ResponseDeleteRange(delete)) => say!("deleted {} keys", delete.deleted),
        Some(Response::ResponseTxn(_)) | None => {}
    }
}

/// Prints the rows of operation `number`, counted from 1. A `get` has one row for each key found.
fn simple_answer(number: u32, answer: &ResponseOp) {
    let row = |kind: &str, cells: &[&[u8]]| {
        output::simple(&[&[number.to_string().as_bytes(), kind.as_bytes()], cells].concat());
    };
    match &answer.response {
        Some(Response::ResponseRange(range)) => {
            for found in &range.kvs {
                row("get", &[&found.key, found.mod_revision.to_string().as_bytes(), &found.value]);
            }
        }
        Some(Response::ResponsePut(put)) => {
            row("put", &[revision(put.header.as_ref()).to_string().as_bytes()]);
        }
        Some(Response::ResponseDeleteRange(delete)) => row("del", &[delete.deleted.to_string().as_bytes()]),
        Some(Response::ResponseTxn(_)) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(part: usize, line: &str) -> String {
        let mut parts = [const { Vec::new() }; 3];
        parts[part].push(line.to_owned());
        request(&parts).unwrap_err()
    }

    #[test]
    fn words_are_quoted_as_in_a_shell() {
        let compare = comparison(r#"mod("a (b)") > '0'"#).unwrap();
        assert_eq!((&compare.key[..], compare.target_union), (&b"a (b)"[..], Some(TargetUnion::ModRevision(0))));
        let Some(Request::RequestPut(put)) = operation("put 'a b' \"c\\\"d\"").unwrap().request else { panic!() };
        assert_eq!((&put.key[..], &put.value[..]), (&b"a b"[..], &b"c\"d"[..]));
    }

    #[test]
    fn what_is_wrong_is_named() {
        assert!(refused(0, "size(a) = 3").contains("\"size\" is none of"));
        assert!(refused(0, "mod(a)=3").contains("spaces around the operator"));
        assert!(refused(0, "mod(a) ~ 3").contains("\"~\" is none of"));
        assert!(refused(0, "mod(a) = x").contains("\"x\" is not a number"));
        assert!(refused(0, "mod a = 3").contains("TARGET(KEY)"));
        assert!(refused(1, "put a").contains("put KEY VALUE"));
        assert!(refused(2, "drop a").contains("drop"));
        assert!(refused(2, "get 'a").contains("unclosed quote"));
    }
}
