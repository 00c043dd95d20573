//! A client of the cluster's JSON API, with the attempt's own token.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::Error;
use crate::network::LazyClient;
use crate::plan::Plan;

/// How long a call is retried, which is long enough for an election.
const PATIENCE: Duration = Duration::from_secs(10);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const ANSWER_BYTES_MAX: usize = 32 << 20;
const MEMBERS_PERIOD: Duration = Duration::from_secs(10);
/// The calls that may be repeated.
const RANGE: &str = "kv/range";
const MEMBERS: &str = "cluster/member/list";
const PAGE_KEYS: usize = 1_000;

pub struct Cluster {
    endpoints: Mutex<Vec<String>>,
    /// Counts the failures; its remainder is the endpoint to use.
    current: AtomicUsize,
    token: Option<String>,
    authority: Option<PathBuf>,
    client: LazyClient,
}

/// A key at one moment.
pub struct Row {
    pub value: Option<Vec<u8>>,
    /// 0 if it does not exist.
    revision: i64,
}

enum Failure {
    /// The request has not left.
    NotSent(String),
    /// It may have taken effect.
    Unknown(String),
    Refused(Error),
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// Empty fields are absent in the API's answers.
fn decode(value: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default()
}

impl Cluster {
    pub fn new(plan: &Plan) -> Self {
        let endpoints = plan.variables.get("CAIRN_ENDPOINTS").into_iter().flat_map(|all| all.split(','));
        Self {
            endpoints: Mutex::new(endpoints.map(str::to_owned).collect()),
            current: AtomicUsize::new(0),
            token: plan.token.clone(),
            authority: plan.variables.get("CAIRN_TLS_CA").and_then(|path| plan.on_worker(path)),
            client: LazyClient::default(),
        }
    }

    fn endpoints(&self) -> MutexGuard<'_, Vec<String>> {
        self.endpoints.lock().expect("no code panics while it holds the endpoints")
    }

    /// Keeps the endpoints up to date: a service may outlive all the servers that it began with.
    pub async fn follow_members(&self) {
        // The task may have named a proxy.
        let given = self.endpoints().clone();
        loop {
            sleep(MEMBERS_PERIOD).await;
            let answer = match self.call(MEMBERS, json!({})).await {
                Ok(answer) => answer,
                Err(Error::AccessDenied) => return,
                Err(_) => continue,
            };
            let urls = answer["members"].as_array().into_iter().flatten().filter_map(|it| it["clientURLs"][0].as_str());
            let found =
                urls.filter_map(|url| Some(url.split_once("://")?.1.to_owned())).filter(|it| !given.contains(it));
            *self.endpoints() = given.iter().cloned().chain(found).collect();
        }
    }

    pub async fn get(&self, key: &str) -> Result<Row, Error> {
        let row = &self.call(RANGE, json!({ "key": encode(key) })).await?["kvs"][0];
        let revision = row["mod_revision"].as_str().and_then(|number| number.parse().ok()).unwrap_or(0);
        Ok(Row { value: row.is_object().then(|| decode(&row["value"])), revision })
    }

    pub async fn put(&self, key: &str, value: &[u8]) -> Result<(), Error> {
        self.call("kv/put", json!({ "key": encode(key), "value": encode(value) })).await.map(drop)
    }

    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        self.call("kv/deleterange", json!({ "key": encode(key) })).await.map(drop)
    }

    /// Writes a key if it is still as it was `seen`.
    pub async fn swap(&self, key: &str, seen: &Row, value: &[u8]) -> Result<bool, Error> {
        let compare = json!({ "key": encode(key), "target": "MOD", "mod_revision": seen.revision });
        let put = json!({ "request_put": { "key": encode(key), "value": encode(value) } });
        Ok(self.call("kv/txn", json!({ "compare": [compare], "success": [put] })).await?["succeeded"] == true)
    }

    /// One page of the keys with a prefix, without it, and whether there are more.
    pub async fn list(&self, prefix: &str, after: Option<&str>) -> Result<(Vec<String>, bool), Error> {
        let first = after.map_or(prefix.into(), |after| format!("{prefix}{after}\0"));
        // UTF-8 has no byte 255, so this cannot overflow.
        let mut end = prefix.as_bytes().to_vec();
        end.last_mut().into_iter().for_each(|last| *last += 1);
        let range = json!({ "key": encode(first), "range_end": encode(end), "keys_only": true, "limit": PAGE_KEYS });
        let answer = self.call(RANGE, range).await?;
        let name = |row: &Value| String::from_utf8(decode(&row["key"])).ok()?.strip_prefix(prefix).map(str::to_owned);
        Ok((answer["kvs"].as_array().into_iter().flatten().filter_map(name).collect(), answer["more"] == true))
    }

    /// A write is repeated only if it has certainly not arrived.
    async fn call(&self, verb: &str, request: Value) -> Result<Value, Error> {
        let until = Instant::now() + PATIENCE;
        loop {
            let number = self.current.load(Ordering::Relaxed);
            let endpoint = Some(self.endpoints()).and_then(|all| Some(all[number.checked_rem(all.len())?].clone()));
            let sent = timeout(ATTEMPT_TIMEOUT, self.send(&endpoint.ok_or(Error::NoSuchStore)?, verb, &request)).await;
            let (why, may_repeat) = match sent.unwrap_or_else(|_| Err(Failure::Unknown("no answer in time".into()))) {
                Ok(answer) => return Ok(answer),
                Err(Failure::Refused(error)) => return Err(error),
                Err(Failure::NotSent(why)) => (why, true),
                Err(Failure::Unknown(why)) => (why, [RANGE, MEMBERS].contains(&verb)),
            };
            self.current.fetch_max(number + 1, Ordering::Relaxed);
            if !may_repeat || Instant::now() >= until {
                return Err(Error::Other(format!("the cluster is unavailable: {why}")));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn send(&self, endpoint: &str, verb: &str, request: &Value) -> Result<Value, Failure> {
        let scheme = if self.authority.is_some() { "https" } else { "http" };
        let mut builder = hyper::Request::post(format!("{scheme}://{endpoint}/v3/{verb}"));
        if let Some(token) = &self.token {
            builder = builder.header(hyper::header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = builder.body(crate::server::full(request.to_string()));
        let request = request.map_err(|error| Failure::Refused(Error::Other(error.to_string())))?;
        let authorities =
            || self.authority.iter().flat_map(CertificateDer::pem_file_iter).flatten().flatten().collect();
        let response = self.client.get(authorities).request(request).await.map_err(|error| {
            let kind = if error.is_connect() { Failure::NotSent } else { Failure::Unknown };
            kind(format!("{endpoint}: {:#}", wasmtime::Error::new(error)))
        })?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| Failure::Unknown(error.to_string()))?.to_bytes();
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        let why = || answer["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        match status {
            StatusCode::OK if answer.is_object() => Ok(answer),
            _ if status.is_server_error() || status.is_success() => Err(Failure::Unknown(why())),
            _ if [401, 403].contains(&status.as_u16()) || why().contains("user name is empty") => {
                eprintln!("error: wasi:keyvalue: {}; the task needs a role that may use wasm.keys", why());
                Err(Failure::Refused(Error::AccessDenied))
            }
            _ => Err(Failure::Refused(Error::Other(why()))),
        }
    }
}
