//! An order workflow: charge, wait for approval, ship. Kill this program at any time and restart it on any machine:
//! each order resumes where it stopped, and no journaled step runs again.
//!
//! ```text
//! cairn dev                                             # in another terminal
//! cargo run --example orders
//! cairn workflow start orders 4711 '{"item":"tea"}'
//! cairn workflow signal orders/4711 approved '"ann"'
//! cairn workflow result orders/4711
//! ```

use std::time::Duration;

use cairn::workflow::{Host, Run, Step, Stop};
use serde::Deserialize;

#[derive(Deserialize)]
struct Order {
    item: String,
}

async fn order(run: Run, order: Order) -> Result<String, Stop> {
    let paid: String = run.step("charge", |step| pay(&order, step)).await?;
    // The put commits atomically with its journal entry, so it happens exactly once.
    run.put(format!("sold/{}/{}", order.item, run.id()), &paid).await?;
    run.sleep(Duration::from_secs(1)).await?;
    let who: String = run.signal("approved").await?;
    run.step("ship", |_| ship(&order)).await?;
    Ok(format!("{paid}, approved by {who}"))
}

/// Stands in for a payment service, which would deduplicate retries by the idempotency key.
async fn pay(order: &Order, step: Step) -> Result<String, String> {
    println!("charging for {} under the key {}", order.item, step.key);
    Ok(format!("paid for {}", order.item))
}

async fn ship(order: &Order) -> Result<(), String> {
    println!("shipping {}", order.item);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Reads CAIRN_ENDPOINTS, CAIRN_TOKEN and CAIRN_USER from the environment. The defaults connect to `cairn dev`.
    Host::connect()?.workflow("orders", 1, order).serve().await?;
    Ok(())
}
