//! Decides when the leader orders certificates, and what it stores of each attempt.
//!
//! ```text
//!   due ──(commit the attempt, its backoff and a new key)──► create the order ──(commit its URL)──► poll ──► issued
//!    ▲                                                             │                                 │
//!    └──────────────────────── backoff ◄───────────────────────────┴─────────────────────────────────┘
//! ```
//!
//! An attempt is counted as failed before the CA hears of it, so an election can only delay the next one. An order is
//! kept through failures that may pass, so those issue no certificate twice. Backoffs are in cluster time, which
//! never runs faster than the CA's.
//!
//! The bounds stay below Let's Encrypt's: 5 failed validations of a host in an hour, and 300 orders in three hours.
//! A namespace whose attempts keep failing gets only a part of the orders, so its wrong hosts delay no other's.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::io::issuer::{IssuerError, Outcome};
use cairn_model::limits::{CA_ERROR_BYTES_MAX, CERTIFICATES_MAX, OLD_CERTIFICATES_MAX};
use cairn_model::proto::v1::{AcmeAccount, AcmeSettings, CertificateFacts, CertificateOrder, Head};
use cairn_model::rules::route::{ACCOUNT_SECRET, certificate_secret};
use cairn_model::rules::task::cut;
use cairn_model::rules::{format, namespace};
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::{calendar, restore, route, secret};
use xxhash_rust::xxh3::xxh3_64;

const MINUTE_MS: u64 = 60_000;
/// The minutes after the first attempt, the second, and so on.
const BACKOFF_MINUTES: [u64; 6] = [1, 5, 20, 60, 180, 360];
/// A host gets at most this many attempts in a window, which is an hour and a margin.
const WINDOW_ATTEMPTS: usize = 4;
const WINDOW_MS: u64 = 65 * MINUTE_MS;
/// All hosts together get one order a minute, after this many at once.
const BURST: u64 = 90;
/// A namespace is failing from this many attempts in the window without a success. It leaves the rest of the burst, and of
/// the running orders, to the others.
const FAILING_ATTEMPTS: usize = 10;
const FAILING_BURST: u64 = 30;
const FAILING_RUNNING_MAX: usize = 4;
/// An order without a verdict is given up after this many attempts, which take hours.
const ORDER_ATTEMPTS: u32 = 6;
/// Orders that are polled at the same time.
const RUNNING_MAX: usize = 12;
/// Those of one namespace. A validation of a wrong host may take long to fail.
const NAMESPACE_RUNNING_MAX: usize = 8;
/// How long one attempt polls its order.
const POLL_MAX_MS: u64 = 5 * MINUTE_MS;
/// The longest pause that a CA can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The pause after a certificate that was of no use. Another would most likely be the same.
pub const USELESS_PAUSE: Duration = Duration::from_secs(2 * 24 * 3_600);

/// What there is to do for the cluster's certificates.
pub struct Agenda {
    /// The CA.
    pub settings: AcmeSettings,
    /// The stored account. The methods that change an order change it, too.
    pub account: AcmeAccount,
    /// The hosts that need a certificate, the most urgent first; or else only the account's registration.
    pub due: Vec<CertificateOrder>,
    /// An order that is to be deleted with its secrets.
    pub obsolete: Option<CertificateOrder>,
    /// The namespace of each host.
    owners: BTreeMap<String, String>,
    /// Of the namespaces that have due hosts.
    demands: BTreeMap<String, Demand>,
}

/// What one namespace asks of the CA. The least goes first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Demand {
    /// Its attempts in the window that have not brought a certificate, up to [`FAILING_ATTEMPTS`].
    attempts: usize,
    hosts: usize,
}

/// A certificate is renewed after two thirds of its life.
pub fn renewal_time(facts: &CertificateFacts) -> WallTime {
    WallTime(facts.not_after_ms - facts.not_after_ms.saturating_sub(facts.not_before_ms) / 3)
}

/// Whether a host needs a new certificate. One from another CA, such as a staging one, does not count.
pub(crate) fn is_due(
    order: &CertificateOrder,
    facts: Option<&CertificateFacts>,
    settings: &AcmeSettings,
    today: WallTime,
) -> bool {
    order.issued_by != settings.directory || facts.is_none_or(|facts| today >= renewal_time(facts))
}

/// The earliest time for an order's next attempt, whatever its backoff.
fn allowed_from(order: &CertificateOrder) -> ClusterTime {
    let oldest = order.tried_ms.iter().rev().nth(WINDOW_ATTEMPTS - 1);
    ClusterTime(oldest.map_or(0, |tried| tried + WINDOW_MS).max(order.refused_until_ms))
}

/// When an order's next attempt is due.
pub fn next_attempt(order: &CertificateOrder) -> ClusterTime {
    allowed_from(order).max(ClusterTime(order.not_before_ms))
}

/// Whether an attempt has polled its order for too long.
pub fn is_overdue(order: &CertificateOrder, now: ClusterTime) -> bool {
    order.tried_ms.last().is_none_or(|began| now.0 >= began + POLL_MAX_MS)
}

