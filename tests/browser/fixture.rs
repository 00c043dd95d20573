//! A program with a workflow, a durable object and an application, each of which the browser tests can make fail.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use cairn::actor::{Actor, ActorError, Application, Child, Context, Setup, Strategy, Supervisor, System};
use cairn::workflow::{Host, Object, ObjectType, Run, Stop};
use tokio::sync::Notify;

/// While this is set, the application's check fails, and so do some orders.
static IS_BROKEN: AtomicBool = AtomicBool::new(true);
/// Ends the handlers that hang. Otherwise the repaired cluster would list them as stuck.
static REPAIRED: Notify = Notify::const_new();

async fn order(run: Run, input: String) -> Result<String, Stop> {
    let attempts = AtomicU32::new(0);
    let reserve = |_| async {
        if attempts.fetch_add(1, SeqCst) < 2 || input == "retries" { Err("busy") } else { Ok("shelf 7") }
            .map(String::from)
    };
    run.step("reserve", reserve).backoff(Duration::from_millis(300), Duration::from_millis(300)).await?;
    run.sleep(Duration::from_secs(1)).await?;
    assert!(input != "panics" || !IS_BROKEN.load(SeqCst), "the price is missing");
    let pay = |_| async { if input == "fails" && IS_BROKEN.load(SeqCst) { Err("card declined") } else { Ok(()) } };
    run.step("pay", pay).attempts(1).await?;
    run.signal("approved").await
}

async fn add(cart: Object, item: String) -> Result<(), Stop> {
    cart.set("item", &item).await
}

struct Clerk;

impl Actor for Clerk {
    type Message = String;
    type Reply = ();

    async fn handle(&mut self, message: String, _: &mut Context<Self>) -> Result<(), ActorError> {
        match &*message {
            "repair" => {
                IS_BROKEN.store(false, SeqCst);
                REPAIRED.notify_waiters();
            }
            "hang" if IS_BROKEN.load(SeqCst) => REPAIRED.notified().await,
            "hang" => {}
            _ => return Err(ActorError::new(message)),
        }
        Ok(())
    }
}

async fn shop(setup: Setup) -> Result<Supervisor, ActorError> {
    setup
        .check("database", || async { if IS_BROKEN.load(SeqCst) { Err(ActorError::new("no route")) } else { Ok(()) } });
    let tills = Supervisor::new("tills", Strategy::OneForOne);
    let tills = tills.child(Child::new("till-1", || Clerk)).child(Child::new("till-2", || Clerk));
    Ok(Supervisor::new("shop", Strategy::OneForOne)
        .child(Child::supervisor(tills))
        .child(Child::new("manager", || Clerk)))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let system = System::connect("store").await?;
    system.add_application(Application::new("shop", "1.0", shop).check_interval(Duration::from_millis(200)))?;
    system.start_application("shop").await?;
    let host = Host::connect()?.workflow("orders", 1, order).object(ObjectType::new("Cart", 1).exclusive("add", add));
    Ok(host.serve().await?)
}
