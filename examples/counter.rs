//! A counter that other nodes and the command line reach as `counter@NAME`.
//!
//! ```text
//! cairn dev                                  # in another terminal
//! cargo run --example counter node1
//! cairn actor ask counter@node1 5
//! ```

use cairn::actor::{Actor, ActorError, Context, System};

struct Counter(u64);

impl Actor for Counter {
    type Message = u64;
    type Reply = u64;

    async fn handle(&mut self, add: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
        self.0 = self.0.checked_add(add).ok_or(ActorError::refuse("the sum is too large"))?;
        Ok(self.0)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = std::env::args().nth(1).ok_or("usage: counter NAME")?;
    // Reads CAIRN_ENDPOINTS, CAIRN_TOKEN and CAIRN_USER from the environment. The defaults connect to `cairn dev`.
    let system = System::connect(&name).await?;
    println!("serving {}", system.spawn("counter", Counter(0))?.address());
    Ok(system.wait_for_shutdown().await?)
}
