//! Reads the files that give access to a cluster: trusted certificates and tokens.

use std::path::Path;

use cairn_model::error::{Context, Fault};
use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::io::{Io, Tokens};

use crate::Tls;

/// The [`Io`] of a client. Without a token file, the token comes from the environment.
pub fn client_io(tls_ca: Option<&Path>, token_file: Option<&Path>) -> Result<Io, Fault> {
    let io = crate::client_io(tls_ca.map(trusting).transpose()?)?;
    let tokens = match std::env::var(TOKEN_VARIABLE) {
        Ok(token) if token_file.is_none() && !token.is_empty() => {
            Some(token.parse().context(|| format!("read {TOKEN_VARIABLE}"))?)
        }
        _ => token_file.map(tokens).transpose()?,
    };
    Ok(tokens.into_iter().fold(io, Io::with_tokens))
}

/// The tokens in a file.
pub fn tokens(path: &Path) -> Result<Tokens, Fault> {
    read(path)?.parse().context(|| format!("read {}", path.display()))
}

/// TLS that trusts the authorities in a PEM file.
pub fn trusting(path: &Path) -> Result<Tls, Fault> {
    Tls::trusting(&read(path)?).context(|| format!("use the certificates in {}", path.display()))
}

/// The text of a file; an error names the file.
pub fn read(path: &Path) -> Result<String, Fault> {
    crate::read_text(path).context(|| format!("read {}", path.display()))
}