/// The registration that the settings call for, unless the account is there.
pub(crate) fn registration(rows: &View, settings: &AcmeSettings) -> Result<Option<CertificateOrder>, Fault> {
    let AcmeSettings { email, directory, authorities } = settings;
    let owner = format!("{:x}", xxh3_64(format!("{email} {directory} {authorities}").as_bytes()));
    let account = route::account(rows)?;
    if account.settings == owner && !account.thumbprint.is_empty() && secret::find(rows, ACCOUNT_SECRET)?.is_some() {
        return Ok(None);
    }
    let stored = route::order(rows, "")?;
    Ok(Some(if stored.owner == owner { stored } else { CertificateOrder { owner, ..CertificateOrder::default() } }))
}

impl Agenda {
    /// `None` while no proxy could answer a challenge.
    pub fn read(head: &Head, rows: &View, now: ClusterTime) -> Result<Option<Self>, Fault> {
        if head.route_changes == 0 || restore::is_held(head) {
            return Ok(None);
        }
        let proxy = route::proxy(rows)?.filter(|(job, _)| job.published > 0);
        let (Some(settings), Some(today)) = (proxy.and_then(|(_, spec)| spec.acme), calendar::at(head, now)) else {
            return Ok(None);
        };
        let account = route::account(rows)?;
        let ordered = route::claims(rows)?.into_iter().filter(|it| it.is_ordered());
        let owners = BTreeMap::from_iter(ordered.map(|it| (it.host, namespace::of(&it.job).to_owned())));
        let mut due = Vec::new();
        for host in owners.keys() {
            let mut order = route::order(rows, host)?;
            let facts = route::certificate(rows, &certificate_secret(host))?;
            if !is_due(&order, facts.as_ref(), &settings, today) {
                continue;
            }
            if order.owner != account.thumbprint {
                let CertificateOrder { host, tried_ms, issued_by, .. } = order;
                let owner = account.thumbprint.clone();
                order = CertificateOrder { host, owner, tried_ms, issued_by, ..CertificateOrder::default() };
            }
            due.push(order);
        }
        if !due.is_empty()
            && let Some(registration) = registration(rows, &settings)?
        {
            due = vec![registration];
        }
        let kept_max = if head.format < format::SHARED_PROXY { OLD_CERTIFICATES_MAX } else { CERTIFICATES_MAX };
        let obsolete = obsolete(rows, &owners, kept_max, now, today)?;
        let mut agenda = Self { settings, account, due, obsolete, owners, demands: BTreeMap::new() };
        agenda.rank(now);
        Ok(Some(agenda))
    }

    /// Sorts the due hosts by their namespaces' demands. Within a namespace, wrong hosts must not delay a renewal.
    fn rank(&mut self, now: ClusterTime) {
        let mut due = std::mem::take(&mut self.due);
        self.demands.clear();
        for order in &due {
            let recent = order.tried_ms.iter().filter(|tried| now.0 < *tried + WINDOW_MS).count();
            self.add_demand(&order.host, Demand { attempts: recent, hosts: 1 });
        }
        due.sort_by_cached_key(|order| (self.demand(order), order.issued_by.is_empty(), order.attempts));
        self.due = due;
    }

    fn add_demand(&mut self, host: &str, more: Demand) {
        let Some(owner) = self.owners.get(host) else { return };
        let demand = self.demands.entry(owner.clone()).or_default();
        demand.attempts = (demand.attempts + more.attempts).min(FAILING_ATTEMPTS);
        demand.hosts += more.hosts;
    }

    fn demand(&self, order: &CertificateOrder) -> Demand {
        self.owners.get(&order.host).and_then(|owner| self.demands.get(owner)).copied().unwrap_or_default()
    }

    /// Whether an order may have an attempt now, apart from its backoff.
    pub fn is_allowed(&self, order: &CertificateOrder, now: ClusterTime) -> bool {
        let is_failing = self.demand(order).attempts >= FAILING_ATTEMPTS;
        let (burst, running_max) = if is_failing { (FAILING_BURST, FAILING_RUNNING_MAX) } else { (BURST, RUNNING_MAX) };
        if order.is_running || now < allowed_from(order) || self.account.spent_until_ms >= now.0 + burst * MINUTE_MS {
            return false;
        }
        let running =
            Vec::from_iter(self.due.iter().filter(|other| other.is_running).map(|it| self.owners.get(&it.host)));
        let own = self.owners.get(&order.host);
        running.len() < running_max && running.iter().filter(|owner| **owner == own).count() < NAMESPACE_RUNNING_MAX
    }

    /// Counts an attempt. This must be committed before the CA is called.
    pub fn begin(&mut self, order: &mut CertificateOrder, now: ClusterTime, is_reachable: bool) {
        let backoff = BACKOFF_MINUTES[(order.attempts as usize).min(BACKOFF_MINUTES.len() - 1)];
        order.not_before_ms = now.0 + backoff * MINUTE_MS;
        order.attempts += 1;
        self.add_demand(&order.host, Demand { attempts: 1, hosts: 0 });
        order.tried_ms.push(now.0);
        order.tried_ms.drain(..order.tried_ms.len().saturating_sub(WINDOW_ATTEMPTS));
        order.was_unreachable = !is_reachable;
        order.is_running = !order.url.is_empty();
        self.account.spent_until_ms = self.account.spent_until_ms.max(now.0) + MINUTE_MS;
    }

