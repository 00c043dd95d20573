//! What nodes need of TLS so that the cluster can issue workers' certificates.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::{Channel, JOIN_TOKEN_PREFIX};
use crate::error::Fault;
use crate::ids::{Address, NodeId};
use crate::time::WallTime;

/// In a join token, this precedes each certificate that it pins.
const PIN: char = '~';

/// A node's TLS configuration. All texts are PEM.
pub trait Certificates: Send + Sync + 'static {
    /// The certificates of the CAs that this node trusts for servers, in DER.
    fn authorities(&self) -> Vec<Vec<u8>>;

    /// Replaces those for new connections.
    fn trust(&self, authorities: &str) -> Result<(), Fault>;

    /// Makes a key, and returns its public and its private part.
    fn generate_key(&self) -> Result<(Vec<u8>, String), Fault>;

    /// Replaces this node's certificate for new connections.
    fn show(&self, certificate: &str, private_key: &str) -> Result<(), Fault>;

    /// The certificate of the workers' CA. It depends only on the seed.
    fn worker_authority(&self, seed: &[u8; 32]) -> Result<String, Fault>;

    /// Signs a worker's public key with that CA.
    fn issue(&self, seed: &[u8; 32], worker: NodeId, public_key: &[u8], now: WallTime) -> Result<String, Fault>;

    /// Creates a lazy channel that accepts only this worker's certificate from that CA. Its calls carry no token.
    fn connect_worker(&self, address: &Address, worker: NodeId, authority: &str) -> Channel;
}

/// Encodes certificates as PEM (RFC 7468).
pub fn pem(certificates: &[Vec<u8>]) -> String {
    let block = |der: &Vec<u8>| {
        let lines: Vec<_> = der.chunks(48).map(|line| base64::engine::general_purpose::STANDARD.encode(line)).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    };
    certificates.iter().map(block).collect()
}

/// What follows a join token to pin these CAs. With whole certificates, a worker makes no unverified connection.
pub fn pins(authorities: &[Vec<u8>]) -> String {
    authorities.iter().map(|der| format!("{PIN}{}", BASE64.encode(der))).collect()
}

/// The part of a token that is sent.
pub fn without_pins(token: &str) -> &str {
    token.split_once(PIN).filter(|_| token.starts_with(JOIN_TOKEN_PREFIX)).map_or(token, |(sent, _)| sent)
}

/// The certificates that a token pins, in DER; `None` if they are damaged.
pub fn pinned(token: &str) -> Option<Vec<Vec<u8>>> {
    token[without_pins(token).len()..].split(PIN).skip(1).map(|text| BASE64.decode(text).ok()).collect()
}
