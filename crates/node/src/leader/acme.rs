//! The leader's loop that orders the certificates of routes. [`cairn_control::certificates`] decides, and an [`Issuer`]
//! talks to the CA.
//!
//! Proxies answer every challenge from the account's thumbprint alone, so an order needs nothing from the workers. The
//! leader also fetches such an answer itself. That never forbids an attempt, because the CA may reach what the leader
//! cannot; it only starts one early, as when the host's DNS has been corrected.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_control::certificates::{Agenda, USELESS_PAUSE, is_overdue, next_attempt, renewal_time};
use cairn_model::error::Fault;
use cairn_model::io::issuer::{Account, Issuer, IssuerError, Outcome};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{CertificateOrder, ChangeSecret, PutOrder, Reply, change_secret, reply};
use cairn_model::rules::route::{ACCOUNT_SECRET, certificate_secret, order_secret};
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_model::wire::Wire as _;
use cairn_server::Server;
use cairn_state::auth::ROOT;
use cairn_state::secret::Opened;
use cairn_state::{calendar, command};
use futures_util::future::join_all;
use tokio::sync::Notify;

const PERIOD: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a host with a failed attempt is probed, and how many hosts are at once.
const PROBE_PERIOD: Duration = Duration::from_secs(15);
const PROBES_MAX: usize = 32;
/// How long the proxies get to learn of a new host or account, if the leader cannot see that they have.
const PROPAGATION: Duration = Duration::from_secs(10);
const URL_BYTES_MAX: usize = 1_000;

/// What this leader has seen of a host that needs a certificate.
#[derive(Clone, Copy)]
struct Probe {
    first_at: Monotonic,
    next_at: Monotonic,
    is_reachable: bool,
}

/// The hosts that need a certificate, and the thumbprint that their proxies are to answer with.
#[derive(Default)]
struct Probes {
    hosts: Mutex<(BTreeMap<String, Probe>, String)>,
    wanted: Notify,
}

pub(crate) async fn run(server: Arc<Server>, issuer: Arc<dyn Issuer>) -> Result<(), Fault> {
    let probes = Probes::default();
    let order = async {
        loop {
            server.io.clock.sleep(PERIOD).await;
            let agenda = match server.raft.leader_time() {
                Some((_, now)) => server.reader.shared_view().and_then(|view| Agenda::read(&view.0, &view.1, now))?,
                None => None,
            };
            probes.follow(agenda.as_ref(), server.io.clock.now());
            if let Some(agenda) = agenda {
                Pass { server: &server, issuer: &*issuer, agenda, is_stale: false }.run(&probes).await;
            }
        }
    };
    // The probe of a wrong host takes seconds, which no other host's order must wait for.
    tokio::select! {
        biased;
        result = order => result,
        () = probes.run(&server, &*issuer) => Ok(()),
    }
}

impl Probes {
    fn lock(&self) -> MutexGuard<'_, (BTreeMap<String, Probe>, String)> {
        self.hosts.lock().expect("no code panics while it holds the probes")
    }

    fn follow(&self, agenda: Option<&Agenda>, now: Monotonic) {
        let (hosts, thumbprint) = &mut *self.lock();
        let mut before = std::mem::take(hosts);
        let Some(Agenda { due, account, .. }) = agenda else { return };
        thumbprint.clone_from(&account.thumbprint);
        for order in due {
            // The registration has no host to reach.
            let new = Probe { first_at: now, next_at: now, is_reachable: order.host.is_empty() };
            hosts.insert(order.host.clone(), before.remove(&order.host).unwrap_or(new));
        }
        if !hosts.is_empty() {
            self.wanted.notify_one();
        }
    }

    /// Never returns.
    async fn run(&self, server: &Server, issuer: &dyn Issuer) {
        let clock = &server.io.clock;
        loop {
            self.wanted.notified().await;
            let now = clock.now();
            let (hosts, thumbprint) = self.lock().clone();
            let mut waiting =
                Vec::from_iter(hosts.iter().filter(|(host, probe)| !host.is_empty() && now >= probe.next_at));
            // The first order of a new host waits for its probe.
            waiting.sort_by_key(|(_, probe)| (now >= probe.first_at + PROPAGATION, probe.next_at));
            let mut calls = Vec::new();
            for (host, _) in waiting.into_iter().take(PROBES_MAX) {
                let answer = clock.timeout(PROBE_TIMEOUT, issuer.is_reachable(host, &thumbprint));
                calls.push(async move {
                    let is_reachable = answer.await == Ok(true);
                    if let Some(probe) = self.lock().0.get_mut(host) {
                        probe.is_reachable = is_reachable;
                        probe.next_at = if now < probe.first_at + PROPAGATION { now } else { now + PROBE_PERIOD };
                    }
                });
            }
            join_all(calls).await;
        }
    }
}

