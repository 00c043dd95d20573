//! Actors and tuples beside an embedded node: on several threads, which no seed runs, and at their limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cairn::actor::{
    Activation, Actor, ActorError, Application, ApplicationState, Child, Context, Options, Strategy, Supervisor, System,
};
use cairn::client::{Client, ClientError};
use cairn::proto::v1::ActorMessage;
use cairn::proto::v1::actors_client::ActorsClient;
use futures_util::future::join_all;

use super::running::{PATIENCE, Running, free_port, run, text, until};
use super::shipping;

const SENDERS: u64 = 8;
const ROUNDS: u64 = 40;
const BURST: u64 = 50;

/// Counts each sender's messages that came in order. A virtual one stops after each save, so its routes keep closing.
#[derive(Default)]
struct Tally {
    next: BTreeMap<u64, u64>,
    is_virtual: bool,
}

impl Actor for Tally {
    /// The sender, and its count.
    type Message = (u64, u64);
    type Reply = u64;

    async fn handle(&mut self, (sender, count): (u64, u64), context: &mut Context<Self>) -> Result<u64, ActorError> {
        let next = self.next.entry(sender).or_default();
        *next += u64::from(*next == count);
        let next = *next;
        if self.is_virtual && count % BURST == BURST / 2 {
            context.save(&self.next).await?;
            context.stop();
        }
        Ok(next)
    }
}

async fn load(activation: Activation) -> Result<Tally, ActorError> {
    Ok(Tally { next: activation.saved()?.unwrap_or_default(), is_virtual: true })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn senders_on_several_threads_lose_nothing_and_keep_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let systems = [node.actors("a").await.unwrap(), node.actors("b").await.unwrap()];
    for system in &systems {
        system.register_kind_with("tally", load, Options::new().mailbox(4)).await.unwrap();
    }
    let child = Child::with("tally", Tally::default, Options::new().mailbox(4));
    systems[0].supervise(Supervisor::new("root", Strategy::OneForOne).child(child)).await.unwrap();
    let send = |(sender, address): (u64, &str)| {
        let tally = systems[sender as usize % 2].actor::<Tally>(address).unwrap();
        tokio::spawn(async move {
            for count in 0..ROUNDS * BURST {
                match count % BURST {
                    0 => assert_eq!(tally.ask_within((sender, count), PATIENCE).await, Ok(count + 1), "{tally:?}"),
                    _ => tally.tell((sender, count)).await.unwrap(),
                }
            }
        })
    };
    let senders = (0..SENDERS).flat_map(|sender| [(sender, "tally@a"), (sender, "tally/shared")]);
    join_all(senders.map(send)).await.into_iter().for_each(Result::unwrap);
    node.stop().await;
    assert_eq!(systems.map(|system| system.dead_letters()), [0, 0]);
}

#[tokio::test]
async fn tells_from_outside_outlast_an_activation_and_a_failed_one_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let system = node.actors("a").await.unwrap();
    system.register_kind("tally", load).await.unwrap();
    let mut outside = ActorsClient::new(node.channel());
    let message = |address: &str, count| ActorMessage { address: address.into(), json: format!("[0, {count}]") };
    for count in 0..4 * BURST {
        assert_eq!(outside.tell(message("tally/a", count)).await.unwrap().into_inner().failure, None);
    }
    assert_eq!(outside.ask(message("tally/a", 0)).await.unwrap().into_inner().json, (4 * BURST).to_string());
    node.client(PATIENCE).put("/cairn/actors/state/tally/b", "no JSON", None).await.unwrap();
    let failure = outside.ask(message("tally/b", 0)).await.unwrap().into_inner().failure.unwrap();
    assert!(failure.text.starts_with("not delivered: the activation of tally/b failed"), "{failure:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_advertises_the_address_of_another_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let other = node.actors("a").await.unwrap().address().unwrap().clone();
    let refusal = node.actors_with(System::builder("b").advertise(other.clone())).await.err().unwrap().to_string();
    assert!(refusal.starts_with(&format!("members cannot reach node b at {other}: ")), "{refusal}");
    node.actors("b").await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn a_full_space_refuses_writes_and_dead_letters_and_a_subscriber_is_told_what_it_has_missed() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let (client, large) = (node.client(PATIENCE), "x".repeat(65_000));
    let space = client.tuples("large");
    let mut behind = space.subscribe([()]).await.unwrap();
    assert!(matches!(space.write(["x".repeat(66_000)]).await, Err(ClientError::Invalid(why)) if why.contains("65536")));
    let refusal = loop {
        if let Err(error) = space.write([&large]).await {
            break error.to_string();
        }
    };
    assert!(refusal.contains("the bytes of one tuple space") && refusal.contains("67108864"), "{refusal}");
    assert_eq!(space.count([()]).await, Ok(1_032));
    let other = client.tuples("other").with_dead_letters("large", 1);
    other.write([&large]).await.unwrap();
    let held = other.take_held([()], Duration::ZERO, PATIENCE).await.unwrap().unwrap();
    other.release(held.receipt()).await.unwrap();
    let refusal = other.take([()], Duration::ZERO).await.unwrap_err().to_string();
    assert!(refusal.contains("the bytes of one tuple space, for a write to large"), "{refusal}");
    assert_eq!(other.count([()]).await, Ok(1));
    for _ in 0..300 {
        space.take([()], Duration::ZERO).await.unwrap().unwrap();
    }
    assert_eq!(other.take([()], Duration::ZERO).await, Ok(None));
    assert_eq!((other.count([()]).await, space.count([()]).await), (Ok(0), Ok(733)));
    space.write([&large]).await.unwrap();
    assert!(behind.next().await.unwrap_err().to_string().contains("tuples may have been missed"));
    node.stop().await;
}

