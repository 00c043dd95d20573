//! Load: clients of an executor in both its versions, and a user who may only query. Members get the second version when
//! they restart. `oracle/executors` checks what the clients saw.

mod program;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::io::RngStream;
use cairn_model::proto::authpb::permission::Type;
use cairn_sdk::client::executors::ExecutorError;
use cairn_sdk::client::{Client, ClientError};

use self::program::Ending;
pub(crate) use self::program::Journal;
use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::executors::{Fate, Ledger, Reading, Versions};
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{Run, Verdict};

const USER: &str = "auditor";
const CLIENTS: u64 = 3;

#[derive(Default)]
pub(crate) struct Executors {
    pub(crate) ledger: Mutex<Ledger>,
    has_user: OnceLock<()>,
}

impl Executors {
    async fn act<const VERSION: u32>(&self, client: &Client, rng: &mut RngStream) {
        match rng.range(0, 10) {
            0..4 => drop(self.propose::<VERSION>(client, Ending::Commit).await),
            4 | 5 => {
                let ending = *rng.pick(&[Ending::Reject, Ending::Panic, Ending::IgnoreError]);
                drop(self.propose::<VERSION>(client, ending).await);
            }
            verb => drop(self.read::<VERSION>(client, rng.range(0, 5) as usize, verb == 6).await),
        }
    }

    async fn propose<const VERSION: u32>(&self, client: &Client, ending: Ending) -> Result<usize, ExecutorError<()>> {
        let id = self.ledger.lock().unwrap().begin(VERSION, ending == Ending::Commit);
        let result = client.executor::<Journal<VERSION>>().propose((id, ending)).await;
        let fate = match result {
            Ok(position) => Fate::At(position),
            Err(ExecutorError::Client(ClientError::Unknown(_))) => Fate::Unknown,
            Err(_) => Fate::NotDone,
        };
        self.ledger.lock().unwrap().end(id, fate);
        result
    }

    /// Reads the last `count` lines that are known to exist, and those after them.
    async fn read<const VERSION: u32>(
        &self,
        client: &Client,
        count: usize,
        is_stale: bool,
    ) -> Result<(), ExecutorError<()>> {
        let known = self.ledger.lock().unwrap().known_length;
        let first = known.saturating_sub(count);
        let journal = client.executor::<Journal<VERSION>>();
        let lines = if is_stale { journal.query_stale(first).await? } else { journal.query(first).await? };
        self.ledger.lock().unwrap().note(Reading { first, lines, length_min: if is_stale { 0 } else { known } });
        Ok(())
    }

    fn start_user(self: Arc<Self>, run: &Run) {
        let (io, node) = run.cluster.world.host().boot();
        let client = Client::new(io, &run.cluster.endpoints, CLIENT_TIMEOUT).as_user(USER, USER);
        let watch = run.cluster.watch.clone();
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                let read = self.read::<1>(&client, 1, false).await;
                let written = self.propose::<1>(&client, Ending::Commit).await;
                if written.is_ok() || read == Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied)).into()) {
                    watch.violations.add("users do what they may", format!("an auditor: {read:?}, {written:?}"));
                }
                sleep(Duration::from_secs(2)).await;
            }
        });
    }

    /// Appends a last line, and reads all.
    async fn finish<const VERSION: u32>(&self, client: &Client) -> Result<(), String> {
        let patience = Patience::begin(RECOVERY_MAX);
        while let Err(error) = self.propose::<VERSION>(client, Ending::Commit).await {
            patience.pause(&format!("version {VERSION} of the executor takes no command: {error:?}")).await?;
        }
        self.read::<VERSION>(client, usize::MAX, false)
            .await
            .map_err(|error| format!("the executor does not answer: {error:?}"))
    }
}

#[async_trait(?Send)]
impl Load for Executors {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.has_executor && run.cluster.plan.users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            let permissions = [("/cairn/executors/journal".to_owned(), Type::Read)];
            if let Ok(Ok(())) = node.spawn(async move { add_limited(&client, USER, permissions).await }).await {
                self.has_user.get_or_init(|| ());
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        for number in (0..CLIENTS).filter(|_| run.cluster.plan.has_executor) {
            let (io, node) = run.caller();
            let client = Client::new(io, &run.endpoints_of(number), CLIENT_TIMEOUT);
            let mut rng = run.rng(&format!("executor client {number}"));
            let load = self.clone();
            run.background.start(&node, move |goes_on| async move {
                while goes_on() {
                    match number {
                        0 => load.act::<2>(&client, &mut rng).await,
                        _ => load.act::<1>(&client, &mut rng).await,
                    }
                    sleep(Duration::from_millis(rng.range(0, 500))).await;
                }
            });
        }
        if self.has_user.get().is_some() && Users::is_enabled(run) {
            self.start_user(run);
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_executor {
            return Ok(());
        }
        let is_upgraded = run.cluster.watch.state().oracles.get::<Versions>().is_upgrade_due();
        let (client, node) = run.client(RECOVERY_MAX);
        let loads = run.loads.clone();
        let finished = node.spawn(async move {
            let load = loads.get::<Self>();
            if is_upgraded { load.finish::<2>(&client).await } else { load.finish::<1>(&client).await }
        });
        run.ask(finished).await
    }
}
