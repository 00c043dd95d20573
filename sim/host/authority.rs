//! A simulated certificate authority, which fails on request and counts what a real one would limit.
//!
//! It validates a host by reading the configuration of a running proxy. A certificate is its facts and its key in PEM.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::issuer::{Account, Issuer, IssuerError, Outcome, Registration};
use cairn_model::io::{Clock as _, RngStream};
use cairn_model::proto::v1::{AcmeSettings, CertificateFacts};
use serde_json::Value;

use super::timer::sleep;
use super::world::Host;

/// The life of a certificate.
pub(crate) const LIFE_MS: u64 = 600_000;
const PAUSE_MS: u64 = 20_000;
/// Let's Encrypt's limit for an hour, which no run lasts.
const FAILED_VALIDATIONS_MAX: usize = 5;

pub(crate) struct Authority {
    hosts: Vec<Arc<Host>>,
    books: Mutex<Books>,
}

#[derive(Default)]
pub(crate) struct Books {
    /// The hosts whose DNS leads elsewhere.
    pub(crate) misdirected: BTreeSet<String>,
    /// For each host, how many of its calls may still go wrong.
    pub(crate) accidents: BTreeMap<String, u32>,
    /// The server that is to be killed in the middle of its call.
    pub(crate) victim: Option<usize>,
    pub(crate) violations: Vec<String>,
    /// The accounts and orders that a server has got, and that no server has used since.
    pub(crate) unpolled: BTreeSet<String>,
    pub(crate) failed_validations: Vec<String>,
    /// The host and the time of each certificate.
    pub(crate) issued: Vec<(String, u64)>,
    /// For each order, its certificate if it has one.
    orders: Vec<Option<String>>,
    paused_until_ms: BTreeMap<String, u64>,
    keys: u64,
    rng: Option<RngStream>,
}

/// The routes that a host's proxy serves; null if none runs there.
pub(crate) fn configuration(host: &Host) -> Value {
    host.launcher.live_file("routes.yml").map_or(Value::Null, |text| serde_json::from_str(&text).expect("JSON"))
}

pub(crate) fn key(number: u64) -> String {
    format!("-----BEGIN PRIVATE KEY-----\nkey{number}\n-----END PRIVATE KEY-----\n")
}

pub(crate) fn certificate(host: &str, from_ms: u64, key: &str) -> String {
    let facts = format!("{} {from_ms} {}", host.replace('.', "/"), key.lines().nth(1).unwrap_or_default());
    format!("-----BEGIN CERTIFICATE-----\n{facts}\n-----END CERTIFICATE-----\n")
}

/// The facts of a certificate that its key follows.
pub(crate) fn read(pem: &str) -> Option<CertificateFacts> {
    let [host, from_ms, key] = Vec::from_iter(pem.lines().nth(1)?.split(' '))[..] else { return None };
    let not_before_ms = from_ms.parse().ok()?;
    let error = if pem.lines().any(|line| line == key) { "" } else { "it has another key" }.into();
    Some(CertificateFacts {
        names: vec![host.replace('/', ".")],
        not_before_ms,
        not_after_ms: not_before_ms + LIFE_MS,
        error,
        missing_issuer: String::new(),
    })
}

impl Authority {
    pub(crate) fn new(hosts: Vec<Arc<Host>>, rng: RngStream) -> Arc<Self> {
        Arc::new(Self { hosts, books: Mutex::new(Books { rng: Some(rng), ..Books::default() }) })
    }

    pub(crate) fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.hosts[0].clock.wall().0
    }

    fn answers(&self, host: &str, thumbprint: &str) -> bool {
        let answers = |proxy: &Arc<Host>| {
            let http = &configuration(proxy)["http"];
            http["middlewares"].to_string().contains(&format!("{thumbprint:?}"))
                && http["routers"]
                    .to_string()
                    .contains(&format!("Host(`{host}`) && PathPrefix(`/.well-known/acme-challenge/`)"))
        };
        !self.books().misdirected.contains(host) && self.hosts.iter().any(answers)
    }
}

