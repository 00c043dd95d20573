//! Two processes on loopback. The caller embeds the cluster's only member, and the callee is a client of that.

use std::time::Instant;

use cairn::actor::System;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::local::{self, Counter};
use super::{own, report};

const ASKS: u64 = 20_000;
const CHECKS: u64 = 2_000;

pub async fn serve() {
    let system = System::connect("callee").await.unwrap();
    system.spawn("counter", Counter(0)).unwrap();
    println!("{}", system.address().unwrap());
    system.wait_for_shutdown().await.unwrap();
}

pub async fn call(threads: usize) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let start = async |name: &str| {
        let began = Instant::now();
        let node = cairn::open(dir.path()).await.unwrap();
        let system = node.actors("caller").await.unwrap();
        println!("embedded node ready, {name} in ms\t{}", began.elapsed().as_secs_f64() * 1e3);
        (node, system)
    };
    start("new").await.0.stop().await;
    let (node, system) = start("restarted").await;
    let mut callee = own("callee", threads);
    callee.env("CAIRN_ENDPOINTS", node.address().to_string());
    let (_callee, address) = tokio::task::spawn_blocking(move || super::start(callee)).await.unwrap();
    local::message::<System>("remote", &system.actor("counter@callee").unwrap(), ASKS).await;
    check_health(&address).await;
    node.stop().await;
}

/// Requests `/readyz` again and again on one connection.
async fn check_health(address: &str) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let began = Instant::now();
    for _ in 0..CHECKS {
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: callee\r\n\r\n").await.unwrap();
        let mut answer = Vec::with_capacity(256);
        while !answer.ends_with(b"\r\n\r\nok\n") {
            assert!(stream.read_buf(&mut answer).await.unwrap() > 0 && answer.starts_with(b"HTTP/1.1 200"));
        }
    }
    report("health check over HTTP", began, CHECKS);
}
