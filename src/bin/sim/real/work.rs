//! The client load during the attacks: the simulator's key-value load, and tasks.
//!
//! Each task runs a script that takes a file lock and appends to a ledger, both unknown to the nodes. If two attempts
//! of a task overlap, the second finds the lock busy and records that. Only the script's own shell holds the lock, so a
//! child process that briefly outlives it is not mistaken for a live attempt.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn::client::Client;
use cairn::ids::{Address, TaskId, Token};
use cairn::io::{Io, Rng, RngStream};
use cairn::proto::v1::{EnvVar, Resources, TaskSpec};
use cairn_sim::cluster::CLIENT_TIMEOUT;
use cairn_sim::load::keys::{self, Ask, KeyLoad, Notes};
use cairn_sim::load::protocol::{EtcdClient, Protocol};
use cairn_sim::load::readers::{self, FIRST_READER, READER_TIMEOUT};
use cairn_sim::load::tasks::{self, MARK, Submissions, Submitter};
use cairn_sim::load::watchers::Watchers;
use cairn_sim::load::{Loads, json};
use cairn_sim::oracle::Violations;
use cairn_sim::oracle::attempts::Ledger;
use cairn_sim::plan::fault::Place;
use cairn_sim::record::history::{History, Op, Record, Seen};
use tokio::task::JoinHandle;

use super::plan::Plan;

/// The id of the client that checks that the healed cluster serves.
const LAST_CLIENT: u64 = 99;
/// The lower bound on a reader's maximum pause between reads.
const READER_PAUSE: Duration = Duration::from_millis(60);
/// What a task runs: `sh task.sh STATUS SECONDS plain|stubborn`.
const SCRIPT: &str = r#"code=$1
say() { echo "$1 $CAIRN_TASK_ID $CAIRN_TASK_TOKEN $CAIRN_WORKER $code" >> "$dir/ledger"; }
[ "$3" = stubborn ] && trap '' TERM
exec 9>> "$dir/lock-$CAIRN_TASK_ID"
flock -n 9 || { say busy; exit 75; }
say begin
sleep "$2" 9>&-
say end
exit "$code"
"#;

/// The clients of a run, and what they saw.
pub struct Work {
    /// The history of key operations.
    pub history: Arc<History>,
    /// The simulator's loads. Those of keys, tasks and watches run here.
    pub loads: Loads,
    io: Io,
    endpoints: Vec<Address>,
    rng: Rng,
    dir: PathBuf,
    began: Instant,
}

impl Work {
    /// Prepares clients for `endpoints`, with times measured from `began`, and writes the task script to `dir`.
    pub fn new(io: Io, endpoints: Vec<Address>, rng: Rng, dir: &Path, began: Instant) -> Result<Self, String> {
        let script = format!("dir='{}'\n{SCRIPT}", dir.display().to_string().replace('\'', r"'\''"));
        let path = dir.join("task.sh");
        std::fs::write(&path, script).map_err(|error| format!("write {}: {error}", path.display()))?;
        let (history, loads) = (Arc::default(), Loads::all());
        Ok(Self { history, loads, io, endpoints, rng, dir: dir.to_path_buf(), began })
    }

    /// A client of all members.
    pub fn client(&self, timeout: Duration) -> Client {
        Client::new(self.io.clone(), &self.endpoints, timeout)
    }

    /// Starts all clients of a plan. They end by themselves.
    pub fn start(&self, plan: &Plan) -> Vec<JoinHandle<()>> {
        let (one, until) = (self.client(CLIENT_TIMEOUT), self.began.elapsed() + plan.length);
        let clients = (1..=plan.clients).map(|id| {
            let protocol = match id {
                _ if id <= plan.sharing => Protocol::Cairn(one.clone()),
                // Every third of the remaining clients uses etcd's protocol.
                _ if id % 3 == 0 => {
                    let io = json::every_other(id, self.io.clone());
                    Protocol::Etcd(EtcdClient::new(io, &self.endpoints, CLIENT_TIMEOUT))
                }
                _ => Protocol::Cairn(self.client(CLIENT_TIMEOUT)),
            };
            let rng = self.rng.stream(&format!("real/client {id}"));
            let (load, began) = (plan.load, self.began);
            let notes = Notes { value_bytes: plan.value_bytes, ..self.notes(id) };
            tokio::spawn(async move {
                keys::run(&protocol, &load, rng, &|| began.elapsed() < until, notes).await;
            })
        });
        let submitters = (1..=plan.submitters).map(|id| {
            let (client, submissions) = (self.client(CLIENT_TIMEOUT), self.loads.get::<Submissions>().clone());
            let rng = self.rng.stream(&format!("real/submitter {id}"));
            let (script, began) = (self.dir.join("task.sh"), self.began);
            tokio::spawn(async move {
                let submitter = Submitter {
                    id,
                    goes_on: &|_| began.elapsed() < until,
                    draw: &|rng, mark| draw_spec(rng, mark, &script),
                    tell: &|_| {},
                    stopped: &|_| {},
                };
                tasks::submit_each(&client, submitter, rng, &submissions).await;
            })
        });
        for from in [0, 1] {
            let (loads, client, keys) = (self.loads.clone(), self.client(CLIENT_TIMEOUT), plan.load.keys);
            tokio::spawn(async move { loads.get::<Watchers>().watch(&client, keys, from).await });
        }
        let readers = (0..self.endpoints.len()).map(|place| tokio::spawn(self.reader(place, plan.load, until)));
        clients.chain(submitters).chain(readers).collect()
    }

