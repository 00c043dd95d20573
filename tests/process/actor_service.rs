//! A service with a singleton and a kind. Those that its arguments name cannot start. `actors.rs` deploys it.

use cairn_sdk::actor::{Actor, ActorError, Child, Context, Strategy, Supervisor, System};

struct Part(&'static str);

impl Actor for Part {
    type Message = ();
    type Reply = Option<String>;

    async fn started(&mut self, _: &mut Context<Self>) -> Result<(), ActorError> {
        if std::env::args().any(|word| word == self.0) { Err(ActorError::new("no database")) } else { Ok(()) }
    }

    async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<Self::Reply, ActorError> {
        Ok(std::env::args().nth(1))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let system = System::connect(&format!("node{}", std::env::var("CAIRN_TASK_ID")?)).await?;
    system.register_kind("cart", |_| async { Ok(Part("cart")) }).await?;
    let leader = Child::singleton("leader", || Part("leader"));
    system.supervise(Supervisor::new("root", Strategy::OneForOne).child(leader)).await?;
    Ok(system.wait_for_shutdown().await?)
}