/// The CA as one server calls it.
pub(crate) struct SimIssuer {
    pub(crate) authority: Arc<Authority>,
    pub(crate) server: usize,
}

impl SimIssuer {
    /// Returns the result of a call that has had its effect, unless an accident loses it.
    async fn reply<T>(&self, host: &str, result: T) -> Result<T, IssuerError> {
        let now_ms = self.authority.now_ms();
        let accident = {
            let books = &mut *self.authority.books();
            if books.paused_until_ms.get(host).is_some_and(|until_ms| now_ms < *until_ms) {
                books.violations.push(format!("the CA was called for {host} during the pause that it had asked for"));
            }
            let rng = books.rng.as_mut().expect("it is set at the start");
            books.accidents.get_mut(host).filter(|left| **left > 0 && rng.chance(700)).map(|left| {
                *left -= 1;
                rng.range(0, 4)
            })
        };
        sleep(Duration::from_millis(200)).await;
        let failed = IssuerError::new(Outcome::Unknown, "the CA is busy");
        match accident {
            None => Ok(result),
            Some(0) => Err(failed),
            Some(1) => {
                self.authority.books().paused_until_ms.insert(host.into(), now_ms + PAUSE_MS);
                Err(IssuerError { retry_after: Duration::from_millis(PAUSE_MS), ..failed })
            }
            Some(other) => {
                self.authority.books().victim = (other == 2).then_some(self.server);
                std::future::pending().await
            }
        }
    }
}

#[async_trait]
impl Issuer for SimIssuer {
    fn inspect(&self, pem: &[u8]) -> Option<CertificateFacts> {
        read(str::from_utf8(pem).ok()?)
    }

    fn generate_key(&self) -> Result<String, IssuerError> {
        let books = &mut *self.authority.books();
        books.keys += 1;
        Ok(key(books.keys))
    }

    async fn register(&self, _: &AcmeSettings) -> Result<Registration, IssuerError> {
        let thumbprint = format!("account{}", self.authority.now_ms());
        let registration = self.reply("", Registration { credentials: thumbprint.clone(), thumbprint }).await?;
        self.authority.books().unpolled.insert(registration.credentials.clone());
        Ok(registration)
    }

    async fn order(&self, account: Account<'_>, host: &str) -> Result<String, IssuerError> {
        self.authority.books().unpolled.remove(account.credentials);
        let url = self.authority.books().orders.len().to_string();
        self.authority.books().orders.push(None);
        let url = self.reply(host, url).await?;
        self.authority.books().unpolled.insert(url.clone());
        Ok(url)
    }

    async fn advance(
        &self,
        account: Account<'_>,
        url: &str,
        host: &str,
        key: &str,
    ) -> Result<Option<String>, IssuerError> {
        self.authority.books().unpolled.remove(url);
        let number: usize = url.parse().expect("the URL of an order");
        let chain = self.authority.books().orders[number].clone();
        if chain.is_none() {
            let is_valid = self.authority.answers(host, account.credentials);
            let now_ms = self.authority.now_ms();
            let books = &mut *self.authority.books();
            if !is_valid {
                books.failed_validations.push(host.into());
                if books.failed_validations.iter().filter(|other| *other == host).count() > FAILED_VALIDATIONS_MAX {
                    books.violations.push(format!("{host} has exhausted its failed validations"));
                }
                return Err(IssuerError::new(Outcome::Refused, format!("the CA says: {host} does not answer")));
            }
            if books.issued.iter().any(|(other, at_ms)| other == host && now_ms < at_ms + LIFE_MS / 2) {
                books.violations.push(format!("{host} got a second certificate while its first was young"));
            }
            books.issued.push((host.into(), now_ms));
            books.orders[number] = Some(certificate(host, now_ms, key));
        }
        self.reply(host, chain).await
    }

    async fn is_reachable(&self, host: &str, thumbprint: &str) -> bool {
        self.authority.answers(host, thumbprint)
    }
}
