//! The checks of a client's write that apply cannot make, for the writes within the records of workflow hosts: the
//! leader's free space, its limit on transactions, the members' agreement, and the format.

use bytes::Bytes;
use cairn_model::proto::etcdserverpb::TxnRequest;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::operation::Call;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{Command, RunRecord, operation};
use cairn_model::rules::kind::{Growth, traits};
use cairn_model::wire::Wire as _;
use cairn_state::command::Checked;
use cairn_state::{format, kv};
use tonic::Status;

use crate::{Server, internal};

/// The commands within a record.
pub(crate) fn commands_of(record: &RunRecord) -> impl Iterator<Item = Kind> {
    let own = match &record.kind {
        Some(Said::Change(command) | Said::Task(command)) => Some(command),
        _ => None,
    };
    own.into_iter()
        .chain(calls_of(record).map(|call| &call.command))
        .filter_map(|it| Command::decode(it.clone()).ok()?.kind)
}

fn calls_of(record: &RunRecord) -> impl Iterator<Item = &Call> {
    let operations = match &record.kind {
        Some(Said::Operation(operation)) => std::slice::from_ref(operation),
        Some(Said::Progress(progress)) => &progress.operations,
        _ => &[],
    };
    operations.iter().filter_map(|it| if let Some(operation::Kind::Call(call)) = &it.kind { Some(call) } else { None })
}

/// Whether a record stores data of its own, which no mark can defer.
fn stores_data(record: &RunRecord) -> bool {
    match &record.kind {
        Some(Said::Change(_) | Said::Task(_) | Said::Child(_)) => false,
        Some(Said::Operation(_)) => calls_of(record).next().is_none(),
        _ => cairn_model::rules::workflow::growth(record) > 0,
    }
}

impl Server {
    /// Marks the records whose effects this leader refuses. One run's write must not hold back the records of others,
    /// so the command goes on. While space is short, it ends before the first result, which the host sends again.
    /// Returns the command if it has changed.
    pub(crate) fn screen_records(&self, command: &Checked) -> Result<Option<Checked>, Status> {
        let Kind::RecordRuns(request) = command.kind() else { return Ok(None) };
        let (is_short, mut marks) = (self.lacking_room().is_some(), Vec::new());
        let taken = request.records.iter().take_while(|record| !is_short || !stores_data(record)).count();
        if taken == 0 && is_short && !request.records.is_empty() {
            self.check_space(Growth::Tasks)?;
            // Space has returned meanwhile.
            return self.screen_records(command);
        }
        for (at, record) in request.records[..taken].iter().enumerate() {
            // An invoker has checked its own commands against this limit and this format.
            let kind = commands_of(record).next().filter(|_| !matches!(record.kind, Some(Said::Progress(_))));
            if let Some(needed) = kind.as_ref().map(|kind| traits(kind).format).filter(|it| *it > format::SERVICES) {
                self.check_format(needed)?;
            }
            let grows = kind
                .as_ref()
                .map_or(matches!(record.kind, Some(Said::Child(_))) || calls_of(record).next().is_some(), |it| {
                    traits(it).growth != Growth::None
                });
            if let Some(Kind::Txn(txn)) = &kind
                && let Err(reject) = kv::check_txn_within(txn, self.bounds.txn_operations)
            {
                marks.push((at, String::new(), reject.to_string()));
            } else if grows && is_short {
                marks.push((at, "the disk of the leader or of a majority is short of space".into(), String::new()));
            } else if kind.is_some_and(|kind| self.check_agreement(&kind).is_err()) {
                marks.push((at, "the members' states differ, and no majority agrees on one".into(), String::new()));
            }
        }
        if !marks.is_empty() && self.reader.shared_view().map_err(internal)?.0.format < format::DURABLE_RUNS {
            marks.clear();
        }
        if marks.is_empty() && taken == request.records.len() {
            return Ok(None);
        }
        let mut request = request.clone();
        request.records.truncate(taken);
        for (at, deferred, refused) in marks {
            let record = &mut request.records[at];
            (record.deferred, record.refused) = (deferred, refused);
            if let Some(Said::Change(command) | Said::Task(command)) = record.kind.as_mut() {
                // It is not applied, so the log need not hold it.
                let empty = Command { kind: Some(Kind::Txn(TxnRequest::default())), ..Command::default() };
                *command = Bytes::from(empty.encode_to_vec());
            }
        }
        let screened = Command { kind: Some(Kind::RecordRuns(request)), ..command.command().clone() };
        Checked::new(screened).map(Some).map_err(|reject| Status::invalid_argument(reject.to_string()))
    }
}
