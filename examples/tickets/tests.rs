//! Customers buy seats from two shops during faults and a deploy.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::http::{Request, StatusCode};
use cairn::machine::Machine;
use cairn::testing::Test;

use crate::provider::Provider;
use crate::seats::{Seats, State};
use crate::shop::{self, PRICE, Settings};

const SHOPS: [&str; 2] = ["a", "b"];
const CUSTOMERS: [&str; 3] = ["ann", "bob", "eve"];
const FAULTS: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(3);

fn settings(release: u32) -> Settings {
    Settings { web: "0.0.0.0:80".into(), provider: "https://provider".into(), release }
}

/// Calls the shops in turn, until one answers.
async fn call(machine: &Machine, method: &str, path: &str) -> u32 {
    loop {
        let shop = SHOPS[machine.random(0..2) as usize];
        let request = Request::builder().method(method).uri(format!("http://{shop}{path}")).body("").unwrap();
        if let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, machine.send(request)).await
            && response.status() != StatusCode::SERVICE_UNAVAILABLE
        {
            let text = String::from_utf8_lossy(response.body());
            assert_eq!(response.status(), StatusCode::OK, "{method} {path}: {text}");
            return text.parse().unwrap();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Places orders for as long as the faults last, and returns the seat that each was promised.
async fn place_orders(machine: Machine, customer: &str) -> BTreeMap<String, u32> {
    let (began, mut seats) = (tokio::time::Instant::now(), BTreeMap::new());
    while began.elapsed() < FAULTS {
        let number = seats.len();
        let path = format!("/customers/{customer}/orders/{number}");
        let seat = call(&machine, "PUT", &path).await;
        assert_eq!(call(&machine, "GET", &path).await, seat);
        seats.insert(format!("{customer}/{number}"), seat);
        tokio::time::sleep(Duration::from_millis(machine.random(0..3_000))).await;
    }
    seats
}

#[test]
fn no_seat_is_sold_twice() {
    let test = Test::new().members(3, |node| node.executor(Seats)).workers(1).expect_mark("a charge is tried again");
    test.run(async |sim| {
        let provider = Provider::default();
        let fake = provider.clone();
        sim.machine("provider", move |machine| fake.clone().serve(machine, "0.0.0.0:443")).await;
        sim.program("tickets", async |machine| i32::from(shop::print(machine).await.is_empty()));
        for name in SHOPS {
            let shop = sim.machine(name, |machine| shop::serve(machine, settings(1))).await;
            shop.upgrade_to(|machine| shop::serve(machine, settings(2)));
        }
        let charges = provider.0.clone();
        sim.invariant("an order is charged once", move || {
            let (charges, mut seen) = (charges.lock().unwrap(), BTreeSet::new());
            match charges.values().find(|order| !seen.insert(*order)) {
                Some(order) => Err(format!("{order} has two charges")),
                None => Ok(()),
            }
        });

        let customers = CUSTOMERS.map(|customer| sim.run(|machine| place_orders(machine, customer)));
        sim.inject_faults(FAULTS).await;
        let mut promised = BTreeMap::new();
        for customer in customers {
            promised.extend(customer.await);
        }
        let client = sim.client();
        for order in promised.keys() {
            assert_eq!(client.workflow("fulfil").run(order).result().await, Ok(()), "{order}");
        }

        let tickets = client.executor::<Seats>().query(String::new()).await.unwrap();
        assert_eq!(BTreeMap::from_iter(tickets.iter().map(|(order, ticket)| (order.clone(), ticket.seat))), promised);
        let numbers = BTreeSet::from_iter(tickets.values().map(|ticket| ticket.number));
        assert_eq!(numbers, BTreeSet::from_iter(1..=tickets.len() as u32), "tickets are numbered without gaps");
        let paid = BTreeMap::from_iter(tickets.iter().filter(|(_, ticket)| ticket.state == State::Paid));
        assert_eq!(
            BTreeSet::from_iter(paid.values().map(|ticket| ticket.seat)).len(),
            paid.len(),
            "a seat is sold twice"
        );
        let charged = BTreeSet::from_iter(provider.0.lock().unwrap().values().cloned());
        assert_eq!(charged, paid.keys().map(|order| (*order).clone()).collect());
        let takings = client.handler("Takings", "all", "add").call::<u64>(&0).await.unwrap();
        assert_eq!(takings, Ok(PRICE * paid.len() as u64), "the takings");

        let tester = sim.tester();
        for customer in CUSTOMERS {
            let count = paid.keys().filter(|order| order.starts_with(customer)).count();
            assert_eq!(
                call(&tester, "GET", &format!("/customers/{customer}/paid")).await as usize,
                count,
                "{customer}"
            );
        }
        while (call(&tester, "GET", "/sold").await as usize) < paid.len() {
            tokio::time::sleep(TIMEOUT).await;
        }
    });
}
