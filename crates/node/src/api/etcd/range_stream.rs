//! `KV.RangeStream` of etcd 3.7: a range at one revision, in messages of bounded size.
//!
//! A page is read only when the one before has been sent, so a stream holds one page of the budget. The method is not in
//! `proto/`, where it would add a required method to a released trait.

use std::sync::Arc;

use bytes::Bytes;
use cairn_model::limits::RANGE_STREAM_KEYS_MAX;
use cairn_model::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cairn_model::proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use cairn_model::proto::v1::Head;
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::Monotonic;
use cairn_server::budget::Room;
use cairn_server::query::Query;
use cairn_server::{Caller, ReadOptions, Server};
use cairn_state::kv;
use cairn_state::table::View;
use futures_util::{Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use tonic::Status;
use tonic::body::Body;

use super::{rejected, sign, unread};
use crate::api::answer::Answer;
use crate::api::dispatch::Call;

pub(in crate::api) async fn range_stream(mut call: Call) -> Result<http::Response<Body>, Status> {
    let range: RangeRequest = call.etcd_message().await?;
    kv::check_range(&range).map_err(|reject| rejected(&reject.into()))?;
    if range.sort_target() != SortTarget::Key || range.sort_order() == SortOrder::Descend {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    if [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision] != [0; 4]
    {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    let limit = if range.limit > 0 { range.limit } else { i64::MAX };
    let rest = RangeRequest { limit, sort_order: SortOrder::None.into(), ..range };
    let mut pages = Pages { server: call.server, caller: call.caller, rest: Some(rest), summary: None };
    let (parts, first) = pages.read(call.deadline).await?.into_parts();
    Ok(http::Response::from_parts(parts, Body::new(StreamBody::new(pages.frames(first)))))
}

struct Pages {
    server: Arc<Server>,
    caller: Caller,
    /// What is yet to be read; `None` after the last page.
    rest: Option<RangeRequest>,
    /// The header and the count of the first page, which the last one carries.
    summary: Option<RangeResponse>,
}

impl Pages {
    /// The next page, as the response to a unary call.
    async fn read(&mut self, deadline: Monotonic) -> Result<http::Response<Body>, Status> {
        let (server, range) = (&self.server, self.rest.take().unwrap_or_default());
        let options = ReadOptions { serializable: range.serializable, deadline };
        let query = Page { range: range.clone(), bytes_max: server.budget.page_bytes() as u64 };
        let mut room = Room::default();
        let (_, answer) = server.read_within(&mut room, options, &self.caller, query).await.map_err(unread)?;
        let RangeResponse { header, kvs, more, count } = answer.map_err(|reject| rejected(&reject))?;
        let summary = self.summary.get_or_insert(RangeResponse { header, count, ..RangeResponse::default() });
        let newest = summary.header.as_ref().map_or(0, |header| header.revision);
        let limit = range.limit - kv::signed(kvs.len() as u64);
        self.rest = kvs.last().filter(|_| more && limit > 0).map(|last| RangeRequest {
            key: [&last.key[..], &[0]].concat().into(),
            limit,
            revision: if range.revision > 0 { range.revision } else { newest },
            // This member has that revision.
            serializable: true,
            ..range
        });
        let page = match self.rest {
            Some(_) => RangeResponse { kvs, ..RangeResponse::default() },
            None => sign(server, RangeResponse { kvs, more, ..summary.clone() }),
        };
        Answer::of_read(server, RangeStreamResponse { range_response: Some(page) }, room).await?.into_grpc(server)
    }

    /// The bodies of all pages, with the status of the last, or of the first that fails.
    fn frames(self, first: Body) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
        let next = async |(mut pages, mut body): (Self, BodyStream<Body>)| loop {
            let frame = body.next().await?;
            let trailers = frame.as_ref().ok().and_then(Frame::trailers_ref);
            let is_sent = trailers.and_then(|it| it.get(Status::GRPC_STATUS)).is_some_and(|code| code == "0");
            if !is_sent || pages.rest.is_none() {
                return Some((frame, (pages, body)));
            }
            // It holds its room until it is dropped.
            drop(body);
            match pages.read(pages.server.deadline_in(None)).await {
                Ok(page) => body = BodyStream::new(page.into_body()),
                Err(status) => {
                    let mut trailers = http::HeaderMap::new();
                    let frame = status.add_header(&mut trailers).map(|()| Frame::trailers(trailers));
                    return Some((frame, (pages, BodyStream::new(Body::empty()))));
                }
            }
        };
        stream::unfold((self, BodyStream::new(first)), next)
    }
}

/// The first keys of a range: at least one, and otherwise at most `bytes_max`.
struct Page {
    range: RangeRequest,
    bytes_max: u64,
}

impl Page {
    fn fit(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<(RangeRequest, u64), NoAnswer> {
        let mut page =
            RangeRequest { limit: self.range.limit.min(limit!(RANGE_STREAM_KEYS_MAX)), ..self.range.clone() };
        loop {
            match page.bytes(head, rows, rights)? {
                bytes if bytes <= self.bytes_max || page.limit == 1 => return Ok((page, bytes)),
                _ => page.limit /= 2,
            }
        }
    }
}

impl Query for Page {
    type Answer = RangeResponse;

    fn bytes(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<u64, NoAnswer> {
        Ok(self.fit(head, rows, rights)?.1)
    }

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<RangeResponse, NoAnswer> {
        self.fit(head, rows, rights)?.0.answer(head, rows, rights)
    }
}
