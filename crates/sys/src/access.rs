//! Reads the files that give access to a cluster: trusted certificates and tokens.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::io::{Io, Network, Tokens};

use crate::Tls;

/// How often a client reads its files again.
const PERIOD: Duration = Duration::from_secs(1);

/// The [`Io`] of a client. Without a token file, the token comes from the environment. It follows both files, so that
/// neither a new token nor a new CA locks out a program that runs.
pub fn client_io(tls_ca: Option<&Path>, token_file: Option<&Path>) -> Result<Io, Fault> {
    let tls = tls_ca.map(trusting).transpose()?;
    let tokens = match std::env::var(TOKEN_VARIABLE) {
        Ok(token) if token_file.is_none() && !token.is_empty() => {
            Some(token.parse().context(|| format!("read {TOKEN_VARIABLE}"))?)
        }
        _ => token_file.map(tokens).transpose()?,
    };
    let io = tokens.iter().cloned().fold(crate::client_io(tls.clone())?, Io::with_tokens);
    // A pipe can be read only once.
    let file = |path: Option<&Path>| path.filter(|path| path.is_file()).map(PathBuf::from);
    let (tls, tokens) = (tls.zip(file(tls_ca)), tokens.zip(file(token_file)));
    if tls.is_some() || tokens.is_some() {
        let network = Arc::downgrade(&io.network);
        // Without the thread the client keeps what it has read.
        let _ = std::thread::Builder::new().name("reload".into()).spawn(move || follow(&network, tls, tokens));
    }
    Ok(io)
}

/// Reloads a client's files for as long as its network exists. A missing or invalid file changes nothing.
fn follow(network: &Weak<dyn Network>, tls: Option<(Tls, PathBuf)>, held: Option<(Tokens, PathBuf)>) {
    while network.strong_count() > 0 {
        std::thread::sleep(PERIOD);
        if let Some((tls, path)) = &tls
            && let Some(text) = read(path).ok().filter(|text| !tls.trusts(text))
            && let Ok(new) = Tls::trusting(&text)
        {
            tls.replace(&new);
        }
        if let Some((held, path)) = &held
            && let Ok(new) = tokens(path)
        {
            held.replace(&new);
        }
    }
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
