//! A shop that sells numbered seats, and its test under faults.
//!
//! | file | has |
//! |---|---|
//! | `seats.rs` | the executor that gives out seats |
//! | `shop.rs` | one server: its routes, the workflow of an order, an object and an actor |
//! | `provider.rs` | a fake of the payment provider |
//! | `tests.rs` | the test: `cargo test --features sim --example tickets` |
//!
//! To run it, put the built example on the `PATH`, and start each of these in a terminal:
//!
//! ```text
//! tickets provider 127.0.0.1:9000
//! tickets shop data 127.0.0.1:7400 127.0.0.1:8000 http://127.0.0.1:9000
//! cairn start --role worker --join 127.0.0.1:7400 --listen 127.0.0.1:7401 --data-dir worker
//! curl -X PUT 127.0.0.1:8000/customers/ann/orders/1
//! ```

#![allow(clippy::disallowed_methods)] // a user's program may use tokio directly

mod provider;
mod seats;
mod shop;
#[cfg(all(test, feature = "sim"))]
mod tests;

use cairn::machine::Machine;
use cairn::node::EmbeddedNode;
use cairn::os::stop_signal;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["shop", dir, listen, web, provider] => {
            let node = EmbeddedNode::builder(dir, listen.parse()?).executor(seats::Seats).start().await?;
            let settings = shop::Settings { web: web.into(), provider: provider.into(), release: 2 };
            tokio::select! {
                biased;
                fault = node.failed() => return Err(fault.into()),
                served = shop::serve(node.machine()?.until(stop_signal()), settings) => served?,
            }
            Ok(node.stop().await?)
        }
        ["provider", web] => provider::Provider::default().serve(Machine::from_env()?.until(stop_signal()), web).await,
        ["print", _] => {
            println!("{}", shop::print(Machine::from_env()?).await);
            Ok(())
        }
        _ => Err("usage: tickets shop DIRECTORY NODE-ADDRESS WEB-ADDRESS PROVIDER-URL | provider ADDRESS | print SEAT"
            .into()),
    }
}
