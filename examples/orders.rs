//! A workflow: an order is paid, waits for somebody to approve it, and is shipped. Kill this program at any moment and start it again, here or on
//! another machine: each order goes on where it was, and nothing that was done is done again.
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
    // In one entry with the journal: never twice.
    run.put(format!("sold/{}/{}", order.item, run.id()), &paid).await?;
    run.sleep(Duration::from_secs(1)).await?;
    let who: String = run.signal("approved").await?;
    run.step("ship", |_| ship(&order)).await?;
    Ok(format!("{paid}, approved by {who}"))
}

/// What a payment service would do: it knows the key again, should this be tried twice.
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
    // Where the cluster is, and who this is, is in the environment: CAIRN_ENDPOINTS, CAIRN_TOKEN, CAIRN_USER. Without, it is `cairn dev`.
    Host::connect()?.workflow("orders", 1, order).serve().await?;
    Ok(())
}