/// One pass over an agenda.
struct Pass<'a> {
    server: &'a Server,
    issuer: &'a dyn Issuer,
    agenda: Agenda,
    /// A commit has failed, so the agenda may differ from the state.
    is_stale: bool,
}

fn deletion(name: String) -> ChangeSecret {
    ChangeSecret { name, verb: change_secret::Verb::Delete.into(), force: true, ..ChangeSecret::default() }
}

impl Pass<'_> {
    async fn run(mut self, probes: &Probes) {
        if let Some(order) = self.agenda.obsolete.take() {
            let secrets = [certificate_secret(&order.host), order_secret(&order.host)].map(deletion).into();
            return self.propose(PutOrder { order: Some(order), forgets: true, secrets, account: None }).await;
        }
        for at in 0..self.agenda.due.len() {
            let mut order = self.agenda.due[at].clone();
            let probe = probes.lock().0[&order.host];
            let result = if order.is_running {
                self.advance(&mut order).await
            } else if self.is_ready(&order, &probe) {
                self.begin(&mut order, probe.is_reachable).await
            } else {
                continue;
            };
            if let Err(error) = result {
                tracing::warn!(host = order.host, error = error.text, "an attempt to get a certificate has failed");
                self.agenda.fail(&mut order, &error, self.now());
                self.commit(&order, Vec::new()).await;
            }
            if self.is_stale || self.agenda.account.thumbprint.is_empty() {
                return;
            }
            self.agenda.due[at] = order;
        }
    }

    fn now(&self) -> ClusterTime {
        self.server.raft.cluster_time()
    }

    fn is_ready(&self, order: &CertificateOrder, probe: &Probe) -> bool {
        let is_due = self.now() >= next_attempt(order) || order.was_unreachable && probe.is_reachable;
        let is_known = probe.is_reachable || self.server.io.clock.now() >= probe.first_at + PROPAGATION;
        is_due && is_known && self.agenda.is_allowed(order, self.now())
    }

    async fn begin(&mut self, order: &mut CertificateOrder, is_reachable: bool) -> Result<(), IssuerError> {
        self.agenda.begin(order, self.now(), is_reachable);
        if order.is_running {
            sometimes!("an order for a certificate went on after a failure");
            self.commit(order, Vec::new()).await;
        } else if order.host.is_empty() {
            // The CA is not called for an account that could not be stored.
            self.sealed(ACCOUNT_SECRET.into(), String::new())?;
            if self.commit(order, Vec::new()).await {
                let account = self.call(self.issuer.register(&self.agenda.settings)).await?;
                let secret = self.sealed(ACCOUNT_SECRET.into(), account.credentials)?;
                self.agenda.registered(order, account.thumbprint);
                self.commit(order, vec![secret]).await;
            }
        } else {
            let credentials = self.open(ACCOUNT_SECRET)?;
            let key = self.sealed(order_secret(&order.host), self.issuer.generate_key()?)?;
            if self.commit(order, vec![key]).await {
                let account = Account { settings: &self.agenda.settings, credentials: &credentials };
                let url = self.call(self.issuer.order(account, &order.host)).await?;
                if url.len() > URL_BYTES_MAX {
                    return Err(IssuerError::new(
                        Outcome::Refused,
                        format!("the order's URL has over {URL_BYTES_MAX} bytes"),
                    ));
                }
                order.url = url;
                order.is_running = true;
                self.commit(order, Vec::new()).await;
            }
        }
        Ok(())
    }

    async fn advance(&mut self, order: &mut CertificateOrder) -> Result<(), IssuerError> {
        let credentials = self.open(ACCOUNT_SECRET)?;
        let key = self.open(&order_secret(&order.host))?;
        let account = Account { settings: &self.agenda.settings, credentials: &credentials };
        let chain = match self.call(self.issuer.advance(account, &order.url, &order.host, &key)).await? {
            Some(chain) => chain,
            None if is_overdue(order, self.now()) => {
                return Err(IssuerError::new(Outcome::Unknown, "the CA has not finished the order"));
            }
            None => return Ok(()),
        };
        let secret = self.sealed(certificate_secret(&order.host), format!("{chain}\n{key}"))?;
        let facts = secret.certificate.clone().unwrap_or_default();
        let useless = |text| IssuerError { retry_after: USELESS_PAUSE, ..IssuerError::new(Outcome::Refused, text) };
        if !facts.error.is_empty() || !facts.names.contains(&order.host) {
            return Err(useless(format!("the CA's answer is no certificate for this host and key. {}", facts.error)));
        }
        self.agenda.issued(order);
        // Otherwise a calendar that is months ahead would order one certificate after the other.
        let today = self.server.reader.shared_view().ok().and_then(|view| calendar::at(&view.0, self.now()));
        if today >= Some(renewal_time(&facts)) {
            let error = useless("the new certificate is due for renewal already; check the servers' clocks".into());
            self.agenda.fail(order, &error, self.now());
        }
        if self.commit(order, vec![secret, deletion(order_secret(&order.host))]).await {
            tracing::info!(host = order.host, "a certificate was issued");
        }
        Ok(())
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T, IssuerError>> + Send) -> Result<T, IssuerError> {
        let late = |_| IssuerError::new(Outcome::Unknown, format!("the CA has not answered within {CALL_TIMEOUT:?}"));
        self.server.io.clock.timeout(CALL_TIMEOUT, call).await.map_err(late)?
    }

    fn open(&self, name: &str) -> Result<String, IssuerError> {
        match self.server.reader.shared_view().and_then(|view| self.server.keyring().open(&view.1, name)) {
            Ok(Opened::Value(value)) => Ok(String::from_utf8_lossy(&value).into_owned()),
            Ok(Opened::Absent) => Err(IssuerError::new(Outcome::Refused, format!("the secret {name} was deleted"))),
            Ok(Opened::Failed(why)) => Err(IssuerError::new(Outcome::Unknown, why)),
            Err(fault) => Err(IssuerError::new(Outcome::Unknown, fault)),
        }
    }

    fn sealed(&self, name: String, value: String) -> Result<ChangeSecret, IssuerError> {
        let mut change = ChangeSecret { name, value: value.into(), ..ChangeSecret::default() };
        self.server.seal(&mut change).map_err(|status| IssuerError::new(Outcome::Unknown, status.message()))?;
        if change.sealed.is_none() {
            let text = "the leader lacks the sealing key; see docs/reference/secrets.md#the-sealing-key";
            return Err(IssuerError::new(Outcome::Unknown, text));
        }
        Ok(change)
    }

    /// Stores an order with the account, and returns whether that is known to be done.
    async fn commit(&mut self, order: &CertificateOrder, secrets: Vec<ChangeSecret>) -> bool {
        self.propose(PutOrder { order: Some(order.clone()), secrets, ..PutOrder::default() }).await;
        !self.is_stale
    }

    async fn propose(&mut self, put: PutOrder) {
        let put = PutOrder { account: Some(self.agenda.account.clone()), ..put };
        let proposal =
            self.server.raft.propose(command::plain(ROOT, Kind::PutOrder(put)).encode_to_vec().into(), false);
        let reply = match self.server.io.clock.timeout(REQUEST_TIMEOUT, proposal).await {
            Ok(Ok((reply, _))) => Reply::decode(reply).unwrap_or_default().kind,
            Ok(Err(_)) | Err(_) => None,
        };
        match reply {
            Some(reply::Kind::PutOrder(reply)) if reply.done => self.agenda.account.revision += 1,
            _ => self.is_stale = true,
        }
    }
}
