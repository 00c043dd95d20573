//! The callers that use Cairn's client, and the program that serves their workflow and actors. All settings are the
//! defaults. A caller prints `begin ROW NUMBER`, repeats the request until it succeeds, and prints `end ROW NUMBER`.

use std::time::Duration;

use cairn::actor::{Activation, Actor, ActorError, Context, System};
use cairn::client::Client;
use cairn::proto::v1::change_run::Change;
use cairn::proto::v1::get_task::By;
use cairn::proto::v1::{StartRun, TaskPhase, TaskSpec};
use cairn::workflow::{Host, Run, Stop};
use tokio::time::sleep;

/// Each row, and the milliseconds between the starts of its requests.
const ROWS: [(&str, u64); 4] = [("put", 100), ("run", 100), ("actor", 100), ("task", 300)];
const RETRY_PAUSE: Duration = Duration::from_millis(50);

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

struct Cart(u64);

impl Actor for Cart {
    type Message = u64;
    type Reply = u64;

    async fn handle(&mut self, more: u64, context: &mut Context<Self>) -> Result<u64, ActorError> {
        self.0 += more;
        context.save(&self.0).await?;
        Ok(self.0)
    }
}

async fn flow(run: Run, _: u64) -> Result<u64, Stop> {
    run.step("one", |_| async { Ok::<_, String>(1) }).await
}

#[tokio::main(flavor = "current_thread")]
pub async fn host() {
    let system =
        System::connect(&format!("host{}", std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos())).await.unwrap();
    system
        .register_kind("cart", |it: Activation| async move { Ok(Cart(it.saved()?.unwrap_or_default())) })
        .await
        .unwrap();
    let _ready = std::net::TcpListener::bind(format!("0.0.0.0:{}", std::env::var("PORT_READY").unwrap())).unwrap();
    Host::connect().unwrap().workflow("flow", 1, flow).serve().await.unwrap();
}

#[tokio::main(flavor = "current_thread")]
pub async fn call() {
    let system = System::connect("callers").await.unwrap();
    let endpoints = std::env::var("CAIRN_ENDPOINTS").unwrap();
    let mut members = Vec::from_iter(endpoints.split(',').map(|address| address.parse().unwrap()));
    let rows = ROWS.map(|(row, period)| {
        // Each client lists all members, and begins with another.
        let clients = [(); 3].map(|()| {
            members.rotate_left(1);
            Client::new(cairn::os::client_io(None).unwrap(), &members, Duration::from_secs(10))
        });
        let system = system.clone();
        async move {
            for (number, client) in clients.iter().cycle().enumerate() {
                tokio::spawn(time(row, number, client.clone(), system.clone()));
                sleep(Duration::from_millis(period)).await;
            }
        }
    });
    futures_util::future::join_all(rows).await;
}

async fn time(row: &str, number: usize, client: Client, system: System) {
    println!("begin {row} {number}");
    while let Err(error) = request(row, number, &client, &system).await {
        eprintln!("{row} {number}: {error}");
        sleep(RETRY_PAUSE).await;
    }
    println!("end {row} {number}");
}

async fn request(row: &str, number: usize, client: &Client, system: &System) -> Outcome {
    match row {
        "put" => drop(client.put("key", "1", None).await?),
        "run" => {
            let id = number.to_string();
            client.change_run("flow", &id, Change::Start(StartRun { input: "0".into() })).await?;
            client.run_result("flow", &id).await?;
        }
        "actor" => drop(system.actor::<Cart>(&format!("cart/{}", number % 8))?.ask(1).await?),
        _ => {
            let id = client.submit_task(TaskSpec { command: vec!["true".into()], ..TaskSpec::default() }).await?.id;
            loop {
                match client.get_task(By::Id(id)).await?.found.ok_or("the task is gone")?.phase() {
                    TaskPhase::Succeeded => break,
                    TaskPhase::Failed | TaskPhase::Lost => return Err("the task has not succeeded".into()),
                    _ => sleep(RETRY_PAUSE).await,
                }
            }
        }
    }
    Ok(())
}
