//! Hosts with a limit of steps join and leave while runs wait. No host may be idle for long while some have not begun, and
//! no run may wait while runs that have started much later begin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::io::{BoxError, RngStream};
use cairn_sdk::workflow::{Host, Run, Stop};

use super::{Process, Stage, now};
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;

const NAME: &str = "batch";
/// Longer than the lease of a killed host, which may hold the last runs, and a brief fault.
const IDLE_MAX: Duration = Duration::from_secs(12);
/// A joining host may begin the later runs while the first ones are given back, or wait for a killed host's lease.
const OVERTAKERS_MAX: usize = 40;

#[derive(Default)]
struct Ledger {
    begun: BTreeSet<usize>,
    ended: BTreeSet<String>,
    /// When each live host has started, or has last begun or ended a step.
    active_at: BTreeMap<u64, Duration>,
}

async fn work(run: Run, steps_ms: Vec<u64>, ledger: Arc<Mutex<Ledger>>, host: u64) -> Result<(), Stop> {
    let note = || ledger.lock().unwrap().active_at.entry(host).and_modify(|at| *at = now()).key().to_owned();
    for step_ms in steps_ms {
        let step = async |_| {
            ledger.lock().unwrap().begun.insert(run.id().parse().expect("it is a number"));
            note();
            sleep(Duration::from_millis(step_ms)).await;
            Ok::<_, String>(note())
        };
        run.step("work", step).await?;
    }
    ledger.lock().unwrap().ended.insert(run.id().into());
    Ok(())
}

fn join(stage: &Stage, ledger: &Arc<Mutex<Ledger>>, number: u64, rng: &mut RngStream) -> Process {
    let (ledger, kind) = (ledger.clone(), rng.range(0, 3));
    ledger.lock().unwrap().active_at.insert(number, now());
    stage.start(move |io, client, _| async move {
        let host = Host::new(io, client).workflow(NAME, 1, move |run, input| work(run, input, ledger.clone(), number));
        let host = match kind {
            0 => host.max_steps(2),
            1 => host.max_steps_of(NAME, 1),
            _ => host.max_runs(2),
        };
        drop(host.serve().await);
    })
}

pub(super) async fn run(stage: &Stage, rng: &mut RngStream) -> Result<(), BoxError> {
    let ledger = Arc::<Mutex<Ledger>>::default();
    let mut hosts = BTreeMap::from([(0, join(stage, &ledger, 0, rng))]);
    let mut patience = Patience::begin(Duration::from_secs(60));
    let count = rng.range(30, 90) as usize;
    for id in 0..count {
        // The later runs come when the host has said that it is full.
        sleep(Duration::from_millis(if id == 10 { 1_500 } else { 0 })).await;
        let steps_ms = Vec::from_iter((0..rng.range(1, 3)).map(|_| *rng.pick(&[10, 1_000, 4_000])));
        while let Err(error) = stage.client.workflow(NAME).start(&id.to_string(), &steps_ms).await {
            patience.pause(&format!("a run cannot start ({error})")).await?;
        }
    }
    ledger.lock().unwrap().active_at.insert(0, now());
    patience.extend(Duration::from_secs(8) * count as u32);
    let mut joined = 0;
    while ledger.lock().unwrap().ended.len() < count {
        if joined < 4 && rng.chance(100) {
            joined += 1;
            hosts.insert(joined, join(stage, &ledger, joined, rng));
        } else if hosts.len() > 1 && rng.chance(20) {
            let (number, _killed) = hosts.pop_first().expect("there are several");
            ledger.lock().unwrap().active_at.remove(&number);
        }
        let idle = {
            let ledger = ledger.lock().unwrap();
            let is_idle = |(_, at): &(&u64, &Duration)| now() > **at + IDLE_MAX && ledger.begun.len() < count;
            ledger.active_at.iter().find(is_idle).map(|(host, _)| (*host, count - ledger.begun.len()))
        };
        if let Some((host, waiting)) = idle {
            return Err(format!("host {host} has been idle for {IDLE_MAX:?}, and {waiting} runs have not begun").into());
        }
        let begun = ledger.lock().unwrap().begun.clone();
        if let Some(oldest) = (0..count).find(|id| !begun.contains(id))
            && begun.range(oldest..).count() > OVERTAKERS_MAX
        {
            return Err(format!("run {oldest} has not begun, and is overtaken by: {begun:?}").into());
        }
        patience.pause("a backlog is not worked off").await?;
    }
    Ok(())
}
