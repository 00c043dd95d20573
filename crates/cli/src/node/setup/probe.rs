//! Finds a node of another cluster on a machine that is about to be set up.

use std::path::Path;
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::ids::Address;
use cairn_sdk::client::Client;
use cairn_sys::{ConnectionFailure, Tls};
use futures_util::future::join_all;

/// A machine that is silent for this long is taken to have no node.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the first endpoint that answers without TLS, or with a certificate that is not from this authority. The calls
/// carry no token.
pub(super) async fn find_foreign<'a>(authority: &Path, endpoints: &'a [String]) -> Result<Option<&'a String>, Fault> {
    let tls = if authority.exists() {
        cairn_sys::access::trusting(authority)?
    } else {
        // To a new cluster, every certificate is foreign.
        let unused = rcgen::generate_simple_self_signed([]).context(|| "make a certificate".into())?;
        Tls::trusting(&unused.cert.pem())?
    };
    let io = cairn_sys::client_io(Some(tls))?;
    let is_foreign = async |endpoint: &String| {
        let Ok(address) = endpoint.parse::<Address>() else { return false };
        let Ok(Err(status)) = io.clock.timeout(TIMEOUT, Client::probe(io.network.connect(&address))).await else {
            return false;
        };
        let failure = std::error::Error::source(&status).and_then(ConnectionFailure::of);
        matches!(failure, Some(ConnectionFailure::OtherAuthority | ConnectionFailure::NotTls))
    };
    let answers = join_all(endpoints.iter().map(is_foreign)).await;
    Ok(endpoints.iter().zip(answers).find(|(_, is_foreign)| *is_foreign).map(|(endpoint, _)| endpoint))
}
