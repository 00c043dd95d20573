//! What a worker takes from its join token and its data directory, in place of files for TLS.

use std::fmt;
use std::path::Path;

use cairn_drivers::node_io;
use cairn_drivers::storage::atomic;
use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::Address;
use cairn_model::io::certificates::{Certificates as _, pem, pinned, without_pins};
use cairn_model::io::{JOIN_TOKEN_PREFIX, Tokens};
use cairn_node::{AUTHORITIES_FILE, Origin};
use cairn_sdk::client::Client;
use cairn_sys::access::read;
use cairn_sys::{ConnectionFailure, Tls};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::access::Access;

/// In the data directory: the id and the pins of each recent join token, without its secret. They count only once,
/// because the servers' CAs may have changed since.
const USED_FILE: &str = "used-pins";
const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
const REMEDY: &str = "make a join token with: cairn token create --worker --certificate";
const USED_MAX: usize = 16;
const DAMAGED: &str =
    "the join token is damaged or cut off; copy the whole line that `cairn token create --worker` prints";

#[derive(Default)]
pub struct Joining {
    /// The token of `--join-token`.
    pub(super) tokens: Option<Tokens>,
    /// Set if the cluster issues the node's certificates.
    pub(super) tls: Option<Tls>,
    /// The next line of `USED_FILE`.
    used: Option<String>,
    has_join_token: bool,
}

impl fmt::Debug for Joining {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joining").field("tokens", &self.tokens).field("is_certified", &self.tls.is_some()).finish()
    }
}

impl Joining {
    pub(super) fn read(
        given: Option<String>,
        access: &Access,
        has_certificate: bool,
        data_dir: &Path,
    ) -> Result<Self, Fault> {
        let mut joining = Self::default();
        let text = match (given, &access.token_file) {
            (Some(_), Some(file)) => {
                return Err(Fault::new(format!(
                    "a join token replaces token_file: leave out {}, which may come from CAIRN_TOKEN_FILE",
                    file.display()
                )));
            }
            (Some(text), None) if !text.trim().starts_with(JOIN_TOKEN_PREFIX) => {
                return Err(Fault::new(format!("a join token begins with {JOIN_TOKEN_PREFIX}; {REMEDY}")));
            }
            (Some(text), None) => {
                let tokens =
                    text.parse::<Tokens>().ok().filter(|it| it.signed().is_some() && text.trim().lines().count() == 1);
                joining.tokens = Some(tokens.ok_or_else(|| Fault::new(DAMAGED))?);
                text
            }
            (None, Some(file)) if file.to_string_lossy().starts_with(JOIN_TOKEN_PREFIX) && !file.exists() => {
                return Err(Fault::new("token_file names no file; it takes the path of a file that holds the token"));
            }
            // A pipe can be read only once. What is wrong with a file is reported when it is loaded.
            (None, Some(file)) if file.is_file() => read(file).unwrap_or_default(),
            (None, _) => String::new(),
        };
        joining.has_join_token = text.trim_start().starts_with(JOIN_TOKEN_PREFIX);
        if has_certificate {
            return Ok(joining);
        }
        let token = text.split_whitespace().next().unwrap_or_default();
        let pins = pinned(token).ok_or_else(|| Fault::new(DAMAGED))?;
        let used = format!("{}{}", token.split('.').next().unwrap_or_default(), &token[without_pins(token).len()..]);
        let stored = data_dir.join(AUTHORITIES_FILE);
        if stored.exists()
            && (pins.is_empty()
                || read(&data_dir.join(USED_FILE)).is_ok_and(|all| all.lines().any(|line| line == used)))
        {
            joining.tls = Some(
                Tls::uncertified(&read(&stored)?)
                    .context(|| format!("use {}, which a new join token replaces", stored.display()))?,
            );
        } else if !pins.is_empty() {
            joining.tls = Some(Tls::uncertified(&pem(&pins)).map_err(|_| Fault::new(DAMAGED))?);
            joining.used = Some(used);
        }
        if let Some(file) = access.tls_ca.as_ref().filter(|_| joining.tls.is_some()) {
            return Err(Fault::new(format!(
                "this worker gets its CAs from the cluster: leave out tls_ca {}, which may come from CAIRN_TLS_CA",
                file.display()
            )));
        }
        Ok(joining)
    }

