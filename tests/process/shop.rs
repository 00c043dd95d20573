//! The jobs in `shop/`: processes of Debian's PostgreSQL and nginx, through updates, drains and a lost quorum.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::*;

/// Longer than a worker's lease, after which a task without a volume or a service would be killed.
const OUTAGE: Duration = Duration::from_secs(15);

struct Shop {
    endpoints: String,
    port: u16,
    /// The ids of the orders that were acknowledged.
    orders: BTreeSet<u64>,
}

impl Shop {
    fn cairn(&self, status: i32, args: &[&str]) -> String {
        let output = run(&[&[args[0], "--endpoints", &self.endpoints], &args[1..]].concat());
        let said = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{args:?}: {said}");
        said
    }

    fn put(&self, status: i32, job: &str, vars: &[&str]) -> String {
        let file = format!("{}/tests/process/shop/{job}.toml", env!("CARGO_MANIFEST_DIR"));
        let user = (job != "web" && !nix::unistd::Uid::effective().is_root()).then_some("user=");
        let vars = vars.iter().copied().chain(user).flat_map(|var| ["--var", var]);
        self.cairn(status, &["job", "run", &file].into_iter().chain(vars).collect::<Vec<_>>())
    }

    fn instances(&self, job: &str) -> Vec<Value> {
        let status: Value = serde_json::from_str(&self.cairn(0, &["job", "status", job, "-o", "json"])).unwrap();
        status["instances"].as_array().unwrap().clone()
    }

    fn request(&self, method: &str, body: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        write!(stream, "{method} /orders HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let body = answer.split_once("\r\n\r\n").filter(|_| answer.starts_with("HTTP/1.1 200"));
        body.map(|(_, body)| body.to_owned()).ok_or_else(|| std::io::Error::other(answer.clone()))
    }

    /// Places orders until `during` returns, and returns the errors of those that failed.
    fn under_load(&mut self, during: impl FnOnce(&Self)) -> Vec<String> {
        struct Done<'a>(&'a AtomicBool);
        impl Drop for Done<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        let results: Vec<_> = std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                let orders = std::iter::repeat_with(|| self.request("POST", "it's tea"));
                orders.take_while(|_| !is_done.load(Ordering::Relaxed)).collect()
            });
            let done = Done(&is_done);
            during(self);
            drop(done);
            client.join().unwrap()
        });
        let before = self.orders.len();
        self.orders.extend(results.iter().flatten().map(|id| id.trim().parse::<u64>().unwrap()));
        assert!(self.orders.len() > before, "no order was placed: {results:?}");
        results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect()
    }

    fn seamless(&mut self, what: &str, during: impl FnOnce(&Self)) {
        let failed = self.under_load(during);
        assert!(failed.is_empty(), "{} requests failed during {what}: {:?}", failed.len(), failed.first());
    }
}

#[test]
fn the_shop_loses_no_order() {
    let dir = tempfile::tempdir().unwrap();
    let first = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--feature", "edge"]);
    let others = ["n2", "n3"].map(|name| Running::member(dir.path(), name, "127.0.0.1:0", &["--join", &first.address]));
    until("three voters", || voters(&first.status()) == 3 && first.status()["joint"] == false);
    let port = crate::running::free_port();
    let mut shop = Shop { endpoints: first.address.clone(), port, orders: BTreeSet::new() };
    shop.cairn(0, &["kv", "put", "/secrets/shop/db", "open sesame"]);
    shop.put(0, "db", &[]);
    shop.put(0, "web", &[]);
    shop.put(0, "proxy", &[&format!("port={port}")]);
    let db = shop.instances("db").remove(0);

    shop.seamless("an update", |shop| drop(shop.put(0, "web", &["release=2"])));
    let express = shop.cairn(0, &["task", "exec", "db/0", "--", "psql", "-Atc", "SELECT bool_or(express) FROM orders"]);
    assert_eq!(express, "t\n", "the migration has run, and release 2 serves");
    shop.seamless("a broken update", |shop| assert!(shop.put(1, "web", &["release=3"]).contains("rolled back")));

    let home = db["worker"].as_u64().unwrap();
    let other = (2..=3).find(|id| *id != home).unwrap();
    shop.seamless("drains", |shop| {
        shop.cairn(0, &["worker", "drain", &other.to_string(), "--wait"]);
        shop.cairn(0, &["worker", "resume", &other.to_string()]);
        let said = shop.cairn(0, &["worker", "drain", &home.to_string()]);
        assert!(said.contains("db/0 cannot be moved, and keeps running"), "{said}");
        shop.cairn(1, &["worker", "drain", &home.to_string(), "--wait"]);
        shop.cairn(0, &["worker", "resume", &home.to_string()]);
    });

    let addresses = others.each_ref().map(|node| node.address.clone());
    let mut back = Vec::new();
    shop.seamless("a lost quorum", |shop| {
        others.into_iter().for_each(Running::kill);
        let lost = Instant::now();
        until("the outage is over", || shop.request("GET", "").is_ok() && lost.elapsed() > OUTAGE);
        back.extend(["n2", "n3"].iter().zip(&addresses).map(|(name, at)| Running::member(dir.path(), name, at, &[])));
    });
    until("the workers are back", || shop.cairn(0, &["worker", "list"]).matches("online").count() == 3);
    assert_eq!(shop.instances("db")[0]["since_ms"], db["since_ms"], "the database was restarted");

    shop.under_load(|shop| drop(shop.put(0, "db", &["connections=80"])));
    until("the shop has found the database", || shop.request("GET", "").is_ok());
    let listed = shop.request("GET", "").unwrap();
    let stored: BTreeSet<u64> =
        listed.lines().map(|row| row.strip_suffix("|it's tea").unwrap().parse().unwrap()).collect();
    assert!(stored.is_superset(&shop.orders), "lost: {:?}", shop.orders.difference(&stored).collect::<Vec<_>>());
    let log = shop.cairn(0, &["job", "logs", "db"]);
    assert!(log.contains("database system was shut down at") && !log.contains("recovery"), "{log}");

    shop.cairn(0, &["job", "stop", "db", "--remove"]);
    until("the job is gone", || !shop.cairn(0, &["job", "list", "-o", "simple"]).contains("db"));
    assert!(shop.cairn(0, &["volume", "list"]).contains("db/0"), "a volume outlives its job");
    shop.cairn(0, &["volume", "delete", "db/0"]);
    until("the volume is gone", || shop.cairn(0, &["volume", "list", "-o", "simple"]).is_empty());
}