    /// A read-only client pinned to one member.
    fn reader(&self, place: Place, load: KeyLoad, until: Duration) -> impl Future<Output = ()> + use<> {
        let protocol = Protocol::Cairn(Client::new(self.io.clone(), &self.endpoints[place..=place], READER_TIMEOUT));
        let rng = self.rng.stream(&format!("real/reader {place}"));
        let (notes, began) = (self.notes(FIRST_READER + place as u64), self.began);
        let what = (load.keys, (2 * load.pause).max(READER_PAUSE));
        async move { readers::read(&protocol, what, rng, &|| began.elapsed() < until, notes).await }
    }

    /// The recorder for a client's key operations.
    fn notes(&self, client: u64) -> Notes {
        let (history, began) = (self.history.clone(), self.began);
        let (elapsed, ended) = (move || began.elapsed(), move |record| history.add(record));
        Notes { client, value_bytes: 0, elapsed: Box::new(elapsed), ended: Box::new(ended) }
    }

    /// Reads and writes every key. Returns the first failed operation as the error.
    pub async fn serve(&self, keys: u64, patience: Duration) -> Result<(), String> {
        let protocol = Protocol::Cairn(self.client(patience));
        let notes = self.notes(LAST_CLIENT);
        for key in 0..keys {
            for op in [Op::Get, Op::Put { value: (LAST_CLIENT << 32) | key, expected: None }, Op::Get] {
                for Record { seen, .. } in notes.perform(&protocol, Ask::One(key, op)).await {
                    if matches!(seen, Seen::Unknown | Seen::NotDone) {
                        return Err(format!("{op:?} on key {key}: {seen:?}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the ledger in which the tasks recorded what actually ran.
    pub fn ledger(&self) -> Result<Ledger, String> {
        let path = self.dir.join("ledger");
        match std::fs::read_to_string(&path) {
            Ok(text) => read_ledger(&text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Ledger::default()),
            Err(error) => Err(format!("read {}: {error}", path.display())),
        }
    }
}

fn draw_spec(rng: &mut RngStream, mark: u64, script: &Path) -> TaskSpec {
    // Some tasks outlive the lease of a paused worker.
    let millis = *rng.pick(&[50, 500, 3_000, 8_000, 20_000]);
    let millis = rng.range(millis / 2, millis);
    let code = u64::from(rng.chance(200));
    let manner = if rng.chance(200) { "stubborn" } else { "plain" };
    let program = if rng.chance(30) { "no-such-program" } else { "sh" };
    let seconds = format!("{}.{:03}", millis / 1_000, millis % 1_000);
    TaskSpec {
        command: vec![program.into(), script.display().to_string(), code.to_string(), seconds, manner.into()],
        env: vec![EnvVar { name: MARK.into(), value: mark.to_string() }],
        resources: Some(Resources {
            cpu_milli: rng.range(50, 400),
            memory_bytes: rng.range(1, 100) << 20,
            disk_bytes: 0,
        }),
        timeout_ms: if rng.chance(200) { rng.range(100, 5_000) } else { 0 },
        retries: rng.range(0, 3) as u32,
        kill_grace_ms: rng.range(100, 3_000),
        ..TaskSpec::default()
    }
}

/// Parses the tasks' records into the simulator's ledger. A killed attempt records no end; its end is inferred when the
/// next attempt gets the lock.
fn read_ledger(text: &str) -> Result<Ledger, String> {
    let ledger = Ledger::default();
    for line in text.lines() {
        let strange = || format!("the ledger has a strange line: {line}");
        let (what, numbers) = line.split_once(' ').ok_or_else(strange)?;
        let numbers: Result<Vec<u64>, _> = numbers.split(' ').map(str::parse).collect();
        let [task, token, worker, code] = numbers.map_err(|_| strange())?[..] else { return Err(strange()) };
        let (task, token) = (TaskId(task), Token(token));
        match what {
            "begin" => {
                let before = ledger.live().into_iter().find(|(live, ..)| *live == task);
                if let Some((_, before, _)) = before {
                    ledger.end(task, before, None);
                }
                let again = before.is_some_and(|(_, before, _)| before == token);
                // Resources are not checked: the worker's capacity is unknown here, and killed attempts record no end
                // time.
                let nothing = Resources::default();
                ledger.begin(task, token, (worker, &nothing), nothing, again);
            }
            "end" => ledger.end(task, token, Some(code as i32)),
            "busy" => {
                let what = format!("attempt {token} of task {task} began on worker {worker} while another ran");
                ledger.violations.add("one live attempt per task", what);
            }
            _ => return Err(strange()),
        }
    }
    Ok(ledger)
}

/// Adds the ledger's violations to `violations`.
pub fn judge(ledger: &Ledger, violations: &Violations) {
    for violation in ledger.violations.all() {
        violations.add(violation.oracle, violation.what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn oracles(text: &str) -> Vec<&'static str> {
        read_ledger(text).unwrap().violations.all().iter().map(|violation| violation.oracle).collect()
    }

    #[test]
    fn the_ledger_shows_what_must_not_be() {
        let fine = "begin 1 1 2 0\nend 1 1 2 0\nbegin 1 2 3 0\nbegin 2 3 1 1\nbegin 1 4 2 0\nend 1 4 2 0\n";
        assert!(oracles(fine).is_empty());
        assert_eq!(read_ledger(fine).unwrap().ended_with(TaskId(1), 0), 2);
        assert_eq!(oracles("begin 1 1 2 0\nbusy 1 2 3 0\n"), ["one live attempt per task"]);
        assert_eq!(oracles("begin 1 2 2 0\nend 1 2 2 0\nbegin 1 1 3 0\n"), ["tokens grow"]);
        assert!(oracles("begin 1 1 2 0\nbegin 1 1 2 0\n").contains(&"an attempt is started once"));
        assert!(read_ledger("begin 1\n").is_err());
    }
}
