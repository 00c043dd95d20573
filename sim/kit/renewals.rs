//! What idle workers write to the log.

use cairn_model::entry::{Body, Entry};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Command, WorkerStatus};
use prost::Message;

use super::simulate;

const WORKERS: usize = 12;

fn commands(entry: &Entry) -> Vec<Kind> {
    let Body::Commands { commands, .. } = &entry.body else { return Vec::new() };
    commands.iter().flat_map(|it| Command::decode(&**it).unwrap().kind).collect()
}

#[test]
fn idle_workers_keep_their_leases_without_commands_of_their_own() {
    simulate([0], |sim| async move {
        (0..WORKERS).for_each(|_| drop(sim.start_worker()));
        sim.wait(15).await;
        *sim.0.agreement.recorded.lock().unwrap() = Some(Vec::new());
        sim.wait(30).await;
        let workers = sim.run(|client| async move { client.list_workers().await.unwrap() }).await;
        assert_eq!(workers.iter().filter(|it| (it.status(), it.epoch) == (WorkerStatus::Online, 1)).count(), WORKERS);
        let entries = sim.0.agreement.recorded.lock().unwrap().take().unwrap();
        let applied: Vec<Kind> = entries.iter().flat_map(commands).collect();
        assert!(applied.iter().any(|kind| matches!(kind, Kind::RenewWorkers(_))));
        assert!(!applied.iter().any(|kind| matches!(kind, Kind::RenewWorker(_) | Kind::RegisterWorker(_))));
    });
}
