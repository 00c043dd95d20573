//! The `Founding` service of a member, and its call. `life/peers.rs` has the protocol.

use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::Io;
use cairn_model::proto::v1::founding_client::FoundingClient;
use cairn_model::proto::v1::founding_server::Founding;
use cairn_model::proto::v1::{InquireReply, InquireRequest, JoinReply};
use tonic::{Request, Response, Status};

pub(crate) const INQUIRE: &str = "/cairn.v1.Founding/Inquire";
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers with the cluster of a member.
pub(crate) struct FoundingService(InquireReply);

impl FoundingService {
    /// `joined` is the record from which the member has its identity. `peers` is its list, if it has one.
    pub(crate) fn new(joined: JoinReply, peers: Vec<String>) -> Self {
        let founders = if joined.is_founding { joined.members } else { Vec::new() };
        Self(InquireReply { cluster_id: joined.cluster_id, founders, peers, ..InquireReply::default() })
    }
}

#[tonic::async_trait]
impl Founding for FoundingService {
    async fn inquire(&self, _: Request<InquireRequest>) -> Result<Response<InquireReply>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}

/// Asks the server at an address whether it has a cluster.
pub(crate) async fn inquire(io: &Io, address: &Address, is_final: bool) -> Result<InquireReply, Status> {
    let mut client = FoundingClient::new(io.network.connect(address));
    match io.clock.timeout(INQUIRY_TIMEOUT, client.inquire(InquireRequest { is_final })).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::unavailable(format!("no answer within {INQUIRY_TIMEOUT:?}"))),
    }
}