/// Saves a number, or hangs.
struct Gauge(f64);

impl Actor for Gauge {
    type Message = String;
    type Reply = String;

    async fn handle(&mut self, message: String, context: &mut Context<Self>) -> Result<String, ActorError> {
        match &*message {
            "hang" => std::future::pending().await,
            "loaded" => {}
            number => context.save(&number.parse::<f64>()?).await?,
        }
        Ok(self.0.to_string())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_actor_is_shown_and_killed_and_loads_exactly_what_it_saved() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let system = node.actors("a").await.unwrap();
    system.register_kind("gauge", |it| async move { Ok(Gauge(it.saved()?.unwrap_or_default())) }).await.unwrap();
    let gauge = system.actor::<Gauge>("gauge/1").unwrap();
    // serde_json's default parser rounds this one to its neighbour.
    let number = "985.6906946328695";
    gauge.ask(number.into()).await.unwrap();
    assert!(gauge.ask("NaN".into()).await.unwrap_err().to_string().contains("does not decode"));

    gauge.tell("hang".into()).await.unwrap();
    let address = node.address().to_string();
    let actor = |args: &[&str]| run(&[&["actor", "--endpoints", &address], args].concat());
    until("it is shown as busy", || text(&actor(&["list"]).stdout).contains("busy for"));
    assert!(text(&actor(&["kill", "gauge/2"]).stderr).contains("gauge/2 is not running"));
    assert!(actor(&["kill", "gauge/1"]).status.success());
    assert_eq!(gauge.ask("loaded".into()).await.unwrap(), number);
    system.shutdown().await;
    node.stop().await;
}

#[tokio::test]
async fn a_release_goes_on_without_an_application_that_is_stopped_during_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("release.toml");
    std::fs::write(&file, "node.name = 'a'\nembedded.data_dir = 'data'").unwrap();
    let quick =
        |name| Application::new(name, "1", move |_| async move { Ok(Supervisor::new(name, Strategy::OneForOne)) });
    let slow = Application::new("slow", "1", |setup| async move {
        setup.system().stop_application("slow").await?;
        std::future::pending().await
    });
    let release = cairn::release::start(file, [slow, quick("user").depends_on("slow"), quick("other")]).await.unwrap();
    let states = ["slow", "user", "other"].map(|name| release.system().application_state(name).unwrap());
    assert_eq!(states, [ApplicationState::Stopped, ApplicationState::Stopped, ApplicationState::Running]);
    release.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readyz_answers_503_while_a_check_fails() {
    static IS_UP: AtomicBool = AtomicBool::new(true);
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    // On a busy machine, a short lease could make the node unready, too.
    let system = node.actors_with(System::builder("a").heartbeat_interval_ms(60_000)).await.unwrap();
    let db = Application::new("db", "1", |setup| async move {
        setup.check("ping", || async {
            if IS_UP.load(Ordering::Relaxed) { Ok(()) } else { Err(ActorError::new("down")) }
        });
        Ok(Supervisor::new("db", Strategy::OneForOne))
    });
    system.add_application(db.check_interval(Duration::from_secs(3_600))).unwrap();
    system.start_application("db").await.unwrap();
    let get = |path: &str| shipping::get(system.address().unwrap().port(), path).unwrap();
    for (is_up, answer) in [(true, "200 ok"), (false, "503 not ready"), (true, "200 ok")] {
        IS_UP.store(is_up, Ordering::Relaxed);
        assert_eq!(system.check_dependency("ping").await.is_ok(), is_up);
        assert_eq!(get("/readyz"), answer);
        assert!(get("/metrics").contains(&format!("\ncairn_actor_node_ready {}\n", u8::from(is_up))));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_dead_letters_and_failed_activations() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let system = node.actors("a").await.unwrap();
    let counts = || {
        let page = shipping::get(system.address().unwrap().port(), "/metrics").unwrap();
        ["cairn_actor_dead_letters_total ", "cairn_actor_activation_failures_total "]
            .map(|name| page.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<u64>().unwrap())
    };
    assert_eq!(counts(), [0, 0]);
    system.spawn("gauge", Gauge(0.0)).unwrap().tell("no number".into()).await.unwrap();
    until("the message is a dead letter", || system.dead_letters() == 1);
    assert_eq!(counts(), [1, 0]);

    // On a busy machine, one call may cause several attempts.
    let attempts = Arc::<AtomicU64>::default();
    let shared = attempts.clone();
    let factory = move |_| {
        shared.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Err::<Gauge, _>(ActorError::new("no database")))
    };
    system.register_kind("gauge", factory).await.unwrap();
    let refusal = system.actor::<Gauge>("gauge/1").unwrap().ask_within("loaded".into(), PATIENCE).await.unwrap_err();
    assert!(refusal.to_string().contains("no database"), "{refusal}");
    assert_eq!(counts(), [1, attempts.load(Ordering::Relaxed)]);
    node.stop().await;
}

#[tokio::test]
async fn a_release_names_what_its_firecracker_table_lacks() {
    let cluster = tempfile::tempdir().unwrap();
    let node = cairn::open(cluster.path()).await.unwrap();
    let remote = format!("cluster.endpoints = ['{}']", node.address());
    let embedded = format!("embedded = {{ data_dir = 'data', cairn_path = '{}' }}", env!("CARGO_BIN_EXE_cairn"));
    let no_cairn = "embedded = { data_dir = 'data', cairn_path = 'missing' }".to_owned();
    for (member, table, why) in [
        (&remote, "[firecracker]", "[firecracker] needs [embedded]"),
        (&no_cairn, "[firecracker]", "embedded.cairn_path \"DIR/missing\""),
        (&embedded, "", "has no use without [firecracker]"),
        (&embedded, "firecracker.kernel = 'missing'", "unknown field `kernel`"),
        (&embedded, "firecracker.binary_path = 'missing'", "firecracker.binary_path \"DIR/missing\""),
        (&embedded, "firecracker.kernel_path = 'missing'", "firecracker.kernel_path \"DIR/missing\""),
        (&embedded, "firecracker.rootfs_path = 'missing'", "firecracker.rootfs_path \"DIR/missing\""),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("release.toml");
        std::fs::write(&file, format!("node.name = 'a'\n{member}\n{table}")).unwrap();
        let refusal = cairn::release::start(file, []).await.map(drop).expect_err(why).to_string();
        assert!(refusal.replace(dir.path().to_str().unwrap(), "DIR").contains(why), "{refusal}");
    }
    node.stop().await;
}

#[tokio::test]
async fn members_rejoin_their_group_when_a_restore_repeats_their_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let old = Running::member(dir.path(), "old", &address, &["--bootstrap"]);
    let [backup, new] = ["backup", "new"].map(|name| dir.path().join(name).display().to_string());
    assert!(run(&["snapshot", "save", &backup, "--endpoints", &address]).status.success());
    assert!(run(&["snapshot", "restore", &backup, "--data-dir", &new]).status.success());
    let io = cairn::os::client_io(None).unwrap();
    let client = Client::new(io.clone(), &[address.parse().unwrap()], PATIENCE);
    let system = System::builder("a").start(io, client.clone()).await.unwrap();
    system.group("all").unwrap().join(&system.spawn("tally", Tally::default()).unwrap()).await.unwrap();
    let incarnation = system.statistics().incarnation;
    old.kill();
    let _new = Running::member(dir.path(), "new", &address, &[]);
    let rejoined =
        async { while !matches!(client.get("/cairn/actors/directory/groups/all/tally@a").await, Ok(Some(_))) {} };
    client.within(PATIENCE, rejoined).await.unwrap();
    assert_eq!(system.statistics().incarnation, incarnation);
}

