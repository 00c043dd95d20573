//! The gRPC metadata that clients, workers and members exchange, and the variable with an attempt's token.

use std::time::Duration;

use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};
use tower::ServiceExt as _;

use crate::ids::{ClusterId, NodeId};
use crate::io::{Channel, ChannelError};

/// The metadata key for a call's cluster id.
pub const CLUSTER: &str = "cairn-cluster";
/// The metadata key for the id of a call's target member.
pub const TO: &str = "cairn-to";
/// The variable with the token of an attempt that has a role. The command line and workflow hosts read it.
pub const TOKEN_VARIABLE: &str = "CAIRN_TOKEN";
/// Metadata key, also sent by etcd clients. With the value `true`, a call or stream fails once its member has known no
/// leader for a while.
pub const REQUIRES_LEADER: &str = "hasleader";
/// Metadata of a backup request: which state to back up, [`OWN`] or [`CONFIRMED`].
pub const VIEW: &str = "cairn-view";
/// The member's own state, which may be behind.
pub const OWN: &str = "own";
/// A state with everything that was committed before the request.
pub const CONFIRMED: &str = "confirmed";
/// On the refusal of a blob: the server lacks disk space, so waiting does not help.
#[doc(hidden)]
pub const NO_SPACE: &str = "cairn-no-space";
/// On a request that another member is working on, too. A busy member refuses it.
#[doc(hidden)]
pub const HEDGE: &str = "cairn-hedge";

/// Parses gRPC's timeout header: up to eight digits and a unit.
pub fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Error metadata: the command's outcome, `not-done` or `unknown`.
pub const OUTCOME: &str = "cairn-outcome";
/// Metadata of a refusal: the leader's address.
pub const LEADER_HINT: &str = "cairn-leader";

/// Whether a refusal says that the command has certainly not taken effect.
pub fn is_not_done(status: &Status) -> bool {
    let said = status.metadata().get(OUTCOME).is_some_and(|value| value.as_bytes() == b"not-done");
    said || ChannelError::is_connect(status)
}

/// Adds the target cluster and member to a call's metadata, because the address may belong to a different node by now.
pub fn name(cluster: ClusterId, to: Option<NodeId>, metadata: &mut MetadataMap) {
    metadata.insert(CLUSTER, cluster.0.into());
    if let Some(to) = to {
        metadata.insert(TO, to.0.into());
    }
}

/// A channel whose calls name their cluster. A restored copy has the tokens and the addresses of its original, so only
/// this tells their nodes apart.
pub fn within(cluster: ClusterId, channel: Channel) -> Channel {
    Channel::new(channel.map_request(move |mut request: http::Request<_>| {
        request.headers_mut().insert(CLUSTER, cluster.0.into());
        request
    }))
}

/// Refuses a call that names another cluster. `named` is its [`CLUSTER`], which released nodes and most clients leave out.
///
/// # Errors
/// The call is not for this cluster.
pub fn check_cluster(own: ClusterId, named: Option<&[u8]>) -> Result<(), Status> {
    let Some(named) = named else { return Ok(()) };
    if str::from_utf8(named).is_ok_and(|id| id.parse() == Ok(own.0)) {
        return Ok(());
    }
    let mut status = Status::unavailable(format!("not done: this node belongs to another cluster, {}", own.hex()));
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static("not-done"));
    Err(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts() {
        assert_eq!(parse_timeout("10S"), Some(Duration::from_secs(10)));
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        for text in ["", "S", "1", "1x", "123456789S", "-1S", "é"] {
            assert_eq!(parse_timeout(text), None, "{text:?}");
        }
    }
}
