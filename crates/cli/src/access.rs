//! The options for TLS and the cluster's token, and the files that they name.

use std::path::PathBuf;

use cairn_model::error::{Context, Fault};
use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::io::{Io, Tokens};
use cairn_sys::Tls;
use cairn_sys::access;
use cairn_sys::access::{read, tokens, trusting};
use clap::Args;

/// The options for TLS and the cluster's token.
#[derive(Args, Clone, Debug, Default)]
pub struct Access {
    /// PEM file with the certificates of trusted authorities; enables TLS
    #[arg(long, global = true, env = "CAIRN_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// File with the cluster's token, or one from `cairn token create`; a client can use CAIRN_TOKEN instead
    ///
    /// The first line is sent. A node accepts the cluster's token from every line.
    #[arg(long, global = true, env = "CAIRN_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// The files that a listening node needs for TLS.
#[derive(Clone, Debug)]
pub struct ServerTls {
    /// Its certificate.
    pub certificate: PathBuf,
    /// The key of that certificate.
    pub key: PathBuf,
    /// Certificates of the authorities whose clients need no token.
    pub client_ca: Option<PathBuf>,
}

impl Access {
    /// The [`Io`] of a client.
    pub fn client_io(&self) -> Result<Io, Fault> {
        access::client_io(self.tls_ca.as_deref(), self.token_file.as_deref())
    }

    /// Whether a client sends a token, from a file or from the environment.
    pub(crate) fn has_token(&self) -> bool {
        self.token_file.is_some() || std::env::var(TOKEN_VARIABLE).is_ok_and(|token| !token.is_empty())
    }

    /// Reads the token file, if one is configured.
    pub fn tokens(&self) -> Result<Option<Tokens>, Fault> {
        self.token_file.as_deref().map(tokens).transpose()
    }

    /// Loads the TLS configuration from its files, if TLS is enabled.
    pub fn tls(&self, server: Option<&ServerTls>) -> Result<Option<Tls>, Fault> {
        let Some(ca) = &self.tls_ca else { return Ok(None) };
        let mut tls = trusting(ca)?;
        if let Some(ServerTls { certificate, key, client_ca }) = server {
            let files = format!("the certificate in {} with the key in {}", certificate.display(), key.display());
            let (certificate, key) = (read(certificate)?, read(key)?);
            tls = match client_ca {
                None => tls.showing(&certificate, &key).context(|| format!("use {files}"))?,
                Some(clients) => tls
                    .showing_to_clients(&certificate, &key, &read(clients)?)
                    .context(|| format!("use {files} and the clients' authority in {}", clients.display()))?,
            };
        }
        Ok(Some(tls))
    }
}