/// Blocks its thread in a handler until its channel closes, and notes its stop.
struct Blocker(Arc<AtomicBool>);

impl Actor for Blocker {
    type Message = std::sync::mpsc::Receiver<()>;
    type Reply = ();

    async fn handle(&mut self, gate: Self::Message, _: &mut Context<Self>) -> Result<(), ActorError> {
        Ok(tokio::task::block_in_place(|| gate.recv())?)
    }

    async fn stopped(&mut self, _: &cairn::actor::Exit, _: &mut Context<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_blocks_its_thread_does_not_hold_up_the_shutdown() {
    let system = System::local("node").unwrap();
    let has_stopped = Arc::new(AtomicBool::new(false));
    let flag = has_stopped.clone();
    let blocked = Child::with("blocked", || Blocker(Arc::default()), Options::local());
    let tree = Supervisor::new("root", Strategy::OneForOne)
        .child(Child::with("store", move || Blocker(flag.clone()), Options::local()))
        .child(blocked.stop_timeout(Duration::from_millis(100)));
    system.supervise(tree).await.unwrap();
    let (_closed, gate) = std::sync::mpsc::channel();
    system.local_actor::<Blocker>("blocked").unwrap().tell(gate).await.unwrap();
    tokio::time::timeout(PATIENCE, system.shutdown()).await.unwrap();
    assert!(has_stopped.load(Ordering::Relaxed));
}
