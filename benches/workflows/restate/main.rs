//! `restate-load INGRESS SERVICE_ADDRESS CLIENTS STEPS SECONDS` serves a handler with `STEPS` steps and calls it from
//! `CLIENTS` concurrent clients. It prints each call's latency in microseconds, as JSON. With 0 clients it only serves.
//! With 0 steps, each call adds to a different counter.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use restate_sdk::ingress::ReqwestClient;
use restate_sdk::prelude::*;

struct Load;

#[service]
impl Load {
    #[handler]
    async fn work(&self, ctx: Context<'_>, steps: u64) -> HandlerResult<u64> {
        for _ in 0..steps {
            ctx.run(|| async { Ok(1u64) }).await?;
        }
        Ok(steps)
    }
}

struct Counter;

#[object]
impl Counter {
    #[handler]
    async fn add(&self, ctx: ObjectContext<'_>, more: u64) -> HandlerResult<u64> {
        let total = ctx.get::<u64>("total").await?.unwrap_or(0) + more;
        ctx.set("total", total);
        Ok(total)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, ingress, service, numbers @ ..] = &arguments[..] else { panic!("see the head of the source") };
    let numbers: Vec<u64> = numbers.iter().map(|text| text.parse().expect("a number")).collect();
    let [clients, steps, seconds] = numbers[..] else { panic!("three numbers") };
    if clients == 0 {
        let endpoint = Endpoint::builder().bind(Load).bind(Counter).build();
        return HttpServer::new(endpoint).listen_and_serve(service.parse().expect("an address")).await;
    }
    let until = Instant::now() + Duration::from_secs(seconds);
    let client = ReqwestClient::connect(ingress.parse().expect("an address")).expect("a client");
    let calls = std::cell::Cell::new(0_u64);
    let call = || async {
        let load = LoadIngressClient::from_client(client.clone());
        let mut took = Vec::new();
        while Instant::now() < until {
            let began = Instant::now();
            let key = format!("{}-{}", std::process::id(), calls.replace(calls.get() + 1));
            let answer = match steps {
                0 => CounterIngressClient::from_client(client.clone(), key).add(1).call().await,
                _ => load.work(steps).call().await,
            };
            assert_eq!(answer.expect("a call is answered").into_body().expect("an answer has a body"), steps.max(1));
            took.push(began.elapsed().as_micros() as u64);
        }
        took
    };
    let all = (0..clients).map(|_| call());
    let took: Vec<u64> = join_all(all).await.concat();
    println!("{}", serde_json::to_string(&took).expect("numbers become JSON"));
}