    /// Ends an attempt that has failed.
    pub fn fail(&mut self, order: &mut CertificateOrder, error: &IssuerError, now: ClusterTime) {
        order.is_running = false;
        order.error = cut(&error.text, CA_ERROR_BYTES_MAX).replace(char::is_control, " ");
        order.refused_until_ms = (now + error.retry_after.min(RETRY_AFTER_MAX)).0;
        if error.outcome != Outcome::Unknown || order.attempts.is_multiple_of(ORDER_ATTEMPTS) {
            order.url.clear();
        }
        if error.outcome == Outcome::AccountLost {
            self.account.thumbprint.clear();
        }
    }

    /// Ends a registration. Its attempts still count, in case the CA keeps losing accounts.
    pub fn registered(&mut self, order: &mut CertificateOrder, thumbprint: String) {
        order.error.clear();
        self.account.settings.clone_from(&order.owner);
        self.account.thumbprint = thumbprint;
    }

    /// Ends an order whose certificate has arrived.
    pub fn issued(&self, order: &mut CertificateOrder) {
        let CertificateOrder { host, owner, .. } = std::mem::take(order);
        *order = CertificateOrder { host, owner, issued_by: self.settings.directory.clone(), ..Default::default() };
    }
}

/// A host without a route keeps its certificate and its backoff, because the route may come back. That ends when both
/// have expired, or the space is needed.
fn obsolete(
    rows: &View,
    hosts: &BTreeMap<String, String>,
    kept_max: usize,
    now: ClusterTime,
    today: WallTime,
) -> Result<Option<CertificateOrder>, Fault> {
    let mut unused = Vec::new();
    for order in route::orders(rows)?.into_iter().filter(|it| !it.host.is_empty() && !hosts.contains_key(&it.host)) {
        let expires_ms = route::certificate(rows, &certificate_secret(&order.host))?.map_or(0, |it| it.not_after_ms);
        let last_ms = next_attempt(&order).0.max(order.tried_ms.last().copied().unwrap_or(0));
        if today.0 > expires_ms && now.0 > last_ms + WINDOW_MS {
            return Ok(Some(order));
        }
        unused.push((expires_ms, order));
    }
    if hosts.len() + unused.len() <= kept_max {
        return Ok(None);
    }
    Ok(unused.into_iter().min_by_key(|(expires_ms, _)| *expires_ms).map(|(_, order)| order))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hours in which operators ask for retries all the time. Each team has its hosts from a minute on, and only
    /// those of `right` get certificates. Returns the minute and the team of each attempt.
    fn attempts(teams: &[(&'static str, u64, usize)]) -> Vec<(u64, String)> {
        let (settings, account, due, obsolete, owners, demands) = Default::default();
        let mut agenda = Agenda { settings, account, due, obsolete, owners, demands };
        let mut attempts = Vec::new();
        for now in (0..180 * MINUTE_MS).step_by(10_000).map(ClusterTime) {
            for (team, _, hosts) in teams.iter().filter(|(_, minute, _)| minute * MINUTE_MS == now.0) {
                for host in (0..*hosts).map(|number| format!("{number}.{team}")) {
                    agenda.owners.insert(host.clone(), (*team).into());
                    agenda.due.push(CertificateOrder { host, ..Default::default() });
                }
            }
            agenda.rank(now);
            for mut order in std::mem::take(&mut agenda.due) {
                let team = agenda.owners[&order.host].clone();
                if agenda.is_allowed(&order, now) {
                    agenda.begin(&mut order, now, false);
                    agenda.fail(&mut order, &IssuerError::new(Outcome::Refused, "no such host"), now);
                    attempts.push((now.0 / MINUTE_MS, team.clone()));
                    if team == "right" {
                        continue;
                    }
                }
                agenda.due.push(order);
            }
        }
        attempts
    }

    #[test]
    fn retries_stay_within_the_rate_limits() {
        let minutes = Vec::from_iter(attempts(&[("wrong", 0, 1)]).into_iter().map(|(minute, _)| minute));
        assert_eq!(minutes, [0, 0, 0, 0, 65, 65, 65, 65, 130, 130, 130, 130]);
        assert_eq!(attempts(&[("wrong", 0, 250), ("right", 5, 400)]).len(), 270);
    }

    #[test]
    fn wrong_hosts_delay_no_other_team() {
        let attempts = attempts(&[("wrong", 0, 200), ("worse", 0, 200), ("right", 30, 50)]);
        let minutes = Vec::from_iter(attempts.iter().filter(|(_, team)| team == "right").map(|(minute, _)| *minute));
        assert_eq!(minutes, [30; 50]);
    }
}
