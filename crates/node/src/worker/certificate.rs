//! A worker gets and renews its certificate, and follows the servers' CAs.
//!
//! The private key is never stored: each start and each renewal makes a new one. Only the CAs are, because the next start
//! needs them to call a server.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::{Context as _, Fault, NOTICE};
use cairn_model::ids::{Address, NodeId};
use cairn_model::io::certificates::{Certificates, pem};
use cairn_model::io::{Channel, Disk, Io};
use cairn_model::limits::{CERTIFICATE_WARNING, WORKER_CERTIFICATE_TTL};
use cairn_model::time::{Monotonic, WallTime};
use cairn_sdk::client::Client;
use tokio::sync::SetOnce;

/// The file with the servers' CAs. A data directory has it while the cluster issues its worker's certificates.
pub const AUTHORITIES_FILE: &str = "servers-ca.pem";
/// How often the servers' CAs are read.
const PERIOD: Duration = Duration::from_secs(30);
/// How long a CA stays trusted after the servers have dropped it. If that was a mistake, the worker needs it to hear so.
const GRACE: Duration = Duration::from_secs(3_600);
const RETRIES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// The age at which a certificate is renewed.
const RENEWAL: Duration = Duration::from_secs(24 * 3_600);
const _: () = assert!(RENEWAL.as_secs() + CERTIFICATE_WARNING.as_secs() < WORKER_CERTIFICATE_TTL.as_secs());

/// The source of a worker's certificates.
pub(crate) struct Certified {
    tls: Arc<dyn Certificates>,
    /// The workers' CA. It is set with the first certificate.
    authority: SetOnce<String>,
}

#[derive(Default)]
struct Progress {
    /// By the wall clock, which also counts while the machine is suspended.
    issued: Option<WallTime>,
    stored: String,
    /// The trusted CAs, each with when a server has last listed it.
    listed: Vec<(String, Monotonic)>,
}

impl Certified {
    /// Stores the CAs that the worker has joined with, unless it has some.
    pub(crate) fn new(io: &Io) -> Result<Self, Fault> {
        let tls = io.network.certificates().ok_or_else(|| Fault::new("a worker needs TLS to get a certificate"))?;
        if !is_stored(&*io.disk)? {
            store(&*io.disk, &pem(&tls.authorities()))?;
        }
        Ok(Self { tls, authority: SetOnce::new() })
    }

    /// Waits for the first certificate.
    pub(crate) async fn wait(&self) {
        self.authority.wait().await;
    }

    /// A channel to a worker with an issued certificate.
    pub(crate) async fn connect(&self, address: &Address, id: NodeId) -> Channel {
        self.tls.connect_worker(address, id, self.authority.wait().await)
    }

    /// Does what is due.
    async fn refresh(
        &self,
        io: &Io,
        client: &Client,
        Progress { issued, stored, listed }: &mut Progress,
    ) -> Result<(), Fault> {
        let found = client.authorities().await.context(|| "read the servers' CAs".into())?;
        let trusted = merge(listed, &found.servers, io.clock.now());
        if trusted != pem(&self.tls.authorities()) {
            self.tls.trust(&trusted)?;
            tracing::info!(target: NOTICE, "the servers' CAs have changed");
        }
        let now = io.clock.wall();
        if issued.is_none_or(|at| now.0.abs_diff(at.0) >= RENEWAL.as_millis() as u64) {
            let (public, private) = self.tls.generate_key()?;
            self.tls.show(&client.certify(public).await.context(|| "get a certificate".into())?, &private)?;
            *issued = Some(now);
            let _ = self.authority.set(found.workers);
        }
        if *stored != trusted {
            store(&*io.disk, &trusted)?;
            *stored = trusted;
        }
        Ok(())
    }
}

/// Notes the CAs that a server lists now, and returns all that are to be trusted.
fn merge(listed: &mut Vec<(String, Monotonic)>, found: &str, now: Monotonic) -> String {
    for authority in found.split_inclusive("-----END CERTIFICATE-----\n") {
        match listed.iter_mut().find(|(known, _)| known == authority) {
            Some((_, at)) => *at = now,
            None => listed.push((authority.into(), now)),
        }
    }
    listed.retain(|(_, at)| now.since(*at) < GRACE);
    listed.iter().map(|(authority, _)| &**authority).collect()
}

/// Keeps the certificate and the CAs current. `client` calls the current servers.
pub(crate) async fn keep(certified: &Certified, io: &Io, client: impl Fn() -> Client) {
    let mut progress = Progress::default();
    merge(&mut progress.listed, &pem(&certified.tls.authorities()), io.clock.now());
    let mut failures = 0_u32;
    loop {
        let outcome = certified.refresh(io, &client(), &mut progress).await;
        failures = if outcome.is_ok() { 0 } else { failures.saturating_add(1) };
        if let Err(fault) = outcome
            && failures.is_power_of_two()
        {
            tracing::warn!("{fault}; retrying");
        }
        io.clock.sleep(if progress.issued.is_some() { PERIOD } else { RETRIES.nth(failures) }).await;
    }
}

/// Removes the stored CAs, if there are any.
pub(crate) fn forget(disk: &dyn Disk) -> Result<(), Fault> {
    if !is_stored(disk)? {
        return Ok(());
    }
    disk.remove(AUTHORITIES_FILE)
        .and_then(|()| disk.sync_dir())
        .context(|| format!("remove {AUTHORITIES_FILE} in {}", disk.describe()))
}

fn is_stored(disk: &dyn Disk) -> Result<bool, Fault> {
    Ok(disk.list().context(|| format!("read {}", disk.describe()))?.iter().any(|name| name == AUTHORITIES_FILE))
}

fn store(disk: &dyn Disk, authorities: &str) -> Result<(), Fault> {
    crate::storage::small_file::replace(disk, AUTHORITIES_FILE, authorities.as_bytes())
        .context(|| format!("write {AUTHORITIES_FILE} in {}", disk.describe()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_authority_is_trusted_for_an_hour() {
        let [old, new] = [1, 2].map(|byte| pem(&[vec![byte]]));
        let mut listed = Vec::new();
        let mut at = |minutes: u64, found| merge(&mut listed, found, Monotonic::from_nanos(minutes * 60_000_000_000));
        assert_eq!(at(0, &old), old);
        assert_eq!(at(59, &new), old.clone() + &new);
        assert_eq!(at(60, &new), new);
    }
}