    pub(super) fn is_worker(&self) -> bool {
        self.has_join_token || self.tls.is_some()
    }

    /// Checks that the servers suit the token of a worker without files for TLS. Retries would not say why they fail.
    pub(super) async fn check(&mut self, servers: &[Address], data_dir: &Path) -> Result<(), Fault> {
        let failures = failures(self.tls.clone(), servers).await?;
        if self.tls.is_none()
            && failures.iter().any(|it| matches!(it, ConnectionFailure::NotPlain | ConnectionFailure::Broken))
        {
            tracing::warn!("the servers seem to use TLS; give this worker its files, or {REMEDY}");
        }
        if !failures.contains(&ConnectionFailure::OtherAuthority) {
            return Ok(());
        }
        let foreign = "the join token pins another CA than the servers have, so it may be of another cluster";
        match (self.used.take(), read(&data_dir.join(AUTHORITIES_FILE))) {
            (None, _) => tracing::warn!("the servers have a CA that this worker does not know; {REMEDY}"),
            (Some(_), Err(_)) => return Err(Fault::new(format!("{foreign}; {REMEDY}"))),
            (Some(_), Ok(stored)) => {
                tracing::warn!("{foreign}; this worker keeps its own CAs");
                self.tls = Some(Tls::uncertified(&stored)?);
            }
        }
        Ok(())
    }

    /// Notes the token as used, if the worker has stored its CAs. The caller holds the data directory's lock.
    pub(super) fn note_used(&self, data_dir: &Path) {
        let Some((used, tls)) = self.used.as_deref().zip(self.tls.as_ref()) else { return };
        let earlier = read(&data_dir.join(USED_FILE)).unwrap_or_default();
        let all = Vec::from_iter([used].into_iter().chain(earlier.lines()).take(USED_MAX)).join("\n");
        if read(&data_dir.join(AUTHORITIES_FILE)).is_ok_and(|stored| stored == pem(&tls.authorities()))
            && let Err(error) = atomic::replace(data_dir, USED_FILE, all.as_bytes(), true)
        {
            tracing::warn!(%error, "cannot write {}", data_dir.join(USED_FILE).display());
        }
    }
}

/// The servers of `--join`, and those that a worker with issued certificates has known.
pub(super) fn servers(origin: &Origin, data_dir: &Path) -> Result<Vec<Address>, Fault> {
    let mut servers = if let Origin::Join(seeds) = origin { seeds.clone() } else { Vec::new() };
    if data_dir.join(AUTHORITIES_FILE).exists() {
        servers.extend(cairn_node::known_servers(&node_io::io(data_dir, None)?)?);
    }
    Ok(servers)
}

/// Why connections to the servers fail; empty if one succeeds. No token is sent.
async fn failures(tls: Option<Tls>, servers: &[Address]) -> Result<Vec<ConnectionFailure>, Fault> {
    let io = cairn_sys::client_io(tls)?;
    let probe = |server| io.clock.timeout(PROBE_TIMEOUT, Client::probe(io.network.connect(server)));
    let mut answers = FuturesUnordered::from_iter(servers.iter().map(probe));
    let mut failures = Vec::new();
    while let Some(Ok(answer)) = answers.next().await {
        match answer {
            Err(status) if status.code() != tonic::Code::Unauthenticated => {
                failures.extend(ConnectionFailure::of(&status))
            }
            _ => return Ok(Vec::new()),
        }
    }
    Ok(failures)
}

/// The address of this machine on its route to a server.
pub(super) async fn own_address(servers: &[Address]) -> Result<Address, Fault> {
    let mut found = Err(Fault::new("a new worker needs --join, with the address of a server"));
    for server in servers {
        found = cairn_sys::route_to(server).await.context(|| format!("find a route to {server}"));
        if found.is_ok() {
            break;
        }
    }
    found
}
