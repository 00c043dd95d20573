//! A certificate authority that speaks ACME (RFC 8555). It keeps no state: the cluster stores accounts and orders.

use std::time::Duration;

use async_trait::async_trait;

use crate::proto::v1::{AcmeSettings, CertificateFacts};

/// A new account.
pub struct Registration {
    /// Its URL and its private key, in a form that only the issuer reads.
    pub credentials: String,
    /// The part of every answer to a challenge that stands for its key.
    pub thumbprint: String,
}

/// An account at a CA.
#[derive(Clone, Copy)]
pub struct Account<'a> {
    /// The CA.
    pub settings: &'a AcmeSettings,
    /// See [`Registration::credentials`].
    pub credentials: &'a str,
}

/// Why a call has failed.
#[derive(Debug)]
pub struct IssuerError {
    /// What follows from it.
    pub outcome: Outcome,
    /// The CA's words, or why it was not reached.
    pub text: String,
    /// How long the CA has asked to be left alone.
    pub retry_after: Duration,
}

/// What a failed call means for later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The order may still succeed.
    Unknown,
    /// The order has failed for good.
    Refused,
    /// The CA does not know the account.
    AccountLost,
}

impl IssuerError {
    /// An error without a pause.
    pub fn new(outcome: Outcome, text: impl ToString) -> Self {
        Self { outcome, text: text.to_string(), retry_after: Duration::ZERO }
    }
}

/// Orders certificates, and reads them. Keys and chains are in PEM. Call the asynchronous methods with a timeout.
#[async_trait]
pub trait Issuer: Send + Sync + 'static {
    /// Describes a certificate chain with its key. `None` if the bytes do not look like PEM.
    fn inspect(&self, pem: &[u8]) -> Option<CertificateFacts>;

    /// The chain and the key as [`inspect`](Self::inspect) has read them, in PEM and without anything else. `None` if
    /// the bytes are to be served as they are.
    fn normalize(&self, _pem: &[u8]) -> Option<String> {
        None
    }

    /// Makes the private key of a certificate.
    fn generate_key(&self) -> Result<String, IssuerError>;

    /// Creates an account, and agrees to the CA's terms.
    async fn register(&self, settings: &AcmeSettings) -> Result<Registration, IssuerError>;

    /// Creates an order, asks for the validation of its host, and returns the order's URL.
    async fn order(&self, account: Account<'_>, host: &str) -> Result<String, IssuerError>;

    /// Takes an order one step further, and returns the chain once it is issued. It is safe to repeat.
    async fn advance(
        &self,
        account: Account<'_>,
        url: &str,
        host: &str,
        key: &str,
    ) -> Result<Option<String>, IssuerError>;

    /// Whether a proxy with this thumbprint answers a challenge on port 80 of `host`. The CA is not called.
    async fn is_reachable(&self, host: &str, thumbprint: &str) -> bool;
}
