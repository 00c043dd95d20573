//! One server of the shop. It reaches everything through its [`Machine`], so the test runs this same code.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::routing::{get, put};
use cairn::actor::{Actor, ActorError, Context, System};
use cairn::executor::{EventError, ExecutorError};
use cairn::machine::Machine;
use cairn::proto::v1::{SubmitWith, TaskSpec};
use cairn::workflow::{Object, ObjectType, Run, Step, Stop};
use futures_util::TryFutureExt as _;

use crate::Error;
use crate::seats::{Command, Seats};

pub const PRICE: u64 = 30;
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct Settings {
    pub web: String,
    /// The payment provider's URL.
    pub provider: String,
    /// Release 1 prints no tickets. The test deploys release 2 over it.
    pub release: u32,
}

#[derive(Clone)]
struct Shop {
    machine: Machine,
    actors: System,
    provider: Arc<str>,
    /// The paid orders that this server has heard of.
    sold: Arc<AtomicU64>,
}

pub async fn serve(machine: Machine, settings: Settings) -> Result<(), Error> {
    let actors = machine.actors(System::builder(machine.name())).await?;
    actors
        .register_kind("account", |activation| async move { Ok(Account(activation.saved()?.unwrap_or_default())) })
        .await?;
    let shop = Shop {
        machine: machine.clone(),
        actors: actors.clone(),
        provider: settings.provider.into(),
        sold: Arc::default(),
    };
    tokio::spawn(count_sales(shop.clone()));

    let mut host = machine.host().object(ObjectType::new("Takings", 1).exclusive("add", add_takings));
    // Runs keep their version, so a release serves the earlier ones, too.
    for version in 1..=settings.release {
        let (shop, prints) = (shop.clone(), version >= 2);
        host = host.workflow("fulfil", version, move |run, (): ()| fulfil(run, shop.clone(), prints));
    }
    let routes = Router::new()
        .route("/customers/{customer}/orders/{number}", put(buy).get(show))
        .route("/customers/{customer}/paid", get(paid))
        .route("/sold", get(async |State(shop): State<Shop>| shop.sold.load(Ordering::Relaxed).to_string()))
        .with_state(shop);
    tokio::try_join!(
        biased;
        machine.serve(&settings.web, routes).err_into::<Error>(),
        host.serve().err_into(),
        actors.wait_for_shutdown().err_into(),
    )?;
    Ok(())
}

type Answer = Result<String, (StatusCode, String)>;

async fn buy(State(shop): State<Shop>, Path((customer, number)): Path<(String, u32)>) -> Answer {
    let seats = shop.machine.client().executor::<Seats>();
    match seats.propose(Command::Hold(format!("{customer}/{number}"))).await {
        Ok(ticket) => Ok(ticket.seat.to_string()),
        Err(ExecutorError::Rejected(why)) => Err((StatusCode::CONFLICT, why)),
        Err(error) => Err(unavailable(error)),
    }
}

async fn show(State(shop): State<Shop>, Path((customer, number)): Path<(String, u32)>) -> Answer {
    let (seats, order) = (shop.machine.client().executor::<Seats>(), format!("{customer}/{number}"));
    let tickets = seats.query(order.clone()).await.map_err(unavailable)?;
    let ticket = tickets.get(&order).ok_or((StatusCode::NOT_FOUND, format!("there is no order {order}")))?;
    Ok(ticket.seat.to_string())
}

async fn paid(State(shop): State<Shop>, Path(customer): Path<String>) -> Answer {
    Ok(shop.ask_account(&customer, None).await.map_err(unavailable)?.to_string())
}

fn unavailable(error: impl ToString) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn count_sales(shop: Shop) {
    let seats = shop.machine.client().executor::<Seats>();
    let mut sales = seats.events::<String>(1);
    loop {
        match sales.next().await {
            Ok(sale) => shop.sold.store(sale.number, Ordering::Relaxed),
            Err(EventError::Compacted { oldest, .. }) => sales = seats.events(oldest),
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Charges an order, and then confirms its seat or releases it.
async fn fulfil(run: Run, shop: Shop, prints: bool) -> Result<(), Stop> {
    let order = run.id();
    let is_paid = run.step("charge", |step| shop.charge(order, step)).timeout(PROVIDER_TIMEOUT).await?;
    if !is_paid {
        run.propose::<Seats>(Command::Release(order.into())).await??;
        return Ok(());
    }
    let ticket = run.propose::<Seats>(Command::Confirm(order.into())).await??;
    if prints {
        let command = vec!["tickets".into(), "print".into(), ticket.seat.to_string()];
        run.task(SubmitWith { spec: Some(TaskSpec { command, ..TaskSpec::default() }), ..SubmitWith::default() })
            .await?;
    }
    run.handler("Takings", "all", "add").call::<u64>(&PRICE).await?;
    // A real shop would wait longer, for the time in which its customer may withdraw.
    run.sleep(Duration::from_secs(2)).await?;
    let customer = order.split('/').next().unwrap_or_default();
    run.step("note", |_| shop.ask_account(customer, Some(order.into()))).await?;
    Ok(())
}

impl Shop {
    /// Returns whether the provider has accepted the charge.
    async fn charge(&self, order: &str, step: Step) -> Result<bool, Error> {
        cairn::sometimes!(step.attempt > 1, "a charge is tried again");
        let request = Request::post(format!("{}/charges", self.provider)).header("idempotency-key", &step.key);
        match self.machine.send(request.body(order.to_owned())?).await?.status() {
            StatusCode::OK => Ok(true),
            StatusCode::PAYMENT_REQUIRED => Ok(false),
            other => Err(format!("the provider answers {other}").into()),
        }
    }

    async fn ask_account(&self, customer: &str, order: Option<String>) -> Result<usize, cairn::actor::Error> {
        self.actors.actor::<Account>(&format!("account/{customer}"))?.ask(order).await
    }
}

/// The task that prints a ticket. Returns the ticket's text.
pub async fn print(machine: Machine) -> String {
    tokio::time::sleep(Duration::from_millis(500)).await;
    format!("seat {}", machine.arguments()[1])
}

async fn add_takings(takings: Object, amount: u64) -> Result<u64, Stop> {
    let total = takings.get("total").await?.unwrap_or(0) + amount;
    takings.set("total", &total).await?;
    Ok(total)
}

/// A customer's paid orders. A message may add one, and the reply is their number.
struct Account(BTreeSet<String>);

impl Actor for Account {
    type Message = Option<String>;
    type Reply = usize;

    async fn handle(&mut self, order: Option<String>, context: &mut Context<Self>) -> Result<usize, ActorError> {
        if let Some(order) = order {
            self.0.insert(order);
            context.save(&self.0).await?;
        }
        Ok(self.0.len())
    }
}
