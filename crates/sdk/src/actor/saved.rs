//! The saved state of a virtual actor: transactions guarded by the activation's token.

use bytes::Bytes;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::rules::actor::{ACTIVATIONS, STATES};

use super::{Error, ErrorKind};
use crate::client::{Client, ClientError, is_at, is_created_at, revision};

pub(super) struct Saved {
    client: Client,
    address: String,
    token: u64,
    /// Of the state's key; 0 without one.
    revision: i64,
    /// The activation is fenced, or does not know what is saved.
    is_spent: bool,
}

impl Saved {
    /// Reads the state. Earlier activations cannot change it any more, because the token has changed.
    pub(super) async fn read(client: &Client, address: &str, token: u64) -> Result<(Self, Option<KeyValue>), Error> {
        let found = client.get(format!("{STATES}{address}")).await?;
        let revision = found.as_ref().map_or(0, |row| row.mod_revision);
        let saved = Self { client: client.clone(), address: address.into(), token, revision, is_spent: false };
        Ok((saved, found))
    }

    pub(super) fn is_spent(&self) -> bool {
        self.is_spent
    }

    /// Puts the state, or without one deletes it.
    pub(super) async fn store(&mut self, json: Option<Bytes>) -> Result<(), Error> {
        let address = &self.address;
        // It stays set if this future is dropped.
        if std::mem::replace(&mut self.is_spent, true) {
            return Err(Error::unavailable(format!(
                "not saved: an earlier save of {address} has ended its activation"
            )));
        }
        let (key, is_put) = (Bytes::from(format!("{STATES}{address}")), json.is_some());
        let fence = is_created_at(format!("{ACTIVATIONS}{address}").into(), self.token.cast_signed());
        let compare = vec![fence, is_at(key.clone(), self.revision)];
        let request = Some(match json {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
        });
        let txn = TxnRequest { compare, success: vec![RequestOp { request }], failure: Vec::new() };
        match self.client.txn(txn).await {
            Ok(reply) if reply.succeeded => {
                self.revision = if is_put { revision(reply.header.as_ref()).0.cast_signed() } else { 0 };
                self.is_spent = false;
                Ok(())
            }
            Ok(_) => {
                sometimes!("a save was fenced");
                let why = format!("not saved: {address} has a newer activation, or its state was changed from outside");
                Err(Error::new(ErrorKind::Unavailable, why))
            }
            Err(error) => {
                self.is_spent = matches!(error, ClientError::Unknown(_));
                let error = Error::from(error);
                Err(Error::new(error.kind(), format!("save {address}: {error}")))
            }
        }
    }
}
